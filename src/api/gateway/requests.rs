//! Reads requests from an HTTP body, which holds consecutive JSON values.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use tonic::Status;

use super::super::limits::{ArrivalTimeout, ConnectionUsage, PartialBytes};
use super::RequestBody;
use super::values::Values;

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

    /// The next value; `None` at the end of the body. With `may_idle`, the timeout starts only at the value's first byte.
    ///
    /// # Errors
    /// InvalidArgument for invalid JSON, ResourceExhausted for an oversized value, DeadlineExceeded on timeout.
    pub async fn next(&mut self, may_idle: bool) -> Result<Option<Bytes>, Status> {
        // Memory accounting of a partially received value.
        let mut begun: Option<PartialBytes> = (!may_idle).then(|| self.usage.partial());
        let mut timeout = ArrivalTimeout::default();
        loop {
            if let Some(value) = self.values.next().map_err(Status::invalid_argument)? {
                return Ok(Some(value));
            }

            let incomplete = self.values.incomplete();
            if incomplete > self.limit {
                let text = format!("grpc: received message larger than max ({incomplete} vs. {})", self.limit);
                return Err(Status::resource_exhausted(text));
            }
            if begun.is_none() && incomplete > 0 {
                let mut partial = self.usage.partial();
                partial.grow(incomplete)?;
                begun = Some(partial);
            }

            let frame = match &begun {
                None => self.body.frame().await,
                Some(_) => {
                    let frame = timeout.next(incomplete, self.body.frame()).await;
                    frame.ok_or_else(|| Status::deadline_exceeded("context deadline exceeded"))?
                }
            };
            let Some(frame) = frame else { return self.values.last().map_err(Status::invalid_argument) };
            let frame = frame.map_err(|err| Status::invalid_argument(err.to_string()))?;
            // Any other frame holds trailers, which are ignored.
            if let Ok(data) = frame.into_data() {
                if let Some(partial) = &mut begun {
                    partial.grow(data.len())?;
                }
                self.values.push(&data);
            }
        }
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
