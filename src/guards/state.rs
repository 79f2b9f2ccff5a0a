//! Guards against diverged and damaged data, and against full or failing disks.
//!
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
