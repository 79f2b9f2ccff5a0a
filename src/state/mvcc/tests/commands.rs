//! Parses the requests in the golden scripts, and formats the responses.

use bytes::Bytes;

use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest,
};
use crate::proto::mvccpb::event::EventType;
use crate::proto::{EncodedKv, KeyValue};
use crate::state::mvcc::Store;
use crate::state::mvcc::model::both::on_the_wire;
use crate::state::mvcc::watch::{NO_WATCH, WatchAnswer};

/// The words of a command, with `;` as a word of its own.
pub(super) struct Words<'a>(pub(super) std::iter::Peekable<std::vec::IntoIter<&'a str>>);

impl<'a> Words<'a> {
    pub(super) fn new(words: &[&'a str]) -> Self {
        let apart = |word: &&'a str| match word.strip_suffix(';') {
            Some(word) => vec![word, ";"],
            None => vec![*word],
        };
        Words(words.iter().flat_map(apart).collect::<Vec<_>>().into_iter().peekable())
    }

    pub(super) fn take(&mut self, word: &str) -> bool {
        self.0.next_if_eq(&word).is_some()
    }

    pub(super) fn next(&mut self) -> &'a str {
        self.0.next().expect("the command is incomplete")
    }

    /// The words up to the end of an operation.
    pub(super) fn options(&mut self) -> Vec<&'a str> {
        let mut options = Vec::new();
        while let Some(word) = self.0.next_if(|word| ![";", "else", "}"].contains(word)) {
            options.push(word);
        }
        options
    }
}

/// Parses a byte string: `""` is empty, `\0` and `\xff` are byte escapes, and `v*300` is `v` repeated 300 times.
pub(super) fn bytes(text: &str) -> Bytes {
    if let Some((byte, times)) = text.split_once('*') {
        return byte.repeat(times.parse().unwrap()).into();
    }
    let text = text.trim_matches('"');
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let (byte, len) = match rest {
            _ if rest.starts_with("\\0") => (0, 2),
            _ if rest.starts_with("\\x") => (u8::from_str_radix(&rest[2..4], 16).unwrap(), 4),
            _ => (u8::try_from(first).unwrap(), 1),
        };
        bytes.push(byte);
        rest = &rest[len..];
    }
    bytes.into()
}

/// Parses a key range: `a` is one key, `a..c` ends before c, and `a..` has no end.
pub(super) fn key_range(text: &str) -> (Bytes, Bytes) {
    match text.split_once("..") {
        None => (bytes(text), Bytes::new()),
        Some((start, "")) => (bytes(start), Bytes::from_static(b"\0")),
        Some((start, end)) => (bytes(start), bytes(end)),
    }
}

pub(super) fn number(text: &str) -> i64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is not a number"))
}

pub(super) fn parse_put(words: &mut Words<'_>) -> PutRequest {
    let pair = words.next();
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let mut put = PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() };
    for option in words.options() {
        match option.split_once('=').unwrap_or((option, "")) {
            ("lease", id) => put.lease = number(id),
            ("prev", _) => put.prev_kv = true,
            ("ignore-value", _) => put.ignore_value = true,
            ("ignore-lease", _) => put.ignore_lease = true,
            _ => panic!("put has no option {option}"),
        }
    }
    put
}

pub(super) fn parse_delete(words: &mut Words<'_>) -> DeleteRangeRequest {
    let (key, range_end) = key_range(words.next());
    let options = words.options();
    assert!(options.is_empty() || options == ["prev"], "delete has no options {options:?}");
    DeleteRangeRequest { key, range_end, prev_kv: !options.is_empty() }
}

