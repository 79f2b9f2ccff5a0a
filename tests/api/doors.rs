//! Sends every RPC through every door, with small and with large messages, and compares the answers with those of the member's own port.
//! The calls are in `doors.txt`.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use harness::doors::{Door, Store};
use harness::pb::{MemberListRequest, SnapshotResponse};
use harness::secure::Pki;
use harness::{Clients, Kind, Member, build, raw, render, until};
use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tonic::{Code, Request, Status};

use crate::{assert_outputs, note, outputs};

/// The sizes of a value. The large one exceeds every buffer and window on its way.
const SMALL: usize = 3;
const LARGE: usize = 600_000;

/// A field that no request has.
const PADDING_FIELD: u32 = 1000;

/// The fields that differ between any two stores. Only their presence is compared.
const VARYING: &str = "clusterId memberId raftTerm raftIndex raftAppliedIndex dbSize dbSizeInUse token peerURLs";

/// The calls of the script: the RPC, and its request.
pub fn script() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("doors.txt").lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(' '))
}

pub fn name_of(method: &MethodDescriptor) -> String {
    format!("{}.{}", method.parent_service().name(), method.name())
}

fn method(name: &str) -> &'static MethodDescriptor {
    raw::METHODS.iter().find(|method| name_of(method) == name).unwrap_or_else(|| panic!("there is no RPC {name}"))
}

/// One run of the script.
struct Run {
    clients: Clients,
    size: usize,
    token: String,
    /// The placeholders of the script, with their values.
    names: Vec<(&'static str, String)>,
}

impl Run {
    async fn call(&mut self, rpc: &str, template: &str) -> Result<String, Status> {
        let method = method(rpc);
        let json = self.names.iter().fold(template.to_owned(), |json, (name, value)| json.replace(name, value));
        let mut message = raw::from_json(method.input(), &json.replace("$VALUE", &"QUJD".repeat(self.size / 3))).to_vec();
        prost::encoding::bytes::encode(PADDING_FIELD, &vec![0; self.size.saturating_sub(message.len())], &mut message);

        let count = match rpc {
            "Watch.Watch" => 2,
            "Lease.LeaseKeepAlive" | "Election.Observe" | "Health.Watch" => 1,
            _ => usize::MAX,
        };
        let responses = raw::call(&self.clients.channel, method, &self.token, Request::new(message.into())).await?;
        let responses: Vec<Bytes> = responses.take(count).try_collect().await?;
        let responses = match rpc {
            "Maintenance.Snapshot" => return Ok(read_snapshot(responses)),
            // The server chooses the chunks. Decoding them as one message merges them.
            "KV.RangeStream" => vec![responses.concat().into()],
            _ => responses,
        };

        let decode = |response| serde_json::to_value(DynamicMessage::decode(method.output(), response).unwrap()).unwrap();
        let mut answer: Value = responses.into_iter().map(decode).collect();
        self.inspect(rpc, &mut answer[0]);
        mask(&mut answer);
        Ok(self.names.iter().fold(answer.to_string(), |text, (name, value)| text.replace(value, name)))
    }

    /// Takes the values that later calls need from a response.
    fn inspect(&mut self, rpc: &str, response: &mut Value) {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        match rpc {
            "Maintenance.Status" => self.names.push(("$OWN", text(&response["leader"]))),
            "Cluster.MemberAdd" => self.names.push(("$NEW", text(&response["member"]["ID"]))),
            "Auth.Authenticate" => self.token = text(&response["token"]),
            "Auth.AuthDisable" => self.token.clear(),
            "Lease.LeaseTimeToLive" => response["TTL"] = (response["TTL"] != "-1").into(),
            _ => {}
        }
    }

    /// A Lock that reaches its deadline must leave the queue.
    async fn wait_until_deadline(&mut self) {
        let lock = method("Lock.Lock");
        self.call("Lock.Lock", r#"{"name":"eg=="}"#).await.unwrap();
        let mut kv = self.clients.kv.clone();
        let mut waiter = async || kv.range(build::range("z/2", "")).await.unwrap().into_inner();
        let before = waiter().await.header.unwrap().revision;

        // On a busy machine, the deadline may pass before the call has entered the queue.
        while waiter().await.header.unwrap().revision == before {
            let mut request = Request::new(raw::from_json(lock.input(), r#"{"name":"eg==","lease":2}"#));
            request.set_timeout(Duration::from_millis(500));
            let status = async { raw::call(&self.clients.channel, lock, "", request).await?.message().await }.await.unwrap_err();
            // The client's own timer may fire first.
            assert!([Code::DeadlineExceeded, Code::Cancelled].contains(&status.code()), "{status}");
        }
        until("the waiter has left", async || waiter().await.count == 0).await;
    }
}

fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                match (name.as_str(), &mut *field) {
                    ("clientURLs", Value::Array(urls)) => urls.fill("URL".into()),
                    ("members", Value::Array(members)) => members.sort_by_key(|member| member["isLearner"] == true),
                    _ if VARYING.split(' ').any(|varying| varying == name) => *field = "set".into(),
                    _ => {}
                }
                mask(field);
            }
        }
        Value::Array(values) => values.iter_mut().for_each(mask),
        Value::String(text) if text.len() > 100 => *text = render::bytes(text.as_bytes()),
        _ => {}
    }
}

