//! The product's status and commands, in one form for both modes. Each command runs on a host, with its network and its backup store.

use std::path::Path;

use quorate::backup::{self, BUMP_REVISION, RestoreOptions, Restored};
use quorate::embed::admin::{self, Admin};
use quorate::embed::{self, Role};
use quorate::internals::sim::Cluster;
use quorate::internals::standalone::admin::{self as standalone, ClusterAdmin};

use super::ledger::ClusterId;
use super::site::{CORE, Mode, Site};

/// A problem that `quorate status` prints.
#[derive(Debug)]
pub struct Problem {
    pub host: usize,
    pub id: String,
    /// Its detail and its remedy.
    pub text: String,
}

impl Problem {
    /// Whether there are several sides, of which the operator has to choose one. That includes writes on a disk that the serving cluster
    /// lacks.
    pub fn is_divergence(&self) -> bool {
        self.id == "diverged" || self.id == "writes-set-aside" || (self.text.contains("--keep") && !self.is_about_store())
    }

    fn is_about_store(&self) -> bool {
        self.id == "backup-store" || self.id == "stranded-backups"
    }

    /// Whether it tells of writes in the backup store that the serving cluster lacks.
    pub fn reports_writes_in_store(&self) -> bool {
        self.is_divergence() || self.is_about_store()
    }
}

/// The problems of all hosts.
pub async fn status(site: &Site) -> Vec<Problem> {
    let mut problems = Vec::new();
    for host in site.hosts() {
        let status = site.cluster.status(host).await.unwrap_or_default();
        for problem in status["problems"].as_array().into_iter().flatten() {
            let field = |name: &str| problem[name].as_str().unwrap_or_default();
            problems.push(Problem { host, id: field("id").into(), text: format!("{} {}", field("detail"), field("action")) });
        }
        problems.extend(site.cluster.waiting_reason(host).map(|text| Problem { host, id: "starting".into(), text }));

        // A client finds this by probing the client ports, which are not simulated.
        if is_client_without_server(site, host) {
            let text = "run `quorate node recover`, or `quorate restore FILE --node --rejoin`".into();
            problems.push(Problem { host, id: "no-server".into(), text });
        }
    }
    problems.retain(|problem| !problem.text.contains("the store was not probed yet"));
    problems
}

fn is_client_without_server(site: &Site, host: usize) -> bool {
    let cluster_of = |host| site.cluster.node(host)?.cluster();
    let is_client = site.cluster.node(host).is_some_and(|node| node.cluster().is_some() && node.role() == Role::Client);
    is_client && !site.hosts().any(|other| site.cluster.is_running(other) && cluster_of(other) == cluster_of(host))
}

/// The plan that `recover` shows.
pub enum Plan {
    Nodes(Box<(Admin, admin::RecoveryPlan)>),
    Auto(Box<(ClusterAdmin, standalone::RecoveryPlan)>),
}

impl Plan {
    /// Plans a recovery, with `--keep` if a side is named.
    pub async fn make(site: &Site, host: usize, keep: Option<&str>) -> Result<Plan, String> {
        let planning = async {
            Ok(match site.mode {
                Mode::Nodes => {
                    let mut config = site.node_config(host);
                    config.validate().unwrap();
                    let admin = Admin::new(&config).unwrap();
                    let plan = match keep {
                        Some(side) => admin.plan_recovery_keeping(side).await,
                        None => admin.plan_recovery().await,
                    };
                    let plan = plan.map_err(|err| err.to_string())?;
                    Plan::Nodes(Box::new((admin, plan)))
                }
                Mode::Auto => {
                    let admin = cluster_admin(site, host, site.size.get());
                    let plan = admin.plan_recovery(keep, false).await?;
                    Plan::Auto(Box::new((admin, plan)))
                }
            })
        };
        site.cluster.command(host, planning).await
    }

    fn outline(&self) -> &standalone::Outline {
        match self {
            Plan::Nodes(planned) => planned.1.outline(),
            Plan::Auto(planned) => &planned.1.outline,
        }
    }

    /// The clusters of all sides.
    pub fn clusters(&self) -> Vec<ClusterId> {
        self.outline().sides.iter().map(|side| side.cluster_id).collect()
    }

    /// The cluster that the plan keeps in place, because it has a quorum.
    pub fn kept_in_place(&self) -> Option<ClusterId> {
        self.outline().chosen().filter(|side| side.has_quorum).map(|side| side.cluster_id)
    }

    /// The name and the cluster of each side that can be kept; none if the plan needs no choice.
    pub fn sides(&self) -> Vec<(String, ClusterId)> {
        let outline = self.outline();
        if outline.chosen().is_some() {
            return Vec::new();
        }
        outline.sides.iter().filter(|side| side.source.is_some()).map(|side| (side.name.clone(), side.cluster_id)).collect()
    }

    pub async fn carry_out(&self, site: &Site, host: usize) -> Result<(), String> {
        let recovery = async {
            match self {
                Plan::Nodes(planned) => planned.0.recover(&planned.1).await.map(drop).map_err(|err| err.to_string()),
                Plan::Auto(planned) => planned.0.recover(&planned.1).await.map(drop),
            }
        };
        site.cluster.command(host, recovery).await
    }
}

fn cluster_admin(site: &Site, host: usize, listed: usize) -> ClusterAdmin {
    let previous = site.cluster.member_config(host, &Vec::from_iter(0..site.size.get())).initial_cluster;
    ClusterAdmin::new(site.cluster.member_config(host, &Vec::from_iter(0..listed)), &previous).unwrap()
}

/// `quorate cluster shrink`, to the first hosts.
pub async fn shrink(site: &Site, host: usize) -> Result<String, String> {
    site.cluster.command(host, cluster_admin(site, host, CORE).shrink(false)).await
}

/// The intent that a restore states.
#[derive(Clone, Copy, Debug)]
pub enum Intent {
    /// `--rejoin`: a successor with one server.
    Rejoin,
    /// The manual's rollback of standalone members: each is restored with the cluster's own list.
    OwnList,
    /// Neither: a copy, which lists only itself.
    Copy,
}

/// `quorate restore` into the directory of a stopped host, with `--latest` unless there is a revision. A node gets `--node`.
pub async fn restore(site: &Site, host: usize, source: &Path, to_revision: Option<i64>, intent: Intent) -> Result<Restored, String> {
    let mut options = RestoreOptions::new(site.cluster.member_config(host, &[host]).effective_data_dir());
    options.latest = to_revision.is_none();
    options.to_revision = to_revision;
    options.name = Cluster::name(host);
    options.initial_advertise_peer_urls = vec![Cluster::peer_url(host).parse().unwrap()];
    match intent {
        Intent::Rejoin => options.rejoin = true,
        Intent::Copy => options.initial_cluster = site.cluster.member_config(host, &[host]).initial_cluster,
        Intent::OwnList => {
            options.initial_cluster = site.cluster.member_config(host, &Vec::from_iter(0..site.size.get())).initial_cluster;
            // Several members cannot raise their revision above that of an earlier restore by themselves.
            options.bump_revision = BUMP_REVISION * (1 + 2 * site.ledger.borrow().claims.len() as u64);
        }
    }

    let restoring = async {
        match site.mode {
            Mode::Nodes => embed::restore(source, &site.node_config(host), &options).map(|node| node.server),
            Mode::Auto => backup::restore(source, &options),
        }
    };
    site.cluster.command(host, restoring).await.map_err(|err| err.to_string())
}
