//! Handles the server's responses: confirmations, cancellations, events and progress.

use super::super::history::Origin;
use super::inbox::{Fragments, size_of_events};
use super::{Creation, Engine, OpenWatch, Reaction, State, WatchId};
use crate::budget::memory::SMALL_BYTES;
use crate::client::events::{WatchMessage, cancelled, decode_event};
use crate::client::revision_of;
use crate::error::{ErrorKind, Result};
use crate::proto::etcdserverpb::WatchResponse;
use crate::state::mvcc::watch::NO_WATCH;

/// Maximum size of the unread events of one watch. A watch that receives more is paused until its caller has read them.
pub(super) const INBOX_BYTES_MAX: usize = 4 << 20;

impl Engine {
    /// Handles a response of the stream, and returns the driver's next step.
    pub fn receive(&mut self, response: WatchResponse) -> Reaction {
        let revision = revision_of(&response.header);
        self.stream.revision = self.stream.revision.max(revision);

        if response.created {
            return self.receive_creation(response);
        }
        if response.watch_id == NO_WATCH && !response.canceled {
            self.receive_progress(revision);
            return Reaction::Continue;
        }
        match self.stream.open.get(&response.watch_id) {
            Some(&id) if response.canceled => self.receive_cancellation(id, response),
            Some(&id) => self.receive_events(id, response),
            // The watch was cancelled.
            None => Reaction::Continue,
        }
    }

    /// Handles the answer to the oldest create request in flight.
    fn receive_creation(&mut self, response: WatchResponse) -> Reaction {
        let stream = &mut self.stream;
        let Some(Creation { watch: id, requested_id, start, is_from_now, progress_horizon }) = stream.creations.pop_front() else {
            return Reaction::Continue;
        };
        if response.canceled {
            return self.receive_cancellation(id, response);
        }

        let header = response.header.unwrap_or_default();
        let stream_id = response.watch_id;
        stream.is_pipelined = stream_id == requested_id;
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| matches!(watch.state, State::Creating)) else {
            // The watch was removed, or has ended, while its creation was in flight.
            stream.cancellations.push_back(stream_id);
            return Reaction::Continue;
        };

        if is_from_now && header.revision >= start {
            // The store has reached the start in the meantime, so a watch of current changes would skip events. Create it from its start.
            watch.state = State::Waiting;
            stream.cancellations.push_back(stream_id);
            stream.unsent.push_back((id, false));
            return Reaction::Continue;
        }
        if !is_from_now && start > header.revision {
            stream.future.insert(id);
        }

        // The caller may be waiting in `poll_start`.
        if watch.cursor.start.is_none() {
            watch.wake();
        }
        // When etcd's proxy merges two watches, it makes up a header with the start revision. The store may never have reached that.
        if header.cluster_id == 0 && header.revision == start {
            watch.cursor.record_creation(0);
        } else {
            watch.cursor.record_creation(header.revision);
            watch.cursor.seen.cluster = header.cluster_id;
        }
        watch.cursor.seen.epoch = watch.cursor.seen.epoch.or(stream.baseline.epoch_of(&header));
        watch.cursor.seen.origin = Origin::Stream(stream.number);
        watch.rejections = 0;
        watch.state = State::Open(Box::new(OpenWatch {
            stream_id,
            created_at: header.revision,
            start: if is_from_now || start == 0 { header.revision + 1 } else { start },
            floor: watch.cursor.next(),
            progress_horizon,
            fragments: Fragments::default(),
        }));
        stream.open.insert(stream_id, id);

