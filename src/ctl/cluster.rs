//! Connects to the cluster that a [`ClusterSource`] describes. There are three cases:
//! - The operator has named endpoints, which are used directly.
//! - Embedded nodes run the members. The nodes supply the credentials, and also the URLs unless the operator has named some.
//! - Embedded nodes use an external etcd. Only a node's status is available, at its health port.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::members::{self, Connected, MissingMembers};
use super::page;
use super::status::ClusterStatus;
use crate::cli::{AccessFlags, ClusterSource};
use crate::client::{Client, Destination, RemoteOptions, Secret};
use crate::config::Url;
use crate::embed::admin::Admin;
use crate::embed::{Backend, EmbedConfig, health_url};
use crate::error::{Error, Result};

/// How long members and nodes have to report their status. This is longer than their own timeout for a dead server, and still lets the
/// command finish within three seconds.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2750);

/// The addresses and credentials of a cluster.
pub struct Cluster {
    /// The URLs that the operator has named. If empty, the URLs come from the embedded nodes, through `admin`.
    endpoints: Vec<Url>,
    options: RemoteOptions,
    /// Set for a cluster of embedded nodes.
    admin: Option<Admin>,
    /// Set if the nodes use an external etcd, and so run no members. `endpoints` then has at most a node's health port, which serves
    /// nothing but the status.
    is_health_port: bool,
}

impl Cluster {
    /// Reads the variables and files that the source refers to. Nothing is contacted yet.
    ///
    /// # Errors
    /// `Config` for an invalid setting; `Format` or `Corrupt` for a directory that lists no servers.
    pub async fn find(source: &ClusterSource) -> Result<Cluster> {
        let mut cluster = Cluster { endpoints: Vec::new(), options: RemoteOptions::default(), admin: None, is_health_port: false };
        match source {
            ClusterSource::Endpoints { urls, tls } => {
                cluster.endpoints.clone_from(urls);
                cluster.options.tls = tls.clone();
                (cluster.options.username, cluster.options.password) = login(&AccessFlags::default());
            }
            ClusterSource::Nodes { data_dir, endpoints } => {
                let config = EmbedConfig::for_command(data_dir.as_deref())?;
                config.log_warnings();
                if config.backend == Backend::Etcd {
                    cluster.endpoints.extend(health_url(&config).await);
                    cluster.is_health_port = true;
                } else {
                    cluster.endpoints.clone_from(endpoints);
                    cluster.admin = Some(Admin::new(&config)?);
                }
            }
        }
        Ok(cluster)
    }

    /// Applies a command's flags, which take precedence over etcdctl's variables. The flags have no effect on a cluster of embedded nodes,
    /// which supplies its own credentials.
    pub fn with_access(mut self, access: &AccessFlags) -> Cluster {
        (self.options.username, self.options.password) = login(access);
        self.options.skip_verify = access.skips_verification;
        self
    }

    /// The nodes of a cluster in embedded mode.
    ///
    /// # Errors
    /// `Ineligible` for any other cluster.
    pub fn admin(&self) -> Result<&Admin> {
        self.admin.as_ref().ok_or_else(Admin::unsupported)
    }

    /// A client of the cluster. If embedded nodes have their own CA, the client gets a certificate from it that allows only reads.
    ///
    /// # Errors
    /// - `Unavailable` if no server of the nodes answers.
    /// - `Config` if a file cannot be used, if the nodes use an external etcd, or if the endpoints are split evenly between clusters.
    pub async fn client(&self) -> Result<Client> {
        let (urls, client) = self.endpoints_and_client().await?;
        // Several endpoints may lead to different clusters, so drop those that answer for any but the largest one. This check is skipped
        // for a single endpoint, and for embedded nodes.
        if self.admin.is_some() || urls.len() < 2 {
            return Ok(client);
        }
        Client::remote(members::without_strangers(&client, urls).await?, self.options.clone())
    }

    /// Connects to all members that answer.
    ///
    /// # Errors
    /// As [`client`](Self::client).
    pub(super) async fn connect_members(&self) -> Result<(Vec<Connected>, MissingMembers)> {
        let (endpoints, client) = self.endpoints_and_client().await?;
        members::connect(&client, &endpoints).await
    }

