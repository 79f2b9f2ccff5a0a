//! Guards of leadership and membership, against overload, and at the start of a member.
//!
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
