//! Reads requests from an HTTP body, which holds consecutive JSON values.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use http_body_util::BodyExt;
use tonic::Status;

use super::super::limits::{ArrivalTimeout, ConnectionUsage};
use super::RequestBody;
use super::values::Values;
use crate::budget::memory::{Charge, SMALL_BYTES, guarded};

/// A complete value is *charged* (counted against the memory limits) at this multiple of its size, because it is in memory twice: as JSON,
/// and as the message that it is converted to.
const COPIES: usize = 2;

/// How long the end of a body may lag behind its value. It is short, because the value holds its memory meanwhile.
const REST_TIMEOUT: Duration = Duration::from_secs(1);

/// Yields the values of a body as they arrive.
pub(super) struct Requests {
    body: RequestBody,
    values: Values,
    /// Maximum size of a value, in bytes.
    limit: usize,
    usage: Arc<ConnectionUsage>,
}

impl Requests {
    pub fn new(body: RequestBody, limit: usize, usage: &Arc<ConnectionUsage>) -> Self {
        Requests { body, values: Values::default(), limit, usage: usage.clone() }
    }

    /// The next value, which counts against the memory limits until it is dropped; `None` at the end of the body. A large value waits until
    /// the memory pool has room for it. A value must keep arriving, or it times out. With `may_idle`, the client may pause for any time
    /// before the value's first byte.
    ///
    /// # Errors
    /// InvalidArgument for invalid JSON, ResourceExhausted for an oversized value, DeadlineExceeded on timeout, Unavailable if there is no
    /// memory for the value.
    pub async fn next(&mut self, may_idle: bool) -> Result<Option<Bytes>, Status> {
        // While an incomplete value is small, it is charged for the bytes received so far. Once it outgrows `SMALL_BYTES`, it is an
        // *upload*, and waits for admission. Admission reserves memory for the whole value. A connection may receive only a few uploads at
        // once; `_arriving` holds this upload's permit.
        let mut charge: Option<Charge> = None;
        let mut is_admitted = false;
        let mut _arriving = None;
        let mut timeout = ArrivalTimeout::default();
        loop {
            if let Some(value) = self.values.next().map_err(Status::invalid_argument)? {
                // An upload already has its memory. Any other value is refused here if there is no memory for one copy of it. Its charge
                // then grows to cover all `COPIES`, even beyond the limit.
                let mut charge = match charge {
                    Some(charge) if is_admitted => charge,
                    _ => self.usage.charge_request(value.len())?,
                };
                charge.resize(COPIES * value.len());
                return Ok(Some(guarded(value, charge)));
            }

            let incomplete = self.values.incomplete();
            if incomplete > self.limit {
                let text = format!("grpc: received message larger than max ({incomplete} vs. {})", self.limit);
                return Err(Status::resource_exhausted(text));
            }
            if incomplete <= SMALL_BYTES {
                charge = Some(self.usage.charge_request(incomplete)?);
            } else if !is_admitted {
                // The value's size is unknown, so assume that it takes the rest of the body, up to the limit.
                let most = self.limit - incomplete;
                let missing = self.body.size_hint().upper().map_or(most, |left| left.min(most as u64) as usize);
                drop(charge);
                let upload = self.usage.admit_request(COPIES * (incomplete + missing), incomplete, missing).await?;
                charge = Some(upload.charge);
                _arriving = upload.arriving;
                is_admitted = true;
                // The time in the queue is not the client's fault.
                timeout = ArrivalTimeout::default();
            }

            // An admitted upload holds scarce memory. Record the wait here, and the progress with `note_moved` below, so that a stalled
            // client can be evicted.
            let _awaited = is_admitted.then(|| self.usage.await_client());
            let frame = if may_idle && incomplete == 0 {
                self.body.frame().await
            } else {
                let frame = timeout.next(incomplete, self.body.frame()).await;
                frame.ok_or_else(|| Status::deadline_exceeded("context deadline exceeded"))?
            };
            // The body has ended. That completes a top-level number; any other incomplete value is an error.
            let Some(frame) = frame else { return self.values.last().map_err(Status::invalid_argument) };
            let frame = frame.map_err(|err| Status::invalid_argument(err.to_string()))?;
            // A frame without data holds trailers, which are ignored.
            if let Ok(data) = frame.into_data() {
                self.usage.note_moved(if is_admitted { data.len() } else { 0 });
                self.values.push(&data);
            }
        }
    }

    /// Discards the rest of the body, such as the last chunk after a value, for at most [`REST_TIMEOUT`].
    pub async fn discard_rest(mut self) {
        let discard = async { while let Some(Ok(_)) = self.body.frame().await {} };
        let _ = tokio::time::timeout(REST_TIMEOUT, discard).await;
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::super::super::testing::limits;
    use super::*;

    #[tokio::test]
    async fn oversized_value_is_rejected() {
        let usage = ConnectionUsage::of_host(limits());
        for (body, values) in [("{\"a\":1}{\"b\":2} ", 2), ("{\"a\":1}{\"b\":\"123456789", 1)] {
            let body = Full::new(Bytes::from_static(body.as_bytes())).map_err(Into::into).boxed_unsync();
            let mut requests = Requests::new(body, 10, &usage);
            for _ in 0..values {
                assert_eq!(requests.next(true).await.unwrap().unwrap().len(), 7);
            }
            match requests.next(true).await {
                Ok(end) => assert_eq!((end, values), (None, 2)),
                Err(status) => assert_eq!((status.code(), values), (tonic::Code::ResourceExhausted, 1)),
            }
        }
    }
}
