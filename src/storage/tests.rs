use super::keys::{Key, range, tag};
use super::*;
use crate::util::golden::run_scripts;
use proptest::prelude::*;
use std::cell::RefCell;

/// Runs the scripts in a folder. `open` creates a backend, or restarts the backend that is passed in. Commands:
///
/// ```text
/// apply a=1 b=22 -c       one batch: two puts and a delete
/// get a
/// scan a..c               scan [a, c); either bound may be empty
/// first 2                 a scan whose visitor stops after two entries
/// sync
/// restart                 sync, close, open
/// rewrite [bytes]         start a rewrite and take one step, or all steps
/// step bytes              take one step of the rewrite
/// crash keep | full | eio in-memory backend only: cut the power, fail the next apply, or fail the next sync
/// reopen                  after an error
/// ```
fn run_on<B: Backend>(folder: &str, open: impl Fn(Option<B>) -> B, fault: impl Fn(&B, &str, usize)) {
    let open = &open;
    let fault = &fault;
    run_scripts(folder, |_| {
        let mut backend = Some(open(None));
        move |words: &[&str]| {
            let arguments = words.get(1..).unwrap_or_default();
            if words == ["restart"] {
                backend.as_ref().unwrap().sync().unwrap();
                backend = Some(open(backend.take()));
                return "ok\n".to_owned();
            }
            let answer = run_command(backend.as_ref().unwrap(), words[0], arguments, fault);
            answer.unwrap_or_else(|error| if error.is_disk_full() { "disk full".into() } else { "broken".into() }) + "\n"
        }
    });
}

fn run_command<B: Backend>(backend: &B, command: &str, arguments: &[&str], fault: impl Fn(&B, &str, usize)) -> Result<String> {
    let argument = arguments.first().copied().unwrap_or_default();
    let number = argument.parse().unwrap_or(usize::MAX);
    let scan = |from: &str, to: &str, most: usize| {
        let mut found = Vec::new();
        backend.scan(from.as_bytes(), to.as_bytes(), &mut |key, value| {
            found.push(format!("{}={}", String::from_utf8_lossy(key), String::from_utf8_lossy(value)));
            Ok(found.len() < most)
        })?;
        Ok(if found.is_empty() { "nothing".to_owned() } else { found.join(" ") })
    };
    let more = |more| if more { "more" } else { "done" }.to_owned();
    match command {
        "apply" => {
            let mut batch = WriteBatch::default();
            for change in arguments {
                match change.split_once('=') {
                    Some((key, value)) => batch.put(key.into(), Bytes::copy_from_slice(value.as_bytes())),
                    None => batch.delete(change.trim_start_matches('-').into()),
                }
            }
            backend.apply(&batch)?;
        }
        "get" => {
            let value = backend.get(argument.as_bytes())?;
            return Ok(value.map_or("nothing".to_owned(), |value| String::from_utf8_lossy(&value).into_owned()));
        }
        "scan" => {
            let (from, to) = argument.split_once("..").unwrap();
            return scan(from, to, usize::MAX);
        }
        "first" => return scan("", "", number),
        "sync" => backend.sync()?,
        "reopen" => backend.reopen()?,
        "rewrite" => {
            backend.start_rewrite()?;
            while backend.rewrite_step(number.min(1 << 20))? {
                if number != usize::MAX {
                    return Ok(more(true));
                }
            }
            return Ok(more(false));
        }
        "step" => return backend.rewrite_step(number).map(more),
        _ => fault(backend, command, number),
    }
    Ok("ok".to_owned())
}

#[test]
fn scripts_in_memory() {
    let fault = |mem: &mem::Mem, command: &str, number: usize| match command {
        "crash" => mem.crash(number),
        "full" => mem.fail_next_apply(mem::Fault::disk_full()),
        "eio" => mem.fail_next_sync(mem::Fault::broken()),
        other => panic!("unknown command {other}"),
    };
    let open = |old: Option<mem::Mem>| {
        let mem = old.unwrap_or_default();
        mem.crash(0);
        mem
    };
    for folder in ["backend", "backend_faults"] {
        run_on(folder, open, fault);
    }
}

#[test]
fn store_in_memory_is_never_suspect_and_cannot_be_discarded() {
    let mem = mem::Mem::with([(b"key".to_vec(), Bytes::from_static(b"value"))].into());
    mem.accept().unwrap();
    let mut cursor = ScrubCursor::default();
    assert!(!mem.scrub(&mut cursor).unwrap());
    assert!(cursor.suspect.is_none());

    assert!(matches!(mem.discard(), Err(Error::Failed(_))));
    assert_eq!(mem.get(b"key").unwrap(), Some(Bytes::from_static(b"value")));
}

#[test]
fn scripts_on_sled() {
    let dir = RefCell::new(tempfile::tempdir().unwrap());
    let open = |old: Option<sled::Sled>| {
        if old.is_none() {
            dir.replace(tempfile::tempdir().unwrap());
        }
        drop(old);
        sled::Sled::open(dir.borrow().path()).unwrap()
    };
    run_on("backend", open, |_, command, _| panic!("unknown command {command}"));
}

/// These encodings are stored in existing databases: extend this test, but never change it.
#[test]
fn key_encoding_is_frozen() {
    let rev = Revision { main: 0x0102, sub: 3 };
    let hex = |key: Key<'_>| key.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(hex(Key::Block(rev)), "01000000000000010200000003");
    assert_eq!(hex(Key::DeadRecords(rev)), "02000000000000010200000003");
    assert_eq!(hex(Key::Chunk(rev, 7)), "0300000000000001020000000300000007");
    assert_eq!(hex(Key::Meta(b"term")), "047465726d");
    assert_eq!(hex(Key::Manifest), "05");
}

fn revision() -> impl Strategy<Value = Revision> {
    (0..=i64::MAX, any::<u32>()).prop_map(|(main, sub)| Revision { main, sub })
}

proptest! {
    #[test]
    fn keys_round_trip(rev in revision(), number: u32, name: Vec<u8>) {
        for key in [Key::Block(rev), Key::DeadRecords(rev), Key::Chunk(rev, number), Key::Meta(&name), Key::Manifest] {
            let bytes = key.encode();
            prop_assert_eq!(Key::decode(&bytes), Some(key));
            let (start, end) = range(bytes[0]);
            prop_assert!(start.as_slice() <= bytes.as_slice() && bytes.as_slice() < end.as_slice());
        }
    }

    #[test]
    fn block_keys_sort_by_revision(a in revision(), b in revision()) {
        prop_assert_eq!(a.cmp(&b), Key::Block(a).encode().cmp(&Key::Block(b).encode()));
    }

    #[test]
    fn decoded_keys_encode_to_same_bytes(bytes in proptest::collection::vec(0u8..8, 0..20)) {
        if let Some(key) = Key::decode(&bytes) {
            prop_assert_eq!(key.encode(), bytes);
        }
    }
}

#[test]
fn rejects_malformed_keys() {
    let block = Key::Block(Revision { main: 1, sub: 0 }).encode();
    assert_eq!(Key::decode(&block[..12]), None);
    assert_eq!(Key::decode(&[block.as_slice(), &[0]].concat()), None);
    assert_eq!(Key::decode(&[tag::SUMMARY, 0]), None);
    assert_eq!(Key::decode(&[]), None);
    let mut negative = block;
    negative[1] = 0x80;
    assert_eq!(Key::decode(&negative), None);
}
