//! Golden scripts: `tests/scripts/log/*.txt`. Commands:
//!
//! ```text
//! open [segment=BYTES]          open the log; prints its state, or the error
//! append A..B term=T [size=N]   one call with these entries; waits until durable
//! truncate N | none             remove the entries after N
//! purge N term=T                purge the entries up to N
//! vote TEXT, committed TEXT     save them
//! entries A..B                  print the entries in this range
//! state                         print the log's state, as callers see it
//! close, kill, cut              stop the log: cleanly, by SIGKILL, or by a power cut that loses all unsynced data
//! layout                        the decoded content of the segment files
//! files                         the names and sizes of all files
//! flip FILE OFFSET              change the byte there
//! shorten FILE BYTES            truncate the file
//! delete FILE
//! tear FRAME                    leave only the first half of that frame's bytes, as a torn write would, and nothing after it
//! ```

use super::*;
use std::collections::BTreeMap;
use std::fmt::Write;

struct Runner {
    disk: Arc<SimDisk>,
    wal: Option<Wal>,
}

fn show_id(id: Option<LogId>) -> String {
    id.map_or("-".into(), |id| format!("{}@{}", id.index, id.term))
}

fn show_bytes(bytes: Option<&[u8]>) -> String {
    bytes.map_or("-".into(), |bytes| String::from_utf8_lossy(bytes).into_owned())
}

fn show_state(state: &LogState) -> String {
    let vote = show_bytes(state.vote.as_deref());
    let committed = show_bytes(state.committed.as_deref());
    format!("first={} last={} purged={} vote={vote} committed={committed}\n", state.first, show_id(state.last), show_id(state.purged))
}

/// Returns the number from a `key=number` argument.
fn option(args: &[&str], key: &str) -> Option<u64> {
    let prefix = format!("{key}=");
    args.iter().find_map(|arg| arg.strip_prefix(&prefix)).map(|value| value.parse().expect("a number"))
}

fn range(text: &str) -> std::ops::Range<u64> {
    let (start, end) = text.split_once("..").expect("A..B");
    start.parse().expect("a number")..end.parse().expect("a number")
}

impl Runner {
    fn wal(&self) -> &Wal {
        self.wal.as_ref().expect("the log is open")
    }

    /// Waits until both threads have nothing more to do, so that the files are the same in each run.
    fn settle(&self) {
        while let Some(wal) = &self.wal {
            let state = wal.shared.lock();
            let idle = state.queue.is_empty() && state.sleep == WriterSleep::Deep;
            if idle && state.next.is_some() && state.purged.is_empty() || state.failed.is_some() {
                break;
            }
            drop(state);
            std::thread::yield_now();
        }
    }

    fn run(&mut self, words: &[&str]) -> Result<String> {
        let (command, args) = words.split_first().expect("a command");
        let text = || Bytes::copy_from_slice(args[0].as_bytes());
        match *command {
            "open" => {
                let (wal, recovered) = open(&self.disk, options(option(args, "segment").unwrap_or(4096)))?;
                self.wal = Some(wal);
                let torn = recovered.torn.map(|(path, offset)| format!("torn write: {} from byte {offset}\n", path.display()));
                return Ok(show_state(&recovered.state) + &torn.unwrap_or_default());
            }
            "append" => {
                let term = option(args, "term").expect("term");
                let size = option(args, "size").unwrap_or(10);
                let entries = range(args[0]).map(|index| entry(term, index, vec![b'x'; size as usize])).collect();
                durable(|done| self.wal().append(entries, done))?;
            }
            "truncate" => durable(|done| self.wal().truncate_after(args[0].parse().ok(), done))?,
            "purge" => {
                let upto = id(option(args, "term").expect("term"), args[0].parse().expect("an index"));
                durable(|done| self.wal().purge(upto, done))?;
            }
            "vote" => durable(|done| self.wal().save_vote(text(), done))?,
            "committed" => self.wal().save_committed(text())?,
            "entries" => {
                let entries = self.wal().entries(range(args[0]), usize::MAX)?;
                return Ok(entries.iter().map(|e| format!("{} {} bytes\n", show_id(Some(e.id)), e.payload.len())).collect());
            }
            "state" => return Ok(show_state(&self.wal().log_state())),
            "close" => {
                self.settle();
                let wal = self.wal.take().expect("the log is open");
                wal.close()?;
            }
            "kill" | "cut" => {
                self.settle();
                if *command == "kill" {
                    self.disk.kill()
                } else {
                    self.disk.cut_losing_all()
                }
                self.wal = None;
                self.disk.power_on();
            }
            "layout" => return Ok(self.layout()),
            "files" => {
                self.settle();
                let size = |name: &String| self.disk.content(name).len();
                let show = |name: &String| if name.ends_with("e") { "a spare\n".into() } else { format!("{name} {}\n", size(name)) };
                return Ok(self.disk.names().iter().map(show).collect());
            }
            "flip" => {
                let at: usize = args[1].parse().expect("an offset");
                self.disk.tamper(args[0], |bytes| bytes[at] ^= 0x10);
            }
            "shorten" => self.disk.tamper(args[0], |bytes| bytes.truncate(args[1].parse().expect("a size"))),
            "delete" => {
                self.disk.remove(args[0]).expect("it exists");
                Disk::sync(&*self.disk).expect("the disk is on");
            }
            "tear" => self.tear(args[0].parse().expect("a frame")),
            other => panic!("no such command: {other}"),
        }
        Ok(String::new())
    }