pub(super) fn parse_get(words: &mut Words<'_>) -> RangeRequest {
    let (key, range_end) = key_range(words.next());
    let mut get = RangeRequest { key, range_end, ..RangeRequest::default() };
    for option in words.options() {
        match option.split_once('=').unwrap_or((option, "")) {
            ("limit", limit) => get.limit = number(limit),
            ("rev", revision) => get.revision = number(revision),
            ("keys-only", _) => get.keys_only = true,
            ("count-only", _) => get.count_only = true,
            ("min-mod", revision) => get.min_mod_revision = number(revision),
            ("max-mod", revision) => get.max_mod_revision = number(revision),
            ("min-created", revision) => get.min_create_revision = number(revision),
            ("max-created", revision) => get.max_create_revision = number(revision),
            ("sort", sort) => {
                let (order, target) = sort.split_once(':').unwrap_or(("none", sort));
                let names = ["none", "asc", "desc"];
                get.sort_order = names.iter().position(|name| *name == order).map_or_else(|| number(order) as i32, |at| at as i32);
                let names = ["key", "version", "created", "modified", "value"];
                get.sort_target = names.iter().position(|name| *name == target).map_or_else(|| number(target) as i32, |at| at as i32);
            }
            _ => panic!("get has no option {option}"),
        }
    }
    get
}

/// Parses a compare such as `version(a)>0`, `value(a..c)=x`, `created(a)!=2`, `modified(a)<3` or `lease(a)=7`.
pub(super) fn parse_compare(text: &str) -> Compare {
    let (target, rest) = text.split_once('(').unwrap();
    let (keys, rest) = rest.split_once(')').unwrap();
    let (key, range_end) = key_range(keys);
    let (result, wanted) = match rest.strip_prefix("!=") {
        Some(wanted) => (3, wanted),
        None => (["=", ">", "<"].iter().position(|sign| rest.starts_with(sign)).unwrap() as i32, &rest[1..]),
    };
    let (target, target_union) = match target {
        "version" => (0, TargetUnion::Version(number(wanted))),
        "created" => (1, TargetUnion::CreateRevision(number(wanted))),
        "modified" => (2, TargetUnion::ModRevision(number(wanted))),
        "value" => (3, TargetUnion::Value(bytes(wanted))),
        "lease" => (4, TargetUnion::Lease(number(wanted))),
        "unheard-of" => (9, TargetUnion::Version(number(wanted))),
        _ => panic!("unknown compare target: {text}"),
    };
    Compare { result, target, key, range_end, target_union: Some(target_union) }
}

/// Parses a Txn of the form `[if COMPARE and COMPARE] [then OP; OP] [else OP; OP]`.
pub(super) fn parse_txn(words: &mut Words<'_>) -> TxnRequest {
    let mut txn = TxnRequest::default();
    if words.take("if") {
        txn.compare.push(parse_compare(words.next()));
        while words.take("and") {
            txn.compare.push(parse_compare(words.next()));
        }
    }
    if words.take("then") {
        txn.success = parse_ops(words);
    }
    if words.take("else") {
        txn.failure = parse_ops(words);
    }
    txn
}

pub(super) fn parse_ops(words: &mut Words<'_>) -> Vec<RequestOp> {
    let mut ops = Vec::new();
    loop {
        let request = match words.next() {
            "put" => Some(Request::RequestPut(parse_put(words))),
            "delete" => Some(Request::RequestDeleteRange(parse_delete(words))),
            "get" => Some(Request::RequestRange(parse_get(words))),
            "nothing" => None,
            "{" => {
                let txn = parse_txn(words);
                assert!(words.take("}"), "a nested txn must end with }}");
                Some(Request::RequestTxn(txn))
            }
            other => panic!("unknown txn operation {other}"),
        };
        ops.push(RequestOp { request });
        if !words.take(";") {
            return ops;
        }
    }
}

pub(super) fn parse_watch(words: &mut Words<'_>) -> WatchCreateRequest {
    let (key, range_end) = key_range(words.next());
    let mut watch = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    for option in words.options() {
        match option.split_once('=').unwrap_or((option, "")) {
            ("id", id) => watch.watch_id = number(id),
            ("from", revision) => watch.start_revision = number(revision),
            ("prev", _) => watch.prev_kv = true,
            ("no-puts", _) => watch.filters.push(0),
            ("no-deletes", _) => watch.filters.push(1),
            ("filter", filter) => watch.filters.push(number(filter) as i32),
            ("fragment", _) => watch.fragment = true,
            ("progress", _) => watch.progress_notify = true,
            _ => panic!("watch has no option {option}"),
        }
    }
    watch
}

// ---- Printing responses

