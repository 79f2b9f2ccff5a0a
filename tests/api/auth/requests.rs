//! Generates random requests from random users.
//!
//! Keys, ranges, Txns, leases and watches come from the generator in `harness::generate`. This generator adds the sender, and all requests
//! about users, roles and permissions. It tracks the responses, so that most logins succeed and most permissions have an effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use harness::generate::{Generator, KEYS, Known, LEASES, Op, STREAMS, each_op, prefix_end};
use harness::pb::request_op::Request;
use harness::pb::*;
use harness::users::ROOT_PASSWORD;
use quorate::proto::authpb::{Permission, UserAddOptions};
use rand::prelude::*;
use rand::rngs::StdRng;

/// A bcrypt hash of `hashed`, in base64.
pub const HASHED: (&str, &str) = ("hashed", "JDJiJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXUzNjlMWWpKbGVnUWVHRDBDV3NqczU4ZkFTZVBLaldx");

/// Names of locks and elections; none is a prefix of another key.
pub const QUEUES: [&str; 2] = ["queue", "ranks"];

/// The number of sessions. The first is always `root`.
pub const SESSIONS: usize = 7;

const USERS: [&str; 5] = ["root", "anna", "ben", "carla", "dora"];
const ROLES: [&str; 5] = ["root", "reader", "writer", "all", "some"];
const PASSWORDS: [&str; 3] = ["one", "two", "three"];

/// Tokens that were never issued.
const BOGUS_TOKENS: [&str; 6] = ["x", "x.1", "a.b.c", "Bearer x.1", "root", "abcdefghijklmnop.3"];

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    Nobody,
    /// The newest token of a session, which may be invalid by now.
    Session(usize),
    /// The previous token of a session.
    Earlier(usize),
    False(&'static str),
}

pub const ROOT: Who = Who::Session(0);

