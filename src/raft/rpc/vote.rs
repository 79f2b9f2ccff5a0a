//! The candidate's requests for votes and pre-votes.
//!
//! openraft sends each request once. Voters notice the loss of a leader at slightly different times, so a refused pre-vote is requested
//! again until its [round](crate::raft::network::Network::begin_pre_vote) is abandoned.

use std::time::Duration;

use openraft::error::RPCError;
use openraft::network::{NetVote, RPCOption};
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::sleep;
use tonic::Status;

use super::unreachable;
use crate::proto::peer;
use crate::raft::network::{MemberClient, PreVotes};
use crate::raft::{TypeConfig, log_id_from_proto, log_id_to_proto, vote_from_proto, vote_to_proto};
use crate::runtime::environment::{self, Fault};
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

/// The initial delay before asking again for a pre-vote that was refused. The delay doubles, up to a quarter of an election timeout.
const PRE_VOTE_RETRY: Duration = Duration::from_millis(5);

impl NetVote<TypeConfig> for MemberClient {
    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(&rpc, false).await.map_err(|status| unreachable(self.id(), &status))
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, _: RPCOption) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let round = lock(&self.network.pre_vote_round).clone();
        tokio::select! {
            biased;
            () = round.abandon.cancelled() => Err(unreachable(self.id(), &Status::cancelled("the round of pre-votes has ended"))),
            response = self.poll_pre_vote(rpc, &round) => {
                // `member::election` also counts the grants, independently of openraft.
                lock(&round.granted).extend(response.vote_granted.then_some(self.id()));
                Ok(response)
            }
        }
    }
}

impl MemberClient {
    /// Asks for a pre-vote until the voter grants it, or has already reached the proposed term. Any other refusal, and a failed call, are
    /// retried without limit.
    async fn poll_pre_vote(&self, mut rpc: VoteRequest<TypeConfig>, round: &PreVotes) -> VoteResponse<TypeConfig> {
        let mut backoff = Backoff::new(PRE_VOTE_RETRY, self.network.election_timeout / 4);
        loop {
            match self.request_vote(&rpc, true).await {
                // This candidate must adopt the voter's term, and openraft adopts a term only from a refusal.
                Ok(response) if response.vote.leader_id.term >= rpc.vote.leader_id.term => {
                    return VoteResponse { vote_granted: false, ..response };
                }
                Ok(response) if response.vote_granted => return response,
                _ => sleep(backoff.next_delay()).await,
            }
            // The candidate's log may have grown meanwhile, if it still receives a leader's appends.
            rpc.last_log_id = *lock(&round.last);
        }
    }

    /// Sends one request: for a pre-vote if `ask_only` is set, and otherwise for a vote.
    async fn request_vote(&self, rpc: &VoteRequest<TypeConfig>, ask_only: bool) -> Result<VoteResponse<TypeConfig>, Status> {
        let request = peer::VoteRequest {
            vote: Some(vote_to_proto(&rpc.vote)),
            last: rpc.last_log_id.map(log_id_to_proto),
            transfer: rpc.leadership_transfer_from.is_some(),
            ask_only,
        };
        // The simulation can plant a bug here: a timeout that is too short for a slow reply.
        let drops_late = environment::has_planted_bug(Fault::LateRepliesDropped);
        let response = self.call(request, if drops_late { self.network.election_timeout * 3 / 8 } else { self.reply_limit() }).await?;
        Ok(VoteResponse::new(vote_from_proto(response.vote.unwrap_or_default()), response.last.map(log_id_from_proto), response.granted))
    }
}
