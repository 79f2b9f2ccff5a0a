//! Runs the tests of the `versus` benchmark, because a bench target without Cargo's test harness cannot run them. The tests start neither
//! etcd nor quorate.
#![allow(dead_code)] // Much of the code is used only by `main.rs`.

mod args;
mod client;
mod costs;
mod delay;
mod embedded;
mod finding;
mod floor;
mod format;
mod limits;
mod load;
mod machine;
mod member;
mod nodes;
mod pause;
mod plot;
mod proxy;
mod report;
mod requests;
mod rows;
mod scaling;
mod stats;
mod streams;
mod sustained;
mod threads;
mod users;
mod wire;
