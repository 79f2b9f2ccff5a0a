//! Asks the *listed* members, which are those in `initial-cluster`, for their state. A [`Caller`] calls their [peer ports](super::port),
//! and returns an [`Answer`] for each member.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::secrets::Secrets;
use crate::config::{Config, Password, Url};
use crate::net::channel::ChannelConnector;
use crate::net::channel::peer::PeerChannel;
use crate::net::peer::release::{self, TooOld};
use crate::proto::recovery::ServerProfile;
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::standalone_client::StandaloneClient;
use crate::proto::standalone::{Credentials, Peer, Request, Response, Running};
use crate::runtime::tasks::join_few;

/// How long a process may take to report its state.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The refusal of a command whose token is wrong. Do not reword it: 0.1.8 sends it with the status code of any other refusal, and
/// recognizes it by this text.
pub(super) const OTHER_TOKEN: &str = "it was started with another initial-cluster-token; give the command the members' token";

/// Why a call has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{OTHER_TOKEN}")]
    OtherToken,
    #[error("users are on, so this needs root's password in ETCD_ROOT_PASSWORD or ETCD_ROOT_PASSWORD_FILE")]
    NoSecret,
    /// The response, if any, is kept for [`Caller::read_refused`].
    #[error("{0}")]
    TooOld(TooOld, Option<Box<Response>>),
    #[error("{0}")]
    Other(String),
}

impl Failure {
    fn of_status(url: &str, status: &Status) -> Failure {
        match status.code() {
            Code::Unauthenticated => Failure::OtherToken,
            Code::PermissionDenied => Failure::NoSecret,
            Code::Aborted if status.message() == OTHER_TOKEN => Failure::OtherToken,
            Code::Unimplemented => Failure::Other(format!("{url} is no peer port, runs etcd, or is converting etcd's data")),
            _ => Failure::Other(status.message().to_owned()),
        }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        match failure {
            Failure::OtherToken => Status::unauthenticated(OTHER_TOKEN),
            Failure::NoSecret => Status::permission_denied(failure.to_string()),
            failure => Status::aborted(failure.to_string()),
        }
    }
}

impl From<TooOld> for Failure {
    fn from(refusal: TooOld) -> Failure {
        Failure::TooOld(refusal, None)
    }
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Other(why)
    }
}

/// The state of the process at a member's URLs, or the reason why it is unknown.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub peer: Peer,
    pub state: Result<State, Failure>,
    /// The rest of the response.
    pub details: Response,
}

impl Answer {
    pub fn too_old(&self) -> Option<&TooOld> {
        if let Err(Failure::TooOld(refusal, _)) = &self.state { Some(refusal) } else { None }
    }

    pub fn new(peer: &Peer, response: Result<Response, Failure>) -> Answer {
        let (state, details) = match response {
            Ok(mut response) => {
                (response.state.take().ok_or_else(|| Failure::Other("its state is unknown to this release".into())), response)
            }
            Err(why) => (Err(why), Response::default()),
        };
        Answer { peer: peer.clone(), state, details }
    }

    /// The profile of a member with data: the facts about its cluster that [recovery](crate::recovery) compares. A member without
    /// `initial-cluster-state=auto` sends no profile. A stand-in is then built from its `predecessors`, the clusters that its cluster
    /// replaces. There is no stand-in, and the result is `None`, if the member is not running or is *blank*: it has yet to receive an entry
    /// that could hold a write.
    pub fn profile(&self) -> Option<ServerProfile> {
        self.details.profile.clone().or_else(|| {
            let member = self.running().filter(|member| !member.is_blank)?;
            // A member that knows a leader counts as having a quorum.
            Some(ServerProfile::assumed(member.cluster_id, &self.peer.name, &member.predecessors, member.leader != 0))
        })
    }

    /// Whether the answering process knows a member other than itself at one of these URLs, from its `initial-cluster` or its membership.
    pub fn lists(&self, urls: &[String]) -> bool {
        let members = self.running().into_iter().flat_map(|member| &member.membership);
        self.details.listed.iter().chain(members).any(|peer| peer.is_at(urls) && !peer.is_at(&self.peer.peer_urls))
    }

    /// Discards the answer, so that the process counts as unreachable.
    pub fn dismiss(&mut self, reason: &str) {
        *self = Answer::new(&self.peer, Err(Failure::Other(reason.into())));
    }

    pub fn running(&self) -> Option<&Running> {
        if let Ok(State::Running(running)) = &self.state { Some(running) } else { None }
    }

    /// The member id that a process without data has reserved for a bootstrap, if any.
    pub fn reserved_id(&self) -> Option<u64> {
        match &self.state {
            Ok(State::Empty(empty)) if empty.reserved_id != 0 => Some(empty.reserved_id),
            _ => None,
        }
    }
}

impl Peer {
    pub(super) fn is_at(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }

    pub(super) fn is_among(&self, peers: &[Peer]) -> bool {
        peers.iter().any(|peer| self.is_at(&peer.peer_urls))
    }
}

/// The members in `initial-cluster`, sorted by name; only this one if there is no list.
pub(super) fn listed(config: &Config) -> Vec<Peer> {
    let mut members = config.initial_members().unwrap_or_default();
    if members.is_empty() {
        members.push((config.name.clone(), config.advertised_peer_urls(&config.listen_peer_urls)));
    }
    members.into_iter().map(|(name, urls)| Peer { name, peer_urls: urls.iter().map(Url::to_string).collect(), ..Peer::default() }).collect()
}

