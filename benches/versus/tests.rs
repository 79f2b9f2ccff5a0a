//! The tests of the benchmark `versus`, because a bench target without Cargo's test harness cannot run them. They start no
//! server.
#![allow(dead_code)] // Half of it is used only by the harness's main file.

mod args;
mod delay;
mod embedded;
mod floor;
mod limits;
mod load;
mod machine;
mod member;
mod nodes;
mod pause;
mod plot;
mod report;
mod requests;
mod rows;
mod scaling;
mod stats;
mod streams;
mod threads;
mod users;
mod wire;
