//! The replicated users and roles. [`AuthStore::change`] applies a change from the log, and returns the metadata entries that persist it.
//! [`AuthStore::load`] reads these entries back. The `check_` functions authorize callers. The *auth revision* counts the changes. A
//! [`Caller`] carries the one at which its credentials were checked. In this example, `[a, b)` is a range of keys and `{a}` is a single
//! key:
//!
//! ```text
//! user  alice: roles [ops]         role  ops: read [volumes/, volumes0), write {volumes/a}
//! alice reads volumes/b    ok      alice writes volumes/b    permission denied
//! ```
//!
//! # Invariants
//! - Users, roles and their revision are determined by the log alone, and are identical on all members at the same applied index.
//! - While authentication is enabled, the user `root` has the role `root`, which has all permissions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::keys::{KeySet, KeySpan, Union};
use super::{Caller, PasswordTag};
use crate::error::ApplyError;
use crate::proto::authpb::permission::Type as PermissionType;
use crate::proto::authpb::{Permission, Role, User};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::state::lease::{Lessor, NO_LEASE};

/// A marker that every stored state with users has. Its name, which must never change, looks like that of a removed member but has no valid
/// id, so that 0.1.0 rejects such a snapshot instead of serving it without authentication.
pub(crate) const META_FENCE: &[u8] = b"member/removed/: users need a newer release";

/// The name of the user, and of the role, with all permissions.
pub(crate) const ROOT: &str = "root";

/// Names of the metadata entries stored alongside the history. `META_AUTH` is the prefix of the other names. These names must never change.
pub(crate) const META_AUTH: &[u8] = b"auth/";
pub(crate) const META_ENABLED: &[u8] = b"auth/enabled";
const META_REVISION: &[u8] = b"auth/revision";
pub(crate) const META_PEER_KEY: &[u8] = b"auth/peer-key";
const META_USER: &[u8] = b"auth/user/";
const META_ROLE: &[u8] = b"auth/role/";
/// A user or role that is too large for one entry is stored in parts. The first part has the usual name. Each further part, a *continuation
/// part*, is named with this prefix, the four-byte part number, and the name of the first part. `auth/part/` sorts before `auth/role/` and
/// `auth/user/`. So a load in name order reads all continuation parts before any first part, and in the order of their numbers.
const META_PART: &[u8] = b"auth/part/";

/// Size of one part of an oversized value. A part and its name must fit within the storage's limit for one value.
const PART_BYTES: usize = 4096;

/// Maximum length of a user or role name, which becomes part of a storage name.
const NAME_BYTES_MAX: usize = 960;

/// The revision before the first change, as in etcd.
const FIRST_REVISION: u64 = 1;

/// A metadata entry to store, or to delete if the value is `None`.
pub(crate) type StoredChange = (Vec<u8>, Option<Bytes>);

/// The keys that a role may read and write.
#[derive(Debug)]
struct RoleKeys {
    reads: KeySet,
    writes: KeySet,
}

impl RoleKeys {
    fn new(role: &Role) -> RoleKeys {
        let of = |access: PermissionType| -> KeySet {
            let types = [access as i32, PermissionType::Readwrite as i32];
            let granted = role.key_permission.iter().filter(|permission| types.contains(&permission.perm_type));
            granted.map(|permission| KeySpan::new(&permission.key, &permission.range_end)).collect()
        };
        RoleKeys { reads: of(PermissionType::Read), writes: of(PermissionType::Write) }
    }

    fn get(&self, access: Access) -> &KeySet {
        match access {
            Access::Read => &self.reads,
            Access::Write => &self.writes,
        }
    }
}

#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
}