    async fn endpoints_and_client(&self) -> Result<(Vec<Url>, Client)> {
        if self.is_health_port {
            return Err(Error::Config("KV_BACKEND is etcd, so the nodes store no data; use etcd's own tools, or set --endpoints".into()));
        }
        let (urls, options) = self.client_ports().await?;
        Ok((urls.clone(), Client::remote(urls, options)?))
    }

    /// The URLs to connect to, and the options for them. Embedded nodes supply the options, and also the URLs unless the operator has named
    /// some.
    async fn client_ports(&self) -> Result<(Vec<Url>, RemoteOptions)> {
        let Some(admin) = &self.admin else { return Ok((self.endpoints.clone(), self.options.clone())) };
        let (servers, options) = admin.client_ports().await?;
        Ok((if self.endpoints.is_empty() { servers } else { self.endpoints.clone() }, options))
    }

    /// Asks all members or nodes at once for their status. Needs no quorum, and returns within three seconds.
    ///
    /// # Errors
    /// `Unavailable`, with the reason for each address, if none has answered; `Config`.
    pub async fn status(&self) -> Result<ClusterStatus> {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        if let Some(admin) = &self.admin
            && self.endpoints.is_empty()
        {
            return ClusterStatus::from_answers(admin.statuses(deadline).await);
        }

        // Ask the endpoints. One that fails gets a warning of its own, because members do not check each other's client ports.
        let answers = self.status_pages(deadline).await?;
        let failures: Vec<_> =
            answers.iter().filter_map(|(endpoint, answer)| Some((endpoint.clone(), answer.as_ref().err()?.clone()))).collect();
        let mut status = ClusterStatus::from_answers(answers)?;
        status.warn_of_endpoints(&failures);
        Ok(status)
    }

    /// Fetches the status from each endpoint. Returns each answer, or the reason for a failure, with the endpoint's URL.
    async fn status_pages(&self, deadline: Instant) -> Result<Vec<(String, Result<Value, String>)>> {
        // Without endpoints, `status` asks the nodes at their peer ports instead. So this case is reached only with an external etcd.
        if self.endpoints.is_empty() {
            return Err(Error::Config("KV_BACKEND is etcd, so a node reports its status only at KV_HEALTH_PORT, which is not set".into()));
        }
        // `client_ports` waits only for embedded nodes, which list their servers and, with their own CA, issue a certificate.
        let ports = timeout_at(deadline, self.client_ports()).await;
        let (urls, options) = ports.map_err(|_| Error::Unavailable("no server has issued a certificate in time".into()))??;
        let connector = page::connector(&options)?;
        let fetch = async |destination| {
            timeout_at(deadline, page::fetch(&connector, &destination, &options)).await.unwrap_or_else(|_| Err("no answer in time".into()))
        };
        // A host name may have several addresses, each with a different member. Ask them all. `best_of` keeps the answers, or the first
        // failure if there is no answer.
        let ask = async |url: &Url| {
            let destinations = timeout_at(deadline, Destination::all_of(url)).await.unwrap_or_else(|_| vec![url.clone().into()]);
            let answers = members::best_of(join_all(destinations.into_iter().map(&fetch)).await);
            answers.into_iter().map(|answer| (url.to_string(), answer)).collect::<Vec<_>>()
        };
        Ok(join_all(urls.iter().map(ask)).await.concat())
    }
}

/// The user and password, from the flags or else from etcdctl's variables. Without `--password`, the user may be `name:password`, which
/// then overrides `ETCDCTL_PASSWORD`.
fn login(flags: &AccessFlags) -> (String, Secret) {
    let setting = |flag: &str, name| if flag.is_empty() { std::env::var(name).unwrap_or_default() } else { flag.to_owned() };
    let user = setting(&flags.user, "ETCDCTL_USER");
    match user.split_once(':').filter(|_| flags.password.is_empty()) {
        Some((name, password)) => (name.to_owned(), Secret::new(password)),
        None => (user, Secret::new(setting(&flags.password, "ETCDCTL_PASSWORD"))),
    }
}
