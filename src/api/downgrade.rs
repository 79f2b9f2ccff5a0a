//! Maintenance.Downgrade: records and reports whether a downgrade is enabled.
//!
//! In etcd, members of two releases can run together while a downgrade is enabled. That setting is cluster-wide, so it is stored in the
//! log, as a cluster version lower than the members' version. quorate stores the setting in the same way, but uses it only in the Status
//! call, and for the storage version in snapshots for etcd's clients. No data is converted, because no quorate release corresponds to etcd
//! 3.6. quorate reports itself as etcd 3.7, so 3.6 is the only valid target:
//!
//! ```text
//! validate 3.6    returns 3.7 if the downgrade could be enabled
//! enable 3.6      ClusterVersion 3.6.0 in the log     Status: downgradeInfo { enabled, 3.6.0 }
//! cancel          ClusterVersion "" in the log        Status: downgradeInfo {}
//! ```

use tonic::Code;

use super::Api;
use crate::config::ETCD_VERSION;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::{DowngradeInfo, DowngradeRequest, DowngradeResponse};
use crate::state::auth::Caller;

/// Major and minor version. The other components are not compared.
type Version = (i64, i64);

impl Api {
    pub(super) async fn downgrade(&self, caller: &Caller, request: DowngradeRequest) -> Result<DowngradeResponse> {
        self.check_admin(caller)?;
        let own = own_version()?;
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => {
                self.downgrade_target(own, &request.version).await?;
            }
            Ok(DowngradeAction::Enable) => {
                let (major, minor) = self.downgrade_target(own, &request.version).await?;
                self.member.set_cluster_version(format!("{major}.{minor}.0")).await?;
            }
            Ok(DowngradeAction::Cancel) => {
                self.member.reads.barrier().await?;
                // If no downgrade is enabled, etcd only logs that and reports success.
                if self.downgrade_info().enabled {
                    self.member.set_cluster_version(String::new()).await?;
                }
            }
            Err(_) => return Err(Error::Refused { code: Code::Unknown as i32, message: "etcdserver: unknown method".into() }),
        }
        Ok(DowngradeResponse { header: Some(self.member.header_now()), version: format!("{}.{}", own.0, own.1) })
    }

    /// The downgrade state that Status reports.
    pub(super) fn downgrade_info(&self) -> DowngradeInfo {
        let cluster = self.member.machine.cluster_version();
        enabled_target(own_version().ok(), &cluster.unwrap_or_default())
    }

    /// Parses the requested version and checks that a downgrade to it can be enabled now.
    async fn downgrade_target(&self, own: Version, target: &str) -> Result<Version> {
        let target = version(target).ok_or(ApplyError::WrongDowngradeVersionFormat)?;
        self.member.reads.barrier().await?;
        Ok(check_target(own, target, self.downgrade_info().enabled)?)
    }
}

/// The etcd version that this release reports to clients.
fn own_version() -> Result<Version> {
    version(ETCD_VERSION).ok_or_else(|| Error::Failed(format!("{ETCD_VERSION:?} is not a version")))
}

/// Derives the downgrade state from the cluster version in the log.
fn enabled_target(own: Option<Version>, cluster: &[u8]) -> DowngradeInfo {
    let cluster = String::from_utf8_lossy(cluster);
    match version(&cluster) {
        Some(target) if Some(target) < own => DowngradeInfo { enabled: true, target_version: cluster.into_owned() },
        _ => DowngradeInfo::default(),
    }
}

/// Returns `target` if it is the minor version just before `own`, and no downgrade is enabled yet.
fn check_target(own: Version, target: Version, is_enabled: bool) -> Result<Version, ApplyError> {
    if target != (own.0, own.1 - 1) {
        return Err(ApplyError::InvalidDowngradeTargetVersion);
    }
    if is_enabled { Err(ApplyError::DowngradeInProcess) } else { Ok(target) }
}

/// Parses the major and minor version from a string such as `3.6`, `3.6.1` or `3.6.1-rc.0+build`, as etcd does.
fn version(text: &str) -> Option<Version> {
    // `whole` parses a version with all three numbers. A version such as `3.6` is tried again with `.0` appended.
    let whole = |text: &str| {
        let (text, metadata) = text.split_once('+').unwrap_or((text, ""));
        let (text, pre_release) = text.split_once('-').unwrap_or((text, ""));
        let is_identifier = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
        let numbers: Vec<i64> = text.splitn(3, '.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        match numbers[..] {
            [major, minor, _] if is_identifier(metadata) && is_identifier(pre_release) => Some((major, minor)),
            _ => None,
        }
    };
    whole(text).or_else(|| whole(&format!("{text}.0")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_as_in_etcd() {
        for (text, read) in [
            ("3.6", Some((3, 6))),
            ("3.6.9", Some((3, 6))),
            ("3.6.0-rc.1+x", Some((3, 6))),
            ("", None),
            ("3", None),
            ("3.6.1.0", None),
            ("v3.6", None),
            (" 3.6", None),
            ("3.6.0-rc_1", None),
            ("-3.6.0", None),
            ("999999999999999999999.1.1", None),
        ] {
            assert_eq!(version(text), read, "{text:?}");
        }
        assert!(own_version().is_ok());
    }

    #[test]
    fn allows_one_downgrade_to_the_previous_minor_version() {
        assert_eq!(check_target((3, 7), (3, 6), false), Ok((3, 6)));
        assert_eq!(check_target((3, 7), (3, 6), true), Err(ApplyError::DowngradeInProcess));
        for target in [(3, 7), (3, 8), (3, 5), (2, 6), (4, 6)] {
            assert_eq!(check_target((3, 7), target, true), Err(ApplyError::InvalidDowngradeTargetVersion));
        }
    }

    #[test]
    fn lower_cluster_version_means_downgrade() {
        let target = |cluster: &str| {
            Some(enabled_target(Some((3, 7)), cluster.as_bytes())).filter(|info| info.enabled).map(|info| info.target_version)
        };
        assert_eq!(target("3.6.0").as_deref(), Some("3.6.0"));
        assert_eq!([target(""), target("3.7.0"), target("3.8.0"), target("x")], [None, None, None, None]);
    }
}
