//! Fixtures for TLS and authentication: a CA with its certificates, and the users of an etcd server.

use std::path::{Path, PathBuf};

use quorate::Config;
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::config::TransportSecurity;
use quorate::proto::authpb::Permission;
use quorate::proto::authpb::permission::Type;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::Member;
use crate::certificates::{Ca, replace};
use crate::pb::{AuthDisableRequest, AuthEnableRequest, AuthRoleGrantPermissionRequest};
use crate::users::{ROOT_PASSWORD, User};

/// A CA, and the certificate files of a server and a client.
pub struct Pki {
    pub dir: TempDir,
    pub ca: Ca,
    pub ca_file: PathBuf,
    pub server: (PathBuf, PathBuf),
    pub client: (PathBuf, PathBuf),
}

impl Default for Pki {
    fn default() -> Pki {
        Pki::new()
    }
}

impl Pki {
    pub fn new() -> Pki {
        let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("the CA"));
        let ca_file = dir.path().join("ca.crt");
        replace(&ca_file, &ca.pem);
        let server = ca.sign("a server", &["localhost", "127.0.0.1"]).write(dir.path(), "server");
        let client = ca.sign("a client", &[]).write(dir.path(), "client");
        Pki { dir, ca, ca_file, server, client }
    }

    /// The server's certificate and key, and the CA.
    pub fn server_files(&self) -> [&Path; 3] {
        [&self.server.0, &self.server.1, &self.ca_file]
    }

    pub fn fill(&self, files: &mut TransportSecurity) {
        files.cert_file = Some(self.server.0.clone());
        files.key_file = Some(self.server.1.clone());
        files.trusted_ca_file = Some(self.ca_file.clone());
        files.client_cert_auth = true;
    }

    /// A single member that requires client certificates.
    pub fn server(&self, dir: &Path) -> Config {
        let mut config = Config::default().with_data_dir(dir.join("data")).without_listeners();
        config.listen_client_urls = vec!["https://127.0.0.1:0".parse().unwrap()];
        self.fill(&mut config.client_transport_security);
        config
    }

    /// The client's certificate and key, and the CA that it trusts.
    pub fn client_files(&self) -> TlsFiles {
        TlsFiles { ca: Some(self.ca_file.clone()), cert: Some(self.client.0.clone()), key: Some(self.client.1.clone()) }
    }

    pub fn options(&self) -> RemoteOptions {
        RemoteOptions::default().with_tls(self.client_files())
    }
}

/// Manages the users of an etcd server.
pub struct Users {
    channel: Channel,
    /// Anonymous until authentication is first enabled, and `root` from then on.
    caller: User,
}

impl Users {
    pub async fn of(process: &Member) -> Users {
        let channel = process.clients().await.channel;
        Users { caller: User::nobody(&channel), channel }
    }

    fn is_logged_in(&self) -> bool {
        !self.caller.token.text().is_empty()
    }

    async fn log_in(&mut self) {
        self.caller = User::log_in(&self.channel, "root", ROOT_PASSWORD).await.unwrap();
    }

    /// Logs in again, because a change of a user or a role may invalidate the token.
    async fn renew_token(&mut self) {
        if self.is_logged_in() {
            self.log_in().await;
        }
    }

    /// Enables authentication; root is the first user.
    pub async fn enable(&mut self) {
        if !self.is_logged_in() {
            self.add("root", ROOT_PASSWORD).await;
            self.caller.add_role("root").await.unwrap();
            self.grant("root", "root").await;
        }
        User::nobody(&self.channel).auth().auth_enable(AuthEnableRequest {}).await.unwrap();
        self.log_in().await;
    }

    /// Disables authentication, which invalidates all tokens.
    pub async fn disable(&mut self) {
        self.log_in().await;
        self.caller.auth().auth_disable(AuthDisableRequest {}).await.unwrap();
    }

    pub async fn add(&mut self, name: &str, password: &str) {
        self.caller.add_user(name, password).await.unwrap();
        self.renew_token().await;
    }

    pub async fn change_password(&mut self, name: &str, password: &str) {
        self.caller.change_password(name, password).await.unwrap();
        self.renew_token().await;
    }

    /// Adds a role that may read and write the keys with this prefix.
    pub async fn add_role(&mut self, name: &str, prefix: &str) {
        self.caller.add_role(name).await.unwrap();
        self.renew_token().await;
        let perm = Some(Permission::prefix(prefix).with_access(Type::Readwrite));
        self.caller.auth().role_grant_permission(AuthRoleGrantPermissionRequest { name: name.into(), perm }).await.unwrap();
        self.renew_token().await;
    }

    pub async fn grant(&mut self, user: &str, role: &str) {
        self.caller.give(user, role).await.unwrap();
        self.renew_token().await;
    }
}
