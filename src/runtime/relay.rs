//! Hands the values of a watch channel to the *host*, the program that embeds this crate, without ever waiting for the host.
//!
//! The `Ref` that a receiver's `borrow` and `wait_for` return is a read lock, and tokio's sender blocks its thread until the `Ref` is
//! dropped. A host may keep a `Ref` for any time. So the host never gets a receiver of our own channel:
//!
//! ```text
//! our channel --> a task --> a thread, which may block --> a channel for one subscriber --> the host
//! ```
//!
//! # Invariants
//! - A subscriber sees the source's values in order, after a short delay; some may be skipped. The receivers close with the source.
//! - Up to [`OWN_CHANNELS_MAX`] subscribers at a time each get a channel of their own, which starts with the current value. If such a
//!   subscriber keeps a `Ref`, it delays only its own receiver and that receiver's clones. Further subscribers share one channel, and so
//!   can delay each other.
//! - A subscriber has a thread only while its value changes, or while it keeps a `Ref` across a change.

use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::util::sync::lock;

/// Maximum subscribers with a channel, and so possibly a thread, of their own. Further ones share one channel.
const OWN_CHANNELS_MAX: usize = 16;

/// How long a thread waits for the next value before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after the system has refused a thread.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A value for a subscriber's thread, and the signal that it was delivered.
type Delivery<T> = (T, oneshot::Sender<()>);

/// The source of the host's receivers for one value.
pub(crate) struct Relay<T> {
    source: watch::Receiver<T>,
    runtime: Handle,
    /// Weak, because each sender belongs to its [`forward`] task. So a channel closes when that task ends, with the source or the runtime.
    own_channels: Mutex<Vec<Weak<watch::Sender<T>>>>,
    shared_channel: OnceLock<watch::Receiver<T>>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Relay<T> {
    /// The relay's tasks run on `runtime`.
    pub fn new(source: watch::Receiver<T>, runtime: &Handle) -> Self {
        Relay { source, runtime: runtime.clone(), own_channels: Mutex::default(), shared_channel: OnceLock::new() }
    }

    pub fn subscribe(&self) -> watch::Receiver<T> {
        let mut own_channels = lock(&self.own_channels);
        own_channels.retain(|channel| channel.upgrade().is_some_and(|channel| !channel.is_closed()));
        if own_channels.len() < OWN_CHANNELS_MAX {
            let (sender, receiver) = self.open_channel();
            own_channels.push(sender);
            return receiver;
        }

        // A new subscriber must start with the current value marked as seen, but a clone inherits the state of the stored receiver.
        let mut receiver = self.shared_channel.get_or_init(|| self.open_channel().1).clone();
        receiver.mark_unchanged();
        receiver
    }

    fn open_channel(&self) -> (Weak<watch::Sender<T>>, watch::Receiver<T>) {
        let mut source = self.source.clone();
        let (sender, receiver) = watch::channel(source.borrow_and_update().clone());
        let sender = Arc::new(sender);
        let channel = Arc::downgrade(&sender);
        self.runtime.spawn(forward(source, sender));
        (channel, receiver)
    }
}

/// Copies each value of `source` to `target`, until either is closed.
async fn forward<T: Clone + PartialEq + Send + Sync + 'static>(mut source: watch::Receiver<T>, target: Arc<watch::Sender<T>>) {
    // The queue of the delivery thread, while there is such a thread. Dropping the queue ends the thread.
    let mut thread = None;
    loop {
        tokio::select! {
            biased;
            () = target.closed() => return,
            changed = source.changed() => if changed.is_err() { return },
            () = sleep(IDLE_TIMEOUT), if thread.is_some() => {
                thread = None;
                continue;
            }
        }

        thread = thread.or_else(|| start_thread(target.clone()).ok());
        let Some(deliveries) = &thread else {
            // No thread could be started. Mark the value as unseen, so that the next round tries again.
            source.mark_changed();
            sleep(RETRY_PAUSE).await;
            continue;
        };

        let value = source.borrow_and_update().clone();
        let (done, delivered) = oneshot::channel();
        if deliveries.send((value, done)).is_ok() {
            let _ = delivered.await;
        }
    }
}

/// Starts a thread that sends values to `target`. The thread exits when the returned sender is dropped. The caller queues one value at a
/// time.
fn start_thread<T: PartialEq + Send + Sync + 'static>(target: Arc<watch::Sender<T>>) -> std::io::Result<mpsc::Sender<Delivery<T>>> {
    let (sender, deliveries) = mpsc::channel::<Delivery<T>>();
    let deliver = move || {
        for (value, done) in deliveries {
            // Compared under a read lock, which does not wait for the host.
            if *target.borrow() != value {
                target.send_replace(value);
            }
            let _ = done.send(());
        }
    };
    super::threads::spawn("quorate-relay", deliver)?;
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kept_value_delays_neither_the_source_nor_other_subscribers() {
        let (sender, source) = watch::channel(0);
        let relay = Relay::new(source, &Handle::current());
        let mut keeper = relay.subscribe();
        let mut other = relay.subscribe();

        let kept = keeper.wait_for(|value| *value == 0).await.unwrap();
        for next in 1..=3 {
            sender.send_replace(next);
            assert_eq!(*relay.subscribe().borrow(), next);
            other.wait_for(|value| *value == next).await.unwrap();
        }
        assert_eq!(*kept, 0);

        drop(kept);
        keeper.wait_for(|value| *value == 3).await.unwrap();
    }

    #[tokio::test]
    async fn many_subscribers_share_a_channel_and_all_are_closed() {
        let (sender, source) = watch::channel(0);
        let relay = Relay::new(source, &Handle::current());
        let mut receivers: Vec<_> = (0..3 * OWN_CHANNELS_MAX).map(|_| relay.subscribe()).collect();
        assert_eq!(lock(&relay.own_channels).len(), OWN_CHANNELS_MAX);

        sender.send_replace(1);
        drop(sender);
        for receiver in &mut receivers {
            receiver.changed().await.unwrap();
            assert_eq!(*receiver.borrow(), 1);
            assert!(receiver.changed().await.is_err());
        }
    }
}
