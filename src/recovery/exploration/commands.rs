//! The operator's commands, and the other ways in which a cluster is created.

use super::world::{Backups, Bug, Cluster, Entry, MACHINES, Phase, SPARE, Server, Set, Shared, Truth, World};
use crate::backup::{Previous, Takeover};
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, TimelinePoint};
use crate::proto::recovery::confirmation::Cause;
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{Confirmation, LogSummary, Source, VerdictFile, Watermark};
use crate::raft::timeline::forks;
use crate::recovery::confirm::Activity;
use crate::recovery::lifecycle::{self, Check, Facts, Fate, Peers, Step, Subject};
use crate::recovery::plan::{self, Action, Choice, Participant, Plan};
use crate::recovery::rule::{self, Loss};

/// The kinds of `quorate restore`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Restore {
    /// With `--rejoin`. Over a server's directory, that is a rollback.
    Rejoin,
    /// Without it, into an empty directory, with the deployment's list.
    Copy,
    /// The same with a list of its own.
    Bystander,
}

fn source(kind: Kind, name: String, log_summary: LogSummary) -> Source {
    Source { kind: kind.into(), name, end: log_summary.end, log_summary: Some(log_summary), ..Source::default() }
}

fn set_of(clusters: impl IntoIterator<Item = u64>) -> Set {
    clusters.into_iter().fold(0, |set, id| set | (1 << id))
}

impl World {
    /// One machine of each part of the network.
    pub fn consoles(&self) -> Vec<usize> {
        let usable = || (0..MACHINES).filter(|at| self.machines[*at].is_up && !self.is_bystander(*at));
        usable().find(|at| Some(*at) != self.cut_off).into_iter().chain(usable().filter(|at| Some(*at) == self.cut_off)).collect()
    }

    pub fn store_sources(&self) -> Vec<Source> {
        self.open_ends().into_iter().map(|end| source(Kind::Backup, format!("backup of {}", end.cluster_id), end)).collect()
    }

    fn participant(&self, at: usize) -> Participant {
        let mut participant =
            Participant { id: at as u128, name: format!("m{at}"), sources: self.store_sources(), ..Participant::default() };
        let disk = &self.machines[at].disk;
        for (number, former) in disk.aside.iter().enumerate().filter(|(_, former)| former.len > 1 && former.file.0.abandoned.is_empty()) {
            let found = source(Kind::SetAside, format!("old-{number}"), self.log_summary(former.cluster, former.len));
            participant.sources.push(Source { is_reported: !former.file.0.lost_writes.is_empty(), ..found });
        }
        if let Some(last) = disk.server.as_ref().or(disk.aside.last()) {
            participant.former_clusters = self.log_summary(last.cluster, last.len).family().collect();
        }

        if disk.server.is_some() {
            let profile = self.profile(at);
            participant.cluster_id = profile.cluster_id;
            participant.suitability = 1;
            participant.has_never_served = !profile.abandoned.is_empty();
            participant.is_in_majority = profile.has_quorum;
            participant.rivals = profile.rivals;
            if profile.abandoned.is_empty() {
                participant.sources.push(source(Kind::Server, "member".into(), profile.log_summary.unwrap()));
            }
        }
        participant
    }

    fn survey(&self, at: usize) -> Vec<Participant> {
        self.reached_from(at).filter(|other| !self.is_bystander(*other)).map(|other| self.participant(other)).collect()
    }

    pub fn plan(&self, at: usize, keep: Option<&str>) -> Option<Plan> {
        plan::plan(&self.survey(at), keep).ok()
    }

    /// The values of `--keep` with which `recover` can act.
    pub fn choices(&self, at: usize) -> Vec<Option<String>> {
        match self.plan(at, None) {
            Some(Plan { choice: None, sides, .. }) => {
                sides.into_iter().filter(|side| side.head.holder.is_some()).map(|side| Some(side.name)).collect()
            }
            Some(Plan { choice: Some(choice), .. }) if choice.action != Action::None => vec![None],
            _ => Vec::new(),
        }
    }

    fn writes_in(&self, log_summary: &LogSummary) -> Set {
        self.cluster(log_summary.cluster_id).writes(log_summary.committed as usize)
    }