/// The revision and the number of keys that etcdutl finds in a snapshot.
fn read_snapshot(responses: Vec<Bytes>) -> String {
    let blobs: Vec<Bytes> = responses.into_iter().map(|response| SnapshotResponse::decode(response).unwrap().blob).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, blobs.concat()).unwrap();

    let (_, status, errors) = harness::outcome(Command::new(harness::reference().etcdutl).args(["snapshot", "status"]).arg(file.path()));
    match status.split(", ").collect::<Vec<_>>()[..] {
        [_hash, revision, keys, ..] => format!("etcdutl reads revision {revision} with {keys} keys"),
        _ => format!("etcdutl fails: {errors:?}"),
    }
}

async fn run_script(store: &Store, size: usize, out: &mut String) {
    let mut run = Run { clients: store.clients().await, size, token: String::new(), names: vec![("$NAME", store.name.clone())] };
    for (rpc, request) in script() {
        note!(out, "{rpc}: {}", run.call(rpc, request).await.unwrap_or_else(|status| render::error(&status)));
    }
    note!(out, "the members, apart from the endpoint: {}", members(store).await);
    run.wait_until_deadline().await;
}

/// Checks the URLs that a local endpoint shows to a tool and to a Go program, and prints the rest of the member list.
async fn members(store: &Store) -> String {
    let mut clients = store.clients().await;
    let mut list = clients.cluster.member_list(MemberListRequest::default()).await.unwrap().into_inner();
    let mut expected = list.members.clone();
    if matches!(store.door, Door::EtcdEndpoint | Door::ClientEndpoint) {
        assert_eq!(list.members[0].client_urls.pop().unwrap(), clients.url);
        expected[0].client_urls = vec![clients.url];
    }

    let mut sync = Request::new(MemberListRequest::default());
    sync.metadata_mut().insert("client-api-version", "3.5".parse().unwrap());
    assert_eq!(clients.cluster.member_list(sync).await.unwrap().into_inner().members, expected);
    render::members(&list, &store.name)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdctl: set QUORATE_REFERENCE_DIR"]
async fn etcdctl_finds_the_servers_through_an_endpoint() {
    let store = Store::start(Kind::subject(), Door::ClientEndpoint).await;
    let endpoint = store.clients().await.url;
    // A stalled etcdctl counts as a running program.
    until("etcdctl shows the server, and then the endpoint", async || {
        let statuses = harness::run(harness::etcd_tools::etcdctl(&endpoint).args(["endpoint", "status", "--cluster"]));
        statuses.lines().map(|line| line.starts_with(&endpoint)).eq([false, true])
    })
    .await;
}

/// Compares the outputs with the first one.
fn check(outputs: &[(Door, String)]) {
    let (_, expected) = &outputs[0];
    assert!(expected.contains("etcdutl reads"), "{expected}");
    assert_outputs(expected, outputs);
    println!("{} RPCs through {} doors", raw::METHODS.len(), outputs.len());
}

async fn check_both_sizes(doors: &[Door]) {
    for size in [LARGE, SMALL] {
        let script = async |store: &mut Store, out: &mut String| run_script(store, size, out).await;
        check(&outputs(Kind::Quorate(harness::binary()), doors, &script).await);
    }
}

#[test]
fn script_has_every_rpc() {
    assert_eq!(script().map(|(rpc, _)| rpc.to_owned()).collect::<BTreeSet<_>>(), raw::METHODS.iter().map(name_of).collect());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdutl: set QUORATE_REFERENCE_DIR"]
async fn doors_of_a_member_agree() {
    check_both_sizes(&Door::STANDALONE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdutl: set QUORATE_REFERENCE_DIR"]
async fn doors_of_embedded_nodes_agree() {
    check_both_sizes(&Door::EMBEDDED).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdutl: set QUORATE_REFERENCE_DIR"]
async fn doors_agree_over_tls() {
    let mut pki = Pki::new();
    // As in etcd, the proxy and the gateway accept no certificate that names a user.
    pki.client = pki.ca.sign("", &[]).write(pki.dir.path(), "anonymous");
    let run = async |door| {
        let member = Member::start_with_tls(Kind::Quorate(harness::binary()), &["--bcrypt-cost=4"], pki.server_files()).await;
        let mut out = String::new();
        run_script(&Store::of_member(member, door, Some(&pki)).await, SMALL, &mut out).await;
        (door, out)
    };
    check(&join_all(Door::STANDALONE.map(run)).await);
}
