//! A lease that is renewed in the background.

use std::time::Duration;

use tokio::task::JoinHandle;
use tonic::Status;

use crate::Client;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A lease with one key. It is renewed every third of its TTL until this value is dropped; a failed renewal is retried at the next member.
pub struct RenewedLease {
    key: String,
    task: JoinHandle<()>,
}

impl RenewedLease {
    pub async fn grant(clients: Vec<Client>, ttl: Duration) -> Result<RenewedLease, Status> {
        let first = clients[0].clone();
        let id = first.grant_lease(ttl).await?;
        let lease = RenewedLease { key: format!("lease/{id:x}"), task: tokio::spawn(renew(clients, id, ttl)) };
        first.put_with_lease(&lease.key, "", id).await?;
        Ok(lease)
    }

    /// Whether the lease's key still exists.
    pub async fn is_alive(&self, client: &Client) -> Result<bool, Status> {
        Ok(client.get(&self.key).await?.is_some())
    }
}

impl Drop for RenewedLease {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn renew(clients: Vec<Client>, id: i64, ttl: Duration) {
    for client in clients.iter().cycle() {
        while client.renew_lease(id, ttl / 3).await.is_ok() {
            tokio::time::sleep(ttl / 3).await;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
