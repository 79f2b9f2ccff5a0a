//! The raised alarms. An alarm is raised either by a client, or by the space quota of a member that has exceeded it. The quota *owns* the
//! alarms of the second kind, and only those are disarmed automatically.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use crate::error::ApplyError;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

use super::StoredChange;
use super::members::{member_name, parse_member};

/// Metadata key prefixes. They are stored on disk and must not change.
pub(crate) const META_ALARM: &[u8] = b"alarm/";
const META_QUOTA: &[u8] = b"alarm-by-quota/";

/// The raised alarms.
#[derive(Default)]
pub(super) struct Alarms {
    /// The type and member id of each raised alarm.
    raised: BTreeSet<(i32, u64)>,
    /// Members whose NOSPACE alarm was raised by the space quota, with the bytes in use at the time. The usage is not stored on disk, so it
    /// is `None` for an alarm that was loaded from disk.
    by_quota: BTreeMap<u64, Option<u64>>,
}

impl Alarms {
    /// Loads a metadata entry. Returns whether the entry belongs to this module: an alarm, or the quota's ownership of one.
    ///
    /// # Errors
    /// Returns a message if the entry is malformed.
    pub fn load(&mut self, name: &[u8], value: &Bytes) -> Result<bool, String> {
        if name.starts_with(META_ALARM) {
            let alarm = AlarmMember::decode(value.clone()).map_err(|err| err.to_string())?;
            self.raised.insert((alarm.alarm, alarm.member_id));
        } else if let Some(member) = name.strip_prefix(META_QUOTA) {
            self.by_quota.insert(parse_member(member)?, None);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// All alarms as metadata entries.
    pub fn metas(&self) -> impl Iterator<Item = (Vec<u8>, Bytes)> {
        let raised = self.list(AlarmType::None).into_iter().map(|alarm| (alarm_name(&alarm), alarm.encode_to_vec().into()));
        raised.chain(self.by_quota.keys().map(|&member| (member_name(META_QUOTA, member), Bytes::new())))
    }

    /// Returns the raised alarms of a type, or all raised alarms for `AlarmType::None`.
    pub fn list(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        let raised = self.raised.iter().filter(|(raised, _)| alarm == AlarmType::None || *raised == alarm as i32);
        raised.map(|&(alarm, member_id)| AlarmMember { member_id, alarm }).collect()
    }

    /// Returns the members with a quota alarm, each with whether space has been freed since: `in_use` is below the usage at which the alarm
    /// was raised. An unknown earlier usage counts as freed.
    pub fn raised_by_quota(&self, in_use: u64) -> impl Iterator<Item = (u64, bool)> {
        self.by_quota.iter().map(move |(member, then)| (*member, then.is_none_or(|then| in_use < then)))
    }

    /// Lists, raises or disarms alarms. `by_quota` marks a request from the space quota, and `in_use` is the usage on the requesting
    /// member, if known; it is kept only if the quota raises a new alarm. Returns the alarms for the response and the changes to store.
    ///
    /// # Errors
    /// `InvalidAlarm`.
    pub fn apply(
        &mut self,
        request: &AlarmRequest,
        by_quota: bool,
        in_use: Option<u64>,
    ) -> Result<(Vec<AlarmMember>, Vec<StoredChange>), ApplyError> {
        let alarm = AlarmType::try_from(request.alarm).map_err(|_| ApplyError::InvalidAlarm)?;
        let action = AlarmAction::try_from(request.action).map_err(|_| ApplyError::InvalidAlarm)?;
        let id = request.member_id;
        let member = AlarmMember { member_id: id, alarm: request.alarm };
        let mut changes = Vec::new();

        match action {
            AlarmAction::Get => return Ok((self.list(alarm), changes)),
            // etcd accepts a request with alarm type `None` and does nothing.
            _ if alarm == AlarmType::None => return Ok((Vec::new(), changes)),
            AlarmAction::Activate => {
                let is_new = self.raised.insert((request.alarm, id));
                changes.push((alarm_name(&member), Some(member.encode_to_vec().into())));
                if by_quota && is_new {
                    self.by_quota.insert(id, in_use);
                    changes.push((member_name(META_QUOTA, id), Some(Bytes::new())));
                }
            }
            // The quota disarms only its own alarms. A client may have disarmed this one meanwhile, and raised it again.
            AlarmAction::Deactivate if by_quota && !self.by_quota.contains_key(&id) => return Ok((Vec::new(), changes)),
            AlarmAction::Deactivate => {
                let was_raised = self.raised.remove(&(request.alarm, id));
                if !was_raised {
                    return Ok((Vec::new(), changes));
                }
                changes.push((alarm_name(&member), None));
            }
        }

        // The quota no longer owns an alarm that a client has raised or that was disarmed.
        let ends_quota_ownership = !by_quota || action == AlarmAction::Deactivate;
        if ends_quota_ownership && alarm == AlarmType::Nospace && self.by_quota.remove(&id).is_some() {
            changes.push((member_name(META_QUOTA, id), None));
        }
        Ok((vec![member], changes))
    }
}

/// The name under which an alarm is stored.
pub(crate) fn alarm_name(alarm: &AlarmMember) -> Vec<u8> {
    [META_ALARM, &alarm.alarm.to_be_bytes(), &alarm.member_id.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_alarm_can_be_disarmed_once_space_is_freed() {
        let mut alarms = Alarms::default();
        let request = |action: AlarmAction| AlarmRequest { action: action as i32, member_id: 1, alarm: AlarmType::Nospace as i32 };
        let freed = |alarms: &Alarms, in_use| alarms.raised_by_quota(in_use).collect::<Vec<_>>();
        alarms.apply(&request(AlarmAction::Activate), true, Some(80)).unwrap();
        assert_eq!((freed(&alarms, 80), freed(&alarms, 79)), (vec![(1, false)], vec![(1, true)]));
        // The usage at the time of the alarm is not persisted.
        let mut loaded = Alarms::default();
        assert!(alarms.metas().all(|(name, value)| loaded.load(&name, &value).unwrap()));
        assert_eq!(freed(&loaded, 80), [(1, true)]);
        // The quota does not own a client's alarm.
        for alarms in [&mut alarms, &mut loaded] {
            alarms.apply(&request(AlarmAction::Activate), false, None).unwrap();
            assert_eq!((freed(alarms, 0), alarms.list(AlarmType::Nospace).len()), (vec![], 1));
        }
    }
}
