use std::sync::atomic::Ordering;

use h2::Reason;
use prost::Message;
use tonic::Code;

use super::super::testing::*;
use super::format::PREFIX;
use super::*;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op,
    watch_request,
};

const PUT: &str = "/etcdserverpb.KV/Put";

fn put(key: &'static str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// Each case is a request and the response of a real etcd 3.5.30 (3.7.4 for gzip): HTTP status, gRPC code and message.
#[tokio::test]
async fn invalid_requests_are_rejected_as_in_etcd() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let cases: &[(&str, &[(&str, &str)], &[u8], (u16, i32, &str))] = &[
        (PUT, &[], b"\0\0\0\0\0", (200, 3, "etcdserver: key is not provided")),
        (PUT, &[], b"\0\0\0\0\0\0\0\0\0\0", (200, 3, "etcdserver: key is not provided")),
        (PUT, &[], b"", (200, 2, "EOF")),
        (PUT, &[], b"\0", (200, 2, "EOF")),
        (PUT, &[], b"\0\0\0\0\x05\x0a", (200, 2, "unexpected EOF")),
        (PUT, &[], b"\x01\0\0\0\0", (200, 13, "grpc: compressed flag set with identity or empty encoding")),
        (PUT, &[("grpc-encoding", "foo")], b"\x01\0\0\0\0", (200, 12, "grpc: Decompressor is not installed for grpc-encoding \"foo\"")),
        (PUT, &[("grpc-encoding", "foo")], b"\0\0\0\0\0", (200, 12, "grpc: Decompressor is not installed for grpc-encoding \"foo\"")),
        (PUT, &[("grpc-encoding", "gzip")], b"\x01\0\0\0\0", (200, 13, "grpc: failed to decompress the message: EOF")),
        (PUT, &[("grpc-encoding", "identity")], b"\0\0\0\0\0", (200, 3, "etcdserver: key is not provided")),
        (PUT, &[], b"\x02\0\0\0\0", (200, 13, "grpc: received unexpected payload format 2")),
        (PUT, &[], b"\0\xff\xff\xff\xff", (200, 8, "grpc: received message larger than max (4294967295 vs. 2097152)")),
        (PUT, &[("grpc-timeout", "1n")], b"\0\0\0\0\x06\x0a\x04hang", (200, 4, "context deadline exceeded")),
        (
            PUT,
            &[("grpc-timeout", "123456789S")],
            b"\0\0\0\0\0",
            (400, 13, "malformed grpc-timeout: transport: timeout string is too long: \"123456789S\""),
        ),
        (PUT, &[("content-type", "application/json")], b"", (415, 3, "invalid gRPC request content-type \"application/json\"")),
        (PUT, &[("content-type", "")], b"", (415, 3, "invalid gRPC request content-type \"\"")),
        ("/foo", &[], b"", (200, 12, "malformed method name: \"/foo\"")),
        ("/", &[], b"", (200, 12, "malformed method name: \"/\"")),
        ("/nothing/Foo", &[], b"", (200, 12, "unknown service nothing")),
        ("/a/b/c", &[], b"", (200, 12, "unknown service a/b")),
        ("/etcdserverpb.KV/Foo", &[], b"", (200, 12, "unknown method Foo for service etcdserverpb.KV")),
        ("/etcdserverpb.KV/", &[], b"", (200, 12, "unknown method  for service etcdserverpb.KV")),
    ];
    for (path, headers, body, (code, grpc, text)) in cases {
        let mut request = request(path);
        for (name, value) in *headers {
            request.headers_mut().unwrap().insert(*name, value.parse().unwrap());
        }
        let answer = post(&client, request, vec![Bytes::from_static(body)]).await.unwrap();
        assert_eq!((answer.code, answer.status()), (*code, (*grpc, *text)), "{path} {headers:?} {body:?}");
        assert!(answer.trailers_only, "{path} {headers:?} {body:?}");
        assert_eq!(answer.header("content-type"), "application/grpc");
        assert_eq!(answer.header("grpc-accept-encoding"), if *grpc == 12 { "identity,gzip" } else { "" });
    }
    let get = Request::get("http://x/etcdserverpb.KV/Put").header("content-type", "application/grpc");
    let answer = post(&client, get, vec![Bytes::new()]).await.unwrap();
    assert_eq!((answer.code, answer.status()), (405, (13, "Received a HEADERS frame with :method \"GET\" which should be POST")));
    let text = server.metrics.text();
    assert!(
        text.contains("grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 13\n"),
        "{text}"
    );
    assert!(text.contains("grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 3\n"));
}

