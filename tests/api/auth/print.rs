//! Renders Auth responses as text for comparison; see `harness::render` for the other responses.

use std::fmt::Write;

use harness::pb::*;
use harness::render::{STABLE_SORT, bytes, error, header, outcome};

pub type Answer<T> = Result<tonic::Response<T>, tonic::Status>;

/// Renders a response that contains only a header.
pub fn done(only: &Option<ResponseHeader>) -> String {
    format!("DONE {}", header(only))
}

pub fn status(answer: Answer<AuthStatusResponse>) -> String {
    outcome(answer, |a| format!("AUTH {}; enabled={} revision={}", header(&a.header), a.enabled, a.auth_revision))
}

/// Renders only whether a token is present, because tokens differ between any two members.
pub fn authenticate(answer: &Answer<AuthenticateResponse>) -> String {
    match answer {
        Ok(a) => format!("TOKEN {}; set={}", header(&a.get_ref().header), !a.get_ref().token.is_empty()),
        Err(status) => error(status),
    }
}

pub fn user_get(answer: Answer<AuthUserGetResponse>) -> String {
    outcome(answer, |a| format!("USER {}; roles={:?}", header(&a.header), a.roles))
}

pub fn user_list(answer: Answer<AuthUserListResponse>) -> String {
    outcome(answer, |a| format!("USERS {}; {:?}", header(&a.header), a.users))
}

pub fn role_list(answer: Answer<AuthRoleListResponse>) -> String {
    outcome(answer, |a| format!("ROLES {}; {:?}", header(&a.header), a.roles))
}

pub fn role_get(answer: Answer<AuthRoleGetResponse>) -> String {
    outcome(answer, |a| {
        let mut perms: Vec<_> = a.perm.iter().map(|p| (&p.key, bytes(&p.key), bytes(&p.range_end), p.perm_type)).collect();
        if perms.len() > STABLE_SORT {
            perms.sort();
        }
        let mut out = format!("ROLE {}", header(&a.header));
        for (_, key, end, kind) in perms {
            let _ = write!(out, "\n  {kind} on {key} to {end}");
        }
        out
    })
}

/// Authentication and authorization errors.
const REFUSALS: [&str; 6] = [
    "etcdserver: permission denied",
    "etcdserver: user name is empty",
    "etcdserver: user name not found",
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: authentication is not enabled",
];

fn is_refusal(status: &tonic::Status) -> bool {
    REFUSALS.contains(&status.message())
}

/// Renders only whether the request was authorized. Used for responses whose content depends on the release or the storage engine.
pub fn access<T>(answer: Answer<T>) -> String {
    match answer {
        Err(status) if is_refusal(&status) => error(&status),
        _ => "PERMITTED".into(),
    }
}