pub(super) fn show(bytes: &[u8]) -> String {
    match bytes {
        [] => "\"\"".to_owned(),
        [first, rest @ ..] if rest.len() > 8 && rest.iter().all(|byte| byte == first) => {
            format!("{}*{}", first.escape_ascii(), bytes.len())
        }
        _ => bytes.escape_ascii().to_string().replace("\\x00", "\\0"),
    }
}

pub(super) fn show_kv(kv: &EncodedKv) -> String {
    let kv = kv.decode().unwrap();
    let KeyValue { create_revision, mod_revision, version, .. } = kv;
    let lease = if kv.lease == 0 { String::new() } else { format!(", lease {}", kv.lease) };
    format!("{}={}  created {create_revision}, modified {mod_revision}, version {version}{lease}", show(&kv.key), show(&kv.value))
}

/// Formats the revision in a response header. Returns an empty string if the response has no header.
pub(super) fn at(header: &Option<ResponseHeader>) -> String {
    header.as_ref().map_or_else(String::new, |header| format!(", revision {}", header.revision))
}

pub(super) fn show_put(response: &PutResponse) -> Vec<String> {
    let mut lines = vec![format!("put{}", at(&response.header))];
    lines.extend(response.prev_kv.iter().map(|kv| format!("  before: {}", show_kv(kv))));
    lines
}

pub(super) fn show_delete(response: &DeleteRangeResponse) -> Vec<String> {
    let mut lines = vec![format!("deleted {}{}", response.deleted, at(&response.header))];
    lines.extend(response.prev_kvs.iter().map(|kv| format!("  before: {}", show_kv(kv))));
    lines
}

pub(super) fn show_get(response: &RangeResponse) -> Vec<String> {
    let keys = if response.count == 1 { "key" } else { "keys" };
    let more = if response.more { ", and more than these" } else { "" };
    let mut lines = vec![format!("{} {keys}{more}{}", response.count, at(&response.header))];
    lines.extend(response.kvs.iter().map(|kv| format!("  {}", show_kv(kv))));
    lines
}

pub(super) fn show_txn(response: &TxnResponse) -> Vec<String> {
    let mut lines = vec![format!("{}{}", if response.succeeded { "then" } else { "else" }, at(&response.header))];
    for one in &response.responses {
        let inner = match one.response.as_ref().unwrap() {
            Response::ResponseRange(get) => show_get(get),
            Response::ResponsePut(put) => show_put(put),
            Response::ResponseDeleteRange(delete) => show_delete(delete),
            Response::ResponseTxn(txn) => show_txn(txn),
        };
        lines.extend(inner.into_iter().map(|line| format!("  {line}")));
    }
    lines
}

pub(super) fn show_answer(answer: &WatchAnswer, store: &Store) -> Vec<String> {
    let response = on_the_wire(answer, store);
    let name = if response.watch_id == NO_WATCH { "no watch".to_owned() } else { format!("watch {}", response.watch_id) };
    let revision = response.header.as_ref().unwrap().revision;
    if response.canceled {
        let created = if response.created { "created and " } else { "" };
        let compacted = if response.compact_revision > 0 { format!(", compacted at {}", response.compact_revision) } else { String::new() };
        let reason = if response.cancel_reason.is_empty() { String::new() } else { format!(": {}", response.cancel_reason) };
        return vec![format!("{name}: {created}canceled{compacted}{reason}, revision {revision}")];
    }
    if response.created {
        return vec![format!("{name}: created, revision {revision}")];
    }
    if response.events.is_empty() {
        return vec![format!(
            "{}: nothing more up to revision {revision}",
            if response.watch_id == NO_WATCH { "all watches" } else { &name }
        )];
    }
    let mut lines = vec![format!("{name}: events, revision {revision}{}", if response.fragment { ", to be continued" } else { "" })];
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap().decode().unwrap();
        let was = event.prev_kv.as_ref().map_or_else(String::new, |kv| format!(", was {}", show(&kv.decode().unwrap().value)));
        let change = match EventType::try_from(event.r#type).unwrap() {
            EventType::Put => format!("put {}={}", show(&kv.key), show(&kv.value)),
            EventType::Delete => format!("delete {}", show(&kv.key)),
        };
        lines.push(format!("  {} {change}{was}", kv.mod_revision));
    }
    lines
}
