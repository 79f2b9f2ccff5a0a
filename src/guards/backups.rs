//! Guards that report a backup as unusable, or stop writing to a backup store.
//!
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
