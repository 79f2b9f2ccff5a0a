//! Renders the remedy of every problem in each mode, with and without backups, and checks that it names nothing that is absent.

use std::collections::BTreeSet;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Static,
    Auto,
    Embedded,
    ExternalEtcd,
}

type Change = Box<dyn Fn(&mut Status)>;

impl Mode {
    fn roles(self) -> &'static [NodeRole] {
        match self {
            Mode::Static | Mode::Auto => &[NodeRole::Member, NodeRole::Waiting],
            Mode::Embedded => &[NodeRole::Server, NodeRole::Client, NodeRole::Starting],
            Mode::ExternalEtcd => &[NodeRole::EtcdClient],
        }
    }

    /// The commands and settings that this mode lacks.
    fn absent(self) -> &'static [&'static str] {
        match self {
            Mode::Static => &["KV_", "JOIN", "quorate node", "quorate cluster recover", "=auto"],
            Mode::Auto => &["KV_", "JOIN", "quorate node", "--force-new-cluster", "etcdctl member"],
            Mode::Embedded => &["quorate cluster", "--initial-cluster", "--force-new", "--quota", "--memory", "--backup", "KV_ADDR"],
            Mode::ExternalEtcd => &["`quorate ", "JOIN", "member/state", "KV_QUOTA", "KV_BACKUP", "--initial-cluster", "--force-new"],
        }
    }

    /// The warnings that the nodes or members of this mode raise.
    fn warnings(self, has_backups: bool) -> Vec<fn(String) -> NodeWarning> {
        use NodeWarning::*;
        let mut warnings: Vec<fn(String) -> NodeWarning> = vec![CertificateExpiring, CertificateExpired];
        let of_nodes = [BackendSwitched, MemoryPressure, MirrorFailed, MirrorStale, SettingMisread];
        warnings.extend((!matches!(self, Mode::ExternalEtcd)).then_some(ReleaseTooOld as fn(String) -> NodeWarning));
        match self {
            Mode::Static => warnings.extend([StoreOpen, PasswordRefused, NotRedundant, OlderCluster, OlderClusterSeen, WritesCovered]),
            Mode::Auto => warnings.extend([StoreOpen, PasswordRefused, NotRedundant, Diverged, WritesSetAside, ListOutdated]),
            Mode::ExternalEtcd => warnings.extend(of_nodes),
            Mode::Embedded => {
                warnings.extend(of_nodes);
                warnings.extend([OlderCluster, OlderClusterSeen, Diverged, WritesSetAside, RestoreAbandoned, ServerFailed, DiskFull]);
                warnings.extend([DuplicateNode, ClockOffset, JoinUnreachable, TokenRefused, CredentialsExpiring, TlsIncomplete]);
                warnings.extend([NotRedundant, ServersChanging, WritesCovered]);
                warnings.extend([StrandedBackups, BackupStore].into_iter().filter(|_| has_backups));
            }
        }
        warnings
    }

    /// Each change causes a problem that can occur in this mode.
    fn changes(self, has_backups: bool) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        for warning in self.warnings(has_backups) {
            changes.push(Box::new(move |status| status.notes.warnings.push(warning("a reason".into()))));
        }
        for down in 0..=3 {
            changes.push(Box::new(move |status| {
                status.servers.iter_mut().take(down).for_each(|server| server.answer = Err("down".into()));
                status.store.as_mut().unwrap().leader = 0;
                status.access.refusal = Some("no leader".into());
            }));
        }
        for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
            changes.push(Box::new(move |status| status.health.alarms = alarm(kind, 2)));
        }
        changes.push(Box::new(|status| status.store.as_mut().unwrap().db_size_in_use = 900));
        changes.push(Box::new(|status| status.servers[1].answer = Ok(ServerAnswer { round_trip: None, applied: Some(0), problem: None })));
        changes.push(Box::new(|status| status.health.shortage = Some(Shortage { cause: "a reason".into(), blocks_writes: true })));
        changes.push(Box::new(|status| {
            status.servers.clear();
            status.access.refusal = Some("no server".into());
        }));
        if self != Mode::ExternalEtcd {
            changes.extend(changes_of_servers(has_backups));
        }
        if self == Mode::Embedded {
            changes.push(Box::new(|status| status.notes.foreign_nodes.push("a:1".into())));
            changes.push(Box::new(|status| status.notes.stalled_member = 2));
            changes.push(Box::new(move |status| {
                status.notes.awaits_restore = has_backups;
                status.access.refusal = Some("no cluster".into());
            }));
        }
        changes
    }
}

