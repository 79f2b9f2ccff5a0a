//! The file that holds a node's state: `kv-state.json`.
//!
//! ```json
//! {
//!   "crc32c": "5d1b3f0a",
//!   "format": 1,
//!   "node": "6f0c...",
//!   "state": { "bound": { "role": "server", "cluster": "91ab...", "founders": [...], "servers": [...], "as_of": 0 } }
//! }
//! ```
//!
//! The state is one of:
//! - `unbound`: the node has no cluster yet, and stores its Paxos promise and accepted proposal. `list` and `join` are the id and the
//!   entries of the JOIN list under which it accepted. If it has encountered several clusters, `met` maps entries of JOIN to their
//!   clusters.
//! - `bound`: the node belongs to a cluster, whose first servers were the `founders`. `as_of` is the index of a Raft entry at which
//!   `servers` was current, or 0 if `servers` are the founders.
//! - `enlisted`: the node is a client that was promoted to a server. In place of `role` it has `member`, its member id; `of`, the cluster's
//!   id in Raft, as opposed to the id in `cluster` that the bootstrap has chosen; and `since`, the index of a Raft entry at which it is a
//!   member.
//! - `removed`: an operator has removed the node.
//!
//! Only `enlisted` is written in format 2; all other states are written in format 1.
//!
//! The checksum covers the file without the checksum's own line. The file stays human-readable, and a change to any byte is detected.
//!
//! # Invariants
//! - The file is replaced atomically: written to a temporary file, synced, renamed, and the directory synced. After a crash the file holds
//!   either the old state or the new state.
//! - Each change that a message relies on is on disk before the message is sent; see [`paxos`](super::paxos).
//! - A file that is damaged or has a newer format is rejected and left unchanged.

use std::path::Path;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::paxos::{NodeId, NodeState};
use crate::error::{Error, Result};
use crate::storage::files::{read_existing, write_whole};
use crate::util::checksum::crc32c;

/// The file with the node's state.
pub(crate) const FILE: &str = crate::storage::kind::NODE_STATE;

/// Version of the format. A release reads its own version and older versions, and writes the oldest version that can represent the state.
const FORMAT: u64 = 2;

/// The oldest version that can represent a promoted node.
const PROMOTED_FORMAT: u64 = 2;

/// Reads the node's id and state from a directory; `None` if there is no state file.
///
/// # Errors
/// `Corrupt` or `Format` if the file is invalid; `Io`.
pub(crate) fn read(dir: &Path) -> Result<Option<(NodeId, NodeState)>> {
    let file = dir.join(FILE);
    read_existing(&file).map_err(|err| Error::io("read", &file, err))?.map(|bytes| decode(&file, &bytes)).transpose()
}

/// Writes a node's state into a directory.
///
/// # Errors
/// `Io`. The disk then holds either the old state or the new state.
pub(crate) fn write(dir: &Path, node: NodeId, state: &NodeState) -> Result<()> {
    write_whole(dir, FILE, encode(node, state).as_bytes())
}

pub(super) fn encode(node: NodeId, state: &NodeState) -> String {
    let mut whole = Map::new();
    let format = if matches!(state, NodeState::Promoted { .. }) { PROMOTED_FORMAT } else { 1 };
    whole.insert("format".into(), format.into());
    whole.insert("node".into(), json!(node));
    whole.insert("state".into(), json!(state));
    seal(whole)
}

/// Returns the file's text, including a checksum that is computed over the text without the checksum's own line.
fn seal(mut whole: Map<String, Value>) -> String {
    let crc = crc32c(text(&whole).as_bytes());
    whole.insert("crc32c".into(), format!("{crc:08x}").into());
    text(&whole)
}

fn text(whole: &Map<String, Value>) -> String {
    format!("{:#}\n", Value::Object(whole.clone()))
}

/// Whether `crc` is the checksum of the file's text without the checksum's own line. The order of the fields depends on the build:
/// serde_json sorts them, which puts that line first, unless the host has enabled `preserve_order`, which puts it last. Serializing the
/// value again would reproduce the text only in the same build, so the line is cut out of the text instead.
fn is_sealed(text: &str, crc: &str) -> bool {
    let Some((before, after)) = text.split_once(&format!("\n  \"crc32c\": \"{crc}\"")) else { return false };
    // Also cut the comma that separates the line from the other fields: after a first field, or before a last one.
    let content = match (before.strip_suffix(','), after.strip_prefix(',')) {
        (None, Some(after)) => [before, after].concat(),
        (Some(before), None) => [before, after].concat(),
        _ => return false,
    };
    format!("{:08x}", crc32c(content.as_bytes())) == crc
}