/// One step, sent to both members.
#[derive(Clone, Debug)]
pub enum Step {
    /// Logs in, and stores the token in the given session.
    LogIn(usize, AuthenticateRequest),
    Enable,
    Disable,
    Status,
    UserAdd(AuthUserAddRequest),
    UserGet(AuthUserGetRequest),
    UserList,
    UserDelete(AuthUserDeleteRequest),
    ChangePassword(AuthUserChangePasswordRequest),
    GrantRole(AuthUserGrantRoleRequest),
    RevokeRole(AuthUserRevokeRoleRequest),
    RoleAdd(AuthRoleAddRequest),
    RoleGet(AuthRoleGetRequest),
    RoleList,
    RoleDelete(AuthRoleDeleteRequest),
    GrantPermission(AuthRoleGrantPermissionRequest),
    RevokePermission(AuthRoleRevokePermissionRequest),
    /// A request from the shared generator: keys, leases, watches and so on.
    Data(Op),
    /// Acquires a free lock with a lease, and releases it.
    Lock(&'static str, i64),
    /// Campaigns unopposed, queries the leader, proclaims, and resigns.
    Elect(&'static str, i64),
    MemberAddBadUrl,
    /// Adds a member with a peer URL that is already in use.
    MemberAdd,
    MemberRemove,
    MemberUpdate,
    MemberPromote,
    MemberStatus,
    ActivateAlarm,
    DeactivateAlarm,
    Hash,
    Defragment,
    MoveLeader,
    Downgrade,
    Snapshot,
}

/// The state of the users, as inferred from the responses.
#[derive(Debug, Default)]
pub struct Accounts {
    pub is_enabled: bool,
    /// The passwords of the existing users; `None` if the user cannot log in.
    pub passwords: BTreeMap<String, Option<String>>,
    /// The last successful login of each session.
    pub sessions: [Option<AuthenticateRequest>; SESSIONS],
    /// Whether the reference is etcd 3.5, which lacks some of the current rules.
    pub is_old: bool,
    /// Whether a token is valid only until the next change of a user or role.
    pub has_revisions: bool,
}

impl Accounts {
    /// Records the effect of a successful request.
    pub fn note(&mut self, step: &Step) {
        match step {
            Step::LogIn(session, r) => self.sessions[*session] = Some(r.clone()),
            Step::Enable => self.is_enabled = true,
            Step::Disable => self.is_enabled = false,
            Step::UserAdd(r) => {
                let has_password = !r.options.as_ref().is_some_and(|options| options.no_password);
                self.passwords.insert(r.name.clone(), has_password.then(|| r.password.clone()));
            }
            Step::UserDelete(r) => drop(self.passwords.remove(&r.name)),
            Step::ChangePassword(r) => {
                let password = match (r.password.as_str(), r.hashed_password.as_str()) {
                    ("", hash) if hash == HASHED.1 => Some(HASHED.0.to_owned()),
                    ("", _) => None,
                    (password, _) => Some(password.to_owned()),
                };
                if let Some(known @ Some(_)) = self.passwords.get_mut(&r.name) {
                    *known = password;
                }
            }
            _ => {}
        }
    }
}

/// Whether the step changes users, roles or permissions if it succeeds.
pub fn changes_accounts(step: &Step) -> bool {
    matches!(
        step,
        Step::Enable
            | Step::Disable
            | Step::UserAdd(_)
            | Step::UserDelete(_)
            | Step::ChangePassword(_)
            | Step::GrantRole(_)
            | Step::RevokeRole(_)
            | Step::RoleAdd(_)
            | Step::RoleDelete(_)
            | Step::GrantPermission(_)
            | Step::RevokePermission(_)
    )
}

pub struct Requests {
    data: Generator,
    rng: StdRng,
}

impl Requests {
    pub fn new(seed: u64) -> Requests {
        Requests { data: Generator::new(seed), rng: StdRng::seed_from_u64(!seed) }
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.random_range(0..from.len())]
    }

    pub fn next(&mut self, known: &Known, accounts: &Accounts) -> (Who, Step) {
        match self.rng.random_range(0..100) {
            0..12 => (self.any_sender(), self.log_in(accounts)),
            12..32 => {
                let step = self.change(accounts);
                // bcrypt accepts at most 72 bytes. etcd checks that before it checks the sender.
                let is_long = matches!(&step, Step::UserAdd(r) if r.password.len() > 72);
                let is_root = is_long || self.chance(if matches!(step, Step::Disable) { 15 } else { 75 });
                (if is_root { ROOT } else { self.any_sender() }, step)
            }
            32..38 => (self.any_sender(), self.query()),
            38..41 => (self.any_sender(), self.queue()),
            41..45 => (self.any_sender(), self.operation()),
            _ => {
                let op = self.data.next(known);
                let who = if self.chance(25) { ROOT } else { self.any_sender() };
                (who, Step::Data(comparable(op, known, accounts)))
            }
        }
    }

    fn any_sender(&mut self) -> Who {
        match self.rng.random_range(0..20) {
            0 => Who::Nobody,
            1 => Who::False(self.pick(&BOGUS_TOKENS)),
            2 => Who::Earlier(self.rng.random_range(1..SESSIONS)),
            _ => Who::Session(self.rng.random_range(1..SESSIONS)),
        }
    }

    /// Logs in, usually with the right password, and rarely as `root`, which has its own session.
    fn log_in(&mut self, accounts: &Accounts) -> Step {
        let session = self.rng.random_range(1..SESSIONS);
        let mut able: Vec<(&String, &String)> = accounts.passwords.iter().filter_map(|(name, word)| Some((name, word.as_ref()?))).collect();
        if self.chance(90) {
            able.retain(|(name, _)| *name != "root");
        }
        let (name, password) = match able.choose(&mut self.rng) {
            Some((name, password)) if self.rng.random_range(0..100) < 85 => ((*name).clone(), (*password).clone()),
            _ => (self.user(), self.pick(&["one", "", ROOT_PASSWORD, HASHED.0]).to_owned()),
        };
        Step::LogIn(session, AuthenticateRequest { name, password })
    }

    fn user(&mut self) -> String {
        if self.chance(3) { self.pick(&["", "nobody", "r\u{f6}\u{df}"]) } else { self.pick(&USERS) }.to_owned()
    }

    fn role(&mut self) -> String {
        if self.chance(3) { self.pick(&["", "none"]) } else { self.pick(&ROLES) }.to_owned()
    }

    /// A key and a range end: a key, a prefix, a range that may be empty, everything from a key on, or everything.
    fn range(&mut self) -> (Bytes, Bytes) {
        let key = match self.rng.random_range(0..20) {
            0 => Bytes::new(),
            1..4 => Bytes::from_static(self.pick(&QUEUES).as_bytes()),
            _ => Bytes::from_static(self.pick(&KEYS)),
        };
        let end = match self.rng.random_range(0..10) {
            0..3 => Bytes::new(),
            3..6 => prefix_end(&key),
            6 => Bytes::from_static(b"\0"),
            7 => return (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => Bytes::from_static(self.pick(&KEYS)),
        };
        (key, end)
    }

    /// A change to users, roles or permissions. While authentication is disabled, the steps that enable it are more likely.
    fn change(&mut self, accounts: &Accounts) -> Step {
        if !accounts.is_enabled && self.chance(15) {
            return match self.rng.random_range(0..4) {
                0 => Step::UserAdd(root()),
                1 => Step::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
                _ => Step::Enable,
            };
        }
        match self.rng.random_range(0..100) {
            0..3 => Step::Enable,
            3..6 => Step::Disable,
            6..18 => Step::UserAdd(self.user_add()),
            18..23 => Step::UserDelete(AuthUserDeleteRequest { name: self.user() }),
            23..30 => self.change_password(),
            30..50 => Step::GrantRole(AuthUserGrantRoleRequest { user: self.user(), role: self.role() }),
            50..56 => Step::RevokeRole(AuthUserRevokeRoleRequest { name: self.user(), role: self.role() }),
            56..66 => Step::RoleAdd(AuthRoleAddRequest { name: self.role() }),
            66..69 => Step::RoleDelete(AuthRoleDeleteRequest { role: self.role() }),
            69..92 => {
                let (key, range_end) = self.range();
                let perm = Permission { perm_type: self.pick(&[0, 0, 1, 2, 2, 2]), key, range_end };
                let perm = if self.chance(2) { None } else { Some(perm) };
                Step::GrantPermission(AuthRoleGrantPermissionRequest { name: self.role(), perm })
            }
            _ => {
                let (key, range_end) = self.range();
                Step::RevokePermission(AuthRoleRevokePermissionRequest { role: self.role(), key, range_end })
            }
        }
    }

    fn user_add(&mut self) -> AuthUserAddRequest {
        let name = self.user();
        if name == "root" {
            return root();
        }
        let options = self.pick(&[None, Some(false), Some(false), Some(true)]).map(|no_password| UserAddOptions { no_password });
        let password = self.pick(&PASSWORDS).to_owned();
        let password = if self.chance(3) { password.repeat(30) } else { password };
        let hashed_password = if self.chance(10) { HASHED.1.to_owned() } else { String::new() };
        AuthUserAddRequest { name, password, options, hashed_password }
    }

    fn change_password(&mut self) -> Step {
        let name = Some(self.user()).filter(|name| name != "root").unwrap_or_else(|| "anna".into());
        let (password, hashed_password) = match self.rng.random_range(0..10) {
            0 => ("", HASHED.1),
            1 => ("", "no base64!"),
            2 => ("", ""),
            _ => (self.pick(&PASSWORDS), ""),
        };
        Step::ChangePassword(AuthUserChangePasswordRequest { name, password: password.into(), hashed_password: hashed_password.into() })
    }

    fn query(&mut self) -> Step {
        match self.rng.random_range(0..10) {
            0..2 => Step::Status,
            2..5 => Step::UserGet(AuthUserGetRequest { name: self.user() }),
            5..8 => Step::RoleGet(AuthRoleGetRequest { role: self.role() }),
            8 => Step::UserList,
            _ => Step::RoleList,
        }
    }

    fn queue(&mut self) -> Step {
        let lease = self.pick(&LEASES);
        if self.chance(50) { Step::Lock(QUEUES[0], lease) } else { Step::Elect(QUEUES[1], lease) }
    }

    fn operation(&mut self) -> Step {
        match self.rng.random_range(0..14) {
            0 => Step::MemberAddBadUrl,
            1 => Step::MemberAdd,
            2 => Step::MemberRemove,
            3 => Step::MemberUpdate,
            4 => Step::MemberPromote,
            5 | 6 => Step::MemberStatus,
            7 => Step::ActivateAlarm,
            8 => Step::DeactivateAlarm,
            9 => Step::Hash,
            10 => Step::Defragment,
            11 => Step::MoveLeader,
            12 => Step::Downgrade,
            _ => Step::Snapshot,
        }
    }
}

/// The request that adds `root`.
pub fn root() -> AuthUserAddRequest {
    AuthUserAddRequest { name: "root".into(), password: ROOT_PASSWORD.into(), ..Default::default() }
}

/// Turns an inverted range into an empty range that ends at its key. Both select nothing, but whether etcd permits an inverted range
/// depends on the shape of its permission tree.
fn normalize_range(key: &Bytes, range_end: &mut Bytes) {
    if !range_end.is_empty() && range_end.as_ref() != b"\0" && *range_end < *key {
        *range_end = key.clone();
    }
}

fn normalize_compares(txn: &mut TxnRequest) {
    txn.compare.iter_mut().for_each(|compare| normalize_range(&compare.key, &mut compare.range_end));
}

/// Normalizes ranges, and clears the watch options that do not involve permissions; `differential.rs` covers those options.
fn comparable(op: Op, known: &Known, accounts: &Accounts) -> Op {
    match op {
        Op::Range(mut range) => {
            normalize_range(&range.key, &mut range.range_end);
            Op::Range(range)
        }
        Op::Delete(mut delete) => {
            normalize_range(&delete.key, &mut delete.range_end);
            Op::Delete(delete)
        }
        Op::Txn(mut txn) => {
            normalize_compares(&mut txn);
            each_op(&mut txn, &mut |op| match op {
                Request::RequestRange(range) => normalize_range(&range.key, &mut range.range_end),
                Request::RequestDeleteRange(delete) => normalize_range(&delete.key, &mut delete.range_end),
                Request::RequestTxn(nested) => normalize_compares(nested),
                Request::RequestPut(_) => {}
            });
            Op::Txn(txn)
        }
        Op::Watch(stream, mut watch) => {
            (watch.prev_kv, watch.fragment, watch.progress_notify) = (false, false, false);
            normalize_range(&watch.key, &mut watch.range_end);
            if watch.start_revision > known.revision || (0..=known.compacted).contains(&watch.start_revision) {
                watch.start_revision = 0;
            }
            if accounts.is_old && watch.range_end.as_ref() == b"\0" {
                // 3.5.30 lets a user who may read the first key watch all keys after it.
                watch.range_end = prefix_end(&watch.key);
                if watch.range_end.as_ref() == b"\0" {
                    watch.range_end = Bytes::new();
                }
            }
            Op::Watch(stream, watch)
        }
        Op::Reopen(stream) => Op::Reopen(stream % STREAMS),
        other => other,
    }
}
