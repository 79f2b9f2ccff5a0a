//! Calls to the listed members.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Code;

use crate::config::{Config, Url};
use crate::net::channel::ChannelConnector;
use crate::net::channel::peer::PeerChannel;
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::standalone_client::StandaloneClient;
use crate::proto::standalone::{Request, Response, Running, Seat};

/// How long a process may take to report its state.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of the process at a member's URLs, or the reason why it is unknown.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub seat: Seat,
    pub state: Result<State, String>,
    /// The list of a process that is not running, and so knows no membership.
    pub listed: Vec<Seat>,
}

impl Answer {
    pub fn running(&self) -> Option<&Running> {
        if let Ok(State::Running(running)) = &self.state { Some(running) } else { None }
    }

    /// The ticket of an empty process, if it has drawn one.
    pub fn ticket(&self) -> Option<u64> {
        match &self.state {
            Ok(State::Empty(empty)) if empty.ticket != 0 => Some(empty.ticket),
            _ => None,
        }
    }
}

impl Seat {
    pub(super) fn is_at(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }

    pub(super) fn is_among(&self, seats: &[Seat]) -> bool {
        seats.iter().any(|seat| self.is_at(&seat.peer_urls))
    }
}

/// The members in `initial-cluster`, sorted by name; only this one if there is no list.
pub(super) fn listed(config: &Config) -> Vec<Seat> {
    let mut members = config.initial_members().unwrap_or_default();
    if members.is_empty() {
        members.push((config.name.clone(), config.advertised_peer_urls(&config.listen_peer_urls)));
    }
    members.into_iter().map(|(name, urls)| Seat { name, peer_urls: urls.iter().map(Url::to_string).collect(), ..Seat::default() }).collect()
}

/// Makes calls, each on a new connection, so that it reaches the process that has the address now.
pub(super) struct Caller {
    pub connector: ChannelConnector,
    /// The caller's member id; 0 if it has none.
    pub member_id: u64,
}

impl Caller {
    pub fn new(connector: ChannelConnector) -> Caller {
        Caller { connector, member_id: 0 }
    }

    /// Asks all of `seats` at once.
    pub async fn survey(&self, seats: &[Seat], order: Option<Order>) -> Vec<Answer> {
        let asked: Vec<_> = seats.iter().map(|seat| self.ask(seat, order.clone())).collect();
        join_all(asked).await
    }

    pub async fn ask(&self, seat: &Seat, order: Option<Order>) -> Answer {
        let response = self.call(seat, order, ANSWER_TIMEOUT).await;
        let listed = response.as_ref().map(|response| response.listed.clone()).unwrap_or_default();
        let state = response.and_then(|response| response.state.ok_or_else(|| "its state is unknown to this release".into()));
        Answer { seat: seat.clone(), state, listed }
    }

    /// Calls the first URL of a member that accepts a connection.
    ///
    /// # Errors
    /// The member's refusal, or the reason why it cannot be reached.
    pub async fn call(&self, seat: &Seat, order: Option<Order>, limit: Duration) -> Result<Response, String> {
        let mut failure = "it has no peer URL".to_owned();
        for url in &seat.peer_urls {
            let mut channel = PeerChannel::new(self.connector.clone());
            match timeout(ANSWER_TIMEOUT, channel.connect(|| Ok(url.clone()))).await {
                Ok(Ok(())) => {
                    let request = Request { peer_url: url.clone(), member_id: self.member_id, order };
                    let response = channel.call(limit, |transport| async move { StandaloneClient::new(transport).call(request).await });
                    return response.await.map_err(|status| match status.code() {
                        // Earlier releases ask for the ids of a member.
                        Code::Unimplemented | Code::FailedPrecondition => {
                            format!("{url} is no peer port, runs etcd, is converting etcd's data, or runs an earlier release")
                        }
                        _ => status.message().to_owned(),
                    });
                }
                Ok(Err(status)) => status.message().clone_into(&mut failure),
                Err(_) => failure = format!("{url}: no response"),
            }
        }
        Err(failure)
    }
}
