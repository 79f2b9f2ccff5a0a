//! Checks that the binary exports spans to a collector, and that the library emits them to the host's subscriber.

use std::sync::{Arc, Mutex};

use harness::pb::PutRequest;
use harness::{Clients, Member, until, until_logged};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};
use tracing::span::{Attributes, Id};
use tracing::{Instrument, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::observability::ports::free_port;
use crate::observability::quorate;

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<ResourceSpans>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(&self, request: Request<ExportTraceServiceRequest>) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.lock().unwrap().extend(request.into_inner().resource_spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn start(address: &str) -> Collector {
        let (collector, incoming) = (Collector::default(), TcpIncoming::bind(address.parse().unwrap()).unwrap());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(TraceServiceServer::new(collector.clone()), incoming));
        collector
    }

    fn spans(&self) -> Vec<Span> {
        self.0.lock().unwrap().iter().flat_map(|resource| &resource.scope_spans).flat_map(|scope| scope.spans.clone()).collect()
    }
}

fn put(key: &'static str, traceparent: &str) -> Request<PutRequest> {
    let mut request = Request::new(PutRequest { key: key.into(), value: "a secret value".into(), ..Default::default() });
    request.metadata_mut().insert("traceparent", traceparent.parse().unwrap());
    request
}

async fn traced_member(collector: &str, flag: &str) -> Member {
    Member::start(quorate(), &["--enable-distributed-tracing", "--distributed-tracing-address", collector, flag]).await
}

#[tokio::test]
async fn request_continues_the_callers_trace_and_leaks_no_data() {
    let address = format!("127.0.0.1:{}", free_port());
    let collector = Collector::start(&address);
    let member = traced_member(&address, "--distributed-tracing-instance-id=the-first").await;
    let (mut kv, parent) = (member.clients().await.kv, format!("00-{}-{}", "07".repeat(16), "09".repeat(8)));
    for traceparent in ["nonsense".into(), format!("{parent}-00"), format!("{parent}-01")] {
        kv.put(put("a secret key", &traceparent)).await.unwrap();
    }
    kv.put(put("", &format!("{parent}-01"))).await.unwrap_err();
    until("two spans", async || collector.spans().len() >= 2).await;
    let codes = collector.spans().into_iter().map(|span| {
        assert_eq!((span.name.as_str(), span.trace_id, span.parent_span_id), ("etcdserverpb.KV/Put", vec![7; 16], vec![9; 8]));
        span.attributes.into_iter().find(|attribute| attribute.key == "rpc.grpc.status_code")?.value?.value
    });
    assert_eq!(codes.collect::<Vec<_>>(), [Code::Ok, Code::InvalidArgument].map(|code| Some(Value::IntValue(code as i64))));
    let all = format!("{:?}", collector.0.lock().unwrap());
    assert!(all.contains("\"the-first\"") && all.contains("\"etcd\"") && !all.contains("secret"), "{all}");
}

#[tokio::test]
#[ignore = "slow"]
async fn unreachable_collector_is_tolerated() {
    let address = format!("127.0.0.1:{}", free_port());
    let mut member = traced_member(&address, "--distributed-tracing-sampling-rate=1000000").await;
    let mut kv = member.clients().await.kv;
    kv.put(put("key", "")).await.unwrap();
    until_logged("ExportError", || member.log()).await;
    let collector = Collector::start(&address);
    until("a span", async || kv.put(put("key", "")).await.is_ok() && !collector.spans().is_empty()).await;
    assert!(member.stop().await.success() && !member.log().contains("panicked"), "{}", member.log());
}

/// Records each span as `parent > name fields`.
#[derive(Clone, Default)]
struct HostLayer(Arc<Mutex<Vec<String>>>);

impl Layer<Registry> for HostLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let span = context.span(id).unwrap();
        let parent = span.parent().map_or("", |parent| parent.name());
        self.0.lock().unwrap().push(format!("{parent} > {} {}", span.name(), attributes.values()));
    }
}

#[tokio::test]
async fn host_subscriber_gets_the_spans() {
    harness::in_own_process(check_spans_of_global_subscriber()).await;
}

async fn check_spans_of_global_subscriber() {
    let (seen, dir) = (HostLayer::default(), tempfile::tempdir().unwrap());
    let wanted = Targets::new().with_target(quorate::spans::TARGET, Level::DEBUG).with_target("host", Level::INFO);
    tracing::subscriber::set_global_default(Registry::default().with(seen.clone()).with(wanted)).unwrap();
    let mut config = harness::in_process::single_member_config(dir.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    let server = quorate::Server::start(config).await.unwrap();
    server.client().key("key").put("value").instrument(tracing::info_span!(target: "host", "attach_volume")).await.unwrap();
    Clients::connect(&format!("http://{}", server.client_addrs()[0])).await.kv.put(put("key", "")).await.unwrap();
    server.shutdown().await.unwrap();
    let seen = seen.0.lock().unwrap().clone();
    for (place, name) in [("attach_volume > client", "quorate.put"), (" > grpc", "etcdserverpb.KV/Put")] {
        assert!(seen.iter().any(|span| span.starts_with(place) && span.contains(name)), "{name}: {seen:#?}");
    }
}
