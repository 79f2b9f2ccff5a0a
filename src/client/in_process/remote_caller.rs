//! Keeps the caller of a Lock or Election call authenticated, because the call may wait for longer than its token is valid.
//!
//! The *auth revision* counts the changes to users and roles. A request with an older auth revision than the member's is rejected.
//!
//! A token has to be valid when its call begins. From then on the call acts as the token's user, with that user's current permissions, for
//! as long as the password stays the same. So the call survives the expiry of its token, but not a change that is meant to lock the user
//! out.

use crate::api::Credentials;
use crate::member::Member;
use crate::state::auth::{Caller, Login};

pub(in crate::client) struct RemoteCaller {
    pub credentials: Credentials,
    /// `None` if the credentials identified no user when the call began.
    login: Option<Login>,
}

impl RemoteCaller {
    pub fn new(credentials: Credentials, member: &Member) -> RemoteCaller {
        RemoteCaller { login: login_of(&credentials, member), credentials }
    }

    /// The identity to use for the next request that the Lock or Election call makes to the member.
    pub fn current(&self, member: &Member) -> Caller {
        let presented = self.credentials.caller(member);
        let auth = member.auth();
        match (presented, self.login.as_ref().and_then(|login| login.caller(&auth))) {
            // The token is still current. Its auth revision may even be higher than this member's, if another member has signed it.
            (Ok(caller), _) if caller.revision >= auth.revision() => caller,
            // The token has expired or is outdated, but the password is the same.
            (_, Some(caller)) => caller,
            // The password has changed, or the call never had a user. Leave it to the member to accept or reject the credentials as they
            // are.
            (presented, None) => presented.unwrap_or_else(|_| Caller::invalid()),
        }
    }
}

/// The user that the credentials identify now; `None` if they are invalid or outdated.
fn login_of(credentials: &Credentials, member: &Member) -> Option<Login> {
    let mut outdated = None;
    loop {
        let caller = credentials.caller(member).ok()?;
        // The users may have changed between the two lookups. If the next round yields the same auth revision, they have not.
        let login = Login::of(&caller, &member.auth());
        if login.is_some() || outdated.replace(caller.revision) == Some(caller.revision) {
            return login;
        }
    }
}
