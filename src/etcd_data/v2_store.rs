//! etcd's v2 store: a tree in memory, which etcd saves in `.snap` files and brings up to date from its WAL. This module rebuilds the store
//! when etcd's data directory is converted to quorate's, and [encodes](encode) one for an export to etcd.
//!
//! ```text
//! /0/members/<id>/raftAttributes   {"peerURLs":[...],"isLearner":true}
//! /0/members/<id>/attributes       {"name":"a","clientURLs":[...]}
//! /0/removed_members/<id>
//! /1/...                           the keys of the v2 API
//! ```
//!
//! The conversion needs this store for its member list, which is the one that etcd uses up to 3.5. The list in etcd's database is no
//! substitute: it may still have the members from before a restore (etcd#20967), and may lack updates and promotions.
//!
//! quorate has no v2 API, so it refuses to convert a data directory that has v2 keys. That check needs only the paths and expiry times of
//! the keys, so this module does not keep their values. It therefore cannot tell whether a compare-and-swap or compare-and-delete
//! succeeded, and assumes that the key exists afterwards: a needless refusal is better than a lost key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use prost::Message;
use serde_json::{Map, Value, json};

use super::commands::Payload;
use super::log::EtcdLog;
use super::members::{EtcdMembers, parse_id, parse_json};
use super::records::{SnapContent, SnapFile, V2Request};
use crate::error::{Error, Result};
use crate::util::checksum::crc32c;

pub(super) const VERSION_PATH: &str = "/0/version";
const MEMBERS_PATH: &str = "/0/members";
const REMOVED_PATH: &str = "/0/removed_members";
const KEYS_PATH: &str = "/1";

/// Maximum size of a `.snap` file. Without keys of the v2 API, the file has the members and a history of 1000 changes, under 1 MB.
const SNAP_BYTES_MAX: u64 = 16 << 20;

#[derive(Default)]
pub(super) struct V2Store {
    pub members: EtcdMembers,
    /// The path of each key, and its expiry in nanoseconds since the Unix epoch; `None` if no expiry is known.
    keys: BTreeMap<String, Option<i64>>,
}

impl V2Store {
    /// Rebuilds the store as of the last entry of etcd's database: reads the newest intact `.snap` file in `dir`, and replays the later
    /// changes from the WAL. `max_learners` is needed to skip the membership changes that etcd has rejected.
    ///
    /// # Errors
    /// `Corrupt` if there is no such file; `Format` if it is too large; `Io`.
    pub fn load(dir: &Path, log: &EtcdLog, max_learners: usize) -> Result<V2Store> {
        let mut failure = None;
        for snapshot in log.snapshots() {
            // The snapshot at index 0 is the empty start of the log, and has no file.
            let read = if snapshot.index == 0 { Ok(V2Store::default()) } else { V2Store::read(&dir.join(snapshot.file_name())) };
            let mut store = match read {
                Ok(store) => store,
                Err(err @ Error::Corrupt { .. }) => {
                    failure.get_or_insert(err);
                    continue;
                }
                Err(err) => return Err(err),
            };

            for payload in log.changes_since(snapshot) {
                match payload? {
                    Payload::ConfChange(change) => _ = store.members.change(&change, max_learners),
                    Payload::V2(request) => store.apply(&request),
                    _ => {}
                }
            }
            return Ok(store);
        }
        Err(failure.unwrap_or_else(|| damaged(dir, "the WAL does not continue from any snapshot")))
    }

    fn read(path: &Path) -> Result<V2Store> {
        V2Store::decode(read_snap_file(path)?).map_err(|what| damaged(path, &what))
    }

    fn decode(content: SnapContent) -> Result<V2Store, String> {
        let json: Value = serde_json::from_slice(&content.store).map_err(|err| err.to_string())?;
        let top = &json["Root"]["Children"];
        let mut store = V2Store::default();
        for (id, member) in children(&top["0"]["Children"]["members"]) {
            let id = parse_id(id.as_bytes())?;
            let part = |name: &str| parse_json(member["Children"][name]["Value"].as_str().unwrap_or("null").as_bytes());
            store.members.insert(id, &part("raftAttributes")?);
            store.members.publish(id, &part("attributes")?);
        }
        // Take the learners from Raft's configuration. Some releases clear `isLearner` when a learner's URLs are updated, although it
        // remains a learner.
        let learners = content.metadata.configuration.learners;
        store.members.learners = learners.into_iter().filter(|id| store.members.members.contains_key(id)).collect();
        for (id, _) in children(&top["0"]["Children"]["removed_members"]) {
            store.members.removed.insert(parse_id(id.as_bytes())?);
        }
        store.add_keys(&top["1"]);
        Ok(store)
    }

    /// Adds the keys at and below `node`. A node without `Children` is a key, and any other is a directory.
    fn add_keys(&mut self, node: &Value) {
        if node["Children"].is_null()
            && let Some(path) = node["Path"].as_str()
        {
            // A permanent key has an expiry in the year 1. That is out of range for a timestamp in nanoseconds, and so becomes `None`.
            let expiry = node["ExpireTime"].as_str().and_then(|time| DateTime::parse_from_rfc3339(time).ok()?.timestamp_nanos_opt());
            self.keys.insert(path.to_owned(), expiry);
        }
        children(node).for_each(|(_, child)| self.add_keys(child));
    }

