//! Divides the events of one watch message into responses that are no larger than those of a quorate member. The message may be larger: the
//! store may be etcd, and the proxy's client joins the fragments that it receives.

use prost::Message;

use crate::client::{EventKind, WatchEvent};
use crate::proto::EncodedKv;
use crate::proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;
use crate::state::mvcc::watch::WatchLimits;

/// The responses for some events. Each has the fields of `head`, and the revision of its last event.
pub(super) fn responses(head: &WatchResponse, events: &[WatchEvent], allows_fragments: bool, limits: &WatchLimits) -> Vec<WatchResponse> {
    let mut responses = Vec::new();
    let mut response = head.clone();
    let mut bytes = 0;
    // A response normally ends between two revisions. One revision is split only into fragments, which the caller must have allowed.
    for of_revision in events.chunk_by(|one, next| one.kv.mod_revision == next.kv.mod_revision) {
        let encoded: Vec<Event> = of_revision.iter().map(encode).collect();
        if !limits.has_room(bytes, encoded.iter().map(Event::encoded_len).sum()) {
            responses.push(std::mem::replace(&mut response, head.clone()));
            bytes = 0;
        }

        let revision = of_revision.first().map_or(0, |event| event.kv.mod_revision);
        let header = head.header.map(|header| ResponseHeader { revision, ..header });
        for event in encoded {
            if allows_fragments && bytes > 0 && bytes + event.encoded_len() > limits.fragment_bytes {
                responses.push(WatchResponse { fragment: true, ..std::mem::replace(&mut response, head.clone()) });
                bytes = 0;
            }
            bytes += event.encoded_len();
            response.header = header;
            response.events.push(event);
        }
    }
    responses.push(response);
    responses
}

fn encode(WatchEvent { kind, kv, prev_kv }: &WatchEvent) -> Event {
    let kind = if *kind == EventKind::Delete { EventType::Delete } else { EventType::Put };
    Event { r#type: kind as i32, kv: Some(EncodedKv::encode(kv)), prev_kv: prev_kv.as_ref().map(EncodedKv::encode) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::KeyValue;
    use crate::state::mvcc::watch::LIMITS;

    #[test]
    fn responses_are_split_between_revisions_by_their_size_with_previous_values() {
        let deletion = |mod_revision| WatchEvent {
            kind: EventKind::Delete,
            kv: KeyValue { mod_revision, ..KeyValue::default() },
            prev_kv: Some(KeyValue { value: vec![0; 100].into(), ..KeyValue::default() }),
        };
        let events = [2, 3, 4, 5, 6, 6, 6, 6, 6, 7].map(deletion);
        let head = WatchResponse { header: Some(ResponseHeader::default()), ..WatchResponse::default() };
        let limits = WatchLimits { response_bytes: 250, fragment_bytes: 450, ..LIMITS };

        // The revision, the number of events, and whether a fragment follows.
        let shapes = |allows_fragments| -> Vec<_> {
            let responses = responses(&head, &events, allows_fragments, &limits);
            responses.iter().map(|response| (response.header.unwrap().revision, response.events.len(), response.fragment)).collect()
        };
        assert_eq!(shapes(false), [(4, 3, false), (5, 1, false), (6, 5, false), (7, 1, false)]);
        assert_eq!(shapes(true), [(4, 3, false), (5, 1, false), (6, 4, true), (7, 2, false)]);
    }
}
