//! The command `quorate test-server`.

use std::net::{Ipv4Addr, SocketAddr};

use clap::{Arg, ArgMatches, Command, value_parser};

use super::args::{apply, values};
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, set, text, uint};
use super::{Invocation, LogConfig};
use crate::config::{BCRYPT_COSTS, Config, StandaloneOptions, Url};
use crate::error::{Error, Result};

const GO_HELPER: &str = include_str!("../../deploy/go/quoratetest/quoratetest.go");

/// A test server to run.
#[derive(Clone, Debug, Default)]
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
    /// Fixed client addresses, in the order of the members. Members beyond this list get free ports.
    pub addresses: Vec<SocketAddr>,
    /// Whether to leave the server running in the background, and exit once it is ready.
    pub detach: bool,
    /// Whether the server outlives its parent and its standard input.
    pub keep_running: bool,
    /// Messages about flags without effect.
    pub warnings: Vec<String>,
}

const DESCRIPTION: &str = "Run a cluster for tests: in memory, on free loopback ports, with an HTTP API that controls time and faults. When \
it is ready, one line of JSON is printed, with the \"endpoints\" and the \"control\" URL. It exits when its standard input, if that is a pipe, \
is closed, or when its parent exits, unless it is detached.";

#[rustfmt::skip]
static FLAGS: &[Flag<TestServerCommand>] = &[
    set!("Flags", "members", ValueKind::Number, "1", "Number of members.", members = uint),
    set!("Flags", "tls", ValueKind::Bool, "false", "Serve clients over TLS, with a generated CA. The JSON names its file in \"ca_file\".", tls = boolean),
    set!("Flags", "mutual-tls", ValueKind::Bool, "false", "Like --tls, and require a client certificate. The JSON names its files in \"cert_file\" and \"key_file\".", mutual_tls = boolean),
    set!("Flags", "root-password", ValueKind::Text, "", "Enable authentication, with this password for the user root.", root_password = text),
    set!("Flags", "keep-running", ValueKind::Bool, "false", "Exit only on a signal, not with the parent or with standard input.", keep_running = boolean),
    set!("Flags", "detach", ValueKind::Bool, "false", "Keep running in the background, and return once ready. The JSON has the \"pid\".", detach = boolean),
];

pub(super) fn command() -> Command {
    let help = "Flags that set limits, timeouts and logging, as in `-- --max-txn-ops 1000 --log-level info`.";
    let port = "The client port of the first member, on 127.0.0.1. The others get the following ports. Default: free ports.";
    let helper = "Print a source file with which tests start and control the server, and exit.";
    Command::new("test-server")
        .about("Run a disposable cluster for tests, with an API that controls time and faults.")
        .long_about(DESCRIPTION)
        .args(flag::args(FLAGS))
        .arg(Arg::new("port").long("port").value_name("PORT").value_parser(value_parser!(u16).range(1..)).help(port))
        .arg(Arg::new("print-helper").long("print-helper").value_name("LANGUAGE").value_parser(["go"]).help(helper))
        .arg(Arg::new("MEMBER_FLAGS").help(help).num_args(0..).last(true))
}

/// Parses the command's flags, and the member's flags after `--`. Environment variables do not apply. With `--print-helper`, or if the
/// member's flags ask for the help or the version, the result prints that text instead of running a server.
pub(super) fn parse(matches: &ArgMatches) -> Result<Invocation> {
    let mut command = TestServerCommand { members: 1, ..TestServerCommand::default() };
    apply(matches, FLAGS, &mut command)?;
    if matches.contains_id("print-helper") {
        return Ok(Invocation::Print(GO_HELPER.into()));
    }

    // Parse the member's flags as a server's. The defaults for tests come first, so that the same flag in `flags` overrides them.
    // `--threads=1` starts no extra threads for clients, which a test server would leave idle.
    let cost = format!("--bcrypt-cost={}", BCRYPT_COSTS.start());
    let flags: Vec<&str> = values(matches, "MEMBER_FLAGS").collect();
    let args = ["--threads=1", "--log-level=error", &cost].into_iter().chain(flags.iter().copied()).map(Into::into);
    let run = match super::parse(args, [], super::read_config_file)? {
        Invocation::Run(run) => run,
        print @ Invocation::Print(_) => return Ok(print),
        _ => return Err(Error::Config("only the flags of a member may follow `--`".into())),
    };
    if run.standalone != StandaloneOptions::default() {
        let settings = "initial-cluster-state=auto, restore, the root password and the settings of backups";
        return Err(Error::Config(format!("{settings} are available only to a standalone member of the binary")));
    }

    // The names of the member's flags that were given, without dashes and values.
    let named = flags.iter().filter(|flag| flag.starts_with('-')).filter_map(|flag| flag.trim_start_matches('-').split('=').next());
    let named: Vec<&str> = named.collect();
    command.warnings = run.notes.iter().filter(|note| note.is_warning).map(|note| note.text.clone()).collect();
    command.warnings.extend(named.iter().filter(|name| has_no_effect(name)).map(|name| format!("--{name} has no effect on a test server")));

    // The members get their addresses from --port first, and then from --listen-client-urls.
    if let Some(first) = matches.get_one::<u16>("port") {
        let port = |at| first.checked_add(u16::try_from(at).ok()?).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let addresses = (0..command.members).map(port).collect::<Option<_>>();
        command.addresses =
            addresses.ok_or_else(|| Error::Config(format!("--port is {first}, which leaves too few ports for the members")))?;
    }
    // Use --listen-client-urls only if the user has set it: as a flag, or in --config-file, which shows as a value other than the default.
    if named.contains(&"listen-client-urls") || run.config.listen_client_urls != Config::default().listen_client_urls {
        command.listen_at(&run.config.listen_client_urls);
    }
    Ok(Invocation::TestServer(Box::new(TestServerCommand { config: run.config, log: run.log, ..command })))
}