    /// Applies a v2 request from the WAL: a member's publication of its name and client URLs, or a change of a key. Ignores all others.
    pub fn apply(&mut self, request: &V2Request) {
        let path = String::from_utf8_lossy(&request.path);
        let member = path.strip_prefix(MEMBERS_PATH).and_then(|rest| rest.strip_prefix('/')?.strip_suffix("/attributes"));
        if let Some(id) = member.and_then(|id| parse_id(id.as_bytes()).ok()) {
            return self.members.publish(id, &parse_json(&request.value).unwrap_or_default());
        }
        if !is_within(&path, KEYS_PATH) {
            return;
        }
        let expiry = Some(request.expiry).filter(|expiry| *expiry != 0);
        let is_conditional = !request.previous_value.is_empty() || request.previous_index != 0;
        match &request.method[..] {
            // A POST creates a key below the path, with a name that etcd chooses. Only a recursive deletion is known to remove it.
            b"POST" => _ = self.keys.insert(format!("{path}/*"), None),
            b"PUT" if !request.is_directory => _ = self.keys.insert(path.into(), expiry),
            b"DELETE" if request.is_recursive && !is_conditional => self.keys.retain(|key, _| !is_within(key, &path)),
            b"DELETE" if !is_conditional => _ = self.keys.remove(&*path),
            _ => {}
        }
    }

    /// The keys of the v2 API that have not expired, as clients name them.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        let now = DateTime::<Utc>::from(SystemTime::now()).timestamp_nanos_opt().unwrap_or(0);
        let live = self.keys.iter().filter(move |(_, expiry)| expiry.is_none_or(|expiry| expiry > now));
        live.filter_map(|(path, _)| path.strip_prefix(KEYS_PATH))
    }
}

/// # Errors
/// `Corrupt` if the file is missing or damaged; `Format` if it is too large; `Io`.
pub(super) fn read_snap_file(path: &Path) -> Result<SnapContent> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(SNAP_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Err(damaged(path, "it is missing")),
        Err(err) => return Err(Error::io("read", path, err)),
        Ok(length) if length as u64 > SNAP_BYTES_MAX => {
            let what = format!("it has over {SNAP_BYTES_MAX} bytes of data of the v2 API: move by snapshot, which leaves that behind");
            return Err(Error::Format { path: path.to_owned(), what });
        }
        Ok(_) => {}
    }
    let file = SnapFile::decode(Bytes::from(bytes)).map_err(|err| damaged(path, &err.to_string()))?;
    if crc32c(&file.data) != file.crc {
        return Err(damaged(path, "its checksum is wrong"));
    }
    SnapContent::decode(file.data).map_err(|err| damaged(path, &err.to_string()))
}

fn damaged(path: &Path, what: &str) -> Error {
    Error::Corrupt { path: path.to_owned(), offset: None, what: format!("{what}, so etcd's member list cannot be read") }
}

fn children(node: &Value) -> impl Iterator<Item = (&String, &Value)> {
    node["Children"].as_object().into_iter().flatten()
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The JSON of a store that has only these members.
pub(super) fn encode(members: &EtcdMembers) -> String {
    let file = |path: String, value: String| json!({ "Path": path, "Value": value });
    let listed = members.list().into_iter().map(|member| {
        let path = format!("{MEMBERS_PATH}/{:x}", member.id);
        let raft = json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner });
        let published = json!({ "name": member.name, "clientURLs": member.client_urls });
        let parts = [("raftAttributes", raft), ("attributes", published)];
        directory(&path, parts.map(|(name, value)| file(format!("{path}/{name}"), value.to_string())))
    });
    let removed = members.removed.iter().map(|id| file(format!("{REMOVED_PATH}/{id:x}"), String::new()));
    let cluster = directory("/0", [directory(MEMBERS_PATH, listed), directory(REMOVED_PATH, removed)]);
    json!({ "Root": directory("/", [cluster, directory(KEYS_PATH, [])]), "CurrentVersion": 2 }).to_string()
}

fn directory(path: &str, nodes: impl IntoIterator<Item = Value>) -> Value {
    let name = |node: &Value| node["Path"].as_str().and_then(|path| path.rsplit('/').next()).unwrap_or_default().to_owned();
    json!({ "Path": path, "Children": nodes.into_iter().map(|node| (name(&node), node)).collect::<Map<_, _>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_writes_deletions_and_expiry() {
        let mut store = V2Store::default();
        let leaf = |path: &str, expiry: &str| json!({ "Path": path, "ExpireTime": expiry, "Children": null });
        let saved = [leaf("/1/saved", "0001-01-01T00:00:00Z"), leaf("/1/expired", "2001-01-01T00:00:00Z"), directory("/1/empty", [])];
        store.add_keys(&directory(KEYS_PATH, saved));
        let request =
            |method: &'static str, path: &'static str| V2Request { method: method.into(), path: path.into(), ..Default::default() };
        for request in [
            request("PUT", "/1/a/b"),
            request("POST", "/1/a"),
            request("PUT", "/1/ab"),
            request("PUT", "/1/c"),
            request("PUT", "/2/users/root"),
            request("QGET", "/1/read"),
            V2Request { expiry: 1, ..request("PUT", "/1/brief") },
            V2Request { is_recursive: true, ..request("DELETE", "/1/a") },
            V2Request { previous_index: 7, ..request("DELETE", "/1/ab") },
            request("DELETE", "/1/c"),
        ] {
            store.apply(&request);
        }
        assert_eq!(store.keys().collect::<Vec<_>>(), ["/ab", "/saved"]);
    }
}
