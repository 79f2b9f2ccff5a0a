//! Problems reported by users of etcd and of programs that embed it. `REPORTS.md` names the public reports.

mod clocks;
mod leases;
mod starts;
mod watches;

use std::path::Path;

use harness::Kind;
use quorate::{Client, Config, Server};

fn quorate() -> Kind {
    Kind::subject()
}

/// The configuration of an in-process member that listens on no sockets.
fn config(dir: &Path) -> Config {
    Config::default().with_data_dir(dir.join("data")).without_listeners()
}

async fn start() -> (tempfile::TempDir, Server, Client) {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(dir.path())).await.unwrap();
    let client = server.client();
    (dir, server, client)
}