        // The progress requests that were sent so far do not cover this watch.
        if let Some(serial) = &mut watch.wants_progress {
            *serial = stream.progress.sent + 1;
            stream.wanting.insert(id);
        }
        Reaction::Continue
    }

    /// Handles a watch that the server has cancelled, or has refused to create.
    fn receive_cancellation(&mut self, id: WatchId, response: WatchResponse) -> Reaction {
        let Some(watch) = self.watches.get_mut(&id) else { return Reaction::Continue };
        let compacted = response.compact_revision;
        let lacks_only_replay = matches!(&watch.state, State::Open(open) if open.start < compacted && compacted <= watch.cursor.next());

        // A cancellation with a reason comes from a test server, and is meant to end the watch.
        if lacks_only_replay && response.cancel_reason.is_empty() {
            // Only replayed history is gone. A proxy reports a restore in the same way, so the history is checked again.
            watch.cursor.seen.quiet_after = watch.cursor.seen.quiet_after.max(compacted - 1);
            self.stream.compacted = compacted;
            self.stream.admit(id, &watch.cursor);
            self.close(id, State::Waiting);
        } else if compacted > 0 {
            self.end(id, Ok(WatchMessage::Compacted { revision: compacted }));
        } else {
            // etcd's proxy makes a read before each creation, and gives the error of that read as the reason.
            let is_unavailable = response.cancel_reason.starts_with("rpc error: code = Unavailable");
            let error = cancelled(response.created, response.cancel_reason);
            if response.created && (is_unavailable || (error.is_transient() && error.kind() != ErrorKind::Overloaded)) {
                return Reaction::Retry(error);
            }
            if error.kind() == ErrorKind::PermissionDenied {
                watch.rejections += 1;
                return Reaction::Unauthorized { watch: id, error, rejections: watch.rejections };
            }
            self.end(id, Err(error));
        }
        Reaction::Continue
    }

    fn receive_events(&mut self, id: WatchId, response: WatchResponse) -> Reaction {
        let revision = revision_of(&response.header);
        let Some(watch) = self.watches.get_mut(&id) else { return Reaction::Continue };
        let State::Open(open) = &mut watch.state else { return Reaction::Continue };
        // The member may have lagged when it created the watch.
        watch.cursor.seen.epoch = watch.cursor.seen.epoch.or_else(|| self.stream.baseline.epoch_of(response.header.as_ref()?));

        // A response without events is a progress notification for this watch, unless it is part of a fragmented revision.
        if response.events.is_empty() && open.fragments.is_empty() && !response.fragment {
            let is_wanted = watch.wants_progress.take().is_some();
            let is_delivered = is_wanted || watch.cursor.request.progress_notify;
            watch.advance(revision, true, is_delivered);
            // A proxy may answer a progress request for each watch separately.
            if self.stream.wanting.remove(&id) {
                self.stream.progress.finish_request();
            }
            return Reaction::Continue;
        }

        // Events below the floor are not delivered. They are replayed to detect a restore, which shows as an event that the watch has not
        // seen.
        let joined = response.events.iter().map(decode_event).collect::<Result<Vec<_>>>().and_then(|mut replayed| {
            let events = replayed.split_off(replayed.partition_point(|event| event.kv.mod_revision < open.floor));
            let events = open.fragments.join(events, response.fragment)?;
            self.unread.check_revision(open.fragments.bytes())?;
            Ok((replayed, events))
        });
        match joined {
            Err(err) => self.end(id, Err(err)),
            Ok((replayed, _)) if !watch.cursor.seen.record_replayed(&replayed) => {
                self.end(id, Ok(WatchMessage::Compacted { revision }));
                return Reaction::Diverged(revision);
            }
            Ok((_, events)) if events.is_empty() => {}
            Ok((_, events)) => {
                let unread = watch.inbox.bytes();
                let bytes = size_of_events(&events);
                let total = unread + bytes;
                let exceeds_share = self.unread.exceeds_share(total, self.active);
                let needs_memory = exceeds_share || bytes > SMALL_BYTES || watch.memory.has_turn();
                if (exceeds_share && watch.waker.is_none()) || (needs_memory && !watch.memory.cover(total)) {
                    // The caller gets these events from the server again, when it next asks.
                    watch.wake();
                    self.close(id, State::Paused);
                    return Reaction::Continue;
                }

                // The new events do not count, so that one large message does not pause a caller that keeps up.
                let is_full = unread > INBOX_BYTES_MAX;

                let message = WatchMessage::Events(events);
                watch.cursor.advance(&message);
                watch.cursor.seen.listed = 0;
                watch.push(Ok(message));
                self.unread.add(watch.inbox.bytes() - unread);

                if is_full {
                    self.close(id, State::Paused);
                }
            }
        }
        Reaction::Continue
    }

    /// Handles a progress response for the whole stream.
    fn receive_progress(&mut self, revision: i64) {
        let stream = &mut self.stream;
        stream.progress.answered += 1;
        stream.progress.finish_request();
        stream.is_refresh_unsent = false;

        let is_refresh = std::mem::take(&mut stream.is_refreshing);
        let ids: Vec<WatchId> = if is_refresh { stream.open.values().copied().collect() } else { stream.wanting.iter().copied().collect() };
        for id in ids {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            let State::Open(open) = &watch.state else { continue };

            // etcd's confirmation of a watch can overtake an earlier progress response, which says nothing about that watch. The response
            // covers the watch if it is newer than the creation, if the watch has nothing to send up to its revision, or if all earlier
            // responses have arrived. Otherwise it must not move the watch forward.
            let is_synced = revision > open.created_at || revision < open.start || stream.progress.answered > open.progress_horizon;
            if !is_synced && revision >= watch.cursor.next() {
                continue;
            }

            let is_wanted = watch.wants_progress.take_if(|serial| *serial <= stream.progress.sent).is_some();
            if is_wanted {
                stream.wanting.remove(&id);
            }
            watch.advance(revision, is_synced, is_wanted || (is_refresh && watch.is_notified));
        }
    }
}
