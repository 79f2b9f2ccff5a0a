//! A start whose settings miss the member's data.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::ports::{free_port, url};
use harness::{Process, binary, outcome, until_logged};

/// A member in the working directory `home`, with a peer port and no data directory.
fn member(home: &Path, peer_port: u16) -> Command {
    let mut command = Process::command(&binary());
    command.current_dir(home).args(["--listen-client-urls", &url(free_port()), "--listen-peer-urls", &url(peer_port)]);
    command
}

async fn start(home: &Path, command: &mut Command) -> Process {
    let log = tempfile::NamedTempFile::new_in(home).unwrap().keep().unwrap().1;
    let process = Process::logged(command, &log);
    until_logged("ready to serve client requests", || fs::read_to_string(&log).unwrap()).await;
    process
}

#[track_caller]
fn assert_refused(command: &mut Command, data: &str) {
    let (code, _, errors) = outcome(command);
    assert!(code != 0 && errors.contains(&format!("{data} has a member's data")), "{errors}");
}

#[tokio::test]
async fn empty_start_beside_the_members_data_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let (home, port) = (home.path(), free_port());
    drop(start(home, &mut member(home, port)).await);
    assert_refused(member(home, port).arg("--name=other"), "default.etcd");
    assert_refused(member(home, port).arg("--data-dir=."), "default.etcd");

    let with_file = |text: &str| {
        let listeners = format!("listen-client-urls: {}\nlisten-peer-urls: {}\n", url(free_port()), url(free_port()));
        fs::write(home.join("config.yml"), format!("name: other\n{listeners}{text}")).unwrap();
        let mut command = Process::command(&binary());
        command.current_dir(home).arg("--config-file=config.yml");
        command
    };
    assert_refused(with_file("").env("ETCD_DATA_DIR", "default.etcd"), "default.etcd");
    assert_refused(&mut with_file("data_dir: default.etcd"), "default.etcd");
    assert!(!home.join("other.etcd").exists());

    // The remedy for a deliberate empty start.
    start(home, member(home, port).args(["--name=other", "--data-dir=other.etcd"])).await;
}

#[tokio::test]
async fn members_with_their_own_ports_share_a_working_directory() {
    let home = tempfile::tempdir().unwrap();
    let start = async |name| start(home.path(), member(home.path(), free_port()).args(["--name", name])).await;
    drop(start("stopped").await);
    let _running = start("running").await;
    start("new").await;
}

#[tokio::test]
async fn chosen_directory_is_not_taken_for_a_former_default() {
    let home = tempfile::tempdir().unwrap();
    let (home, port) = (home.path(), free_port());
    drop(start(home, member(home, port).arg("--data-dir=trial.etcd")).await);
    start(home, &mut member(home, port)).await;
}
