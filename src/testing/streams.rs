//! Tracks the open gRPC streams of a test server's clients, so that an injected fault can end them. Each keep-alive stream also gets a
//! *tap*, which records the leases that the stream renews. When one of those leases ends, the tap can inject a response into the stream.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::{BoxFuture, FutureExt};
use prost::Message;
use tokio::sync::{Notify, oneshot};

use crate::api::intercept::RequestTap;
use crate::error::Error;
use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader};
use crate::util::sync::lock;

#[derive(Debug, Default)]
pub(super) struct Streams {
    open: Vec<OpenStream>,
    keep_alives: Vec<Weak<KeepAlives>>,
    /// The leases that were renewed on any stream, open or not.
    renewed: Arc<Mutex<BTreeSet<i64>>>,
}

#[derive(Debug)]
struct OpenStream {
    member: usize,
    path: String,
    end: oneshot::Sender<Error>,
}

/// The tap of one keep-alive stream, with the leases that the stream renews.
#[derive(Debug, Default)]
struct KeepAlives {
    member: usize,
    leases: Mutex<BTreeSet<i64>>,
    /// The responses, yet to be sent, that tell the client which of its leases have ended.
    ended: Mutex<Vec<LeaseKeepAliveResponse>>,
    has_ended: Notify,
    renewed: Arc<Mutex<BTreeSet<i64>>>,
}

impl Streams {
    /// Registers a stream. The future yields the error with which a fault ends it.
    pub fn open(&mut self, member: usize, path: &str) -> BoxFuture<'static, Error> {
        let (end, ended) = oneshot::channel();
        self.open.retain(|stream| !stream.end.is_closed());
        self.open.push(OpenStream { member, path: path.to_owned(), end });
        Box::pin(async move {
            match ended.await {
                Ok(error) => error,
                // The test server's controls, which own these `Streams`, were dropped, so no fault will end the stream.
                Err(_) => std::future::pending().await,
            }
        })
    }

    /// Ends the streams that `is_selected` picks by their member and path.
    pub fn end(&mut self, error: &Error, is_selected: impl Fn(usize, &str) -> bool) {
        for stream in self.open.extract_if(.., |stream| is_selected(stream.member, &stream.path)) {
            // The client may have closed the stream already.
            let _ = stream.end.send(error.clone());
        }
    }

    /// Registers a keep-alive stream at this member. The stream counts as open until the tap is dropped.
    pub fn tap_keep_alives(&mut self, member: usize) -> Arc<dyn RequestTap> {
        let tap = Arc::new(KeepAlives { member, renewed: self.renewed.clone(), ..KeepAlives::default() });
        self.keep_alives.retain(|tap| tap.strong_count() > 0);
        self.keep_alives.push(Arc::downgrade(&tap));
        tap
    }

    /// The leases that were renewed on a stream that is still open. Only the streams at members for which `can_renew` is true count.
    pub fn kept_alive(&self, can_renew: impl Fn(usize) -> bool) -> BTreeSet<i64> {
        let taps = self.keep_alives.iter().filter_map(Weak::upgrade).filter(|tap| can_renew(tap.member));
        taps.flat_map(|tap| lock(&tap.leases).clone()).collect()
    }

    pub fn forget_renewals(&self) {
        lock(&self.renewed).clear();
    }

    pub fn was_renewed(&self, lease: i64) -> bool {
        lock(&self.renewed).contains(&lease)
    }

    /// Forgets the leases that are not among `existing`. Each stream that renewed such a lease gets a response with a TTL of 0.
    pub fn report_ended_leases(&self, existing: &BTreeSet<i64>, header: ResponseHeader) {
        lock(&self.renewed).retain(|lease| existing.contains(lease));
        for tap in self.keep_alives.iter().filter_map(Weak::upgrade) {
            let ended: Vec<i64> = lock(&tap.leases).extract_if(.., |lease| !existing.contains(lease)).collect();
            lock(&tap.ended).extend(ended.into_iter().map(|id| LeaseKeepAliveResponse { header: Some(header), id, ttl: 0 }));
            tap.has_ended.notify_one();
        }
    }
}

impl RequestTap for KeepAlives {
    fn observe(&self, request: &[u8]) {
        if let Ok(LeaseKeepAliveRequest { id }) = LeaseKeepAliveRequest::decode(request) {
            lock(&self.leases).insert(id);
            lock(&self.renewed).insert(id);
        }
    }

    fn inject(&self) -> BoxFuture<'_, LeaseKeepAliveResponse> {
        let next = async {
            loop {
                if let Some(response) = lock(&self.ended).pop() {
                    return response;
                }
                self.has_ended.notified().await;
            }
        };
        next.boxed()
    }
}