/// The users, roles and permissions of a cluster.
#[derive(Debug)]
pub(crate) struct AuthStore {
    is_enabled: bool,
    revision: u64,
    /// The secret of the cluster's peer ports. It exists only while authentication is enabled, because anyone can read an open store.
    peer_key: Option<Bytes>,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// Each role's keys, derived from `roles`.
    keys: BTreeMap<String, RoleKeys>,
    /// During loading: the joined continuation parts of each user or role whose first part has not been read yet, by that part's name.
    parts: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Default for AuthStore {
    fn default() -> Self {
        let users = BTreeMap::new();
        let roles = BTreeMap::new();
        let keys = BTreeMap::new();
        let parts = BTreeMap::new();
        AuthStore { is_enabled: false, revision: FIRST_REVISION, peer_key: None, users, roles, keys, parts }
    }
}

// ---- Persistence

impl AuthStore {
    /// Loads a stored entry, and returns whether it belongs to this store. Load entries in name order, then call [`loaded`](Self::loaded).
    ///
    /// # Errors
    /// A description of why the entry is malformed.
    pub fn load(&mut self, name: &[u8], value: &Bytes) -> Result<bool, String> {
        let text = |name: &[u8]| String::from_utf8(name.to_vec()).map_err(|err| err.to_string());
        if name == META_FENCE {
            // There is nothing to load: the marker exists exactly when the auth revision is above `FIRST_REVISION`.
        } else if name == META_ENABLED {
            self.is_enabled = true;
        } else if name == META_PEER_KEY {
            self.peer_key = Some(Bytes::copy_from_slice(value));
        } else if name == META_REVISION {
            let bytes = <[u8; 8]>::try_from(value.as_ref()).map_err(|_| "the auth revision is not 8 bytes long".to_owned())?;
            self.revision = u64::from_be_bytes(bytes);
        } else if let Some(part) = name.strip_prefix(META_PART) {
            let whole = part.get(4..).ok_or("a continuation part of a user or role has no name")?;
            self.parts.entry(whole.to_vec()).or_default().extend_from_slice(value);
        } else if let Some(user) = name.strip_prefix(META_USER) {
            let value = self.join_parts(name, value);
            self.users.insert(text(user)?, User::decode(value).map_err(|err| err.to_string())?);
        } else if let Some(role) = name.strip_prefix(META_ROLE) {
            let value = self.join_parts(name, value);
            self.roles.insert(text(role)?, Role::decode(value).map_err(|err| err.to_string())?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Joins a value with its continuation parts.
    fn join_parts(&mut self, name: &[u8], first: &Bytes) -> Bytes {
        match self.parts.remove(name) {
            Some(rest) => [&first[..], &rest[..]].concat().into(),
            None => first.clone(),
        }
    }

    /// Converts users and roles from elsewhere, such as an etcd database, to their stored form. The auth revision is preserved.
    ///
    /// # Errors
    /// A description of the data that cannot be stored here.
    pub fn stored(is_enabled: bool, revision: u64, users: Vec<User>, roles: Vec<Role>) -> Result<Vec<StoredPair>, String> {
        // Leave room for further changes. The revision must never reach `u64::MAX`, which marks a caller with an invalid token.
        if revision > u64::MAX / 2 {
            return Err(format!("the auth revision {revision} is too large"));
        }
        if let Some(user) = users.iter().find(|user| !user.roles.is_sorted_by(|a, b| a < b)) {
            return Err(format!("the roles of user \"{}\" are not sorted", user.name.escape_ascii()));
        }
        let name = |name: &Bytes| {
            let text = String::from_utf8(name.to_vec()).map_err(|err| err.to_string())?;
            check_name(&text).map_err(|refused| format!("{text:?}: {refused}"))?;
            Ok::<_, String>(text)
        };
        let users = users.into_iter().map(|user| Ok((name(&user.name)?, user))).collect::<Result<_, String>>()?;
        let roles = roles.into_iter().map(|role| Ok((name(&role.name)?, role))).collect::<Result<_, String>>()?;
        let store = AuthStore { is_enabled, revision: revision.max(FIRST_REVISION), users, roles, ..AuthStore::default() };
        Ok(store.metas().collect())
    }

    /// Completes loading, after the last stored entry.
    pub fn loaded(&mut self) {
        self.keys = self.roles.iter().map(|(name, role)| (name.clone(), RoleKeys::new(role))).collect();
    }

    /// The whole store, in its stored form.
    pub fn metas(&self) -> impl Iterator<Item = StoredPair> {
        let enabled = self.is_enabled.then(|| (META_ENABLED.to_vec(), Bytes::new()));
        let revision = (self.revision != FIRST_REVISION).then(|| [self.stored_revision(), (META_FENCE.to_vec(), Bytes::new())]);
        let users = self.users.iter().flat_map(|(name, user)| in_parts(&stored_name(META_USER, name), user, 0));
        let roles = self.roles.iter().flat_map(|(name, role)| in_parts(&stored_name(META_ROLE, name), role, 0));
        // With an `old_len` of 0, `in_parts` yields no deletions, so this only unwraps the values.
        let parts = users.chain(roles).filter_map(|(name, value)| Some((name, value?)));
        let peer_key = self.peer_key.clone().map(|key| (META_PEER_KEY.to_vec(), key));
        enabled.into_iter().chain(peer_key).chain(revision.into_iter().flatten()).chain(parts)
    }

    fn stored_revision(&self) -> StoredPair {
        (META_REVISION.to_vec(), Bytes::copy_from_slice(&self.revision.to_be_bytes()))
    }
}

/// The name and value of a metadata entry.
type StoredPair = (Vec<u8>, Bytes);

fn stored_name(prefix: &[u8], name: &str) -> Vec<u8> {
    [prefix, name.as_bytes()].concat()
}

/// Returns the metadata changes that store a user or role. `old_len` is the size in bytes of the previous encoding, and determines which
/// leftover parts are deleted.
fn in_parts(name: &[u8], value: &impl Message, old_len: usize) -> Vec<StoredChange> {
    let value = Bytes::from(value.encode_to_vec());
    let part = |(name, number): (Vec<u8>, usize)| {
        let from = number * PART_BYTES;
        let bytes = (from < value.len()).then(|| value.slice(from..value.len().min(from + PART_BYTES)));
        (name, bytes)
    };
    part_names(name, value.len().max(old_len)).map(part).collect()
}

/// Returns the metadata changes that remove a user or role whose encoding is `len` bytes long.
fn removed(name: &[u8], len: usize) -> Vec<StoredChange> {
    part_names(name, len).map(|(name, _)| (name, None)).collect()
}

/// The names of the parts of a value, with their numbers.
fn part_names(name: &[u8], len: usize) -> impl Iterator<Item = (Vec<u8>, usize)> {
    (0..len.div_ceil(PART_BYTES)).map(move |number| match number {
        0 => (name.to_vec(), 0),
        _ => ([META_PART, &(number as u32).to_be_bytes(), name].concat(), number),
    })
}

// ---- Queries

impl AuthStore {
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// The auth revision, which increases with each change except the enabling of authentication.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn peer_key(&self) -> Option<&Bytes> {
        self.peer_key.as_ref()
    }

    pub fn lacks_peer_key(&self) -> bool {
        self.is_enabled && self.peer_key.is_none()
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub fn password_tag(&self, name: &str) -> Option<PasswordTag> {
        let digest = Sha256::digest(&self.users.get(name)?.password);
        digest.first_chunk().map(|bytes| PasswordTag(u64::from_be_bytes(*bytes)))
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// # Errors
    /// `UserNotFound`.
    pub fn roles_of(&self, name: &str) -> Result<Vec<String>, ApplyError> {
        self.users.get(name).map(|user| user.roles.clone()).ok_or(ApplyError::UserNotFound)
    }

    /// The permissions of a role. The role `root` has all permissions, so they are not stored.
    ///
    /// # Errors
    /// `RoleNotFound`.
    pub fn role_permissions(&self, name: &str) -> Result<Vec<Permission>, ApplyError> {
        let role = self.roles.get(name).ok_or(ApplyError::RoleNotFound)?;
        if name == ROOT {
            let everything =
                Permission { perm_type: PermissionType::Readwrite as i32, key: Bytes::new(), range_end: Bytes::from_static(&[0]) };
            return Ok(vec![everything]);
        }
        Ok(role.key_permission.clone())
    }

    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|granted| granted == role))
    }
}

// ---- Changes

impl AuthStore {
    /// Applies a change. Returns the entries to store.
    ///
    /// # Errors
    /// The same errors as etcd. On error, the store is unchanged.
    pub fn change(&mut self, change: &Change) -> Result<Vec<StoredChange>, ApplyError> {
        let before = self.revision;
        let mut stored = match change {
            // Enabling leaves the revision unchanged, so the code after the match has nothing to add.
            Change::Enable(_) => return self.enable(),
            Change::Disable(_) if !self.is_enabled => return Ok(Vec::new()),
            Change::Disable(_) => {
                self.is_enabled = false;
                self.revision += 1;
                let peer_key = self.peer_key.take().map(|_| (META_PEER_KEY.to_vec(), None));
                [(META_ENABLED.to_vec(), None)].into_iter().chain(peer_key).collect()
            }
            Change::UserAdd(request) => self.add_user(request)?,
            Change::UserDelete(request) => {
                if self.is_enabled && request.name == ROOT {
                    return Err(ApplyError::InvalidAuthMgmt);
                }
                let user = self.users.remove(&request.name).ok_or(ApplyError::UserNotFound)?;
                self.revision += 1;
                removed(&stored_name(META_USER, &request.name), user.encoded_len())
            }
            Change::UserChangePassword(request) => self.change_password(request)?,
            Change::UserGrantRole(request) => self.grant_role(request)?,
            Change::UserRevokeRole(request) => self.revoke_role(request)?,
            Change::RoleAdd(request) => {
                if request.name.is_empty() {
                    return Err(ApplyError::RoleEmpty);
                }
                if self.roles.contains_key(&request.name) {
                    return Err(ApplyError::RoleAlreadyExist);
                }
                check_name(&request.name)?;
                let role = Role { name: request.name.clone().into(), key_permission: Vec::new() };
                self.put_role(&request.name, role)
            }
            Change::RoleDelete(request) => self.delete_role(&request.role)?,
            Change::RoleGrantPermission(request) => self.grant_permission(request)?,
            Change::RoleRevokePermission(request) => self.revoke_permission(request)?,
        };

        if self.revision != before {
            let (name, revision) = self.stored_revision();
            stored.push((name, Some(revision)));
            if before == FIRST_REVISION {
                stored.push((META_FENCE.to_vec(), Some(Bytes::new())));
            }
        }
        Ok(stored)
    }

