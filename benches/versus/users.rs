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
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthenticateRequest, AuthenticateResponse,
};
use tokio::task::JoinSet;

use crate::member::Cluster;
use crate::wire::{Channel, Result, block_on};

/// Users besides root, who log in at the same time.
pub const USERS: usize = 200;

/// Connections that the logins share.
const CONNECTIONS: usize = 8;

const ROOT: &str = "root";
const ROLE: &str = "everything";
const PASSWORD: &str = "versus";

fn name(number: usize) -> String {
    format!("versus-{number}")
}

/// Adds the users. At the default password hash cost this takes about ten seconds.
pub fn add(cluster: &Cluster) -> Result<()> {
    let endpoint = cluster.endpoints.first().ok_or("no endpoints")?;
    block_on(async {
        let mut channel = Channel::connect(endpoint).await?;
        let role = AuthRoleAddRequest { name: ROLE.into() };
        channel.call::<AuthRoleAddResponse>("/etcdserverpb.Auth/RoleAdd", &role).await?;
        let all = Permission { perm_type: permission::Type::Readwrite as i32, key: "\0".into(), range_end: "\0".into() };
        let grant = AuthRoleGrantPermissionRequest { name: ROLE.into(), perm: Some(all) };
        channel.call::<AuthRoleGrantPermissionResponse>("/etcdserverpb.Auth/RoleGrantPermission", &grant).await?;
        for (name, role) in (0..USERS).map(|number| (name(number), ROLE)).chain([(ROOT.into(), ROOT)]) {
            let user = AuthUserAddRequest { name: name.clone(), password: PASSWORD.into(), ..Default::default() };
            channel.call::<AuthUserAddResponse>("/etcdserverpb.Auth/UserAdd", &user).await?;
            let grant = AuthUserGrantRoleRequest { user: name, role: role.into() };
            channel.call::<AuthUserGrantRoleResponse>("/etcdserverpb.Auth/UserGrantRole", &grant).await?;
        }
        Ok(())
    })
}

/// Enables authentication. Returns the endpoints, with one user's token embedded in each URL.
pub fn enable(cluster: &Cluster) -> Result<Vec<String>> {
    let endpoint = cluster.endpoints.first().ok_or("no endpoints")?;
    block_on(async {
        let mut channel = Channel::connect(endpoint).await?;
        channel.call::<AuthEnableResponse>("/etcdserverpb.Auth/AuthEnable", &AuthEnableRequest {}).await?;
        let token = log_in(&mut channel, name(0)).await?;
        Ok(cluster.endpoints.iter().map(|endpoint| with_token(endpoint, &token)).collect())
    })
}

/// Disables authentication again, as root.
pub fn disable(cluster: &Cluster) -> Result<()> {
    let endpoint = cluster.endpoints.first().ok_or("no endpoints")?;
    block_on(async {
        let token = log_in(&mut Channel::connect(endpoint).await?, ROOT.into()).await?;
        let mut channel = Channel::connect(&with_token(endpoint, &token)).await?;
        channel.call::<AuthDisableResponse>("/etcdserverpb.Auth/AuthDisable", &AuthDisableRequest {}).await.map(drop)
    })
}

fn with_token(endpoint: &str, token: &str) -> String {
    endpoint.replacen("http://", &format!("http://{token}@"), 1)
}

async fn log_in(channel: &mut Channel, name: String) -> Result<String> {
    let request = AuthenticateRequest { name, password: PASSWORD.into() };
    let answer: AuthenticateResponse = channel.call("/etcdserverpb.Auth/Authenticate", &request).await?;
    Ok(answer.token)
}

/// Logs in all users concurrently and repeatedly, for the given time. Returns the number of logins.
pub async fn log_in_all(endpoint: &str, time: Duration) -> Result<u64> {
    let mut channels = Vec::new();
    for _ in 0..CONNECTIONS {
        channels.push(Channel::connect(endpoint).await?);
    }
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for (number, channel) in (0..USERS).zip(channels.iter().cycle()) {
        let mut channel = channel.clone();
        tasks.spawn(async move {
            let mut logins = 0;
            while began.elapsed() < time {
                log_in(&mut channel, name(number)).await?;
                logins += 1;
            }
            Result::Ok(logins)
        });
    }
    let mut logins = 0;
    while let Some(done) = tasks.join_next().await {
        logins += done??;
    }
    Ok(logins)
}
