//! The command `quorate test-server`.

use clap::{Arg, ArgMatches, Command};

use super::args::{apply, values};
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, set, text, uint};
use super::{Action, Invocation, LogConfig};
use crate::config::{BCRYPT_COSTS, Config};
use crate::error::Result;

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

const DESCRIPTION: &str = "Run a cluster for tests: in memory, on free loopback ports, with an HTTP API that controls time and faults. When \
it is ready, one line of JSON is printed, with the \"endpoints\" and the \"control\" URL. It exits when its standard input, if that is a pipe, \
is closed, or when its parent exits.";

#[rustfmt::skip]
static FLAGS: &[Flag<TestServerCommand>] = &[
    set!("Flags", "members", ValueKind::Number, "1", "Number of members.", members = uint),
    set!("Flags", "tls", ValueKind::Bool, "false", "Serve clients over TLS, with a generated CA. The JSON names its file in \"ca_file\".", tls = boolean),
    set!("Flags", "mutual-tls", ValueKind::Bool, "false", "Like tls, and require the client certificate in \"cert_file\" and \"key_file\".", mutual_tls = boolean),
    set!("Flags", "root-password", ValueKind::Text, "", "Enable authentication, with this password for the user root.", root_password = text),
];

pub(super) fn command() -> Command {
    let help = "Flags that set limits, timeouts and logging, as in `-- --max-txn-ops 1000 --log-level info`.";
    Command::new("test-server")
        .about("Run a disposable cluster for tests, with an API that controls time and faults.")
        .long_about(DESCRIPTION)
        .args(flag::args(FLAGS))
        .arg(Arg::new("MEMBER_FLAGS").help(help).num_args(0..).last(true))
}

/// Environment variables do not apply. The member's flags may ask for the help or the version instead of a server.
pub(super) fn parse(matches: &ArgMatches) -> Result<Invocation> {
    let mut command = TestServerCommand { members: 1, ..TestServerCommand::default() };
    apply(matches, FLAGS, &mut command)?;
    let cost = format!("--bcrypt-cost={}", BCRYPT_COSTS.start());
    let args = ["--threads=1", "--log-level=error", &cost].into_iter().chain(values(matches, "MEMBER_FLAGS")).map(Into::into);
    Ok(match super::parse(args, [], super::read_config_file)? {
        Action::Run(run) => Invocation::TestServer(Box::new(TestServerCommand { config: run.config, log: run.log, ..command })),
        action => Invocation::Action(action),
    })
}