    /// Takes a peer key, if the store lacks one. Returns the entry to store.
    pub fn offer_peer_key(&mut self, key: &[u8]) -> Option<StoredChange> {
        self.lacks_peer_key().then(|| (META_PEER_KEY.to_vec(), Some(self.peer_key.insert(Bytes::copy_from_slice(key)).clone())))
    }

    fn enable(&mut self) -> Result<Vec<StoredChange>, ApplyError> {
        if self.is_enabled {
            return Ok(Vec::new());
        }
        if !self.users.contains_key(ROOT) {
            return Err(ApplyError::RootUserNotExist);
        }
        if !self.has_role(ROOT, ROOT) {
            return Err(ApplyError::RootRoleNotExist);
        }
        self.is_enabled = true;
        Ok(vec![(META_ENABLED.to_vec(), Some(Bytes::new()))])
    }

    fn put_user(&mut self, name: &str, user: User) -> Vec<StoredChange> {
        self.revision += 1;
        let stored = in_parts(&stored_name(META_USER, name), &user, self.users.get(name).map_or(0, User::encoded_len));
        self.users.insert(name.to_owned(), user);
        stored
    }

    fn put_role(&mut self, name: &str, role: Role) -> Vec<StoredChange> {
        self.revision += 1;
        let stored = in_parts(&stored_name(META_ROLE, name), &role, self.roles.get(name).map_or(0, Role::encoded_len));
        self.keys.insert(name.to_owned(), RoleKeys::new(&role));
        self.roles.insert(name.to_owned(), role);
        stored
    }

    fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<Vec<StoredChange>, ApplyError> {
        if request.name.is_empty() {
            return Err(ApplyError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(ApplyError::UserAlreadyExist);
        }
        check_name(&request.name)?;
        let user = User {
            name: request.name.clone().into(),
            password: request.hashed_password.clone().into(),
            roles: Vec::new(),
            options: Some(request.options.unwrap_or_default()),
        };
        Ok(self.put_user(&request.name, user))
    }

    fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<Vec<StoredChange>, ApplyError> {
        let mut user = self.users.get(&request.name).ok_or(ApplyError::UserNotFound)?.clone();
        user.password = if has_no_password(&user) { Bytes::new() } else { request.hashed_password.clone().into() };
        Ok(self.put_user(&request.name, user))
    }

    fn grant_role(&mut self, request: &AuthUserGrantRoleRequest) -> Result<Vec<StoredChange>, ApplyError> {
        let mut user = self.users.get(&request.user).ok_or(ApplyError::UserNotFound)?.clone();
        // The role `root` can be granted without having been added.
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(ApplyError::RoleNotFound);
        }
        match user.roles.binary_search(&request.role) {
            Ok(_) => Ok(Vec::new()),
            Err(at) => {
                user.roles.insert(at, request.role.clone());
                Ok(self.put_user(&request.user, user))
            }
        }
    }

    fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest) -> Result<Vec<StoredChange>, ApplyError> {
        if self.is_enabled && request.name == ROOT && request.role == ROOT {
            return Err(ApplyError::InvalidAuthMgmt);
        }
        let mut user = self.users.get(&request.name).ok_or(ApplyError::UserNotFound)?.clone();
        let at = user.roles.iter().position(|role| *role == request.role).ok_or(ApplyError::RoleNotGranted)?;
        user.roles.remove(at);
        Ok(self.put_user(&request.name, user))
    }

    fn delete_role(&mut self, name: &str) -> Result<Vec<StoredChange>, ApplyError> {
        if self.is_enabled && name == ROOT {
            return Err(ApplyError::InvalidAuthMgmt);
        }
        let role = self.roles.remove(name).ok_or(ApplyError::RoleNotFound)?;
        self.keys.remove(name);
        let mut stored = removed(&stored_name(META_ROLE, name), role.encoded_len());
        for (user_name, user) in &mut self.users {
            if let Some(at) = user.roles.iter().position(|role| role == name) {
                let old_len = user.encoded_len();
                user.roles.remove(at);
                stored.extend(in_parts(&stored_name(META_USER, user_name), user, old_len));
            }
        }
        self.revision += 1;
        Ok(stored)
    }

    fn grant_permission(&mut self, request: &AuthRoleGrantPermissionRequest) -> Result<Vec<StoredChange>, ApplyError> {
        let granted = request.perm.as_ref().ok_or(ApplyError::PermissionNotGiven)?;
        if KeySpan::new(&granted.key, &granted.range_end).is_empty() {
            return Err(ApplyError::InvalidAuthMgmt);
        }
        let mut role = self.roles.get(&request.name).ok_or(ApplyError::RoleNotFound)?.clone();
        // Like etcd, check only the first permission with this key. As a result, a role can end up with two permissions for the same range.
        let at = role.key_permission.partition_point(|known| known.key < granted.key);
        match role.key_permission.get_mut(at) {
            Some(known) if known.key == granted.key && known.range_end == granted.range_end => known.perm_type = granted.perm_type,
            _ => {
                role.key_permission.push(granted.clone());
                role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        Ok(self.put_role(&request.name, role))
    }

    fn revoke_permission(&mut self, request: &AuthRoleRevokePermissionRequest) -> Result<Vec<StoredChange>, ApplyError> {
        let mut role = self.roles.get(&request.role).ok_or(ApplyError::RoleNotFound)?.clone();
        let before = role.key_permission.len();
        role.key_permission.retain(|known| known.key != request.key || known.range_end != request.range_end);
        if role.key_permission.len() == before {
            return Err(ApplyError::PermissionNotGranted);
        }
        Ok(self.put_role(&request.role, role))
    }
}

/// Checks a user or role name. etcd has no length limit, but here an overlong name could not be stored, and would stop every member that
/// applied the change.
fn check_name(name: &str) -> Result<(), ApplyError> {
    if name.len() > NAME_BYTES_MAX { Err(ApplyError::RequestTooLarge) } else { Ok(()) }
}

pub(crate) fn has_no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

// ---- Checks

fn permitted(is_permitted: bool) -> Result<(), ApplyError> {
    if is_permitted { Ok(()) } else { Err(ApplyError::PermissionDenied) }
}

impl AuthStore {
    /// Whether checks are skipped: authentication is disabled, or the caller is the host, that is, the embedding program or the member
    /// itself.
    fn is_open_to(&self, caller: &Caller) -> bool {
        !self.is_enabled || caller.is_host
    }

    /// Checks that the caller is authenticated, as any user.
    ///
    /// # Errors
    /// `InvalidAuthToken`; `UserEmpty` if the caller has sent no credentials; `PermissionDenied` if they name no existing user.
    pub fn check_known(&self, caller: &Caller) -> Result<(), ApplyError> {
        if self.is_open_to(caller) {
            return Ok(());
        }
        caller.check_token()?;
        // `check_token` has refused a caller with an invalid token. The default caller is one that has sent no credentials.
        if *caller == Caller::default() { Err(ApplyError::UserEmpty) } else { permitted(self.users.contains_key(&caller.user)) }
    }

    /// Checks that the caller may manage the cluster, which requires the role `root`.
    ///
    /// # Errors
    /// `InvalidAuthToken`, `UserEmpty`, `UserNotFound`, `PermissionDenied`.
    pub fn check_admin(&self, caller: &Caller) -> Result<(), ApplyError> {
        if self.is_open_to(caller) {
            return Ok(());
        }
        caller.check_token()?;
        if caller.user.is_empty() {
            return Err(ApplyError::UserEmpty);
        }
        if !self.users.contains_key(&caller.user) {
            return Err(ApplyError::UserNotFound);
        }
        if self.has_role(&caller.user, ROOT) { Ok(()) } else { Err(ApplyError::PermissionDenied) }
    }

    /// Checks that the caller may see a user's roles: it must be an administrator or that user.
    ///
    /// # Errors
    /// As [`check_admin`](Self::check_admin).
    pub fn check_user_get(&self, caller: &Caller, name: &str) -> Result<(), ApplyError> {
        self.check_admin(caller).or_else(|refused| if caller.user == name && !name.is_empty() { Ok(()) } else { Err(refused) })
    }

    /// Checks that the caller may see a role's permissions: it must be an administrator or have the role.
    ///
    /// # Errors
    /// As [`check_admin`](Self::check_admin).
    pub fn check_role_get(&self, caller: &Caller, role: &str) -> Result<(), ApplyError> {
        self.check_admin(caller).or_else(|refused| if self.has_role(&caller.user, role) { Ok(()) } else { Err(refused) })
    }

    /// Checks that the caller's auth revision equals this store's: unlike in the permission checks, a higher one is refused too. Used after
    /// a read, to detect that users or roles have changed meanwhile. A caller with revision 0, such as the host, has no credentials that
    /// could be outdated.
    ///
    /// # Errors
    /// `InvalidAuthToken` (for a Txn without operations, no other check detects an invalid token); `AuthOldRevision`.
    pub fn check_current(&self, caller: &Caller) -> Result<(), ApplyError> {
        caller.check_token()?;
        if caller.revision != 0 && caller.revision != self.revision { Err(ApplyError::AuthOldRevision) } else { Ok(()) }
    }

    /// Checks that the caller may read these keys.
    ///
    /// # Errors
    /// `InvalidAuthToken`, `UserEmpty`, `AuthOldRevision`, `PermissionDenied`.
    pub fn check_range(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), ApplyError> {
        permitted(self.keys_of(caller, Access::Read)?.is_none_or(|keys| keys.covers(key, range_end)))
    }

    /// As [`check_range`](Self::check_range), for many pairs of `key` and `range_end`.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_ranges<'a>(&self, caller: &Caller, mut ranges: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Result<(), ApplyError> {
        permitted(self.keys_of(caller, Access::Read)?.is_none_or(|keys| ranges.all(|(key, range_end)| keys.covers(key, range_end))))
    }

    fn check_write(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), ApplyError> {
        permitted(self.keys_of(caller, Access::Write)?.is_none_or(|keys| keys.covers(key, range_end)))
    }

    /// The keys that the caller may access; `None` for all keys.
    fn keys_of<'a>(
        &'a self,
        caller: &Caller,
        access: Access,
    ) -> Result<Option<Union<impl Iterator<Item = &'a KeySet> + Clone + use<'a>>>, ApplyError> {
        if self.is_open_to(caller) {
            return Ok(None);
        }
        caller.check_token()?;
        // Auth revisions start at 1, so 0 means that the caller has no credentials. A token that another program signed with revision 0 is
        // treated the same way here, although `check_known` and `check_admin` accept it.
        if caller.revision == 0 {
            return Err(ApplyError::UserEmpty);
        }
        if caller.revision < self.revision {
            return Err(ApplyError::AuthOldRevision);
        }

        let roles = &self.users.get(&caller.user).ok_or(ApplyError::PermissionDenied)?.roles;
        if roles.iter().any(|role| role == ROOT) {
            return Ok(None);
        }
        Ok(Some(Union(roles.iter().filter_map(move |role| Some(self.keys.get(role)?.get(access))))))
    }

