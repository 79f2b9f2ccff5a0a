//! Tests the binary as a user runs it: its commands, the test server, and the commands in the manual.
#![forbid(unsafe_code)]

mod cli;
mod directories;
mod docs;
mod operator;
mod test_server;
