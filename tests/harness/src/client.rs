//! A client of one member, without retries or failover.
//!
//! Its sockets are created on the member's host, so network faults between members never affect it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::*;
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::host::Host;
use crate::http1;

/// Longer than the servers' own request timeout of 7 s, so that the server's error is reported instead of a client timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// This timeout is short because a status request needs no quorum, and a stuck member must not delay the search for the leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one member, which reconnects after a restart. Every request has a timeout.
#[derive(Clone)]
pub struct Client {
    host: Host,
    address: SocketAddr,
    channel: Channel,
}

impl Client {
    /// A client of a server that the harness has not started, reached through the test process's own network namespace.
    pub fn at(address: SocketAddr) -> Client {
        Client::new(Host::shared(), address)
    }

    pub(crate) fn new(host: Host, address: SocketAddr) -> Client {
        let connector_host = host.clone();
        let connector = tower::service_fn(move |_| {
            let host = connector_host.clone();
            async move { connect(&host, address).await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("the URL is valid");
        Client { host, address, channel: endpoint.connect_with_connector_lazy(connector) }
    }

    /// A client of the same member with a connection of its own.
    pub fn reconnect(&self) -> Client {
        Client::new(self.host.clone(), self.address)
    }

    pub(crate) async fn connect(&self) -> io::Result<TcpStream> {
        connect(&self.host, self.address).await
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The underlying channel, for requests that this client does not wrap. It has no timeout.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns the revision of the write.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
        self.put_with_lease(key, value, 0).await
    }

    pub async fn put_with_lease(&self, key: &str, value: impl Into<Bytes>, lease: i64) -> Result<i64, Status> {
        let request = PutRequest { key: key.to_owned().into(), value: value.into(), lease, ..Default::default() };
        let response = call(REQUEST_TIMEOUT, KvClient::new(self.channel()).put(request)).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// A linearizable read of one value.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Status> {
        let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let response = call(REQUEST_TIMEOUT, KvClient::new(self.channel()).range(request)).await?;
        Ok(response.kvs.first().map(|pair| pair.decode().expect("the member sends a valid pair").value))
    }

    /// A serializable read of one value. Also returns the revision of the response.
    pub async fn get_serializable(&self, key: &str) -> Result<(Option<Bytes>, i64), Status> {
        let request = RangeRequest { key: key.to_owned().into(), serializable: true, ..Default::default() };
        let response = call(REQUEST_TIMEOUT, KvClient::new(self.channel()).range(request)).await?;
        let value = response.kvs.first().map(|pair| pair.decode().expect("the member sends a valid pair").value);
        Ok((value, response.header.map_or(0, |header| header.revision)))
    }

    pub async fn compact(&self, revision: i64) -> Result<(), Status> {
        call(REQUEST_TIMEOUT, KvClient::new(self.channel()).compact(CompactionRequest { revision, physical: false })).await.map(drop)
    }

    /// Returns the lease's ID.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<i64, Status> {
        let request = LeaseGrantRequest { ttl: ttl.as_secs() as i64, id: 0 };
        Ok(call(REQUEST_TIMEOUT, LeaseClient::new(self.channel()).lease_grant(request)).await?.id)
    }

    /// Renews a lease once, and returns its TTL in seconds: 0 if it has expired.
    pub async fn renew_lease(&self, id: i64, timeout: Duration) -> Result<i64, Status> {
        let renewal = async {
            let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
            let mut responses = LeaseClient::new(self.channel()).lease_keep_alive(requests).await?.into_inner();
            responses.message().await?.map(Response::new).ok_or_else(|| Status::unavailable("the stream ended"))
        };
        Ok(call(timeout, renewal).await?.ttl)
    }

    pub async fn members(&self) -> Result<Vec<Member>, Status> {
        Ok(call(REQUEST_TIMEOUT, ClusterClient::new(self.channel()).member_list(MemberListRequest { linearizable: true })).await?.members)
    }

    pub async fn add_member(&self, peer_url: &str, is_learner: bool) -> Result<(), Status> {
        let request = MemberAddRequest { peer_urls: vec![peer_url.into()], is_learner };
        call(REQUEST_TIMEOUT, ClusterClient::new(self.channel()).member_add(request)).await.map(drop)
    }

    pub async fn remove_member(&self, id: u64) -> Result<(), Status> {
        call(REQUEST_TIMEOUT, ClusterClient::new(self.channel()).member_remove(MemberRemoveRequest { id })).await.map(drop)
    }

    /// Reads a snapshot to its end, without a timeout.
    pub async fn snapshot(&self) -> Result<(), Status> {
        let mut parts = MaintenanceClient::new(self.channel()).max_decoding_message_size(usize::MAX).snapshot(SnapshotRequest {}).await?;
        while parts.get_mut().message().await?.is_some() {}
        Ok(())
    }

    pub async fn status(&self) -> Result<StatusResponse, Status> {
        call(STATUS_TIMEOUT, MaintenanceClient::new(self.channel()).status(StatusRequest {})).await
    }

    /// The body of the response to a GET request; empty if there is none.
    pub async fn page(&self, path: &str) -> String {
        http_get(&self.host, self.address, path).await.map(|response| response.body).unwrap_or_default()
    }

    /// The HTTP status code of `GET /health`.
    pub async fn health(&self) -> io::Result<u16> {
        http_get(&self.host, self.address, "/health").await.map(|response| response.status)
    }
}

pub(crate) async fn http_get(host: &Host, address: SocketAddr, path: &str) -> io::Result<http1::Response> {
    tokio::time::timeout(REQUEST_TIMEOUT, async { http1::exchange(connect(host, address).await?, &http1::get(path), "").await }).await?
}

async fn connect(host: &Host, address: SocketAddr) -> io::Result<TcpStream> {
    let stream = host.run(TcpSocket::new_v4)?.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn call<T>(timeout: Duration, request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(timeout, request).await {
        Ok(result) => result.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))),
    }
}