/// Whether the tokens of two processes show that they belong to different deployments. `own` and `theirs` are their profiles, and
/// `token_digests` holds a digest of each one's `initial-cluster-token`. Members of the same cluster are never strangers, even if their
/// tokens differ. A digest of 0, as from a `quorate cluster` command, matches any token.
pub(super) fn is_stranger(own: Option<&ServerProfile>, theirs: &ServerProfile, token_digests: [u64; 2]) -> bool {
    let is_peer = own.is_some_and(|own| own.cluster_id == theirs.cluster_id);
    !is_peer && !token_digests.contains(&0) && token_digests[0] != token_digests[1]
}

/// Makes each call on a new connection, so that the call reaches whichever process has the address now.
pub(super) struct Caller {
    pub connector: ChannelConnector,
    /// The fields of a request that describe the caller. Most are empty unless it is a member with data.
    pub sender: Request,
    pub secrets: Secrets,
}

impl Caller {
    /// Asks all of `peers` at once; see [`ask`](Self::ask).
    pub async fn survey(&self, peers: &[Peer], order: Option<Order>) -> Vec<Answer> {
        let asked: Vec<_> = peers.iter().map(|peer| self.ask(peer, order.clone())).collect();
        join_few(asked).await
    }

    /// Asks a member for its state. An `order` also asks it to act, for example to reserve a member id. The answer of a stranger is
    /// dismissed.
    pub async fn ask(&self, peer: &Peer, order: Option<Order>) -> Answer {
        self.dismiss_stranger(Answer::new(peer, self.call(peer, order, ANSWER_TIMEOUT).await))
    }

    /// The answer of a member that was refused as too old. Its cluster may still have replaced this member's.
    pub fn read_refused(&self, answer: &Answer) -> Option<Answer> {
        let Err(Failure::TooOld(_, Some(response))) = &answer.state else { return None };
        let mut response = Response::clone(response);
        // The profile of a member that sends no digest of its token would be misread.
        response.profile.take_if(|_| response.token_digest == 0);
        Some(self.dismiss_stranger(Answer::new(&answer.peer, Ok(response))))
    }

    fn dismiss_stranger(&self, mut answer: Answer) -> Answer {
        let tokens = [self.sender.token_digest, answer.details.token_digest];
        if answer.profile().is_some_and(|theirs| is_stranger(self.sender.profile.as_ref(), &theirs, tokens)) {
            answer.dismiss("it has the data of a cluster that was started with another initial-cluster-token");
        }
        answer
    }

    /// Calls a member at the first of its URLs that accepts a connection. Each connection may take [`ANSWER_TIMEOUT`], and the call
    /// `limit`.
    ///
    /// # Errors
    /// The member's refusal, or the reason why it cannot be reached.
    #[inline(never)]
    pub fn call<'a>(&'a self, peer: &'a Peer, order: Option<Order>, limit: Duration) -> BoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            let mut failure = "it has no peer URL".to_owned();
            for url in &peer.peer_urls {
                let mut channel = PeerChannel::new(self.connector.clone());
                match timeout(ANSWER_TIMEOUT, channel.connect(|| Ok(url.clone()))).await {
                    Ok(Ok(())) => {
                        let mut request = Request {
                            peer_url: url.clone(),
                            peer_name: peer.name.clone(),
                            order,
                            credentials: Some(Credentials { passes: self.secrets.keys().passes_for(url), ..Credentials::default() }),
                            ..self.sender.clone()
                        };
                        // A pass reveals no secret, so the password itself is only for a member that cannot check these passes.
                        return match (call_on(channel.clone(), request.clone(), limit).await, &self.secrets.password) {
                            (Err(Failure::NoSecret), Some(Password(password))) => {
                                request.credentials.get_or_insert_default().root_password.clone_from(password);
                                call_on(channel, request, limit).await
                            }
                            (outcome, _) => outcome,
                        };
                    }
                    Ok(Err(status)) => status.message().clone_into(&mut failure),
                    Err(_) => failure = format!("{url}: no response"),
                }
            }
            Err(Failure::Other(failure))
        })
    }
}

/// Makes a call on an open channel, and checks the release of the process that answers.
async fn call_on(mut channel: PeerChannel, request: Request, limit: Duration) -> Result<Response, Failure> {
    let url = request.peer_url.clone();
    // A failed call closes the handle that has made it, so use a clone.
    let response = channel.clone().call(limit, |transport| async move { StandaloneClient::new(transport).call(request).await }).await;
    let release = match &response {
        Ok(response) => {
            // A process that waits for its cluster serves no `/version`, so a missing digest has to count too.
            let by_digest = if response.token_digest == 0 { Err(TooOld::unnamed(&url)) } else { Ok(()) };
            release::check_port(&url, response.protocol, &mut channel).await.and(by_digest)
        }
        // The port lacks this service, or refuses calls without member ids. A release before 0.1.8 may do either.
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition) => {
            release::check_port(&url, 0, &mut channel).await
        }
        Err(_) => Ok(()),
    };
    match release {
        Ok(()) => response.map_err(|status| Failure::of_status(&url, &status)),
        Err(refusal) => Err(Failure::TooOld(refusal, response.ok().map(Box::new))),
    }
}
