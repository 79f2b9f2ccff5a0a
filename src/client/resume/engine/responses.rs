//! Handles the server's responses on a watch stream: confirmations, cancellations, events and progress.
//!
//! The *driver*, the task that owns the stream, passes each response to `Engine::receive`. That method updates the watch's *cursor* (its
//! position and the history that it has seen), and queues messages for the caller in the watch's *inbox*. It returns a `Reaction`, which
//! tells the driver what to do next.
//!
//! # The revisions of an open watch
//! A resumed watch asks the server to *replay* revisions that it has already passed. An event among them that the watch has never seen
//! [reveals a restore](super::super::history). Suppose that a watch had its last event at revision 11 and progress up to 20, and is created
//! again when the store is at 25:
//!
//! | value | example | meaning |
//! |---|---|---|
//! | `first_sent` | 12 | the server sends events from this revision on |
//! | `first_delivered` | 21 | the caller gets events from this revision on; the earlier ones are the replay |
//! | `created_at` | 25 | the server's revision when it confirmed the watch |
//! | `cursor.next()` | 21, and rising | the watch's position; the only one of the four that changes while the watch is open |

use super::super::history::Origin;
use super::inbox::{Fragments, size_of_events};
use super::{Creation, Engine, OpenWatch, Progress, Reaction, StartAt, State, WatchId};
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
            // The engine has already cancelled this watch.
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
        // Several creations may be in flight only if the server confirms them in order. That is known only of a server that uses the
        // requested watch ID.
        stream.is_pipelined = stream_id == requested_id;
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| matches!(watch.state, State::Creating)) else {
            // The watch was removed, or has ended, while its creation was in flight.
            stream.cancellations.push_back(stream_id);
            return Reaction::Continue;
        };

        // `start` is the first revision that the watch needs, including its replay. It is 0 for a new watch of *current changes*, which
        // starts after the server's current revision.
        //
        // A watch that starts in the future stops all progress responses on its stream. The engine therefore creates it again as a watch of
        // current changes (`is_from_now`), and drops the events before `start`.
        if is_from_now && header.revision >= start {
            // The store has reached `start` in the meantime, so this watch of current changes would skip events. Create it once more.
            watch.state = State::Waiting;
            stream.cancellations.push_back(stream_id);
            stream.unsent.push_back((id, StartAt::Cursor));
            return Reaction::Continue;
        }
        // This watch starts in the future. List it in `future`, so that it is created again before the next progress request.
        if !is_from_now && start > header.revision {
            stream.future.insert(id);
        }

        // On the first creation, the caller may be waiting in `poll_start` for the start revision, which `record_creation` sets below.
        if watch.cursor.start.is_none() {
            watch.wake();
        }

        // Record which history the watch now follows, for the restore check on the next stream. When etcd's proxy merges two watches, it
        // makes up a header with the start revision. The store may never have reached that revision, so 0 is recorded instead.
        let is_made_up = header.cluster_id == 0 && header.revision == start;
        if is_made_up {
            watch.cursor.record_creation(0);
        } else {
            watch.cursor.record_creation(header.revision);
            watch.cursor.seen.cluster = header.cluster_id;
        }
        // An *epoch* ends when the client notices that the store was restored or replaced. A watch without an epoch takes the one in which
        // the stream was opened (`baseline`), unless the header has another cluster ID or an older revision than was known then.
        watch.cursor.seen.epoch = watch.cursor.seen.epoch.or(stream.baseline.epoch_of(&header));
        watch.cursor.seen.origin = Origin::Stream(stream.number);

        watch.rejections = 0;
        watch.state = State::Open(Box::new(OpenWatch {
            stream_id,
            created_at: header.revision,
            first_sent: if is_from_now || start == 0 { header.revision + 1 } else { start },
            first_delivered: watch.cursor.next(),
            progress_horizon,
            fragments: Fragments::default(),
        }));
        stream.open.insert(stream_id, id);

        // If the caller waits for progress, it needs a new request: those that were sent so far do not cover this watch. Progress requests
        // are numbered, and `serial` is the first whose answer the caller accepts.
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
        // Whether the compaction has removed only replayed revisions, and none that the caller still needs.
        let lacks_only_replay =
            matches!(&watch.state, State::Open(open) if open.first_sent < compacted && compacted <= watch.cursor.next());
        // A compaction with a `cancel_reason` always ends the watch. Only quorate's test server sends one.
        let may_resume = lacks_only_replay && response.cancel_reason.is_empty();

        if may_resume {
            // Create the watch again, with a replay that skips the compacted revisions. This watch's replay starts after `quiet_after`, and
            // `stream.compacted` limits the replays of all watches of this stream.
            watch.cursor.seen.quiet_after = watch.cursor.seen.quiet_after.max(compacted - 1);
            self.stream.compacted = compacted;
            // quorate's proxy reports a restore as a compaction too. So `admit` first queues the watch for a history check, which looks for
            // the last writes that the watch has seen.
            self.stream.admit(id, &watch.cursor);
            self.close(id, State::Waiting);
        } else if compacted > 0 {
            self.end(id, Ok(WatchMessage::Compacted { revision: compacted }));
        } else {
            // etcd's proxy makes a read before each creation, and gives the error of that read as the reason.
            let is_unavailable = response.cancel_reason.starts_with("rpc error: code = Unavailable");
            let error = cancelled(response.created, response.cancel_reason);
            // With `created` set, the response refuses a creation. If the cause is transient, and is not overload, the driver starts a new
            // stream.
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

    /// Handles a response for one open watch: its events, or its progress.
    fn receive_events(&mut self, id: WatchId, response: WatchResponse) -> Reaction {
        let revision = revision_of(&response.header);
        let Some(watch) = self.watches.get_mut(&id) else { return Reaction::Continue };
        let State::Open(open) = &mut watch.state else { return Reaction::Continue };
        // The watch's epoch is still unknown if its creation had an old revision, which may come from a lagging member or from a restored
        // store. This later header may settle that.
        watch.cursor.seen.epoch = watch.cursor.seen.epoch.or_else(|| self.stream.baseline.epoch_of(response.header.as_ref()?));

        // A response without events is a progress notification for this watch, unless it is part of a fragmented revision.
        if response.events.is_empty() && open.fragments.is_empty() && !response.fragment {
            let is_wanted = watch.wants_progress.take().is_some();
            let is_delivered = is_wanted || watch.cursor.request.progress_notify;
            watch.advance(Progress { revision, is_synced: true, is_delivered });
            // quorate's proxy may answer a progress request for each watch separately, so this response counts as that answer too.
            if self.stream.wanting.remove(&id) {
                self.stream.progress.finish_request();
            }
            return Reaction::Continue;
        }

        // Split off the replayed events, and hold back the last revision if its events continue in the next fragment.
        let joined = response.events.iter().map(decode_event).collect::<Result<Vec<_>>>().and_then(|mut replayed| {
            let events = replayed.split_off(replayed.partition_point(|event| event.kv.mod_revision < open.first_delivered));
            let events = open.fragments.join(events, response.fragment)?;
            self.unread.check_revision(open.fragments.bytes())?;
            Ok((replayed, events))
        });
        match joined {
            Err(err) => self.end(id, Err(err)),
            // The replay has an event that the watch has never seen, so this store has a different history.
            Ok((replayed, _)) if !watch.cursor.seen.record_replayed(&replayed) => {
                self.end(id, Ok(WatchMessage::Compacted { revision }));
                return Reaction::Diverged(revision);
            }
            Ok((_, events)) if events.is_empty() => {}
            Ok((_, events)) => {
                let unread = watch.inbox.bytes();
                let bytes = size_of_events(&events);
                let total = unread + bytes;

                // The unread events of all watches are over their limit, and this watch would hold more than an equal share of it.
                let exceeds_share = self.unread.exceeds_share(total, self.active);
                // A caller that is waiting in `poll_next` will free the memory at once. Any other caller may have stalled.
                let is_caller_waiting = watch.waker.is_some();
                let is_hoarding = exceeds_share && !is_caller_waiting;
                // Small events within the share need no reservation of memory. But the watch may have waited for a reservation and got one
                // (`has_turn`). The events then use that reservation, so that reading them frees it.
                let needs_reservation = exceeds_share || bytes > SMALL_BYTES || watch.memory.has_turn();

                // `cover` makes the reservation, and returns whether it has succeeded. It can fail only for a proxy's watch.
                if is_hoarding || (needs_reservation && !watch.memory.cover(total)) {
                    // Drop the events. The cursor stays before them, so the server sends them again when the watch resumes. Only
                    // `poll_next` resumes a watch, so wake the caller.
                    watch.wake();
                    self.close(id, State::Paused);
                    return Reaction::Continue;
                }

                // Only earlier events count towards this limit, so that one large message does not pause a caller that keeps up.
                let is_full = unread > INBOX_BYTES_MAX;

                let message = WatchMessage::Events(events);
                watch.cursor.advance(&message);
                // A watch that continues from a listing tolerates unknown events in its first replay, up to the listing's revision
                // (`listed`), because a listing shows no deletions. New events mean that this replay is over, so end the tolerance.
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

        // A *refresh* is the progress that the driver requests every few seconds, and it advances all open watches. Any other response
        // advances only the watches whose callers have asked for progress (`wanting`).
        let is_refresh = std::mem::take(&mut stream.is_refreshing);
        let ids: Vec<WatchId> = if is_refresh { stream.open.values().copied().collect() } else { stream.wanting.iter().copied().collect() };
        for id in ids {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            let State::Open(open) = &watch.state else { continue };

            // etcd's confirmation of a watch can overtake an earlier progress response, which says nothing about that watch. So the
            // response may move the watch forward only if one of these three facts shows that it covers the watch (`is_synced`).
            let is_newer_than_watch = revision > open.created_at;
            let has_nothing_to_send = revision < open.first_sent;
            // `progress_horizon` is the highest count that `answered` can reach through requests that were sent before the watch's
            // creation.
            let answers_later_request = stream.progress.answered > open.progress_horizon;
            let is_synced = is_newer_than_watch || has_nothing_to_send || answers_later_request;
            let would_move_watch = revision >= watch.cursor.next();
            if would_move_watch && !is_synced {
                continue;
            }

            // A caller that has asked for progress gets this response only if a progress request has been sent since it asked.
            let is_wanted = watch.wants_progress.take_if(|serial| *serial <= stream.progress.sent).is_some();
            if is_wanted {
                stream.wanting.remove(&id);
            }
            // `is_notified` means that the caller has subscribed to the progress of every refresh.
            let is_delivered = is_wanted || (is_refresh && watch.is_notified);
            watch.advance(Progress { revision, is_synced, is_delivered });
        }
    }
}
