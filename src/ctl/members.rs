//! Connects to each member of a cluster: first to the known endpoints, and then to the advertised client URLs of the remaining members.
//!
//! Endpoints that belong to another cluster (*strangers*) are left out. A [`Connected`] member serves the diagnostics calls of a report,
//! and [`MissingMembers`] explains why the other members are not in the report.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use prost::Message;
use serde_json::{Value, json};
use tonic::Code;
use tonic::metadata::MetadataMap;

use crate::api::methods::Method;
use crate::client::{Client, Destination};
use crate::config::Url;
use crate::error::{ApplyError, Error, Result};
use crate::proto::RawMessage;
use crate::proto::etcdserverpb::{Member, ResponseHeader};
use crate::runtime::tasks::join_few;
use crate::util::member_ids::member_label;

/// A member that has answered.
pub(super) struct Connected {
    /// The member's name, or its URL if the name is not known.
    pub name: String,
    pub header: ResponseHeader,
    /// A client for each URL that answers with this member's id. All are kept, because some may be a proxy, which lacks the diagnostics.
    clients: Vec<Client>,
    /// The cluster's members, as far as this one knows them.
    listed: Vec<Member>,
}

impl Connected {
    /// Connects to each address of each URL, and keeps each URL's [best](best_of) outcomes. Returns two parallel lists, the URLs and the
    /// outcomes, so a URL may occur several times.
    async fn to_all<'a>(client: &Client, urls: &'a [Url]) -> (Vec<&'a Url>, Vec<Result<Connected, String>>) {
        let to_addresses = async |url| {
            let outcomes = join_few(Destination::all_of(url).await.into_iter().map(|destination| Connected::to(client, destination))).await;
            best_of(outcomes).into_iter().map(move |outcome| (url, outcome))
        };
        join_few(urls.iter().map(to_addresses)).await.into_iter().flatten().unzip()
    }

    async fn to(client: &Client, destination: Destination) -> Result<Connected, String> {
        let name = destination.url.to_string();
        let client = client.pinned(destination).await.map_err(explain)?;
        let header = client.member_status().await.map_err(explain)?.header.unwrap_or_default();
        // A learner refuses this call, so an error just leaves the list empty.
        let listed = client.member_list().await.unwrap_or_default();
        Ok(Connected { name, header, clients: vec![client], listed })
    }

    /// Calls a method of the [diagnostics service](crate::api::diagnostics), through each client in turn until one succeeds.
    ///
    /// # Errors
    /// The reason why the last client has failed.
    pub async fn call<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, String> {
        let mut outcome = Err(String::new());
        for client in &self.clients {
            outcome = Connected::call_at(client, method, RawMessage::of(request)).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    async fn call_at<R: Message + Default>(client: &Client, method: Method, request: RawMessage) -> Result<R, String> {
        let mut responses = client.forward_stream(method, request, &MetadataMap::new()).await.map_err(explain)?;
        let response = responses.next().await.ok_or("it has sent no response")?.map_err(explain)?;
        // Let the stream end, or the member may count the call as canceled.
        let _ = responses.next().await;
        R::decode(response.0).map_err(|err| format!("its response is invalid: {err}"))
    }
}

/// Reduces the outcomes for the addresses of one host name to the successes, or to the first failure if there is no success. The other
/// failures can be dropped, because the members that answer send member lists, which reveal the missing members.
pub(super) fn best_of<T>(mut outcomes: Vec<Result<T, String>>) -> Vec<Result<T, String>> {
    if outcomes.iter().any(Result::is_ok) {
        outcomes.retain(Result::is_ok);
    } else {
        outcomes.truncate(1);
    }
    outcomes
}

fn explain(error: Error) -> String {
    match error {
        Error::Refused { code, .. } if code == Code::Unimplemented as i32 => "it lacks this command: it is a proxy or an etcd".into(),
        Error::Apply(ApplyError::UserEmpty) => {
            format!("{error}; set ETCDCTL_USER or --user to the name:password of a user with the role root")
        }
        Error::Apply(ApplyError::PermissionDenied) => format!("{error}; this command needs the role root"),
        Error::Apply(ApplyError::Compacted) => "a compaction has interrupted its scan; try again".into(),
        Error::Unavailable(outage) => outage.to_string(),
        Error::OutcomeUnknown(reason) => reason,
        error => error.to_string(),
    }
}

/// The members and endpoints that a report lacks, each with the reason.
#[derive(Default)]
pub struct MissingMembers(Vec<(String, String)>);

impl MissingMembers {
    pub(super) fn push(&mut self, member: String, reason: String) {
        self.0.push((member, reason));
    }

    /// A printable line for each member.
    pub fn lines(&self) -> Vec<String> {
        self.0.iter().map(|(member, reason)| super::printable(&format!("{member}: {reason}"))).collect()
    }

    pub(super) fn to_json(&self) -> Value {
        self.0.iter().map(|(member, reason)| json!({ "member": member, "error": reason })).collect()
    }

    /// The error of a command that no member has answered.
    pub(super) fn to_error(&self) -> Error {
        Error::Refused { code: Code::Unavailable as i32, message: format!("no member has sent a report\n  {}", self.lines().join("\n  ")) }
    }
}

/// Connects to all members that answer. Needs no quorum, except for a login with a password.
///
/// # Errors
/// As [`largest_cluster`].
pub(super) async fn connect(client: &Client, endpoints: &[Url]) -> Result<(Vec<Connected>, MissingMembers)> {
    let mut search = Search::default();
    search.try_urls(client, endpoints).await?;

    // Use the member list of the member with the highest revision, among those that have sent a list.
    let newest = search.found.values().filter(|member| !member.listed.is_empty()).max_by_key(|member| member.header.revision);
    let listed = newest.map(|member| member.listed.clone()).unwrap_or_default();

    // Try the advertised URLs of the members that were not found, and of those that may have been reached only through a proxy. An embedded
    // node's local endpoint is such a proxy: it answers with a member's id, and in the member list it appends its own URL to that member's
    // client URLs. So an endpoint that is among a member's URLs, but is not the first, may be a proxy.
    let may_be_proxied = |member: &Member| client_urls(member).skip(1).any(|url| endpoints.contains(&url));
    let remaining = listed.iter().filter(|member| !search.found.contains_key(&member.id) || may_be_proxied(member));
    let further: Vec<Url> = remaining.flat_map(client_urls).filter(|url| !endpoints.contains(url)).collect();
    search.try_urls(client, &further).await?;

    // Name the members that were found, and report the others. Failures that belong to no listed member are reported by URL.
    let mut missing = MissingMembers::default();
    for member in &listed {
        // The id 0 leaves the id out of the label. The peer URL stands in for the name of a member that has never started.
        let name = member_label(0, &member.name, member.peer_urls.first().map_or("", String::as_str));
        let reasons: Vec<String> = client_urls(member).filter_map(|url| search.failures.remove(&url.to_string())).collect();
        match search.found.get_mut(&member.id) {
            Some(connected) => connected.name = name,
            None if reasons.is_empty() => missing.push(name, "it advertises no client URL that leads to it; add one to --endpoints".into()),
            None => missing.push(name, reasons.join("; ")),
        }
    }
    for (url, reason) in search.failures {
        let reason = reason.trim_start_matches(&format!("{url}: ")).to_owned();
        missing.push(url, reason);
    }

    let mut connected: Vec<Connected> = search.found.into_values().collect();
    connected.sort_by(|one, other| one.name.cmp(&other.name));
    Ok((connected, missing))
}

/// Removes the endpoints that belong to another cluster than the largest; such a cluster may have taken over a lost member's address.
/// Endpoints that do not answer are kept, and moved to the end.
///
/// # Errors
/// As [`largest_cluster`].
pub(super) async fn without_strangers(client: &Client, urls: Vec<Url>) -> Result<Vec<Url>> {
    let outcomes = join_few(urls.iter().map(|url| Connected::to(client, url.clone().into()))).await;
    let own = largest_cluster(&outcomes)?;

    let mut members = Vec::new();
    let mut unknown = Vec::new();
    for (url, outcome) in urls.into_iter().zip(&outcomes) {
        match outcome {
            Ok(member) if Some(member.header.cluster_id) == own => members.push(url),
            Ok(_) => tracing::warn!("skipping {url}: it belongs to another cluster"),
            Err(_) => unknown.push(url),
        }
    }
    Ok([members, unknown].concat())
}

/// The id of the cluster of which the most members have answered; `None` if none has.
///
/// # Errors
/// `Config` if several clusters are tied.
fn largest_cluster(outcomes: &[Result<Connected, String>]) -> Result<Option<u64>> {
    let mut clusters: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for Connected { header, .. } in outcomes.iter().flatten() {
        clusters.entry(header.cluster_id).or_default().insert(header.member_id);
    }
    let most = clusters.values().map(BTreeSet::len).max();
    clusters.retain(|_, members| Some(members.len()) == most);

    if clusters.len() > 1 {
        let describe = |member: &Connected| format!("{} is of cluster {:x}", member.name, member.header.cluster_id);
        let found: Vec<String> = outcomes.iter().flatten().map(describe).collect();
        return Err(Error::Config(format!("{}; name the members of one cluster in --endpoints", found.join(", "))));
    }
    Ok(clusters.into_keys().next())
}

fn client_urls(member: &Member) -> impl Iterator<Item = Url> {
    member.client_urls.iter().filter_map(|url| url.parse().ok())
}

/// The outcomes of the URLs that [`connect`] has tried so far.
#[derive(Default)]
struct Search {
    /// The members by their ids, because several URLs may lead to the same one.
    found: BTreeMap<u64, Connected>,
    /// The reason for each URL that cannot be used.
    failures: BTreeMap<String, String>,
}

impl Search {
    async fn try_urls(&mut self, client: &Client, urls: &[Url]) -> Result<()> {
        let (urls, outcomes) = Connected::to_all(client, urls).await;
        // The first call that gets answers chooses the largest cluster among them. Later calls keep that cluster.
        let cluster_id = match self.found.values().next() {
            Some(member) => Some(member.header.cluster_id),
            None => largest_cluster(&outcomes)?,
        };
        for (url, outcome) in urls.iter().zip(outcomes) {
            match outcome {
                Ok(member) if Some(member.header.cluster_id) != cluster_id => {
                    self.failures.insert(url.to_string(), "it belongs to another cluster".into());
                }
                Ok(member) => match self.found.get_mut(&member.header.member_id) {
                    Some(known) => known.clients.extend(member.clients),
                    None => drop(self.found.insert(member.header.member_id, member)),
                },
                Err(reason) => {
                    self.failures.insert(url.to_string(), reason);
                }
            }
        }
        Ok(())
    }
}
