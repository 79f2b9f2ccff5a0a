//! Prints a member's Raft log: the requests in the order in which all members apply them.
//!
//! The output shows operators and tests what happened in which order, independently of what clients observed. The segments are read by the
//! same code that opens a log, but nothing is written, locked or repaired, so the member may be running.
//!
//! ```text
//! $ quorate log --data-dir b.quorate --from 4
//! # entries 1 to 8; known to be committed up to index 7
//! 4 2 leader
//! 5 2 put "volumes/a" = "3 replicas", lease 7a
//! 6 2 txn if mod("volumes/a") = 5 then put "volumes/a" = "2 replicas"; delete "volumes/b" else get "volumes/a"
//! 7 2 membership voters [1f 2e 3d], members 1f "a", 2e "b", 3d "c"
//! # the entries below are not known to be committed and may be replaced
//! 8 2 lease-revoke 7a
//! ```
//!
//! Each line has the entry's index, its term, and one request; requests of one entry share index and term. Keys and values are quoted, with
//! escapes as in Rust byte strings. With `--json` each entry is one object with the same information.
//!
//! # Invariants
//! - Every entry of the log from the requested index on is printed once, in order, without a gap.
//! - Memory use is bounded. It is at most two segments, plus eight bytes for each entry of the log, plus one batch of entries. A batch is
//!   [`READ_BYTES`], or a single entry if that is larger.
//! - Secrets can appear only in the printed keys and values: password hashes and the contents of unknown commands are not printed.
//!
//! # Caveat
//! A log that is being written may look damaged for a moment: a frame may be written between two reads, or a segment removed before it was
//! opened. The log is therefore read up to [`TRIES`] times before damage is reported.

use std::fmt::Write as _;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use openraft::EntryPayload;
use prost::Message;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::timeline_change::Change as TimelineChange;
use crate::proto::internal::{self, AuthChange, Command};
use crate::raft::log::decode;
use crate::raft::{Membership, RaftEntry};
use crate::storage::{kind, log_dir, wal};

/// Maximum number of reads of an apparently damaged log before the damage is reported.
const TRIES: u32 = 10;

/// The pause between reads, long enough for a running member to finish the write in progress.
const RETRY: Duration = Duration::from_millis(50);

/// Bytes of entries that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// Prints the log in `wal_dir`, from the index `from` on, as text or as JSON lines. If `wal_dir` has the form `DIR/member/wal`, the log of
/// the member or embedded node in `DIR` is printed, even if it is stored elsewhere.
///
/// # Errors
/// [`Error::Io`] if the log cannot be read or the output cannot be written; [`Error::Corrupt`] or [`Error::Format`] for a damaged or
/// foreign log.
pub fn print(wal_dir: &Path, from: u64, json: bool, out: &mut impl Write) -> Result<()> {
    let wal_dir = &locate(wal_dir)?;
    let mut next = from;
    let mut has_header = false;
    let mut tries = TRIES;
    loop {
        match print_remaining(wal_dir, &mut next, &mut has_header, json, out) {
            // Retry unless the directory is missing. The next attempt continues after the last printed entry.
            Err(Error::Corrupt { .. } | Error::Io { .. }) if tries > 1 && wal_dir.is_dir() => tries -= 1,
            done => return done,
        }
        std::thread::sleep(RETRY);
    }
}

/// Resolves a path of the form `DIR/member/wal` to the actual log of the data directory `DIR`. An embedded node keeps its log under
/// `server/`, and a member that ran with `--wal-dir` keeps it in that directory. Any other path is returned unchanged.
fn locate(wal_dir: &Path) -> Result<PathBuf> {
    let Some(data_dir) = wal_dir.ancestors().nth(2) else { return Ok(wal_dir.to_owned()) };
    if !wal_dir.ends_with("member/wal") {
        return Ok(wal_dir.to_owned());
    }
    let member = kind::member_dir(data_dir)?;
    let inside = member.join("wal");
    if inside.exists() { Ok(inside) } else { log_dir::last_used(&member) }
}