fn decode(path: &Path, bytes: &[u8]) -> Result<(NodeId, NodeState)> {
    let damaged = |what: &str| Error::Corrupt { path: path.to_owned(), offset: None, what: what.to_owned() };
    let whole: Value = serde_json::from_slice(bytes).map_err(|err| damaged(&format!("the file is not JSON: {err}")))?;
    let Value::Object(whole) = whole else { return Err(damaged("the file is not a JSON object")) };

    let crc = whole.get("crc32c").and_then(Value::as_str).unwrap_or_default();
    if !str::from_utf8(bytes).is_ok_and(|text| is_sealed(text, crc)) {
        return Err(damaged("the checksum does not match: the file is damaged or was edited"));
    }

    // The version is checked before the other fields, because another version may have changed their layout.
    let format = whole.get("format").and_then(Value::as_u64).ok_or_else(|| damaged("the format version is missing"))?;
    if format > FORMAT {
        let what = format!("format version {format} is newer than this release's, {FORMAT}");
        return Err(Error::Format { path: path.to_owned(), what });
    }

    #[derive(Deserialize)]
    struct Fields {
        node: NodeId,
        state: NodeState,
    }
    let fields = Fields::deserialize(whole).map_err(|err| damaged(&format!("a field is missing, or has a wrong value: {err}")))?;
    Ok((fields.node, fields.state))
}