    /// Checks that the caller may write all keys of a lease. Revoking the lease requires this permission.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_lease_write(&self, caller: &Caller, lease: i64, leases: &Lessor) -> Result<(), ApplyError> {
        self.check_lease(caller, lease, leases, Access::Write)
    }

    /// Checks that the caller may read all keys of a lease. Listing the lease's keys requires this permission.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_lease_read(&self, caller: &Caller, lease: i64, leases: &Lessor) -> Result<(), ApplyError> {
        self.check_lease(caller, lease, leases, Access::Read)
    }

    fn check_lease(&self, caller: &Caller, lease: i64, leases: &Lessor, access: Access) -> Result<(), ApplyError> {
        // An administrator passes even if its credentials were checked at an older auth revision.
        if self.check_admin(caller).is_ok() {
            return Ok(());
        }
        match leases.keys(lease) {
            Some(keys) if !keys.is_empty() => permitted(self.keys_of(caller, access)?.is_none_or(|granted| granted.covers_all(keys))),
            // A lease that does not exist, or has no keys, needs no permission.
            _ => Ok(()),
        }
    }

    /// Checks that the caller may put a key. If the put names a lease, the caller must also be allowed to write the lease's keys. Revoking
    /// the lease needs that permission, and only a user who may revoke a lease may attach keys to it.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_put(&self, caller: &Caller, request: &PutRequest, leases: &Lessor) -> Result<(), ApplyError> {
        self.check_put_with(caller, request, leases, &mut BTreeSet::new())
    }

    /// `checked` holds the leases that the request has named before, which need no second check.
    fn check_put_with(&self, caller: &Caller, put: &PutRequest, leases: &Lessor, checked: &mut BTreeSet<i64>) -> Result<(), ApplyError> {
        self.check_write(caller, &put.key, &[])?;
        if put.lease != NO_LEASE && checked.insert(put.lease) {
            self.check_lease_write(caller, put.lease, leases)?;
        }
        if put.prev_kv { self.check_range(caller, &put.key, &[]) } else { Ok(()) }
    }

    /// Checks that the caller may delete keys.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_delete(&self, caller: &Caller, request: &DeleteRangeRequest) -> Result<(), ApplyError> {
        self.check_write(caller, &request.key, &request.range_end)?;
        if request.prev_kv { self.check_range(caller, &request.key, &request.range_end) } else { Ok(()) }
    }

    /// Checks that the caller may run the operations of both branches of a Txn, and read the keys that it compares.
    ///
    /// # Errors
    /// As [`check_range`](Self::check_range).
    pub fn check_txn(&self, caller: &Caller, request: &TxnRequest, leases: &Lessor) -> Result<(), ApplyError> {
        if self.is_open_to(caller) {
            return Ok(());
        }
        self.check_txn_with(caller, request, leases, &mut BTreeSet::new())
    }

    fn check_txn_with(&self, caller: &Caller, txn: &TxnRequest, leases: &Lessor, checked: &mut BTreeSet<i64>) -> Result<(), ApplyError> {
        txn.compare.iter().try_for_each(|compare| self.check_range(caller, &compare.key, &compare.range_end))?;
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.try_for_each(|op| self.check_op(caller, op, leases, checked))
    }

    fn check_op(&self, caller: &Caller, op: &RequestOp, leases: &Lessor, checked: &mut BTreeSet<i64>) -> Result<(), ApplyError> {
        match &op.request {
            Some(Request::RequestRange(request)) => self.check_range(caller, &request.key, &request.range_end),
            Some(Request::RequestPut(request)) => self.check_put_with(caller, request, leases, checked),
            Some(Request::RequestDeleteRange(request)) => self.check_delete(caller, request),
            Some(Request::RequestTxn(request)) => self.check_txn_with(caller, request, leases, checked),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
