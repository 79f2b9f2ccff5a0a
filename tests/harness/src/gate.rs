//! A proxy between client and member that can cut connections, and drop or slow down responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use crate::Client;

/// How many times binding the port is retried after a cut, because another process may hold the port for a moment.
const BIND_TRIES: u32 = 600;

pub struct Gate {
    address: SocketAddr,
    target: Client,
    muted: Arc<AtomicBool>,
    pause_ms: Arc<AtomicU64>,
    /// Accepts and holds the connections; None while the gate is cut.
    acceptor: Option<JoinHandle<()>>,
}

impl Gate {
    pub async fn new(target: SocketAddr) -> Gate {
        Gate::to(Client::at(target)).await
    }

    /// A gate on the test's own loopback to the member of this client, which may be isolated.
    pub async fn to(target: Client) -> Gate {
        let mut gate =
            Gate { address: "127.0.0.1:0".parse().unwrap(), target, muted: Arc::default(), pause_ms: Arc::default(), acceptor: None };
        gate.mend().await;
        gate
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Closes all connections and refuses new ones.
    pub async fn cut(&mut self) {
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.abort();
            let _ = acceptor.await;
        }
    }

    /// Drops the member's responses from now on, and still forwards requests, until the gate is mended.
    pub fn mute(&self) {
        self.muted.store(true, Ordering::SeqCst);
    }

    /// Pauses after each read of up to 64 KiB from the member, as a slow link does.
    pub fn set_pause(&self, pause: Duration) {
        self.pause_ms.store(pause.as_millis() as u64, Ordering::SeqCst);
    }

    pub async fn mend(&mut self) {
        self.cut().await;
        self.muted.store(false, Ordering::SeqCst);
        let mut tries = 0;
        let listener = loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => break listener,
                Err(err) => assert!(tries < BIND_TRIES, "{}: {err}", self.address),
            }
            tries += 1;
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        self.address = listener.local_addr().unwrap();
        let (target, muted) = (self.target.clone(), self.muted.clone());
        let pause_ms = self.pause_ms.clone();
        self.acceptor = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, target.clone(), muted.clone(), pause_ms.clone()));
            }
        }));
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        if let Some(acceptor) = &self.acceptor {
            acceptor.abort();
        }
    }
}

async fn forward(client: TcpStream, target: Client, muted: Arc<AtomicBool>, pause_ms: Arc<AtomicU64>) {
    let Ok(member) = target.connect().await else { return };
    let _ = (client.set_nodelay(true), member.set_nodelay(true));
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_member, mut to_member) = member.into_split();
    let upstream = async { tokio::io::copy(&mut from_client, &mut to_member).await.map(drop) };
    let downstream = async {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = from_member.read(&mut buffer).await?;
            if read == 0 {
                return Ok(());
            }
            if !muted.load(Ordering::SeqCst) {
                to_client.write_all(&buffer[..read]).await?;
            }
            if let pause @ 1.. = pause_ms.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
    };
    // When either direction ends, both are closed.
    let _: std::io::Result<()> = tokio::select! { ended = upstream => ended, ended = downstream => ended };
}
