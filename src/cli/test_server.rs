//! The command `quorate test-server`.

use std::ffi::OsString;

use super::args::parse_command;
use super::flag::{Flag, FlagEffect, ValueKind, boolean, describe, set, text, uint};
use super::{Action, LogConfig};
use crate::config::{BCRYPT_COSTS, Config};
use crate::error::{Error, Result};

/// A test server to run.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct TestServerCommand {
    /// The number of members.
    pub members: usize,
    /// Whether clients use TLS.
    pub tls: bool,
    /// Whether clients use TLS, and need a certificate.
    pub mutual_tls: bool,
    /// The password of the user `root`. If it is empty, authentication is disabled.
    pub root_password: String,
    /// The limits and timeouts of the members.
    pub config: Config,
    /// Where and how to log.
    pub log: LogConfig,
}

const USAGE: &str = "Usage:

  quorate test-server [flags] [-- flags of a member]
    Run a cluster for tests: in memory, on free loopback ports, with an HTTP API that controls time and faults. When it is ready, one line
    of JSON is printed, with the \"endpoints\" and the \"control\" URL. It exits when its standard input, if that is a pipe, is closed, or when
    its parent exits.

The flags after -- set limits, timeouts and logging, as in `-- --max-txn-ops 1000 --log-level info`.
";

#[rustfmt::skip]
pub(super) static FLAGS: &[Flag<TestServerCommand>] = &[
    set!("Flags", "members", ValueKind::Number, "1", "Number of members.", members = uint),
    set!("Flags", "tls", ValueKind::Bool, "false", "Serve clients over TLS, with a generated CA. The JSON names its file in \"ca_file\".", tls = boolean),
    set!("Flags", "mutual-tls", ValueKind::Bool, "false", "Like tls, and require the client certificate in \"cert_file\" and \"key_file\".", mutual_tls = boolean),
    set!("Flags", "root-password", ValueKind::Text, "", "Enable authentication, with this password for the user root.", root_password = text),
];

impl TestServerCommand {
    /// The text of `quorate test-server --help`.
    pub fn help() -> String {
        format!("{USAGE}{}", describe(FLAGS))
    }

    /// Parses the arguments after `test-server`; `None` for help. Environment variables do not apply.
    ///
    /// # Errors
    /// `Config`.
    pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<TestServerCommand>> {
        let (mut args, mut command) = (args.into_iter(), TestServerCommand { members: 1, ..TestServerCommand::default() });
        match parse_command("test-server", args.by_ref().take_while(|arg| arg != "--"), FLAGS, &mut command)? {
            None => return Ok(None),
            Some(None) => {}
            Some(Some(word)) => return Err(Error::Config(format!("unexpected argument {word:?}; `quorate test-server` takes only flags"))),
        }
        let defaults = ["--threads=1".into(), "--log-level=error".into(), format!("--bcrypt-cost={}", BCRYPT_COSTS.start()).into()];
        let Action::Run(run) = super::parse(defaults.into_iter().chain(args), [], super::read_config_file)? else { return Ok(None) };
        Ok(Some(TestServerCommand { config: run.config, log: run.log, ..command }))
    }
}