#[tokio::test]
async fn malformed_messages() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    for body in [&b"\0\0\0\0\x05\x0a\x09aaa"[..], b"\0\0\0\0\x02\x0f\x01", b"\0\0\0\0\x01\xff"] {
        let answer = post(&client, request(PUT), vec![Bytes::from_static(body)]).await.unwrap();
        let (code, text) = answer.status();
        assert_eq!(code, 13);
        assert!(text.starts_with("grpc: error unmarshalling request: "), "{text}");
    }
    let mut txn = TxnRequest::default();
    for _ in 0..200 {
        txn = TxnRequest { success: vec![RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }], ..Default::default() };
    }
    let answer = post(&client, request("/etcdserverpb.KV/Txn"), vec![message(&txn)]).await.unwrap();
    assert_eq!(answer.status(), (3, "etcdserver: too many operations in txn request"));
}

#[tokio::test]
async fn generated_clients() {
    let server = TestServer::start().await;
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", server.addr)).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);

    for key in ["k", "later"] {
        let answer = kv.put(put(key, "v")).await.unwrap().into_inner();
        assert_eq!(answer.prev_kv.unwrap().decode().unwrap(), KeyValue { key: key.into(), value: "v".into(), ..Default::default() });
    }
    let refused = kv.put(put("error", "")).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::OutOfRange, "100 %\nfür alle"));

    let mut request = tonic::Request::new(put("token", ""));
    request.metadata_mut().insert("authorization", "Bearer abc".parse().unwrap());
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let answer = kv.put(request).await.unwrap().into_inner();
    assert_eq!(answer.prev_kv.unwrap().decode().unwrap().value, "Some(\"Bearer abc\") true");

    // The cases are a message of many frames, the largest allowed message, and a message one byte over the limit.
    let overhead = put("k", vec![0; LIMIT / 2]).encoded_len() - LIMIT / 2;
    let value = Bytes::from(vec![b'x'; LIMIT - overhead]);
    let answer = kv.put(put("k", value.clone())).await.unwrap().into_inner();
    assert!(answer.prev_kv.unwrap().decode().unwrap().value == value);
    let refused = kv.put(put("k", vec![b'x'; LIMIT - overhead + 1])).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::ResourceExhausted, "grpc: received message larger than max (2097153 vs. 2097152)")
    );

    // Streamed responses: with the announced length, with a wrong length, and with an error midway.
    let range = |key: &'static str, limit| RangeRequest { key: key.into(), limit, ..Default::default() };
    assert_eq!(kv.range(range("", 0)).await.unwrap().into_inner(), RangeResponse { count: 7, ..Default::default() });
    for count in [0, 1, 20_000] {
        let answer = kv.range(range("k", count)).await.unwrap().into_inner();
        assert_eq!(answer.kvs.len(), count as usize);
    }
    assert!(kv.range(range("lie", 3)).await.is_err());
    assert!(kv.range(range("fail", 10)).await.is_err());

    let mut watch = WatchClient::new(channel);
    let create = watch_request::RequestUnion::CreateRequest(WatchCreateRequest::default());
    let requests = [WatchRequest::default(), WatchRequest { request_union: Some(create) }];
    let mut answers = watch.watch(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut seen = Vec::new();
    while let Some(answer) = answers.message().await.unwrap() {
        seen.push((answer.watch_id, answer.created));
    }
    assert_eq!(seen, [(0, false), (1, true)]);

    let text = server.metrics.text();
    for line in [
        r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 1"#,
        r#"grpc_server_msg_received_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 2"#,
        r#"grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 2"#,
        r#"grpc_server_handled_total{grpc_code="OutOfRange",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
        r#"grpc_server_handled_total{grpc_code="DataLoss",grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
    server.serving.stop(Duration::from_secs(60)).await;
    assert_eq!((server.limits.connections(), server.limits.streams()), (0, 0));
}

/// Metric series cost memory in the server and in the scraper, so client input must not create new series.
#[tokio::test]
async fn requests_create_no_metric_series() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let series = || -> Vec<String> {
        let text = server.metrics.text();
        text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned())).collect()
    };
    // The count of requests by client version appears with the first call.
    post(&client, request(PUT), vec![message(&put("k", ""))]).await.unwrap();
    let before = series();
    for number in 0..50 {
        for path in [format!("/etcdserverpb.KV/Put{number}"), format!("/service{number}/Put"), format!("/{number}"), PUT.into()] {
            let mut request = request(&path);
            for name in ["client-api-version", "grpc-encoding", "user-agent", "authorization", "x-request-id"] {
                request = request.header(name, format!("{number}"));
            }
            post(&client, request, vec![message(&put("k", ""))]).await.unwrap();
        }
        let get = Request::get(format!("http://x/metrics/{number}?a={number}"));
        assert_eq!(post(&client, get, vec![Bytes::new()]).await.unwrap().code, 404);
    }
    assert_eq!(series(), before);
}

