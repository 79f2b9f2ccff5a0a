//! Power loss: data that was not synced is lost, even if the operating system had accepted it.

use std::time::Duration;

use harness::Kind;
use harness::disk::PowerDisk;
use rustix::process::Signal;

use crate::crash::kill::{run_for_a_while, shape, start_again};
use crate::crash::ledger::{Ledger, Mirror};
use crate::crash::load::Load;
use crate::crash::{random, run, setting};
use crate::member::{Home, Member};

const DISK_BYTES: u64 = 3 << 30;

#[test]
#[ignore = "needs root for mounting a loop device"]
fn power_loss_loses_no_acknowledged_data() {
    run(async {
        let mut rng = random();
        let (home, program) = (Home::new("power"), Kind::subject());
        let mut disk = PowerDisk::new(home.path(), DISK_BYTES).expect("an ext4 on a loop device needs root and mkfs.ext4");
        let mut mirror = match harness::optional_reference().map(|reference| Kind::Etcd(reference.etcd)) {
            Some(reference) => Some(Mirror::start(&reference, home.path()).await),
            None => None,
        };
        let mut member = Member::new(&program, home.path(), &disk.mount.path.join("data"), &[]);
        let mut ledger = Ledger::new();
        member.start().await;
        for _ in 0..setting("QUORATE_POWER_ROUNDS", 3, 8) {
            let load = Load::start(&member, &ledger, shape(&mut rng), &mut rng).await;
            run_for_a_while(&load, &mut rng).await;
            // Suspend the process first, because an fsync that the power cut interrupts may return success, which no program can prevent.
            member.signal(Signal::STOP);
            tokio::time::sleep(Duration::from_millis(30)).await;
            disk.cut_power().expect("the power can be cut");
            member.assert_calm();
            member.kill();
            let round = load.finish().await;
            disk.power_off().expect("the disk is not in use");
            disk.power_on().expect("the file system recovers");
            start_again(&mut member, &mut ledger, &mut rng).await;
            ledger.settle(&member, round, &mut rng).await;
            if let Some(mirror) = &mut mirror {
                mirror.compare(&mut ledger, &member).await;
            }
            member.assert_calm();
        }
        member.kill();
        println!("{}", ledger.summary("power"));
    });
}