/// Checks that any object with a valid checksum is either rejected or round-trips. The input replaces a part of a valid state.
#[cfg(fuzzing)]
pub(crate) fn fuzz(input: &[u8]) {
    let [kind, at, replaced, input @ ..] = input else { return };
    let nodes = json!([{ "node": "1", "name": "a", "peer_url": "b", "client_url": "c" }]);
    let ballot = json!({ "round": 1, "by": "2" });
    let fields = json!({
        "cluster": "1", "founders": nodes, "servers": nodes, "as_of": 1, "role": "server", "member": "1", "of": "2", "since": 3,
        "list": "1", "join": ["a"], "promised": ballot, "accepted": { "ballot": ballot, "cluster": "1", "founders": [] }, "met": { "a": "1" },
    });
    let kind = ["unbound", "bound", "enlisted", "removed"][usize::from(*kind) % 4];
    let mut text = json!({ "format": 1, "node": "1", "state": { kind: fields } }).to_string().into_bytes();
    let at = usize::from(*at) * text.len() / 256;
    text.splice(at..text.len().min(at + usize::from(*replaced)), input.iter().copied());
    let (path, Ok(Value::Object(whole))) = (Path::new(FILE), serde_json::from_slice(&text)) else { return };
    if let Ok((node, state)) = decode(path, seal(whole).as_bytes()) {
        assert_eq!(decode(path, encode(node, &state).as_bytes()).ok(), Some((node, state)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::super::node_dir::{DirOptions, NodeDir, SERVER};
    use super::super::paxos::{Ballot, ClusterView, Decision, NodeInfo, PromotionGrant, Role, Unbound, node_info};
    use super::*;

    fn hex(number: u128) -> Value {
        format!("{number:032x}").into()
    }

    fn states() -> Vec<NodeState> {
        let node_info = |id: u128| NodeInfo { name: format!("node \"{id}\""), ..node_info(id) };
        let decision = Decision { cluster: u128::MAX, founders: vec![node_info(1), node_info(2), node_info(3)] };
        let ballot = Ballot { round: u64::MAX, by: NodeId(1) };
        let unbound = Unbound { list: 5, entries: vec!["a:1".into(), "b:2".into()], ..Unbound::default() };
        let met = BTreeMap::from([("a:1".to_owned(), 7), ("b:2".to_owned(), u128::MAX)]);
        let known = ClusterView { decision: decision.clone(), servers: vec![node_info(4)], as_of: u64::MAX };
        vec![
            NodeState::Unbound(unbound.clone()),
            NodeState::Unbound(Unbound { promised: Some(ballot), ..unbound.clone() }),
            NodeState::Unbound(Unbound { met, ..unbound.clone() }),
            NodeState::Unbound(Unbound { promised: Some(ballot), accepted: Some((ballot, decision)), ..unbound }),
            NodeState::Bound { role: Role::Server, known: known.clone() },
            NodeState::Bound { role: Role::Client, known: known.clone() },
            NodeState::Promoted { known, grant: PromotionGrant { member: u64::MAX, cluster: 1, since: u64::MAX } },
            NodeState::Removed { cluster: 7 },
        ]
    }

    #[test]
    fn stored_form_of_each_state_is_stable() {
        let node = NodeInfo { node: NodeId(1), name: "a".into(), peer_url: "b".into(), client_url: "c".into() };
        let nodes = json!([{ "node": hex(1), "name": "a", "peer_url": "b", "client_url": "c" }]);
        let decision = Decision { cluster: 3, founders: vec![node] };
        let known = ClusterView { decision: decision.clone(), servers: Vec::new(), as_of: 5 };
        let (ballot, stored_ballot) = (Ballot { round: 2, by: NodeId(1) }, json!({ "round": 2, "by": hex(1) }));
        let met = BTreeMap::from([("a:1".to_owned(), 7)]);
        let cases = [
            (
                NodeState::Unbound(Unbound::default()),
                json!({ "unbound": { "list": hex(0), "join": [], "promised": null, "accepted": null } }),
            ),
            (
                NodeState::Unbound(Unbound {
                    list: 4,
                    entries: vec!["a:1".into()],
                    promised: Some(ballot),
                    accepted: Some((ballot, decision)),
                    met,
                }),
                json!({ "unbound": {
                    "list": hex(4), "join": ["a:1"], "promised": stored_ballot, "met": { "a:1": hex(7) },
                    "accepted": { "ballot": stored_ballot, "cluster": hex(3), "founders": nodes },
                } }),
            ),
            (
                NodeState::Bound { role: Role::Client, known: known.clone() },
                json!({ "bound": { "role": "client", "cluster": hex(3), "founders": nodes, "servers": [], "as_of": 5 } }),
            ),
            (
                NodeState::Promoted { known, grant: PromotionGrant { member: 10, cluster: 11, since: 6 } },
                json!({ "enlisted": {
                    "cluster": hex(3), "founders": nodes, "servers": [], "as_of": 5,
                    "member": "000000000000000a", "of": "000000000000000b", "since": 6,
                } }),
            ),
            (NodeState::Removed { cluster: 3 }, json!({ "removed": { "cluster": hex(3) } })),
        ];
        for (state, stored) in cases {
            let format = if stored.get("enlisted").is_some() { 2 } else { 1 };
            let text = seal(Map::from_iter([("format".into(), format.into()), ("node".into(), hex(9)), ("state".into(), stored)]));
            assert_eq!(encode(NodeId(9), &state), text);
            assert_eq!(decode(Path::new(FILE), text.as_bytes()).unwrap(), (NodeId(9), state));
        }
    }

    #[test]
    fn unknown_role_or_state_is_refused_despite_a_valid_checksum() {
        for (kind, role, is_valid) in [("bound", "client", true), ("bound", "witness", false), ("paused", "client", false)] {
            let state = json!({ kind: { "role": role, "cluster": hex(3), "founders": [], "servers": [], "as_of": 5 } });
            let text = seal(Map::from_iter([("format".to_owned(), 1.into()), ("node".to_owned(), hex(9)), ("state".to_owned(), state)]));
            assert_eq!(decode(Path::new(FILE), text.as_bytes()).is_ok(), is_valid, "{kind}, {role}");
        }
    }

    #[test]
    fn reads_the_file_of_a_host_that_preserves_the_order_of_keys() {
        let state = states().swap_remove(4);
        let fields = format!("{{\n  \"state\": {},\n  \"node\": {},\n  \"format\": 1", json!(state), hex(9));
        let crc = crc32c::crc32c(format!("{fields}\n}}\n").as_bytes());
        let text = format!("{fields},\n  \"crc32c\": \"{crc:08x}\"\n}}\n");
        assert_eq!(decode(Path::new(FILE), text.as_bytes()).unwrap(), (NodeId(9), state));
    }

    #[test]
    fn saved_state_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let (first, state) = NodeDir::open(&path, &DirOptions::default()).unwrap();
        assert!(matches!(state, NodeState::Unbound(Unbound { promised: None, accepted: None, .. })));
        assert!(matches!(NodeDir::open(&path, &DirOptions::default()), Err(Error::Locked { .. })));
        let node = first.node();
        for state in states() {
            first.save(&state).unwrap();
            assert_eq!(decode(&path, &fs::read(path.join(FILE)).unwrap()).unwrap(), (node, state));
        }
        let last = states().swap_remove(4);
        first.save(&last).unwrap();
        drop(first);
        let (again, state) = NodeDir::open(&path, &DirOptions::default()).unwrap();
        assert_eq!((again.node(), state), (node, last));
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn detects_every_bit_flip() {
        for state in states() {
            let good = encode(NodeId(9), &state).into_bytes();
            assert!(matches!(decode(Path::new(FILE), &good), Ok((NodeId(9), read)) if read == state));
            for at in 0..good.len() {
                for bit in 0..8 {
                    let mut bad = good.clone();
                    bad[at] ^= 1 << bit;
                    assert!(matches!(decode(Path::new(FILE), &bad), Err(Error::Corrupt { .. })), "byte {at}, bit {bit}");
                }
                assert!(matches!(decode(Path::new(FILE), &good[..at]), Err(Error::Corrupt { .. })), "truncated at {at}");
            }
        }
    }

    #[test]
    fn foreign_and_newer_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(SERVER)).unwrap();
        assert!(matches!(NodeDir::open(dir.path(), &DirOptions::default()), Err(Error::Format { .. })));
        let newer = seal(Map::from_iter([("format".to_owned(), (FORMAT + 1).into())]));
        fs::write(dir.path().join(FILE), newer).unwrap();
        let error = NodeDir::open(dir.path(), &DirOptions::default()).unwrap_err();
        assert!(matches!(&error, Error::Format { what, .. } if what.contains("newer")), "{error}");
    }
}