/// The prefix and the message may arrive in frames of any size.
#[tokio::test]
async fn message_may_span_frames() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let whole = message(&put("key", "value"));
    for size in 1..=whole.len() {
        let frames = whole.chunks(size).map(Bytes::copy_from_slice).collect();
        let answer = post(&client, request(PUT), frames).await.unwrap();
        assert_eq!(answer.status(), (0, ""));
        let response = PutResponse::decode(answer.body.slice(PREFIX..)).unwrap();
        assert_eq!(response.prev_kv.unwrap().decode().unwrap().value, "value");
    }
}

#[tokio::test]
async fn only_requests_with_many_fields_wait_for_a_blocking_thread() {
    let server = TestServer::start().await;
    let send = server.connect().await;
    let turn = server.limits.decompression.clone().acquire_owned().await.unwrap();

    let many = TxnRequest { success: vec![Default::default(); 20_000], ..TxnRequest::default() };
    let mut long = std::pin::pin!(post(&send, request("/etcdserverpb.KV/Txn"), vec![message(&many)]));
    let large = post(&send, request("/etcdserverpb.KV/Put"), vec![message(&put("key", vec![0; MIB]))]);
    tokio::select! {
        biased;
        _ = &mut long => panic!("the Txn was decoded without a turn"),
        answer = large => assert_eq!(answer.unwrap().status().0, 0),
    }

    drop(turn);
    assert_eq!(long.await.unwrap().status().0, 0);
}

#[tokio::test]
async fn a_reset_drops_the_handler() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let (response, mut stream) = client.clone().send_request(request(PUT).body(()).unwrap(), false).unwrap();
    stream.send_data(message(&put("hang", "")), true).unwrap();
    server.until(|server| server.limits.streams() == 1).await;
    stream.send_reset(Reason::CANCEL);
    drop(response);
    server.until(|server| server.state.dropped.load(Ordering::Relaxed) == 1 && server.limits.streams() == 0).await;
    let canceled =
        r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#;
    assert!(server.metrics.text().contains(canceled));
}

#[tokio::test]
async fn panic_closes_only_its_connection() {
    let server = TestServer::start().await;
    let one = server.connect().await;
    let other = server.connect().await;
    assert!(post(&one, request("/etcdserverpb.KV/DeleteRange"), vec![Bytes::from_static(b"\0\0\0\0\0")]).await.is_err());
    assert_eq!(post(&other, request(PUT), vec![message(&put("k", ""))]).await.unwrap().status(), (0, ""));
    assert_eq!(server.closed(), [(crate::telemetry::metrics::CloseReason::Panic, 1)]);
}
