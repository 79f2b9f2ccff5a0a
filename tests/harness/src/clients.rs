//! etcd's generated gRPC clients, for tests that compare whole responses.

use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::pb::LeaseKeepAliveRequest;
use crate::pb::cluster_client::ClusterClient;
use crate::pb::kv_client::KvClient;
use crate::pb::lease_client::LeaseClient;
use crate::pb::maintenance_client::MaintenanceClient;
use crate::pb::watch_client::WatchClient;

/// Timeout for a single call. Only a stuck member reaches it.
pub const CALL_LIMIT: Duration = Duration::from_secs(30);

/// One client of each service, all on the same connection, without a limit on response sizes.
#[derive(Clone)]
pub struct Clients {
    pub url: String,
    pub channel: Channel,
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Clients {
    pub async fn connect(url: &str) -> Clients {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a valid URL").connect_timeout(Duration::from_secs(5));
        Clients::over(endpoint.timeout(CALL_LIMIT).connect().await.unwrap_or_else(|e| panic!("{url}: {e}")), url)
    }

    /// Clients without a request timeout. They connect with the first request, and again after the connection has broken.
    pub fn lazy(url: &str, connect_timeout: Duration) -> Clients {
        Clients::over(Endpoint::from_shared(url.to_owned()).expect("a valid URL").connect_timeout(connect_timeout).connect_lazy(), url)
    }

    pub(crate) fn over(channel: Channel, url: &str) -> Clients {
        Clients {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            channel,
            url: url.to_owned(),
        }
    }

    /// Renews a lease on a stream of its own. Returns the TTL, or `None` if the stream ends without a response.
    pub async fn renew(&mut self, id: i64) -> Option<i64> {
        let renewals = self.lease.lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id }])).await.expect("a stream");
        renewals.into_inner().message().await.expect("a keep-alive response").map(|renewal| renewal.ttl)
    }
}