/// Opens the log, and prints it from index `next` on. Updates `next` and `has_header`, so that a retry prints nothing twice.
fn print_remaining(wal_dir: &Path, next: &mut u64, has_header: &mut bool, json: bool, out: &mut impl Write) -> Result<()> {
    let (wal::Recovered { state, .. }, log) = wal::dump(wal_dir)?;
    // If the log records no readable commit index, no entry is known to be committed.
    let committed = state.committed.as_ref().and_then(|bytes| internal::LogId::decode(bytes.as_ref()).ok()).map_or(0, |id| id.index);

    let mut line = String::new();
    if !json && !*has_header {
        let range =
            if state.first < state.next() { format!("entries {} to {}", state.first, state.next() - 1) } else { "no entries".into() };
        line = format!("# {range}; known to be committed up to index {committed}\n");
    }

    loop {
        let entries = log.entries(*next..u64::MAX, READ_BYTES)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            let entry = decode(&entry)?;
            let index = entry.log_id.index;
            if !json && index == committed + 1 {
                line += "# the entries below are not known to be committed and may be replaced\n";
            }
            write_entry(&entry, index <= committed, json, &mut line);
            printed(out.write_all(line.as_bytes()))?;
            line.clear();
            *has_header = true;
            *next = index + 1;
        }
    }

    // If there were no entries, `line` still holds the header.
    printed(out.write_all(line.as_bytes()))?;
    *has_header = true;
    printed(out.flush())
}

fn printed(result: std::io::Result<()>) -> Result<()> {
    result.map_err(|err| Error::io("write to", "the output", err))
}

/// Writes an entry: a line for each of its requests, or one JSON object.
fn write_entry(entry: &RaftEntry, is_committed: bool, json: bool, out: &mut String) {
    let index = entry.log_id.index;
    let term = *entry.log_id.leader_id;
    let (texts, name, value): (Vec<String>, _, Value) = match &entry.payload {
        // A new leader begins its term with a blank entry.
        EntryPayload::Blank => (vec!["leader".into()], "leader", true.into()),
        EntryPayload::Membership(members) => {
            let (text, value) = membership(members);
            (vec![text], "membership", value)
        }
        EntryPayload::Normal(proposal) => {
            let (texts, values): (_, Vec<Value>) = proposal.commands().iter().map(describe).unzip();
            (texts, "commands", values.into())
        }
    };
    if json {
        let _ = writeln!(out, "{}", json!({ "index": index, "term": term, "committed": is_committed, name: value }));
    } else if texts.is_empty() {
        let _ = writeln!(out, "{index} {term} nothing");
    } else {
        texts.iter().for_each(|text| _ = writeln!(out, "{index} {term} {text}"));
    }
}

fn membership(membership: &Membership) -> (String, Value) {
    let hex = |id: &u64| format!("{id:x}");
    // There is one set of voters, or two during a change of the membership: the old set and the new.
    let voters: Vec<Vec<String>> = membership.get_joint_config().iter().map(|ids| ids.iter().map(hex).collect()).collect();
    let sets: Vec<String> = voters.iter().map(|ids| format!("[{}]", ids.join(" "))).collect();
    let members = membership.nodes().map(|(id, member)| {
        let json = json!({ "id": hex(id), "name": member.name, "peer_urls": member.peer_urls });
        (format!("{id:x} {:?}", member.name), json)
    });
    let (names, members): (Vec<String>, Vec<Value>) = members.unzip();
    let text = format!("membership voters {}, members {}", sets.join(" to "), names.join(", "));
    (text, json!({ "voters": voters, "members": members }))
}

