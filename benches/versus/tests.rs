//! Runs the tests of the `versus` benchmark, because a bench target without Cargo's test harness cannot run them. The tests need no etcd.
#![allow(dead_code)] // Much of the code is used only by `main.rs`.

mod args;
mod client;
mod costs;
mod disk;
mod finding;
mod format;
mod library;
mod load;
mod machine;
mod member;
mod plot;
mod report;
mod requests;
mod rows;
mod stats;
mod streams;
mod sustained;
mod threads;
mod wire;