/// Whether the test server overrides or ignores a member's flag, such as one for a name, an address, a directory or a certificate.
fn has_no_effect(flag: &str) -> bool {
    const NAMES: [&str; 15] = [
        "name",
        "data-dir",
        "wal-dir",
        "cert-file",
        "key-file",
        "trusted-ca-file",
        "auto-tls",
        "self-signed-cert-validity",
        "force-new-cluster",
        "initial-cluster",
        "initial-cluster-state",
        "experimental-initial-corrupt-check",
        "scrub-interval",
        "socket-reuse-port",
        "threads",
    ];
    let is_address = flag.ends_with("-urls") && flag != "listen-client-urls";
    is_address || NAMES.contains(&flag) || ["peer-", "client-c", "client-key", "discovery"].iter().any(|prefix| flag.starts_with(prefix))
}

impl TestServerCommand {
    /// Gives each URL to the next member that has no address yet. Skips an address that is already assigned, and adds a warning for any
    /// other URL that cannot be used.
    fn listen_at(&mut self, urls: &[Url]) {
        for url in urls {
            let why = match url.listen_ip().zip(url.port()).map(SocketAddr::from) {
                None => "it has no IP address and port",
                Some(_) if url.is_tls() != (self.tls || self.mutual_tls) => "its scheme does not match --tls",
                Some(address) if self.addresses.contains(&address) => continue,
                Some(_) if self.addresses.len() >= self.members => "each member has one address",
                Some(address) => {
                    self.addresses.push(address);
                    continue;
                }
            };
            self.warnings.push(format!("{url} in --listen-client-urls has no effect: {why}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(flags: &str) -> (Vec<String>, Vec<String>) {
        let args = ["test-server"].into_iter().chain(flags.split_whitespace()).map(Into::into);
        let Ok(Invocation::TestServer(command)) = crate::cli::parse(args, [], |_| unreachable!()) else { panic!("{flags}") };
        (command.addresses.iter().map(ToString::to_string).collect(), command.warnings)
    }

    #[test]
    fn addresses_are_used_or_warned_of() {
        assert_eq!(parsed(""), (vec![], vec![]));
        assert_eq!(parsed("--members 2 --port 2379").0, ["127.0.0.1:2379", "127.0.0.1:2380"]);
        assert_eq!(parsed("-- --listen-client-urls http://localhost:2379").0, ["127.0.0.1:2379"]);
        let (addresses, warnings) = parsed("-- --listen-client-urls=http://0.0.0.0:1,http://127.0.0.2:2 --data-dir d --max-txn-ops 9");
        assert_eq!(addresses, ["0.0.0.0:1"]);
        assert!(matches!(&warnings[..], [dir, url] if dir.contains("--data-dir") && url.contains("127.0.0.2:2")), "{warnings:?}");
    }

    #[test]
    fn ignored_flags_are_warned_of() {
        for (name, value) in [
            ("experimental-initial-corrupt-check", "true"),
            ("initial-cluster-state", "existing"),
            ("scrub-interval", "1h"),
            ("self-signed-cert-validity", "2"),
        ] {
            assert_eq!(parsed(&format!("-- --{name}={value}")).1, [format!("--{name} has no effect on a test server")]);
        }
    }
}