/// A request's name, the rest of its text, and its JSON fields.
type Description = (&'static str, String, Value);

/// Renders a description as its full text and JSON.
fn render((name, text, fields): Description) -> (String, Value) {
    let text = if text.is_empty() { name.to_owned() } else { format!("{name} {text}") };
    (text, json!({ name.replace('-', "_"): fields }))
}

fn describe(command: &Command) -> (String, Value) {
    render(match &command.op {
        Some(Op::Put(request)) => put(request),
        Some(Op::DeleteRange(request)) => delete(request),
        Some(Op::Txn(request)) => txn(request),
        Some(Op::Compaction(request)) => ("compact", request.revision.to_string(), json!({ "revision": request.revision })),
        Some(Op::LeaseGrant(new)) => ("lease-grant", format!("{:x}, TTL {}", new.id, new.ttl), json!({ "id": new.id, "ttl": new.ttl })),
        Some(Op::LeaseRevoke(lease)) => ("lease-revoke", format!("{:x}", lease.id), json!({ "id": lease.id })),
        Some(Op::LeaseExpiry(lease)) => {
            let text = format!("{:x}, in term {} only", lease.id, lease.term);
            ("lease-expiry", text, json!({ "id": lease.id, "term": lease.term }))
        }
        Some(Op::LeaseCheckpoint(lease)) => {
            let text = format!("{:x}, {} s left", lease.id, lease.remaining_ttl);
            ("lease-checkpoint", text, json!({ "id": lease.id, "remaining_ttl": lease.remaining_ttl }))
        }
        Some(Op::LeaseCheckpoints(seen)) => {
            let left = seen.checkpoints.iter().map(|lease| {
                let json = json!({ "id": lease.id, "remaining_ttl": lease.remaining_ttl });
                (format!("{:x} {} s left", lease.id, lease.remaining_ttl), json)
            });
            let (texts, checkpoints): (Vec<String>, Vec<Value>) = left.unzip();
            let text = format!("lease-checkpoints, in term {} only: {}", seen.term, texts.join(", "));
            return (text, json!({ "lease_checkpoints": { "term": seen.term, "checkpoints": checkpoints } }));
        }
        Some(Op::Alarm(alarm)) => {
            let action = format!("{:?}", alarm.action());
            let kind = format!("{:?}", alarm.alarm());
            let member = format!("{:x}", alarm.member_id);
            let text = format!("{action} {kind} of member {member}");
            ("alarm", text, json!({ "action": action, "alarm": kind, "member": member }))
        }
        Some(Op::ClusterVersion(version)) => ("cluster-version", format!("{:?}", version.version), version.version.as_str().into()),
        Some(Op::RevisionBump(by)) => ("revision-bump", format!("by {by}"), (*by).into()),
        // A change of the *timeline*, the cluster's unbroken sequence of revisions, is stored in the form of member attributes. This
        // arm must therefore precede the one for real attributes.
        Some(Op::MemberAttributes(_)) if let Some(change) = command.timeline.as_ref().and_then(|it| it.change.as_ref()) => match change {
            TimelineChange::Name(named) => ("timeline", format!("{:x}", named.id), json!({ "id": format!("{:x}", named.id) })),
            TimelineChange::ForcedFrom(id) => ("timeline-fork", format!("from cluster {id:x}"), json!({ "cluster": format!("{id:x}") })),
        },
        Some(Op::MemberAttributes(member)) => {
            let text = format!("{:x} {:?} {:?}", member.id, member.name, member.client_urls);
            let id = format!("{:x}", member.id);
            ("member-attributes", text, json!({ "id": id, "name": member.name, "client_urls": member.client_urls }))
        }
        // Auth changes and logins have no `op`; they are in the separate field `users`.
        None => match &command.users {
            Some(Users::AuthChange(AuthChange { change: Some(change) })) => auth_change(change),
            Some(Users::Login(login)) => ("login", format!("{:?}", login.user), json!({ "user": login.user })),
            Some(Users::PeerKey(_)) => ("peer-key", String::new(), json!({})),
            _ => return ("a command that is not known here".into(), json!({ "unknown": true })),
        },
    })
}

/// Describes a change to users or roles, without password hashes.
fn auth_change(change: &Change) -> Description {
    let user = |name: &str| (format!("{name:?}"), json!({ "user": name }));
    let user_role = |user: &str, role: &str| (format!("{user:?} {role:?}"), json!({ "user": user, "role": role }));
    let role = |name: &str| (format!("{name:?}"), json!({ "role": name }));
    let role_keys = |role: &str, key: &[u8], end: &[u8]| {
        (format!("{role:?} {}", keys(key, end)), json!({ "role": role, "key": escaped(key), "range_end": escaped(end) }))
    };
    let (name, (text, fields)) = match change {
        Change::Enable(_) => ("auth-enable", Default::default()),
        Change::Disable(_) => ("auth-disable", Default::default()),
        Change::UserAdd(request) => ("user-add", user(&request.name)),
        Change::UserDelete(request) => ("user-delete", user(&request.name)),
        Change::UserChangePassword(request) => ("user-change-password", user(&request.name)),
        Change::UserGrantRole(request) => ("user-grant-role", user_role(&request.user, &request.role)),
        Change::UserRevokeRole(request) => ("user-revoke-role", user_role(&request.name, &request.role)),
        Change::RoleAdd(request) => ("role-add", role(&request.name)),
        Change::RoleDelete(request) => ("role-delete", role(&request.role)),
        Change::RoleGrantPermission(request) => {
            let granted = request.perm.clone().unwrap_or_default();
            ("role-grant-permission", role_keys(&request.name, &granted.key, &granted.range_end))
        }
        Change::RoleRevokePermission(request) => ("role-revoke-permission", role_keys(&request.role, &request.key, &request.range_end)),
    };
    (name, text, fields)
}

fn escaped(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// Formats a key range. As in etcd, an empty `end` means a single key, and a zero byte means all keys from `key` on.
fn keys(key: &[u8], end: &[u8]) -> String {
    match end {
        b"" => format!("\"{}\"", key.escape_ascii()),
        b"\0" => format!("\"{}\" and on", key.escape_ascii()),
        end => format!("\"{}\" to \"{}\"", key.escape_ascii(), end.escape_ascii()),
    }
}

fn put(put: &PutRequest) -> Description {
    let key = escaped(&put.key);
    let value = escaped(&put.value);
    let mut text = if put.ignore_value { format!("\"{key}\", its value kept") } else { format!("\"{key}\" = \"{value}\"") };
    if put.ignore_lease {
        text += ", its lease kept";
    } else if put.lease != 0 {
        let _ = write!(text, ", lease {:x}", put.lease);
    }
    let lease = put.lease;
    let ignore_value = put.ignore_value;
    let ignore_lease = put.ignore_lease;
    ("put", text, json!({ "key": key, "value": value, "lease": lease, "ignore_value": ignore_value, "ignore_lease": ignore_lease }))
}

fn delete(delete: &DeleteRangeRequest) -> Description {
    let fields = json!({ "key": escaped(&delete.key), "range_end": escaped(&delete.range_end) });
    ("delete", keys(&delete.key, &delete.range_end), fields)
}

fn txn(txn: &TxnRequest) -> Description {
    let (conditions, compares): (Vec<String>, Vec<Value>) = txn.compare.iter().map(compare).unzip();
    let (then, success): (Vec<String>, Vec<Value>) = txn.success.iter().map(operation).unzip();
    let (otherwise, failure): (Vec<String>, Vec<Value>) = txn.failure.iter().map(operation).unzip();
    let parts = [("if", conditions.join(" and ")), ("then", then.join("; ")), ("else", otherwise.join("; "))];
    let text: Vec<String> = parts.iter().filter(|(_, part)| !part.is_empty()).map(|(word, part)| format!("{word} {part}")).collect();
    ("txn", text.join(" "), json!({ "if": compares, "then": success, "else": failure }))
}

fn operation(op: &RequestOp) -> (String, Value) {
    match &op.request {
        Some(Request::RequestRange(range)) => {
            let fields = json!({ "key": escaped(&range.key), "range_end": escaped(&range.range_end) });
            render(("get", keys(&range.key, &range.range_end), fields))
        }
        Some(Request::RequestPut(request)) => render(put(request)),
        Some(Request::RequestDeleteRange(request)) => render(delete(request)),
        Some(Request::RequestTxn(request)) => {
            let (text, json) = render(txn(request));
            (format!("({text})"), json)
        }
        None => ("nothing".into(), Value::Null),
    }
}

fn compare(compare: &Compare) -> (String, Value) {
    let sign = match compare.result() {
        CompareResult::Equal => "=",
        CompareResult::Greater => ">",
        CompareResult::Less => "<",
        CompareResult::NotEqual => "!=",
    };
    // The compared property of the key, and the operand that it is compared with. A request without an operand compares with zero, or with
    // the empty string.
    let (target, with): (_, Value) = match (&compare.target_union, compare.target()) {
        (Some(TargetUnion::Version(version)), _) => ("version", (*version).into()),
        (Some(TargetUnion::CreateRevision(revision)), _) => ("create", (*revision).into()),
        (Some(TargetUnion::ModRevision(revision)), _) => ("mod", (*revision).into()),
        (Some(TargetUnion::Value(value)), _) => ("value", escaped(value).into()),
        (Some(TargetUnion::Lease(lease)), _) => ("lease", (*lease).into()),
        (None, CompareTarget::Version) => ("version", 0.into()),
        (None, CompareTarget::Create) => ("create", 0.into()),
        (None, CompareTarget::Mod) => ("mod", 0.into()),
        (None, CompareTarget::Value) => ("value", "".into()),
        (None, CompareTarget::Lease) => ("lease", 0.into()),
    };
    // Strings are already escaped; JSON formatting would escape them twice.
    let expected = with.as_str().map_or_else(|| with.to_string(), |text| format!("\"{text}\""));
    let text = format!("{target}({}) {sign} {expected}", keys(&compare.key, &compare.range_end));
    let key = escaped(&compare.key);
    let range_end = escaped(&compare.range_end);
    (text, json!({ "target": target, "sign": sign, "with": with, "key": key, "range_end": range_end }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::RangeRequest;
    use crate::raft::{Proposal, encode_payload};
    use crate::storage::wal::{LogEntry, LogId, Wal, WalOptions};
    use std::collections::{BTreeMap, BTreeSet};

    /// Writes a log with one request of each kind. Entry 4 is not committed.
    fn log(dir: &Path) -> Wal {
        let put = PutRequest { key: "a\"\u{e4}".into(), value: vec![0, 255].into(), lease: 0x7a, ..Default::default() };
        let guard = Compare { key: "a".into(), target: 2, target_union: Some(TargetUnion::ModRevision(5)), ..Default::default() };
        let op = |request| RequestOp { request: Some(request) };
        let lease = |id| crate::proto::etcdserverpb::LeaseCheckpoint { id, remaining_ttl: 9 };
        let txn = TxnRequest {
            compare: vec![guard, Compare { key: "b".into(), range_end: "c".into(), target: 3, result: 3, ..Default::default() }],
            success: vec![op(Request::RequestPut(PutRequest { key: "b".into(), ignore_lease: true, ..Default::default() }))],
            failure: vec![op(Request::RequestRange(RangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() }))],
        };
        let commands = [
            Op::Put(put),
            Op::DeleteRange(DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false }),
            Op::Txn(txn),
            Op::Compaction(crate::proto::etcdserverpb::CompactionRequest { revision: 3, physical: true }),
            Op::LeaseGrant(crate::proto::etcdserverpb::LeaseGrantRequest { id: 0x7a, ttl: 60 }),
            Op::LeaseRevoke(crate::proto::etcdserverpb::LeaseRevokeRequest { id: 0x7a }),
            Op::LeaseExpiry(internal::LeaseExpiry { id: 0x7a, term: 2 }),
            Op::LeaseCheckpoint(lease(0x7a)),
            Op::LeaseCheckpoints(internal::LeaseCheckpoints { term: 2, checkpoints: vec![lease(0x7a), lease(0x7b)] }),
            Op::Alarm(crate::proto::etcdserverpb::AlarmRequest { action: 1, member_id: 0x1f, alarm: 1 }),
            Op::ClusterVersion(internal::ClusterVersion { version: "3.6.0".into() }),
            Op::MemberAttributes(internal::MemberAttributes {
                id: 0x1f,
                name: "a".into(),
                client_urls: vec!["http://a:1".into()],
                ..Default::default()
            }),
        ];
        let commands = commands.map(|op| internal::Command { id: 9, op: Some(op), ..Default::default() }).to_vec();
        let member = internal::Member { name: "a".into(), ..Default::default() };
        let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, member)])).unwrap();
        let payloads = [
            EntryPayload::Membership(membership),
            EntryPayload::Blank,
            EntryPayload::Normal(Proposal::new(commands)),
            EntryPayload::Normal(Proposal::new(vec![internal::Command::default()])),
        ];
        let (wal, _) = Wal::open(dir, WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() }).unwrap();
        let entries = payloads
            .iter()
            .enumerate()
            .map(|(at, payload)| LogEntry { id: LogId { term: 2, node: 0, index: at as u64 + 1 }, payload: encode_payload(payload) });
        let (done, wait) = std::sync::mpsc::channel();
        wal.save_committed(internal::LogId { term: 2, index: 3 }.encode_to_vec().into()).unwrap();
        wal.append(entries.collect(), Box::new(move |result| done.send(result).unwrap())).unwrap();
        wait.recv().unwrap().unwrap();
        wal
    }

    fn printed(dir: &Path, from: u64, json: bool) -> String {
        let mut out = Vec::new();
        print(dir, from, json, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn prints_live_log_without_modifying_it() {
        let dir = tempfile::tempdir().unwrap();
        let wal = log(dir.path());
        let expected = "# entries 1 to 4; known to be committed up to index 3\n\
            1 2 membership voters [1], members 1 \"a\"\n\
            2 2 leader\n\
            3 2 put \"a\\\"\\xc3\\xa4\" = \"\\x00\\xff\", lease 7a\n\
            3 2 delete \"a\" to \"b\"\n\
            3 2 txn if mod(\"a\") = 5 and value(\"b\" to \"c\") != \"\" then put \"b\" = \"\", its lease kept else get \"a\" and on\n\
            3 2 compact 3\n\
            3 2 lease-grant 7a, TTL 60\n\
            3 2 lease-revoke 7a\n\
            3 2 lease-expiry 7a, in term 2 only\n\
            3 2 lease-checkpoint 7a, 9 s left\n\
            3 2 lease-checkpoints, in term 2 only: 7a 9 s left, 7b 9 s left\n\
            3 2 alarm Activate Nospace of member 1f\n\
            3 2 cluster-version \"3.6.0\"\n\
            3 2 member-attributes 1f \"a\" [\"http://a:1\"]\n\
            # the entries below are not known to be committed and may be replaced\n\
            4 2 a command that is not known here\n";
        assert_eq!(printed(dir.path(), 0, false), expected);
        drop(wal);
        let files = || {
            let all = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
            all.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect::<BTreeMap<_, _>>()
        };
        let before = files();
        assert_eq!(printed(dir.path(), 0, false), expected);
        assert!(files() == before, "printing modified the log");
    }

    #[test]
    fn json_has_an_object_for_each_entry() {
        let dir = tempfile::tempdir().unwrap();
        let _wal = log(dir.path());
        let lines: Vec<Value> = printed(dir.path(), 2, true).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[0], json!({ "index": 2, "term": 2, "committed": true, "leader": true }));
        assert_eq!(
            lines[1]["commands"][0],
            json!({ "put": { "key": "a\\\"\\xc3\\xa4", "value": "\\x00\\xff", "lease": 0x7a, "ignore_value": false, "ignore_lease": false } })
        );
        assert_eq!(
            lines[1]["commands"][2]["txn"]["if"][0],
            json!({ "target": "mod", "sign": "=", "with": 5, "key": "a", "range_end": "" })
        );
        let rest = [
            json!({ "compact": { "revision": 3 } }),
            json!({ "lease_grant": { "id": 0x7a, "ttl": 60 } }),
            json!({ "lease_revoke": { "id": 0x7a } }),
            json!({ "lease_expiry": { "id": 0x7a, "term": 2 } }),
            json!({ "lease_checkpoint": { "id": 0x7a, "remaining_ttl": 9 } }),
            json!({ "lease_checkpoints": {
                "term": 2, "checkpoints": [{ "id": 0x7a, "remaining_ttl": 9 }, { "id": 0x7b, "remaining_ttl": 9 }],
            } }),
            json!({ "alarm": { "action": "Activate", "alarm": "Nospace", "member": "1f" } }),
            json!({ "cluster_version": "3.6.0" }),
            json!({ "member_attributes": { "id": "1f", "name": "a", "client_urls": ["http://a:1"] } }),
        ];
        assert_eq!(lines[1]["commands"].as_array().unwrap()[3..], rest);
        assert_eq!(lines[2]["commands"], json!([{ "unknown": true }]));
        assert_eq!(lines[2]["committed"], false);
        assert_eq!(printed(dir.path(), 5, true), "");
    }

    /// An output on which one call of `write` or `flush` fails, after `calls_left` successful calls.
    struct FailsOnce {
        calls_left: i32,
        bytes: Vec<u8>,
    }

    impl Write for FailsOnce {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.flush()?;
            self.bytes.write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            self.calls_left -= 1;
            if self.calls_left == -1 { Err(std::io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        }
    }

    #[test]
    fn header_is_printed_once_after_a_retry() {
        let dir = tempfile::tempdir().unwrap();
        let _wal = log(dir.path());
        // From index 5 on, the header is the only line.
        for (from, calls_left) in [(0, 0), (0, 1), (5, 0), (5, 1)] {
            let mut out = FailsOnce { calls_left, bytes: Vec::new() };
            print(dir.path(), from, false, &mut out).unwrap();
            assert_eq!(String::from_utf8(out.bytes).unwrap(), printed(dir.path(), from, false), "from {from}, call {calls_left}");
        }
    }

    #[test]
    fn missing_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let err = print(&dir.path().join("none"), 0, false, &mut Vec::new()).unwrap_err();
        assert!(matches!(err, Error::Io { .. }), "{err}");
    }

    #[test]
    fn auth_changes_are_described_without_passwords() {
        use crate::proto::etcdserverpb as pb;

        let add = pb::AuthUserAddRequest { name: "u".into(), password: "secret".into(), hashed_password: "secret".into(), options: None };
        let revoke = pb::AuthRoleRevokePermissionRequest { role: "r".into(), key: "a".into(), range_end: "b".into() };
        let cases = [
            (Change::Enable(pb::AuthEnableRequest {}), "auth-enable", json!({ "auth_enable": null })),
            (Change::Disable(pb::AuthDisableRequest {}), "auth-disable", json!({ "auth_disable": null })),
            (Change::UserAdd(add), r#"user-add "u""#, json!({ "user_add": { "user": "u" } })),
            (
                Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: "u".into(), role: "r".into() }),
                r#"user-grant-role "u" "r""#,
                json!({ "user_grant_role": { "user": "u", "role": "r" } }),
            ),
            (
                Change::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: "u".into(), role: "r".into() }),
                r#"user-revoke-role "u" "r""#,
                json!({ "user_revoke_role": { "user": "u", "role": "r" } }),
            ),
            (Change::RoleAdd(pb::AuthRoleAddRequest { name: "r".into() }), r#"role-add "r""#, json!({ "role_add": { "role": "r" } })),
            (
                Change::RoleDelete(pb::AuthRoleDeleteRequest { role: "r".into() }),
                r#"role-delete "r""#,
                json!({ "role_delete": { "role": "r" } }),
            ),
            (
                Change::RoleRevokePermission(revoke),
                r#"role-revoke-permission "r" "a" to "b""#,
                json!({ "role_revoke_permission": { "role": "r", "key": "a", "range_end": "b" } }),
            ),
        ];
        for (change, text, json) in cases {
            let command = Command { users: Some(Users::AuthChange(AuthChange { change: Some(change) })), ..Command::default() };
            assert_eq!(describe(&command), (text.to_owned(), json));
        }
    }

    #[test]
    fn every_kind_of_comparison_is_described() {
        let cases = [
            (CompareTarget::Version, Some(TargetUnion::Version(3)), CompareResult::Greater, r#"version("k") > 3"#),
            (CompareTarget::Create, Some(TargetUnion::CreateRevision(4)), CompareResult::Less, r#"create("k") < 4"#),
            (CompareTarget::Value, Some(TargetUnion::Value("a\n".into())), CompareResult::Equal, r#"value("k") = "a\n""#),
            (CompareTarget::Lease, Some(TargetUnion::Lease(7)), CompareResult::Equal, r#"lease("k") = 7"#),
            (CompareTarget::Version, None, CompareResult::Equal, r#"version("k") = 0"#),
            (CompareTarget::Create, None, CompareResult::Equal, r#"create("k") = 0"#),
            (CompareTarget::Mod, None, CompareResult::Equal, r#"mod("k") = 0"#),
            (CompareTarget::Lease, None, CompareResult::Equal, r#"lease("k") = 0"#),
        ];
        for (target, target_union, result, text) in cases {
            let guard = Compare { key: "k".into(), target: target.into(), target_union, result: result.into(), ..Compare::default() };
            assert_eq!(compare(&guard).0, text);
        }
    }

    #[test]
    fn nested_txns_timeline_forks_and_empty_entries_are_printed() {
        let inner = TxnRequest { success: vec![RequestOp { request: None }], ..TxnRequest::default() };
        let outer = TxnRequest { failure: vec![RequestOp { request: Some(Request::RequestTxn(inner)) }], ..TxnRequest::default() };
        let nested = Command { op: Some(Op::Txn(outer)), ..Command::default() };
        let change = internal::TimelineChange { change: Some(TimelineChange::ForcedFrom(0x1f)), forks: Vec::new() };
        let fork = Command { op: Some(Op::MemberAttributes(Default::default())), timeline: Some(Box::new(change)), ..Command::default() };

        let mut out = String::new();
        for (index, commands) in [(1, vec![nested, fork]), (2, Vec::new())] {
            let entry = RaftEntry { log_id: crate::raft::log_id(2, index), payload: EntryPayload::Normal(Proposal::new(commands)) };
            write_entry(&entry, true, false, &mut out);
        }
        assert_eq!(out, "1 2 txn else (txn then nothing)\n1 2 timeline-fork from cluster 1f\n2 2 nothing\n");
    }
}
