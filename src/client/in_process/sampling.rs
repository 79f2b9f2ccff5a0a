//! Reports the host program's calls to the [samples](crate::telemetry::sampler) of `quorate top`, with the sizes that they would have
//! on the network.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::{Identity, InProcess};
use crate::api::methods::Method;
use crate::api::request_keys::deleted_keys;
use crate::error::Result;
use crate::proto::diagnostics::Load;
use crate::telemetry::sampler::{ClientAddress, ClientId};

impl InProcess {
    pub(super) fn client_id(&self) -> ClientId {
        match &self.identity {
            Identity::Host => ClientId::default(),
            Identity::User(name) => ClientId::new(ClientAddress::Host, name, None),
            Identity::Client(remote) => remote.credentials.client(&self.caller()),
        }
    }
}

/// A call in flight. It is `None` unless `quorate top` was sampling when the call began.
pub(super) struct HostCall<'a>(Option<Box<SampledCall<'a>>>);

/// Counts a call when it is dropped, so that a canceled call counts too.
struct SampledCall<'a> {
    local: &'a InProcess,
    method: &'static str,
    key: Bytes,
    request_bytes: usize,
    response_bytes: usize,
    deleted_keys: u64,
    began: Duration,
}

impl<'a> HostCall<'a> {
    pub fn begin(local: &'a InProcess, method: Method, request: &impl Message, key: impl FnOnce() -> Bytes) -> Self {
        // The calls that the Lock and Election services make are parts of a network call, which is counted by itself.
        if !local.member().sampler.is_on() || matches!(local.identity, Identity::Client(_)) {
            return HostCall(None);
        }

        let began = local.member().machine.now();
        let call = SampledCall {
            local,
            method: method.name,
            key: key(),
            request_bytes: request.encoded_len(),
            response_bytes: 0,
            deleted_keys: 0,
            began,
        };
        HostCall(Some(Box::new(call)))
    }

    pub fn without_key(local: &'a InProcess, method: Method, request: &impl Message) -> Self {
        HostCall::begin(local, method, request, Bytes::new)
    }

    /// Counts the call, and passes its outcome on.
    pub fn end<R: Message + 'static>(mut self, outcome: Result<R>) -> Result<R> {
        if let (Some(call), Ok(response)) = (&mut self.0, &outcome) {
            call.response_bytes = response.encoded_len();
            call.deleted_keys = deleted_keys(response);
        }
        outcome
    }
}

impl Drop for SampledCall<'_> {
    fn drop(&mut self) {
        let member = self.local.member();
        let load = Load::of_request(self.request_bytes, self.response_bytes, member.machine.now().saturating_sub(self.began));
        member.sampler.record(&self.local.client_id(), self.method, &self.key, &Load { deleted_keys: self.deleted_keys, ..load });
    }
}
