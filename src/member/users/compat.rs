//! Compatibility with release 0.1.0, which has no users or roles.
//!
//! A member that runs 0.1.0 would stop when it applies a change to users. The first change is therefore rejected until all members support
//! users.

use std::time::Duration;

use futures_util::future::try_join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Code;

use super::Users;
use crate::error::{Error, Result};
use crate::proto::internal::Member;
use crate::proto::peer::MembersRequest;
use crate::storage::dir;
use crate::util::sync::{lock, read};

/// How long a member may take to report whether it supports users.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

impl Users {
    /// Checks that all other members support users; does nothing once a change of users has been applied. Each member that is asked marks
    /// its data directory, so that earlier releases reject the directory. Finally this member marks its own.
    ///
    /// Two kinds of member are not asked, and so need not be up:
    /// - A member that has declared its support in the log. Its directory is already marked.
    /// - A member that has never started. If it starts with an earlier release, it fails soon afterwards.
    pub(super) async fn check_members(&self) -> Result<()> {
        if !read(&self.ctx.machine.auth).is_unused() {
            return Ok(());
        }

        let membership = self.ctx.raft.metrics().borrow_watched().membership_config.membership().clone();
        // The members to ask: those that have published their attributes, and so have started, but have not declared their support.
        let unsure: Vec<u64> = {
            let known = lock(&self.ctx.machine.members);
            let others = membership.nodes().map(|(&id, _)| id).filter(|id| *id != self.ctx.id());
            others.filter(|id| known.attributes(*id).is_some_and(|published| !published.knows_users)).collect()
        };

        let members = unsure.iter().filter_map(|id| Some((*id, membership.get_node(id)?)));
        try_join_all(members.map(|(id, member)| self.check_member(id, member))).await?;
        self.ctx.with_dir(dir::upgrade).await.map(drop)
    }

    async fn check_member(&self, id: u64, member: &Member) -> Result<()> {
        let client = self.ctx.network.client(id, member);
        // `users_follow` makes the member mark its data directory before it responds.
        let request = MembersRequest { users_follow: true, ..MembersRequest::default() };
        let answer = client.call(request, MEMBER_TIMEOUT).await;

        let why = match answer {
            Ok(answer) if answer.knows_users => return Ok(()),
            Ok(_) => "runs a release without users and roles: upgrade it first".to_owned(),
            Err(status) => {
                format!(
                    "does not say whether its release has users and roles; all members must support them before the first is created: {}",
                    status.message()
                )
            }
        };
        let message = format!("etcdserver: member {id:x} ({:?}) {why}", member.name);
        Err(Error::Refused { code: Code::FailedPrecondition as i32, message })
    }
}
