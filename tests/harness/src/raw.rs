//! Calls with raw bytes instead of a typed message, for requests that no client library would send.

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{StreamExt, stream};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::http1;

/// Passes messages through unchanged.
#[derive(Default, Clone, Copy)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;
    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }
    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;
    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;
    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Calls `path` (such as `/etcdserverpb.KV/Range`) with `message` and returns the bytes of the response.
pub async fn unary(channel: &Channel, path: &'static str, message: Bytes) -> Result<Response<Bytes>, Status> {
    unary_with(channel, path, &[], message).await
}

/// Like [`unary`], with headers.
pub async fn unary_with(
    channel: &Channel,
    path: &str,
    headers: &[(&'static str, String)],
    message: Bytes,
) -> Result<Response<Bytes>, Status> {
    let mut request = Request::new(message);
    for (name, value) in headers {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    grpc.unary(request, path.parse().unwrap(), RawCodec).await
}

/// Like [`unary`], with a token. The message is sent only after `before` completes.
pub async fn unary_late(
    channel: &Channel,
    path: &'static str,
    token: &str,
    message: Bytes,
    before: impl Future<Output = ()> + Send + 'static,
) -> Result<Response<Bytes>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    let mut request = Request::new(stream::once(async move {
        before.await;
        message
    }));
    request.metadata_mut().insert("token", token.parse().unwrap());
    grpc.client_streaming(request, http::uri::PathAndQuery::from_static(path), RawCodec).await
}

/// Like [`unary`], for a bidirectional stream: sends the messages, closes the sending half and collects the responses.
pub async fn streaming(channel: &Channel, path: &'static str, messages: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    let path = http::uri::PathAndQuery::from_static(path);
    let mut stream = grpc.streaming(Request::new(tokio_stream::iter(messages)), path, RawCodec).await?.into_inner();
    let mut answers = Vec::new();
    while let Some(answer) = stream.message().await? {
        answers.push(answer);
    }
    Ok(answers)
}

/// All methods of a client port, except those of server reflection.
pub static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(quorate::proto::FILE_DESCRIPTOR_SET).unwrap();
    pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
});

pub fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Encodes a message that is given as JSON.
pub fn from_json(message: MessageDescriptor, json: &str) -> Bytes {
    let parsed = DynamicMessage::deserialize(message, &mut serde_json::Deserializer::from_str(json));
    parsed.unwrap_or_else(|err| panic!("{json:.200}: {err}")).encode_to_vec().into()
}

/// Calls any method with one message, and with a token unless that is empty. A stream of requests stays open.
pub async fn call(channel: &Channel, method: &MethodDescriptor, token: &str, request: Request<Bytes>) -> Result<Streaming<Bytes>, Status> {
    let mut request = request.map(|message| stream::iter([message]).chain(stream::pending().take(method.is_client_streaming().into())));
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }

    let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    grpc.streaming(request, path_of(method).parse().unwrap(), RawCodec).await.map(Response::into_inner)
}

/// The body of the response to `GET path` over HTTP/1 from the port that also serves gRPC.
pub fn http_get(url: &str, path: &str) -> std::io::Result<String> {
    http1::request(url, &http1::get(path), "").map(|response| response.body)
}
