//! Guards that close a connection, or end a stream or a handshake.
//!
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
