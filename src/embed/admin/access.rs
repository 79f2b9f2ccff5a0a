//! Gives the binary's commands access to the nodes' status and to the servers' client ports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::{Admin, REQUEST_TIMEOUT, Request};
use crate::client::RemoteOptions;
use crate::config::Url;
use crate::embed::bootstrap::paxos::{NodeRequest, NodeResponse};
use crate::embed::cluster::refusal::not_embedded;
use crate::embed::probe::nodes::ADDRESSES_MAX;
use crate::error::{Error, Result};
use crate::net::tls::Trust;
use crate::proto::bootstrap::Hello;
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, Extension};

/// How long [`Admin::statuses`] waits for the DNS records of the names in `JOIN`. The names themselves are dialed in any case.
const QUICK_LOOKUP_TIMEOUT: Duration = Duration::from_millis(400);

/// The result of one request in [`Admin::statuses`].
enum Found {
    /// Peer URLs to ask.
    Nodes(Vec<String>),
    /// A node's peer URL, and its status document or the reason that it is missing.
    Status(String, Result<Value, String>),
}

impl Admin {
    /// The error for a cluster that has no nodes to administer.
    pub(crate) fn unsupported() -> Error {
        not_embedded()
    }

    /// The servers' client URLs, and the options for reading from them. If the servers use TLS from the cluster's own CA, this also asks a
    /// server for a read-only certificate for this `Admin`'s key, and installs the certificate.
    ///
    /// # Errors
    /// See [`Admin`].
    pub(crate) async fn client_ports(&self) -> Result<(Vec<Url>, RemoteOptions)> {
        // `Hello` is an empty message, used for commands without arguments.
        let listed = self.send_to_server(&Request::Command(Kind::List(Hello {}))).await?.nodes;
        let mut voters: Vec<_> = listed.into_iter().filter(|node| node.votes).collect();
        // The most recently heard servers come first, because they are the most likely to answer.
        voters.sort_by_key(|node| node.last_contact_ms_ago.unwrap_or(u64::MAX));
        let urls: Vec<Url> = voters.into_iter().filter_map(|node| node.who?.client_url.parse().ok()).collect();

        // `dialer.tls` is set if the cluster has its own CA, and `is_required` means that even `http` URLs are dialed with TLS. While the
        // cluster moves to TLS, `is_required` is still false, but a certificate is needed as soon as any server has an `https` URL.
        if let Some(tls) = &self.dialer.tls
            && (tls.is_required() || urls.iter().any(Url::is_tls))
        {
            let issued = self.send_to_server(&Request::Command(Kind::ReaderCertificate(Hello {}))).await?;
            tls.set_trust(Trust { authorities: issued.authorities.iter().map(|der| der.to_vec()).collect(), ..Trust::default() });
            tls.set_certificate(issued.certificate.to_vec())?;
        }
        Ok((urls, self.client_options.clone()))
    }

    /// The status document of each node, or the reason why it is missing, by peer URL. Asks the nodes in `JOIN`, the node on this machine
    /// and all servers that they know, concurrently, up to [`ADDRESSES_MAX`] nodes.
    pub(crate) async fn statuses(&self, deadline: Instant) -> Vec<(String, Result<Value, String>)> {
        let mut answers: BTreeMap<String, Result<Value, String>> = BTreeMap::new();
        let mut requests = FuturesUnordered::new();
        // Start from three sources: the entries of JOIN as written, their DNS records, and the node on this machine. `first_urls` returns
        // the entries too, but only after the DNS lookup.
        requests.push(async { Found::Nodes(self.addresses.clone()) }.boxed_local());
        requests.push(self.first_urls(QUICK_LOOKUP_TIMEOUT).map(Found::Nodes).boxed_local());
        requests.push(async { Found::Nodes(Vec::from_iter(self.local_url(&BTreeSet::new()).await)) }.boxed_local());

        while let Ok(Some(found)) = timeout_at(deadline, requests.next()).await {
            match found {
                Found::Status(url, answer) => drop(answers.insert(url, answer)),
                Found::Nodes(urls) => {
                    for url in urls {
                        if answers.len() < ADDRESSES_MAX && !answers.contains_key(&url) {
                            // This placeholder marks the URL as asked, and remains if the deadline passes first.
                            answers.insert(url.clone(), Err("no answer in time".into()));
                            // A separate request finds further servers, because the node's status may be slow to come if some servers are
                            // down.
                            requests.push(self.servers_known_to(url.clone()).map(Found::Nodes).boxed_local());
                            requests.push(self.status_of(url.clone()).map(move |answer| Found::Status(url, answer)).boxed_local());
                        }
                    }
                }
            }
        }
        answers.into_iter().collect()
    }

    /// The peer URLs of the servers that the node at `url` knows. A failure is ignored here, because `status_of` reports it.
    async fn servers_known_to(&self, url: String) -> Vec<String> {
        // `Present` asks a node for its identity and its view of the cluster.
        match self.dialer.client(url).request(None, &NodeRequest::Present { from: None }).await.map(|reply| reply.response) {
            Ok(NodeResponse::Present { known, .. }) => known.servers.into_iter().map(|server| server.peer_url).collect(),
            _ => Vec::new(),
        }
    }

    /// The status document of the node at `url`. The command travels in the extension of a `Present` request. A node that cannot report its
    /// status still answers that request, but without a document.
    async fn status_of(&self, url: String) -> Result<Value, String> {
        let command = Some(Command { kind: Some(Kind::Status(Hello {})), ..Command::default() });
        let extension = Extension { command, ..Extension::default() };
        let reply = self.dialer.client(url).exchange(REQUEST_TIMEOUT, None, &NodeRequest::Present { from: None }, extension).await;
        let outcome = reply.map_err(|status| status.message().to_owned())?.extension.outcome.unwrap_or_default();
        let unreported = "it is still starting: name a server's client URL or KV_HEALTH_PORT in --endpoints";
        serde_json::from_str(&outcome.status_json).map_err(|_| unreported.into())
    }
}