/// The changes that only quorate's own servers report.
fn changes_of_servers(has_backups: bool) -> Vec<Change> {
    let mut changes: Vec<Change> = vec![
        Box::new(|status| status.health.is_leaving = true),
        Box::new(|status| status.health.is_short_of_memory = true),
        Box::new(|status| status.health.low_memory = Some(LowMemory { state_bytes: 1, limit: 2, ceiling: Some((3, 90)) })),
    ];
    for cause in (1..20).filter_map(|number| Cause::try_from(number).ok()) {
        let answer = ServerAnswer { round_trip: None, applied: None, problem: Some(cause) };
        changes.push(Box::new(move |status| status.servers[1].answer = Ok(answer)));
    }

    let reason = || Some("a reason".to_owned());
    let late = Shipping { unsaved_since: Some(tokio::time::Instant::now()), failure: reason(), ..Shipping::new(Duration::from_secs(1)) };
    let states = [
        BackupState { failure: reason(), stranded: reason(), store_problem: reason(), ..BackupState::default() },
        BackupState { missed: Some(SystemTime::UNIX_EPOCH), shipping: Some(late), ..BackupState::default() },
    ];
    for state in states.into_iter().filter(|_| has_backups) {
        changes.push(Box::new(move |status| status.backups = Some(state.clone())));
    }
    changes
}

#[tokio::test(start_paused = true)]
async fn remedy_names_only_what_the_deployment_has() {
    let mut ids = BTreeSet::new();
    let mut faults = BTreeSet::new();
    for mode in [Mode::Static, Mode::Auto, Mode::Embedded, Mode::ExternalEtcd] {
        for has_backups in [false, mode != Mode::ExternalEtcd] {
            let changes = mode.changes(has_backups);
            tokio::time::advance(Duration::from_secs(3600)).await;
            let of_backups: &[&str] = if has_backups { &[] } else { &["backup store", "KV_BACKUP", "--backup-", "backup check"] };

            for (role, change) in mode.roles().iter().flat_map(|role| changes.iter().map(move |change| (*role, change))) {
                let notes = NodeNotes { is_auto: mode == Mode::Auto, has_backup_store: has_backups, ..NodeNotes::default() };
                let mut status = Status { role, notes, ..healthy() };
                change(&mut status);
                // A member that waits knows nothing but its reason.
                if role == NodeRole::Waiting {
                    status = Status::of_waiting_member(
                        status.name,
                        "a reason".into(),
                        NodeNotes { warnings: Vec::new(), ..status.notes },
                        status.at,
                    );
                }

                for problem in status.problems() {
                    let named = mode.absent().iter().chain(of_backups).filter(|absent| problem.action.contains(**absent));
                    faults.extend(named.map(|absent| format!("{mode:?}: the remedy of {} names {absent}", problem.id)));
                    ids.insert(problem.id);
                }
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");

    // The manual lists every problem. Only the command line adds the last two.
    let (_, section) = include_str!("../../../../docs/monitoring.md").split_once("# Problems").unwrap();
    let rows = section.lines().take_while(|line| !line.starts_with('#')).filter(|line| line.starts_with("| `"));
    let listed = rows.flat_map(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2));
    let missed: BTreeSet<&str> = listed.filter(|id| !ids.contains(*id)).collect();
    assert_eq!(missed, BTreeSet::from(["different-clusters", "endpoint-unusable"]));
}
