//! The configuration with which a command of the binary reaches the nodes.

use std::path::Path;

use super::{Backend, EmbedConfig, TlsMode};
use crate::embed::bootstrap::client::{host_port, is_tls};
use crate::embed::bootstrap::state_file;
use crate::error::{Error, Result};
use crate::storage::kind::DirKind;

impl EmbedConfig {
    /// As [`from_env`](Self::from_env). With the embedded backend, the servers listed in the node's state file replace `JOIN` if `data_dir`
    /// is given or `JOIN` is not set.
    ///
    /// # Errors
    /// `Config`; `Corrupt`, `Format` or `Io` if the node's state cannot be read.
    pub(crate) fn for_command(data_dir: Option<&Path>) -> Result<EmbedConfig> {
        let mut config = EmbedConfig::read_env()?;
        if let Some(dir) = data_dir {
            config.data_dir = dir.to_owned();
        }
        if config.backend == Backend::Embedded && (data_dir.is_some() || config.join.is_empty()) {
            config.join_stored_servers()?;
        }
        // An operator's shell may set the backups' key file without a backup store. Drop such settings, which would fail the validation.
        config.backup.take_if(|backup| backup.dir.as_os_str().is_empty());
        // A command serves nothing, so it leaves nothing unprotected.
        config.mentions.clear();
        config.validate()?;
        Ok(config)
    }

    fn join_stored_servers(&mut self) -> Result<()> {
        let unusable = |why: &str| Error::Config(format!("cannot find the cluster in {}: {why}", self.data_dir.display()));
        let state = match DirKind::of(&self.data_dir) {
            DirKind::Empty => return Err(unusable("no node's data is readable there; set JOIN, or KV_DATA_DIR")),
            DirKind::Member | DirKind::Etcd => {
                let remedy = "`quorate status` and `quorate backup save` find members by --endpoints";
                return Err(unusable(&format!("it is the data directory of a member, not of an embedded node; {remedy}")));
            }
            DirKind::Node => state_file::read(&self.data_dir)?,
        };
        let known = state.as_ref().and_then(|(_, state)| state.known());
        let servers = &known.ok_or_else(|| unusable("its node belongs to no cluster; set JOIN instead"))?.servers;

        // Unless TLS files or a TLS mode are set, take the transport from the stored URLs. That spares the operator KV_PLAINTEXT and
        // KV_TLS_MODE.
        let uses_tls = servers.iter().any(|server| is_tls(&server.peer_url));
        if uses_tls && self.tls.is_empty() && !self.token.is_set() {
            return Err(unusable("its nodes use TLS; set KV_TOKEN or KV_TOKEN_FILE, or KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY"));
        }
        if self.tls.is_empty() && self.tls_mode == TlsMode::Auto {
            self.plaintext = !uses_tls;
            self.tls_mode = if uses_tls { TlsMode::Required } else { TlsMode::Auto };
        }

        self.join = servers.iter().map(|server| host_port(&server.peer_url).to_owned()).collect();
        self.join.sort();
        self.join.dedup();
        // A command bootstraps nothing, so KV_SERVERS need not fit this list.
        self.servers = super::Servers::One;
        Ok(())
    }
}