    /// Runs `recover --yes`. Returns whether it has succeeded.
    pub fn recover(&mut self, at: usize, keep: Option<&str>) -> bool {
        let survey = self.survey(at);
        let Ok(Plan { sides, choice: Some(choice), .. }) = plan::plan(&survey, keep) else { return false };
        if sides.iter().any(|side| self.cluster(side.head.log_summary.cluster_id).truth.is_bystander) {
            self.violate("no bystander effect: `recover` shows one as a side".into());
        }

        let kept = &choice.side.head.log_summary;
        let holder = choice.side.head.holder.unwrap() as usize;
        let copies = || survey.iter().flat_map(|it| &it.sources).filter_map(|source| source.log_summary.as_ref());
        let rivals = survey.iter().flat_map(|it| &it.rivals).map(|rival| rival.cluster_id());
        let seen = copies().map(|copy| copy.cluster_id).chain(rivals).filter(|id| !self.cluster(*id).truth.is_bystander);
        let seen: Vec<u64> = seen.collect();

        let mut truth = self.truth_of_successor(&seen);
        if keep.is_some() {
            truth.rejects |= set_of(seen.iter().copied().filter(|id| *id != kept.cluster_id));
        }
        let spared = if keep.is_some() { self.writes_in(kept) } else { copies().fold(0, |writes, copy| writes | self.writes_in(copy)) };

        match choice.action {
            Action::None => return false,
            Action::Keep => {
                self.append(holder, |entry| entry.forks = forks::merged(&[&choice.resolution.forks, &entry.forks]).into());
                let own = &mut self.cluster_mut(kept.cluster_id).truth;
                own.claims |= truth.claims;
                own.rejects |= truth.rejects & !(1 << kept.cluster_id);
                if keep.is_none() {
                    return true;
                }
            }
            Action::Rebuild if !self.rebuild(holder, &choice, &survey, truth) => return false,
            Action::Rebuild => {}
        }
        self.accept_loss_of_all_but(spared);
        true
    }

    fn accept_loss_of_all_but(&mut self, spared: Set) {
        self.accepted |= ((1 << self.writes) - 1) & !spared;
    }

    /// The claims and choices of a cluster that replaces these.
    fn truth_of_successor(&self, replaced: &[u64]) -> Truth {
        let mut truth = Truth { claims: set_of(replaced.iter().copied()), ..Truth::default() };
        for id in replaced {
            truth.claims |= self.cluster(*id).truth.claims;
            truth.rejects |= self.cluster(*id).truth.rejects;
        }
        truth
    }

    /// Stages a new cluster on a machine, and installs it if the lifecycle says so.
    fn rebuild(&mut self, at: usize, choice: &Choice, survey: &[Participant], truth: Truth) -> bool {
        let head = &choice.side.head;
        let takeover = Takeover::recovery(choice.resolution.clone(), None, head.source.kind() == Kind::Backup);
        let cluster = self.restored(&head.log_summary, &takeover, truth);
        let staged = LogSummary { cluster_id: u64::MAX, forks: cluster.log[0].forks.to_vec(), ..LogSummary::default() };

        let is_known_to_run = |id: u64| survey.iter().any(|it| it.is_in_majority && it.cluster_id == id);
        let is_cut_off = staged.family().any(|id| id != staged.cluster_id && !is_known_to_run(id) && self.has_heartbeat(id));
        let own = self.server(at).filter(|server| server.file.0.abandoned.is_empty()).and_then(|_| self.verdicts(at).log_summary());

        let mut facts = Facts::new(Subject::Staged);
        loop {
            match lifecycle::next_step(&facts) {
                Step::Check(Check::Predecessor) => {
                    facts.predecessor = Some(if is_cut_off { Activity::Running(String::new()) } else { Activity::Stopped });
                }
                Step::Check(Check::Log) => {
                    let stays = own.as_ref().is_some_and(|own| rule::loss(&staged, own) == Loss::Unaccepted);
                    facts.fate = Some(if stays { Fate::Stays } else { Fate::Replaced });
                }
                Step::Check(Check::Peers) => {
                    self.exchange(1 << at, |_| {});
                    self.machines[at].disk.server.iter_mut().for_each(|server| server.phase = Phase::Stopped);
                    let others = self.reached_from(at).filter(|other| *other != at && self.server(*other).is_some());
                    let profiles: Vec<_> = others.map(|other| self.profile(other)).collect();
                    facts.peers = Some(Peers { running_predecessor: rule::running_predecessor(&staged, &profiles), ..Peers::default() });
                }
                Step::Install => break,
                _ => return false,
            }
        }
        self.create(cluster, &[at], Some(Cause::Recovery));
        true
    }

    /// Restores the end of a cluster in the backup store on a machine, and starts that.
    pub fn restore(&mut self, at: usize, source: u64, kind: Restore) -> bool {
        let previous = self.machines[at].disk.server.as_ref().map(|server| self.log_summary(server.cluster, server.len));
        let is_of_bystander = previous.iter().map(|it| it.cluster_id).chain([source]).any(|id| self.cluster(id).truth.is_bystander);
        if is_of_bystander || (kind != Restore::Rejoin && previous.is_some()) {
            return false;
        }

        let state = self.log_summary(source, self.cluster(source).saved);
        let mut truth = Truth { is_bystander: kind == Restore::Bystander, ..Truth::default() };
        if kind == Restore::Rejoin {
            let stored = self.saved_clusters().into_iter().filter(|id| !self.cluster(*id).truth.is_bystander);
            truth = self.truth_of_successor(&stored.chain(previous.as_ref().map(|it| it.cluster_id)).collect::<Vec<_>>());
            truth.rejects |= set_of(previous.as_ref().map(|it| it.cluster_id));
        }
        if kind != Restore::Bystander {
            self.accept_loss_of_all_but(self.writes_in(&state));
        }

        let takeover = if kind == Restore::Rejoin || self.bug == Some(Bug::CopiesClaim) {
            Takeover::rejoin(previous.map(|LogSummary { cluster_id, forks, .. }| Previous { cluster_id, forks, has_server: true }))
        } else {
            Takeover::copy()
        };
        self.create(self.restored(&state, &takeover, truth), &[at], Some(Cause::ManualRestore));
        true
    }

