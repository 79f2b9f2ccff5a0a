//! A gRPC channel whose calls go through the JSON gateway, each on an HTTP/1 connection of its own.
//!
//! Like OpenStack's etcd3gw, it takes each chunk of a stream for one message.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost_reflect::{DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codec::CompressionEncoding;
use tonic::server::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::TlsClient;
use crate::raw::{self, RawCodec};

const PIPE_BYTES: usize = 256 << 10;

pub(super) fn channel(address: SocketAddr, tls: Option<TlsClient>) -> Channel {
    let serve = move |request: http::Request<_>| {
        let tls = tls.clone();
        let method = raw::METHODS.iter().find(|method| raw::path_of(method) == request.uri().path());
        let call = tower::service_fn(move |request| {
            let tls = tls.clone();
            async move {
                let method = method.ok_or(Status::unimplemented("the gateway has no such method"))?;
                match tls {
                    Some(tls) => exchange(tls.connect("http/1.1").await?, method, request).await,
                    None => exchange(TcpStream::connect(address).await?, method, request).await,
                }
            }
        });
        let mut grpc = Grpc::new(RawCodec).accept_compressed(CompressionEncoding::Gzip).max_decoding_message_size(usize::MAX);
        async move { Ok::<_, Infallible>(grpc.streaming(call, request).await) }
    };

    Endpoint::from_static("http://gateway").connect_with_connector_lazy(tower::service_fn(move |_| {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let service = hyper::service::service_fn(serve.clone());
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service));
        async { Ok::<_, Infallible>(TokioIo::new(near)) }
    }))
}

/// The path of a method below `/v3/`. Most consist of the service's name and the method's.
fn path_of(method: &MethodDescriptor) -> String {
    let regular = format!("{}/{}", method.parent_service().name(), method.name()).to_lowercase();
    let exceptions = [
        ("watch/watch", "watch"),
        ("compact", "compaction"),
        ("moveleader", "transfer-leadership"),
        ("lease/lease", "lease/"),
        ("/member", "/member/"),
        ("/user", "/user/"),
        ("/role", "/role/"),
        ("authenable", "enable"),
        ("authdisable", "disable"),
        ("authstatus", "status"),
        ("changepassword", "changepw"),
        ("grantrole", "grant"),
        ("revokerole", "revoke"),
        ("permission", ""),
    ];
    exceptions.into_iter().fold(regular, |path, (from, to)| path.replace(from, to))
}

async fn exchange(
    socket: impl AsyncRead + AsyncWrite + Send + 'static,
    method: &'static MethodDescriptor,
    request: Request<Streaming<Bytes>>,
) -> Result<Response<BoxStream<'static, Result<Bytes, Status>>>, Status> {
    let (reader, writer) = tokio::io::split(socket);
    let mut sending = JoinSet::new();
    sending.spawn(send(writer, method, request));

    let mut reader = BufReader::new(reader);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).await? > 0 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());

    let parts = match length {
        Some(length) => stream::iter([read(&mut reader, length).await]).boxed(),
        // The stream owns the sending task, so that dropping it closes the connection.
        None => Box::pin(stream::try_unfold((reader, sending), |(mut reader, sending)| async move {
            let mut line = String::new();
            reader.read_line(&mut line).await?;
            let length = usize::from_str_radix(line.trim(), 16).map_err(|_| Status::unavailable("the response is truncated"))?;
            let chunk = read(&mut reader, length).await?;
            reader.read_line(&mut line).await?;
            Ok((length > 0).then_some((chunk, (reader, sending))))
        })),
    };
    let messages = if method.is_server_streaming() { parts } else { stream::once(parts.try_concat()).boxed() };
    Ok(Response::new(messages.map(|json| parse(method, &json?)).boxed()))
}

async fn send(mut writer: impl AsyncWrite + Unpin, method: &MethodDescriptor, request: Request<Streaming<Bytes>>) -> Result<(), Status> {
    let mut head = format!("POST /v3/{} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n", path_of(method));
    for (key, header) in [("token", "Authorization"), ("hasleader", "Grpc-Metadata-Hasleader"), ("grpc-timeout", "Grpc-Timeout")] {
        head.extend(request.metadata().get(key).map(|value| format!("{header}: {}\r\n", value.to_str().unwrap())));
    }
    writer.write_all((head + "\r\n").as_bytes()).await?;

    let mut requests = request.into_inner();
    while let Some(message) = requests.message().await? {
        let message = DynamicMessage::decode(method.input(), message).expect("only a valid message has a JSON form");
        // A message that is padded with unknown fields keeps its size.
        let padding = " ".repeat(message.unknown_fields().map(|field| field.encoded_len()).sum());
        let json = serde_json::to_string(&message).unwrap().replacen('{', &format!("{{{padding}"), 1);
        writer.write_all(format!("{:x}\r\n{json}\r\n", json.len()).as_bytes()).await?;
        writer.flush().await?;
    }
    writer.write_all(b"0\r\n\r\n").await?;
    Ok(writer.flush().await?)
}

async fn read(mut reader: impl AsyncRead + Unpin, length: usize) -> Result<Vec<u8>, Status> {
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await?;
    Ok(bytes)
}

fn parse(method: &MethodDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let json: Value = serde_json::from_slice(json).map_err(|err| Status::data_loss(format!("a chunk is no message: {err}")))?;
    let content = json.get("result").or(json.get("error")).unwrap_or(&json);
    match content["code"].as_i64() {
        Some(code) => Err(Status::new(Code::from(code as i32), content["message"].as_str().unwrap_or_default())),
        None => Ok(prost::Message::encode_to_vec(&DynamicMessage::deserialize(method.output(), content).unwrap()).into()),
    }
}
