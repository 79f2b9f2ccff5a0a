//! Serves the [status page](crate::telemetry::status) at `/status`, and its data at `/status.json`.
//!
//! A browser at `/` is redirected to the page. Other clients get a 404 there, as from etcd.
//!
//! On a client port, the page has the same access rule as the Status call: once authentication is enabled, the client must log in as some
//! user. Browsers have no token, so HTTP basic authentication is also accepted. The password is checked against this member's local state,
//! which needs no quorum. On a monitoring port, a caller without a login gets the page only on this machine, and otherwise a summary.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, LOCATION, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

use super::{JSON, NOSNIFF, only_get, plain_text, respond, values};
use crate::api::limits::ConnectionUsage;
use crate::api::{Credentials, permissions};
use crate::error::{ApplyError, Error, Result};
use crate::member::Member;
use crate::telemetry::status::{StatusCache, StatusSource};

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");

/// Forbids scripts and external resources, whatever the page contains.
const POLICY: HeaderValue = HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'; img-src data:; form-action 'none'");

/// The callers that may see the whole page.
pub(crate) enum Viewers {
    Anyone,
    /// The member's users, once authentication is enabled.
    Users(Arc<Member>),
    /// Also callers on this machine. Others get only the ids of the problems, which suffice for an alert.
    UsersAndMonitors(Arc<Member>),
}

/// Serves the status page and its JSON data.
pub(crate) struct StatusPage {
    cache: StatusCache,
    viewers: Viewers,
}

impl StatusPage {
    pub fn new(source: Arc<dyn StatusSource>, viewers: Viewers) -> StatusPage {
        StatusPage { cache: StatusCache::new(source), viewers }
    }

    /// Whether [`answer`](Self::answer) handles this request.
    pub(super) fn takes(request: &Parts) -> bool {
        let is_browser =
            || request.headers.get(ACCEPT).and_then(|types| types.to_str().ok()).is_some_and(|types| types.starts_with("text/html"));
        match request.uri.path() {
            "/status" | "/status.json" => request.method != Method::OPTIONS,
            "/" => request.method == Method::GET && is_browser(),
            _ => false,
        }
    }

    pub(super) async fn answer(&self, request: &Parts, usage: &ConnectionUsage) -> Response<Bytes> {
        if request.method != Method::GET && request.method != Method::HEAD {
            return only_get();
        }
        if request.uri.path() == "/" {
            // A relative location also works behind a proxy that adds a prefix.
            let mut response = plain_text(StatusCode::FOUND, "");
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("status"));
            return response;
        }

        let mut response = match self.admit(&request.headers, usage).await {
            Ok(()) if request.uri.path() == "/status" => {
                let refreshes = values(request.uri.query().unwrap_or_default(), "refresh").next().is_some();
                respond(StatusCode::OK, HTML, self.cache.get().await.to_html(refreshes))
            }
            Ok(()) => respond(StatusCode::OK, JSON, self.cache.get().await.to_json().to_string()),
            Err(Error::Apply(ApplyError::UserEmpty | ApplyError::PermissionDenied))
                if matches!(self.viewers, Viewers::UsersAndMonitors(_)) =>
            {
                respond(StatusCode::OK, JSON, self.cache.get().await.to_summary().to_string())
            }
            Err(Error::Apply(
                ApplyError::UserEmpty
                | ApplyError::PermissionDenied
                | ApplyError::InvalidAuthToken
                | ApplyError::AuthFailed
                | ApplyError::NoPasswordUser,
            )) => {
                let mut response = plain_text(StatusCode::UNAUTHORIZED, "authentication is enabled: log in as any user of this cluster\n");
                response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="quorate", charset="UTF-8""#));
                response
            }
            Err(error) => plain_text(StatusCode::SERVICE_UNAVAILABLE, format!("failed to check the login: {error}\n")),
        };
        response.headers_mut().extend([NOSNIFF, (CONTENT_SECURITY_POLICY, POLICY), (CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
        response.map(|body| if request.method == Method::HEAD { Bytes::new() } else { body })
    }

    /// Checks that the client may view the page. A basic login takes precedence over a token or a certificate.
    async fn admit(&self, headers: &HeaderMap, usage: &ConnectionUsage) -> Result<()> {
        let member = match &self.viewers {
            Viewers::UsersAndMonitors(_) if usage.address.is_local() => return Ok(()),
            Viewers::Users(member) | Viewers::UsersAndMonitors(member) if member.machine.is_auth_enabled() => member,
            _ => return Ok(()),
        };
        if let Some((name, password)) = basic_login(headers) {
            return member.users.check_password(&name, &password).await.map(drop);
        }
        let caller = permissions::identify(member, Credentials::new(headers, usage.certificate())).await?;
        Ok(member.auth().check_known(&caller)?)
    }
}

/// The name and the password in `Authorization: Basic ...`.
fn basic_login(headers: &HeaderMap) -> Option<(String, String)> {
    let (_, encoded) =
        headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let login = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    login.split_once(':').map(|(name, password)| (name.into(), password.into()))
}
