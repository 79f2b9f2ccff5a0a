//! A revision that is reported as saved can be restored, also from an old, slow or remounted store; and `backup check` proves it.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use harness::bucket::{Fault, Store};
use harness::disk::{files_below, small_disk};
use harness::in_process::put;
use harness::{binary, outcome, until, until_some};
use quorate::backup::{self, RestoreOptions, Soundness, restore};
use serde_json::Value;
use tokio::time::sleep;

use super::{Running, Site, gauge, has_saved, until_saved};

/// Runs `quorate backup` on the site's store, and returns the exit code and the output.
fn backup_command(site: &Site, args: &[&str]) -> (i32, String) {
    let scratch = tempfile::tempdir().unwrap();
    let (code, output, _) = outcome(Command::new(binary()).arg("backup").args(args).arg(&site.config.dir).env("TMPDIR", scratch.path()));
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    (code, output)
}

#[tokio::test]
#[ignore = "slow"]
async fn unmounted_store_is_reported_and_whole_again_after_its_return() {
    for leaves_mount_point in [false, true] {
        let site = Site::new();
        let member = site.start("data").await;
        member.save("before").await;

        fs::rename(&site.config.dir, site.path("share")).unwrap();
        if leaves_mount_point {
            fs::create_dir(&site.config.dir).unwrap();
            member.save("meanwhile").await;
            fs::rename(&site.config.dir, site.path("hidden")).unwrap();
        } else {
            let unsaved = put(&member.client, "meanwhile", "value").await;
            until("health reports the store", async || !member.problems().is_empty()).await;
            assert!(!has_saved(&member.server, unsaved));
            assert!(!site.config.dir.exists());
        }
        fs::rename(site.path("share"), &site.config.dir).unwrap();

        let last = put(&member.client, "after", "value").await;
        until("the chain is whole", async || site.listing().restorable == Ok(last)).await;
        let expected = member.stop().await;
        assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn failing_store_has_not_lost_its_chain() {
    let bucket = Store::start();
    let site = Site::new().with_bucket(&bucket);
    let member = site.start("data").await;
    let saved = member.save("before").await;

    // After a failed upload, the shipper first looks for its base.
    bucket.set(Fault::Denied);
    put(&member.client, "meanwhile", "value").await;
    until("the base cannot be checked", async || member.status()["backups"]["continuous"]["error"].to_string().contains(".base")).await;
    assert!(has_saved(&member.server, saved));

    bucket.set(Fault::None);
    let expected = member.stop().await;
    assert_eq!(site.listing().backups.len(), 1);
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn damaged_backup_that_cannot_be_removed_is_not_relied_on() {
    let mut site = Site::new();
    site.config.keep = 2;
    let member = site.start("data").await;
    // With this much data the damage lies behind the head, which is all that a listing reads.
    for number in 0..8 {
        put(&member.client, &format!("key/{number}"), &"v".repeat(500_000)).await;
    }
    member.stop().await;

    let bucket = Store::start();
    bucket.set(Fault::UndeletableDamage { is_at_start: false });
    let site = site.with_bucket(&bucket);
    let member = site.launch("data").await;
    until("a second base has failed", async || gauge(&member.server, "quorate_backups_failed_total") >= 2.0).await;
    assert!(member.problems().contains(&"backup-failed".to_owned()));
    assert!(!has_saved(&member.server, 1));

    bucket.set(Fault::None);
    until("the warnings end", async || member.problems().is_empty()).await;

    // A damaged backup is neither listed, nor counted by retention.
    let good = member.backups.back_up().await.unwrap();
    for is_at_start in [false, true] {
        bucket.set(Fault::UndeletableDamage { is_at_start });
        put(&member.client, "later", "value").await;
        member.backups.back_up().await.unwrap_err();
        assert_eq!(member.backups.status().await.unwrap().backups.last(), Some(&good));
    }
    bucket.set(Fault::None);
    member.backups.back_up().await.unwrap();
    assert!(bucket.objects().iter().any(|name| name.ends_with(&good.name)));

    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

/// A stopped member, whose base in the bucket is much larger than a segment or a header.
async fn site_with_large_base() -> (Site, Store) {
    let site = Site::new();
    let member = site.start("data").await;
    put(&member.client, "large", &"v".repeat(1_000_000)).await;
    member.stop().await;

    let bucket = Store::start();
    let site = site.with_bucket(&bucket);
    site.start("data").await.stop().await;
    (site, bucket)
}

fn newest(bucket: &Store, suffix: &str) -> String {
    bucket.objects().into_iter().rfind(|name| name.ends_with(suffix)).unwrap()
}

fn damage_newest_base(bucket: &Store) {
    let base = newest(bucket, ".base");
    let mut bytes = bucket.get(&base).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    bucket.put(&base, &bytes);
}

fn reports_damaged_base(member: &Running) -> bool {
    member.status().to_string().contains("base cannot be verified")
}

/// A bucket keeps an unverified base if its uploader crashes, or fails to remove it.
#[tokio::test]
async fn unverified_base_is_continued_but_relied_on_only_if_it_is_intact() {
    // The contents of `last-try`. A crash leaves the result of an earlier attempt.
    const RESULTS: [&str; 3] = [r#"{"at": 4000000000, "error": "the store has failed"}"#, r#"{"at": 1, "made": "an earlier backup"}"#, ""];

    let (site, bucket) = site_with_large_base().await;
    // With this fault, full backups fail while the small segments are stored intact.
    let launch_after = async |result: &str| {
        bucket.put(&newest(&bucket, "last-try"), result.as_bytes());
        bucket.set(Fault::Damage);
        site.launch("data").await
    };

    for result in RESULTS {
        let member = launch_after(result).await;
        member.save("key").await;
        assert_eq!(gauge(&member.server, "quorate_backups_failed_total"), 0.0);
        let expected = member.stop().await;
        assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    }

    for result in RESULTS {
        damage_newest_base(&bucket);
        let member = launch_after(result).await;
        until("the replacement has failed", async || gauge(&member.server, "quorate_backups_failed_total") >= 1.0).await;
        until("the damage is reported", async || reports_damaged_base(&member)).await;
        let shipped = bucket.objects();
        put(&member.client, "key", "unsaved").await;
        until("the write is shipped", async || bucket.objects().iter().any(|name| name.contains(".log") && !shipped.contains(name))).await;
        assert!(!has_saved(&member.server, 1));

        // The retry must not be skipped because another backup has succeeded meanwhile.
        bucket.set(Fault::None);
        bucket.put(&newest(&bucket, "last-try"), br#"{"at": 4000000000, "made": "a later backup"}"#);
        member.save("key").await;
        let expected = member.stop().await;
        assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn damaged_base_stays_reported_and_is_seldom_read_while_uploads_are_refused() {
    let (site, bucket) = site_with_large_base().await;
    damage_newest_base(&bucket);
    bucket.put(&newest(&bucket, "last-try"), b"");
    bucket.set(Fault::Damage);
    let member = site.launch("data").await;
    until("the damage is reported", async || reports_damaged_base(&member)).await;

    bucket.set(Fault::Full);
    let uploads = || bucket.requests().iter().filter(|request| request.starts_with("PUT") && request.contains(".log")).count();
    let earlier_uploads = uploads();
    let earlier_reads = bucket.continued_reads();
    put(&member.client, "key", "unsaved").await;
    until("ten uploads were refused", async || uploads() >= earlier_uploads + 10).await;
    // Maintenance has its own backoff, which allows six rounds in a minute.
    let downloads = bucket.continued_reads() - earlier_reads;
    assert!(downloads <= 6, "{downloads} downloads");
    assert!(!has_saved(&member.server, 1));
    assert!(reports_damaged_base(&member));

    bucket.set(Fault::None);
    member.save("key").await;
    until("the warning has ended", async || !reports_damaged_base(&member)).await;
    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn restart_without_the_share_does_not_create_the_store() {
    let site = Site::new();
    site.start("data").await.stop().await;
    fs::rename(&site.config.dir, site.path("share")).unwrap();

    let member = site.launch("data").await;
    until("health reports the store", async || member.status()["problems"].to_string().contains("has vanished")).await;
    assert!(!site.config.dir.exists());

    fs::rename(site.path("share"), &site.config.dir).unwrap();
    member.save("key").await;
    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn remedy_for_an_empty_start_restores_the_log_and_leaves_one_timeline() {
    let site = Site::new();
    let member = site.start("data").await;
    member.save("only in the log").await;
    let expected = member.stop().await;

    fs::remove_dir_all(site.path("data")).unwrap();
    let member = site.start("data").await;
    let named = |text: String| Some(text.split_once("`quorate restore ")?.1.split_once(" --latest --rejoin ")?.0.to_owned());
    let stranded = async || Some(member.status()["problems"].to_string()).filter(|text| text.contains("started empty")).and_then(named);
    let backup = until_some("the remedy", stranded).await;
    member.stop().await;

    let mut options = RestoreOptions::new(site.path("data"));
    options.latest = true;
    options.rejoin = true;
    restore(backup, &options).unwrap();
    assert_eq!(site.start("data").await.stop().await, expected);
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn restore_lists_little_of_an_earlier_log() {
    const EARLIER_SEGMENTS: usize = 20_000;
    let bucket = Store::start();
    let site = Site::new().with_bucket(&bucket);
    let member = site.start("data").await;
    // A listing looks back a few entries from its base.
    for _ in 0..20 {
        member.save("in the backup").await;
    }
    member.backups.back_up().await.unwrap();
    member.save("in the log").await;
    bucket.add_earlier_log(EARLIER_SEGMENTS).await;
    let expected = member.stop().await;

    bucket.set_pages(100, Duration::ZERO);
    let before = bucket.listed();
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    assert!(bucket.listed() - before < EARLIER_SEGMENTS / 10, "{}", bucket.listed() - before);
}

#[tokio::test]
async fn archived_backup_matters_only_if_it_is_needed() {
    let bucket = Store::start();
    let site = Site::new().with_bucket(&bucket);
    let member = site.start("data").await;
    member.save("first").await;
    member.backups.back_up().await.unwrap();
    member.stop().await;
    let archive = |suffix| bucket.objects().iter().filter(|name| name.ends_with(suffix)).for_each(|name| bucket.archive(name));

    archive(".base");
    let member = site.start("data").await;
    let last = member.save("second").await;
    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    assert_eq!(site.listing().backups[0].soundness, Soundness::Archived);
    assert_eq!(site.listing().restorable, Ok(last));

    archive(".base");
    archive(".backup");
    assert!(site.restored_keys(None).await.is_err());
    assert!(site.listing().restorable.is_err());
}

#[tokio::test]
async fn restore_to_a_time_ends_before_it() {
    // Stored times have a resolution of a second at worst.
    let margin = Duration::from_millis(1100);
    let site = Site::new();
    let before_all = SystemTime::now() - margin;
    let member = site.start("data").await;
    let last_good = member.save("key").await;

    sleep(margin).await;
    let mistake = SystemTime::now();
    member.client.key("key").delete().await.unwrap();
    until_saved(&member.server).await;
    member.backups.back_up().await.unwrap();
    member.stop().await;

    let restore_to = |time| {
        let mut options = RestoreOptions::new(site.path("restored"));
        options.to_time = Some(time);
        restore(&site.config.dir, &options).map(|restored| (restored.backup_revision, restored.keys))
    };
    assert!(restore_to(before_all).is_err());
    assert_eq!(restore_to(mistake).unwrap(), (last_good, 1));
}

#[tokio::test]
async fn check_and_list_fail_whenever_a_restore_would() {
    let site = Site::new();
    fs::create_dir(&site.config.dir).unwrap();
    assert_eq!(backup_command(&site, &["check"]).0, 1, "the store is empty");

    let member = site.start("data").await;
    member.save("a").await;
    let intact = site.segments().len();
    member.save("b").await;
    let last = member.save("c").await;
    member.stop().await;

    let stored = || files_below(&site.config.dir).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>();
    let before = stored();
    let (code, output) = backup_command(&site, &["check", "--json", "--max-age=1h"]);
    let report: Value = serde_json::from_str(&output).unwrap();
    assert_eq!((code, report["revision"].as_i64(), report["keys"].as_u64()), (0, Some(last), Some(3)), "{output}");
    assert!(stored() == before, "the check has changed the store");
    assert!(backup_command(&site, &["list"]).1.ends_with(&format!("reaches revision {last}\n")));

    let (code, output) = backup_command(&site, &["check", "--max-age=1ms"]);
    assert_eq!(code, 1);
    assert!(output.contains("--max-age"), "{output}");

    fs::remove_file(&site.segments()[intact]).unwrap();
    assert!(backup::rehearse(&site.config, site.home.path()).is_err());
    for command in ["check", "list"] {
        let (code, output) = backup_command(&site, &[command]);
        assert_eq!(code, 1);
        assert!(output.contains("NOT RESTORABLE"), "{output}");
    }
}

#[tokio::test]
#[ignore = "needs root for mounting a tmpfs"]
async fn check_without_space_does_not_blame_the_store() {
    let site = Site::new();
    site.start("data").await.stop().await;

    let scratch = small_disk(&site.path("scratch"), 4096).expect("mounting a tmpfs needs root");
    let (code, output, _) = outcome(Command::new(binary()).args(["backup", "check"]).arg(&site.config.dir).env("TMPDIR", &scratch.path));
    assert_eq!(code, 1);
    assert!(output.starts_with("NOT CHECKED"), "{output}");
}