    pub fn start_stranger(&mut self) -> bool {
        let is_free = self.machines[SPARE].disk.server.is_none();
        if is_free {
            self.create(empty(Truth { is_bystander: true, ..Truth::default() }), &[SPARE], None);
        }
        is_free
    }

    /// Lets three empty machines restore the store's latest state, or start empty if there are no backups.
    pub fn bootstrap(&mut self) {
        let mut ends = self.open_ends();
        ends.retain(|end| !self.cluster(end.cluster_id).truth.is_bystander);
        match &ends[..] {
            [] => self.create(empty(Truth { may_stop: true, ..Truth::default() }), &[0, 1, 2], None),
            [latest] if !self.has_heartbeat(latest.cluster_id) => {
                let stored: Vec<u64> = self.saved_clusters().into_iter().filter(|id| !self.cluster(*id).truth.is_bystander).collect();
                let cluster = self.restored(latest, &Takeover::self_restore(), self.truth_of_successor(&stored));
                self.create(cluster, &[0, 1, 2], Some(Cause::SelfRestore));
            }
            _ => {}
        }
    }

    /// A cluster with the state `source`, and with the forks that a restore gives it.
    fn restored(&self, source: &LogSummary, takeover: &Takeover, truth: Truth) -> Cluster {
        let end = source.end.unwrap();
        let point = |id: u64, len: u64| TimelinePoint::at_entry(id, id, len as i64, len);
        let is_related = |id: &u64| self.cluster(*id).inherited & self.writes_in(source) != 0 || *id == 1 || *id == source.cluster_id;
        let replaces: Vec<_> = self.saved_clusters().into_iter().filter(is_related).map(|id| (id, self.cluster(id).saved)).collect();
        let replaced: Vec<_> = replaces.iter().map(|(id, len)| point(*id, *len as u64)).collect();

        let is_stranger = |(id, len): &&(u64, usize)| !self.log_summary(*id, *len).family().any(|id| source.family().any(|own| own == id));
        let strangers: Vec<u64> = replaces.iter().filter(is_stranger).map(|(id, _)| *id).collect();
        let mut forks = forks::merged(&[&takeover.forks(point(source.cluster_id, end.index), end.term, &replaced), &source.forks]);
        takeover.limit_claims(&mut forks, source.cluster_id, &strangers);

        let log = vec![Entry { term: 1, write: 0, forks: forks.into() }];
        Cluster { log, inherited: self.writes_in(source), replaces, truth, ..Cluster::default() }
    }

    /// Starts a new cluster with a voter on each of these machines.
    fn create(&mut self, mut cluster: Cluster, machines: &[usize], cause: Option<Cause>) {
        let id = self.clusters.len() as u64 + 1;
        let forks = cluster.log[0].forks.clone();
        let is_chosen_against = |other: u64| forks.iter().any(|fork| fork.cluster_id == other && fork.consent() == Consent::All);
        let must_have_stopped =
            |fork: &&Fork| fork.is_claim() && !is_chosen_against(fork.cluster_id) && self.backups == Backups::Continuous;
        let watched = forks.iter().filter(must_have_stopped).filter(|_| cause != Some(Cause::Recovery));
        let watermarks: Vec<Watermark> = watched.map(|fork| Watermark { cluster_id: fork.cluster_id, ..Watermark::default() }).collect();
        let confirmation = cause.map(|cause| Confirmation { cause: cause.into(), watermarks });
        let file = Shared(VerdictFile { cluster_id: id, confirmation, ..VerdictFile::default() }.into());

        machines.iter().for_each(|at| cluster.voters[*at] = *at as u64 + 1);
        self.clusters.push(cluster);
        for &at in machines {
            self.exchange(1 << at, |machine| {
                machine.disk.set_aside();
                machine.disk.server =
                    Some(Server { cluster: id, member: at as u64 + 1, len: 1, phase: Phase::Stopped, file: file.clone() });
            });
        }
    }
}

fn empty(truth: Truth) -> Cluster {
    Cluster { log: vec![Entry { term: 1, write: 0, forks: [].into() }], truth, ..Cluster::default() }
}