    fn segments(&self) -> Vec<String> {
        self.disk.names().into_iter().filter(|name| name.ends_with(".log")).collect()
    }

    fn layout(&self) -> String {
        self.settle();
        let mut out = String::new();
        let mut tail = String::new();
        let mut expected = None;
        for name in self.segments() {
            let bytes = self.disk.content(&name);
            let mut frames: BTreeMap<u64, Vec<String>> = BTreeMap::new();
            let scan = decode_segment(&bytes, expected, &mut |scanned| {
                let text = match scanned.record {
                    LogRecord::Entry { id, payload } => {
                        format!("{}: entry {} of {} bytes", scanned.offset, show_id(Some(id)), payload.len())
                    }
                    LogRecord::Truncate { last } => format!("{}: truncate after {}", scanned.offset, show_id(last)),
                    LogRecord::Purge { upto } => format!("{}: purge up to {}", scanned.offset, show_id(Some(upto))),
                    LogRecord::Vote(vote) => format!("{}: vote {}", scanned.offset, show_bytes(Some(vote))),
                    LogRecord::Committed(committed) => format!("{}: committed {}", scanned.offset, show_bytes(Some(committed))),
                    LogRecord::Checkpoint { first, vote, committed, purged, last } => format!(
                        "{}: checkpoint first={first} last={} purged={} vote={} committed={}",
                        scanned.offset,
                        show_id(last),
                        show_id(purged),
                        show_bytes(vote),
                        show_bytes(committed)
                    ),
                };
                frames.entry(scanned.frame).or_default().push(text);
                Ok(())
            });
            let _ = writeln!(out, "{name}");
            for (frame, records) in frames {
                let _ = writeln!(out, "  frame {frame}");
                for record in records {
                    let _ = writeln!(out, "    {record}");
                }
            }
            match scan {
                Ok(scan) => {
                    // The tail is meaningful only in the last segment.
                    if scan.frames > 0 {
                        tail = format!("then: {:?}\n", scan.tail);
                    }
                    expected = if scan.frames > 0 { Some(scan.last_frame + 1) } else { expected };
                }
                Err(error) => {
                    let _ = writeln!(out, "  {error:?}");
                }
            }
        }
        out + &tail
    }

    /// Keeps the first half of a frame and zeros the rest of its segment.
    fn tear(&self, frame: u64) {
        for name in self.segments() {
            let bytes = self.disk.content(&name);
            let mut start = None;
            let mut end = 0;
            let mut visit = |scanned: frame::ScannedRecord<'_>| {
                if scanned.frame == frame {
                    start.get_or_insert(scanned.offset as usize - frame::FRAME_HEADER_LEN);
                    end = (scanned.offset + u64::from(scanned.len)) as usize;
                }
                Ok(())
            };
            let _ = decode_segment(&bytes, Some(frame), &mut visit);
            let _ = decode_segment(&bytes, None, &mut visit);
            if let Some(start) = start {
                self.disk.tamper(&name, |bytes| bytes[(start + end) / 2..].fill(0));
                return;
            }
        }
        panic!("no frame {frame}");
    }
}

#[test]
fn scripts() {
    crate::util::golden::run_scripts("log", |_| {
        let mut runner = Runner { disk: SimDisk::new(1), wal: None };
        move |words: &[&str]| runner.run(words).unwrap_or_else(|error| format!("error: {error}\n"))
    });
}
