//! Users with passwords, to measure the cost of authentication, and the effect of many logins on other clients.
//!
//! ```text
//! add(cluster)                           root, and USERS others who may read and write every key
//! let endpoints = enable(cluster)?       http://TOKEN@127.0.0.1:2379, for one of them
//! log_in_all(&endpoints[0], time)        every user logs in, again and again
//! disable(cluster)?
//! ```

use std::time::{Duration, Instant};

use quorate::proto::authpb::{Permission, permission};
use quorate::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse,
};
use tokio::task::JoinSet;

use crate::member::Cluster;
use crate::wire::{Channel, Result, call};

/// Users besides root, who log in at the same time.
pub const USERS: usize = 200;

/// Connections that the logins share.
const CONNECTIONS: usize = 8;

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const ROOT: &str = "root";
const ROLE: &str = "everything";
const PASSWORD: &str = "versus";

fn name(number: usize) -> String {
    format!("versus-{number}")
}

/// Adds the users. At the default password hash cost this takes about ten seconds.
pub fn add(cluster: &Cluster) -> Result<()> {
    cluster.call::<()>("/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: ROLE.into() })?;
    let perm = Some(Permission::range("\0", "\0").with_access(permission::Type::Readwrite));
    cluster.call::<()>("/etcdserverpb.Auth/RoleGrantPermission", &AuthRoleGrantPermissionRequest { name: ROLE.into(), perm })?;
    for (name, role) in (0..USERS).map(|number| (name(number), ROLE)).chain([(ROOT.into(), ROOT)]) {
        let user = AuthUserAddRequest { name: name.clone(), password: PASSWORD.into(), ..Default::default() };
        cluster.call::<()>("/etcdserverpb.Auth/UserAdd", &user)?;
        cluster.call::<()>("/etcdserverpb.Auth/UserGrantRole", &AuthUserGrantRoleRequest { user: name, role: role.into() })?;
    }
    Ok(())
}

/// Enables authentication. Returns the endpoints of one user.
pub fn enable(cluster: &Cluster) -> Result<Vec<String>> {
    cluster.call::<()>("/etcdserverpb.Auth/AuthEnable", &AuthEnableRequest {})?;
    log_in(cluster, name(0))
}

/// Disables authentication again, as root.
pub fn disable(cluster: &Cluster) -> Result<()> {
    call(&log_in(cluster, ROOT.into())?[0], "/etcdserverpb.Auth/AuthDisable", &AuthDisableRequest {})
}

/// Returns the endpoints, with the user's token embedded in each URL.
fn log_in(cluster: &Cluster, name: String) -> Result<Vec<String>> {
    let AuthenticateResponse { token, .. } = cluster.call(AUTHENTICATE, &AuthenticateRequest { name, password: PASSWORD.into() })?;
    Ok(cluster.endpoints.iter().map(|endpoint| endpoint.replacen("http://", &format!("http://{token}@"), 1)).collect())
}

/// Logs in all users concurrently and repeatedly, for the given time. Returns the number of logins.
pub async fn log_in_all(endpoint: &str, time: Duration) -> Result<u64> {
    let channels = Channel::connect_all(&[endpoint.into()], CONNECTIONS).await?;
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for (number, channel) in (0..USERS).zip(channels.iter().cycle()) {
        let (mut channel, request) = (channel.clone(), AuthenticateRequest { name: name(number), password: PASSWORD.into() });
        tasks.spawn(async move {
            let mut logins = 0;
            while began.elapsed() < time {
                channel.call::<AuthenticateResponse>(AUTHENTICATE, &request).await?;
                logins += 1;
            }
            Result::Ok(logins)
        });
    }
    tasks.join_all().await.into_iter().sum()
}
