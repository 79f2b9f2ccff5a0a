//! The tests of the comparison harness in `benches/versus`, because a bench target without Cargo's test harness cannot run them. They start no
//! server.
#![allow(dead_code)] // Half of it is used only by the harness's main file.

#[path = "../benches/versus/args.rs"]
mod args;
#[path = "../benches/versus/delay.rs"]
mod delay;
#[path = "../benches/versus/embedded.rs"]
mod embedded;
#[path = "../benches/versus/floor.rs"]
mod floor;
#[path = "../benches/versus/limits.rs"]
mod limits;
#[path = "../benches/versus/load.rs"]
mod load;
#[path = "../benches/versus/machine.rs"]
mod machine;
#[path = "../benches/versus/member.rs"]
mod member;
#[path = "../benches/versus/nodes.rs"]
mod nodes;
#[path = "../benches/versus/pause.rs"]
mod pause;
#[path = "../benches/versus/plot.rs"]
mod plot;
#[path = "../benches/versus/report.rs"]
mod report;
#[path = "../benches/versus/requests.rs"]
mod requests;
#[path = "../benches/versus/rows.rs"]
mod rows;
#[path = "../benches/versus/scaling.rs"]
mod scaling;
#[path = "../benches/versus/stats.rs"]
mod stats;
#[path = "../benches/versus/streams.rs"]
mod streams;
#[path = "../benches/versus/threads.rs"]
mod threads;
#[path = "../benches/versus/users.rs"]
mod users;
#[path = "../benches/versus/wire.rs"]
mod wire;
