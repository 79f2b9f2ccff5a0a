//! Golden scripts: `tests/scripts/history/*.txt`.

use super::*;

/// Runs one command and returns its output.
fn command(history: &mut History, backend: &Arc<Mem>, words: &[&str]) -> String {
    let number =
        |index: usize| words.get(index).and_then(|word| word.parse::<i64>().ok()).unwrap_or_else(|| panic!("a number in {words:?}"));
    let mut out = String::new();
    match words[0] {
        // append FROM TO BYTES: a record for each revision from FROM to TO
        "append" => (number(1)..=number(2)).for_each(|main| history.append(rev(main), record(rev(main), number(3) as usize))),
        // dead FROM TO STEP
        "dead" => history.mark_dead(&(number(1)..=number(2)).step_by(number(3) as usize).map(rev).collect::<Vec<_>>()),
        "meta" => history.put_meta(words[1].as_bytes(), words.get(2).map(|value| Bytes::from(value.to_string()))),
        "commit" => history.commit(Bytes::from(words[1].to_string())),
        "write" => {
            let before = backend.dump();
            let answer = match history.write_out() {
                Ok(true) => "written".to_string(),
                Ok(false) => "nothing to write".to_string(),
                Err(error) => error.to_string(),
            };
            writeln!(out, "{answer}").unwrap();
            difference(&before, &backend.dump(), &mut out);
        }
        "collect" => {
            let before = backend.dump();
            let more = history.collect(number(1) as usize).unwrap();
            writeln!(out, "{}", if more { "more to do" } else { "done" }).unwrap();
            difference(&before, &backend.dump(), &mut out);
        }
        "restart" => {
            let (next, saved, records) = open(backend, 1 << 20).unwrap();
            let meta: Vec<String> =
                saved.meta.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())).collect();
            let applied = saved.applied.map_or("nothing".to_string(), |bytes| bytes.escape_ascii().to_string());
            writeln!(out, "{} records, applied {applied}, meta {meta:?}", records.len()).unwrap();
            *history = next;
        }
        "stats" => {
            let stats = history.stats();
            writeln!(out, "{} live records of {} bytes, {} in the tail", stats.live_records, stats.live_bytes, stats.tail_records).unwrap();
        }
        "blocks" => {
            for (first, slot) in read(&history.map).range(..) {
                writeln!(out, "{}: {} of {} records live", first.main, slot.meta.live(), slot.meta.records).unwrap();
            }
        }
        other => panic!("no command {other:?}"),
    }
    history.check_invariants();
    out
}

/// Describes a batch's changes to the backend, except for the manifest, which every batch writes.
fn difference(before: &Content, after: &Content, out: &mut String) {
    let keys: BTreeSet<&Vec<u8>> = before.keys().chain(after.keys()).collect();
    for key in keys {
        let name = match Key::decode(key) {
            Some(Key::Block(rev)) => format!("block {}", rev.main),
            Some(Key::DeadRecords(rev)) => format!("dead records of block {}", rev.main),
            Some(Key::Chunk(rev, number)) => format!("chunk {number} of {}", rev.main),
            Some(Key::Meta(name)) => format!("meta {}", name.escape_ascii()),
            Some(Key::Manifest) => continue,
            None => panic!("key {key:02x?}"),
        };
        match (before.get(key), after.get(key)) {
            (None, Some(value)) => writeln!(out, "+ {name}, {} bytes", value.len()).unwrap(),
            (Some(_), None) => writeln!(out, "- {name}").unwrap(),
            (Some(old), Some(new)) if old != new => writeln!(out, "~ {name}, {} bytes, was {}", new.len(), old.len()).unwrap(),
            _ => {}
        }
    }
}

#[test]
fn golden_scripts() {
    crate::util::golden::run_scripts("history", |_| {
        let backend = memory(Content::new());
        let (mut history, ..) = open(&backend, 1 << 20).unwrap();
        move |words: &[&str]| command(&mut history, &backend, words)
    });
}
