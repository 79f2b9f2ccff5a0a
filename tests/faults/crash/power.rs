//! Power loss: data that was not synced is lost, even if the operating system had accepted it.

use std::time::Duration;

use harness::disk::PowerDisk;
use rustix::process::Signal;

use crate::crash::ledger::Mirror;
use crate::crash::trial::Trial;
use crate::crash::{random, setting};
use harness::Home;

const DISK_BYTES: u64 = 3 << 30;

#[tokio::test]
#[ignore = "needs root for mounting a loop device"]
async fn power_loss_loses_no_acknowledged_data() {
    let (mut rng, home) = (random(), Home::new("power"));
    let mut disk = PowerDisk::new(home.path(), DISK_BYTES).expect("an ext4 on a loop device needs root and mkfs.ext4");
    let mut mirror = Mirror::start(harness::optional_reference(), home.path()).await;
    let mut trial = Trial::start(&home, &disk.mount.path.join("data"), &[], &mut rng).await;
    for _ in 0..setting("QUORATE_POWER_ROUNDS", 3, 8) {
        let shape = trial.random_shape();
        let load = trial.load_for_a_while(shape).await;
        // Suspend the process first, because an fsync that the power cut interrupts may return success, which no program can prevent.
        trial.member.process().signal(Signal::STOP);
        tokio::time::sleep(Duration::from_millis(30)).await;
        disk.cut_power().expect("the power can be cut");
        trial.kill();
        let round = load.finish().await;
        disk.power_off().expect("the disk is not in use");
        disk.power_on().expect("the file system recovers");
        trial.recover(round).await;
        trial.compare(&mut mirror).await;
        assert!(!trial.member.has_panicked(), "the member panicked");
    }
    trial.member.kill();
    println!("{}", trial.ledger.summary("power"));
}
