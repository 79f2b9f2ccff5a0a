use std::time::Duration;

use super::*;
use crate::proto::authpb::UserAddOptions;
use crate::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserDeleteRequest, Compare, RangeRequest,
};
use crate::state::lease::LessorOptions;

fn add_user(name: &str) -> Change {
    Change::UserAdd(AuthUserAddRequest { name: name.into(), hashed_password: "hash".into(), ..Default::default() })
}

fn add_role(name: &str) -> Change {
    Change::RoleAdd(AuthRoleAddRequest { name: name.into() })
}

fn grant(user: &str, role: &str) -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn revoke(name: &str, role: &str) -> Change {
    Change::UserRevokeRole(AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn delete_user(name: &str) -> Change {
    Change::UserDelete(AuthUserDeleteRequest { name: name.into() })
}

fn delete_role(role: &str) -> Change {
    Change::RoleDelete(AuthRoleDeleteRequest { role: role.into() })
}

fn permit(role: &str, access: PermissionType, key: &'static str, range_end: &'static str) -> Change {
    let perm = Some(Permission { perm_type: access as i32, key: key.into(), range_end: range_end.into() });
    Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

const ENABLE: Change = Change::Enable(AuthEnableRequest {});
const DISABLE: Change = Change::Disable(AuthDisableRequest {});

/// Applies changes that must all succeed.
fn changed(store: &mut AuthStore, changes: &[Change]) {
    for change in changes {
        store.change(change).unwrap_or_else(|refused| panic!("{change:?}: {refused}"));
    }
}

/// A store with authentication enabled and the users root and alice. Alice may read `a` to `c` and write `b`.
fn enabled() -> AuthStore {
    let mut store = AuthStore::default();
    let reader = [permit("ops", PermissionType::Read, "a", "d"), permit("ops", PermissionType::Readwrite, "b", "")];
    changed(&mut store, &[add_user("root"), grant("root", "root"), add_user("alice"), add_role("ops"), grant("alice", "ops")]);
    changed(&mut store, &reader);
    changed(&mut store, &[ENABLE]);
    store
}

fn leases(keys: &[&'static str]) -> Lessor {
    let mut lessor = Lessor::new(LessorOptions::default());
    lessor.grant(7, 100, Duration::ZERO).unwrap();
    keys.iter().for_each(|key| lessor.attach(7, Bytes::from_static(key.as_bytes())).unwrap());
    lessor
}

#[test]
fn root_user_is_required_and_protected() {
    let mut store = AuthStore::default();
    assert_eq!(store.revision(), 1);
    assert_eq!(store.change(&ENABLE), Err(ApplyError::RootUserNotExist));
    changed(&mut store, &[add_user("root")]);
    assert_eq!(store.change(&ENABLE), Err(ApplyError::RootRoleNotExist));
    changed(&mut store, &[grant("root", "root"), ENABLE, ENABLE]);
    assert_eq!((store.revision(), store.is_enabled()), (3, true));
    for change in [delete_user("root"), revoke("root", "root"), delete_role("root")] {
        assert_eq!(store.change(&change), Err(ApplyError::InvalidAuthMgmt));
    }
    changed(&mut store, &[DISABLE, DISABLE]);
    assert_eq!((store.revision(), store.is_enabled()), (4, false));
    changed(&mut store, &[delete_user("root")]);
}

#[test]
fn errors_match_etcd_and_change_nothing() {
    let mut store = enabled();
    let before: Vec<_> = store.metas().collect();
    for (change, refusal) in [
        (add_user(""), ApplyError::UserEmpty),
        (add_user("alice"), ApplyError::UserAlreadyExist),
        (delete_user("bob"), ApplyError::UserNotFound),
        (grant("bob", "ops"), ApplyError::UserNotFound),
        (grant("alice", "dev"), ApplyError::RoleNotFound),
        (revoke("alice", "dev"), ApplyError::RoleNotGranted),
        (add_role(""), ApplyError::RoleEmpty),
        (add_role("ops"), ApplyError::RoleAlreadyExist),
        (delete_role("dev"), ApplyError::RoleNotFound),
        (permit("dev", PermissionType::Read, "a", ""), ApplyError::RoleNotFound),
        (permit("ops", PermissionType::Read, "b", "a"), ApplyError::InvalidAuthMgmt),
        (permit("ops", PermissionType::Read, "", "\0"), ApplyError::InvalidAuthMgmt),
        (Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: "ops".into(), perm: None }), ApplyError::PermissionNotGiven),
        (
            Change::RoleRevokePermission(AuthRoleRevokePermissionRequest { role: "ops".into(), key: "a".into(), range_end: "".into() }),
            ApplyError::PermissionNotGranted,
        ),
        (Change::UserChangePassword(AuthUserChangePasswordRequest { name: "bob".into(), ..Default::default() }), ApplyError::UserNotFound),
    ] {
        assert_eq!(store.change(&change), Err(refusal), "{change:?}");
    }
    assert_eq!(store.change(&grant("alice", "ops")), Ok(Vec::new()), "granted already");
    assert_eq!(store.metas().collect::<Vec<_>>(), before);
}

#[test]
fn keys_are_read_and_written_as_granted() {
    let store = enabled();
    let alice = Caller::user("alice", store.revision());
    assert_eq!(store.check_range(&alice, b"a", b"d"), Ok(()));
    assert_eq!(store.check_range(&alice, b"a", b"\0"), Err(ApplyError::PermissionDenied));
    let put = |key: &'static str, lease, prev_kv| PutRequest { key: key.into(), lease, prev_kv, ..Default::default() };
    let none = leases(&[]);
    let of_b = leases(&["b"]);
    let of_c = leases(&["b", "c"]);
    for (request, leases, outcome) in [
        (put("b", 0, true), &none, Ok(())),
        (put("a", 0, false), &none, Err(ApplyError::PermissionDenied)),
        (put("b", 7, false), &none, Ok(())),
        (put("b", 7, false), &of_b, Ok(())),
        (put("b", 7, false), &of_c, Err(ApplyError::PermissionDenied)),
    ] {
        assert_eq!(store.check_put(&alice, &request, leases), outcome, "{request:?}");
        assert_eq!(store.check_put(&Caller::host(), &request, leases), Ok(()));
        assert_eq!(store.check_put(&Caller::user("root", store.revision()), &request, leases), Ok(()));
        assert_eq!(store.check_put(&Caller::default(), &request, leases), Err(ApplyError::UserEmpty));
        let old = Caller::user("alice", store.revision() - 1);
        assert_eq!(store.check_put(&old, &request, leases), Err(ApplyError::AuthOldRevision));
    }
    let current = [alice.clone(), Caller::host(), Caller::user("alice", store.revision() - 1), Caller::invalid()]
        .map(|caller| store.check_current(&caller));
    assert_eq!(current, [Ok(()), Ok(()), Err(ApplyError::AuthOldRevision), Err(ApplyError::InvalidAuthToken)]);
    assert_eq!(store.check_lease_read(&alice, 7, &of_c), Ok(()));
    assert_eq!(store.check_lease_write(&alice, 7, &of_c), Err(ApplyError::PermissionDenied));
    assert_eq!(store.check_lease_write(&alice, 8, &of_c), Ok(()), "there is no such lease");
}

#[test]
fn txn_needs_permission_for_every_operation() {
    let store = enabled();
    let alice = Caller::user("alice", store.revision());
    let check = |request: &TxnRequest| store.check_txn(&alice, request, &leases(&[]));
    let op = |request| RequestOp { request: Some(request) };
    let get = |key: &'static str| op(Request::RequestRange(RangeRequest { key: key.into(), ..Default::default() }));
    let compare = |key: &'static str| Compare { key: key.into(), ..Default::default() };
    let txn = |compare, success, failure| TxnRequest { compare, success, failure };
    assert_eq!(check(&txn(vec![compare("a")], vec![get("b")], vec![get("c")])), Ok(()));
    let nested = |inner| txn(vec![], vec![], vec![op(Request::RequestTxn(inner))]);
    for denied in [
        txn(vec![compare("e")], vec![], vec![]),
        txn(vec![], vec![get("e")], vec![]),
        txn(vec![], vec![], vec![get("e")]),
        txn(vec![], vec![op(Request::RequestDeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() }))], vec![]),
    ] {
        assert_eq!(check(&denied), Err(ApplyError::PermissionDenied), "{denied:?}");
        assert_eq!(check(&nested(denied)), Err(ApplyError::PermissionDenied));
    }
}

#[test]
fn administration_needs_the_role_root() {
    let store = enabled();
    let of = |name: &str| Caller::user(name, store.revision());
    assert_eq!(store.check_admin(&of("root")), Ok(()));
    assert_eq!(store.check_admin(&of("alice")), Err(ApplyError::PermissionDenied));
    assert_eq!(store.check_admin(&of("bob")), Err(ApplyError::UserNotFound));
    assert_eq!(store.check_admin(&Caller::default()), Err(ApplyError::UserEmpty));
    assert_eq!(store.check_user_get(&of("alice"), "alice"), Ok(()));
    assert_eq!(store.check_user_get(&of("alice"), "root"), Err(ApplyError::PermissionDenied));
    assert_eq!(store.check_role_get(&of("alice"), "ops"), Ok(()));
    assert_eq!(store.check_role_get(&of("alice"), "root"), Err(ApplyError::PermissionDenied));
    assert_eq!((store.check_known(&of("alice")), store.check_known(&Caller::default())), (Ok(()), Err(ApplyError::UserEmpty)));
}

#[test]
fn stored_form_round_trips() {
    let mut store = enabled();
    let options = Some(UserAddOptions { no_password: true });
    changed(&mut store, &[Change::UserAdd(AuthUserAddRequest { name: "cert".into(), options, ..Default::default() })]);
    changed(&mut store, &[add_role("dev"), grant("alice", "dev"), delete_role("dev")]);
    let stored: Vec<_> = store.metas().collect();
    let mut again = AuthStore::default();
    for (name, value) in &stored {
        assert_eq!(again.load(name, value), Ok(true));
    }
    again.loaded();
    assert_eq!(format!("{again:?}"), format!("{store:?}"));
    assert_eq!(again.load(b"lease/12345678", &Bytes::new()), Ok(false));
    assert!(again.load(b"auth/revision", &Bytes::new()).is_err());
    assert_eq!(AuthStore::default().metas().count(), 0);
}

/// Storing the entries that `change` returns yields the same state as `metas`.
#[test]
fn stored_changes_match_full_state() {
    let mut store = AuthStore::default();
    let mut stored: BTreeMap<Vec<u8>, Bytes> = BTreeMap::new();
    for change in [
        add_user("root"),
        grant("root", "root"),
        add_role("ops"),
        permit("ops", PermissionType::Write, "a", ""),
        permit("ops", PermissionType::Read, "a", ""),
        grant("root", "ops"),
        ENABLE,
        delete_role("ops"),
        Change::UserChangePassword(AuthUserChangePasswordRequest {
            name: "root".into(),
            hashed_password: "other".into(),
            ..Default::default()
        }),
        DISABLE,
        delete_user("root"),
    ] {
        for (name, value) in store.change(&change).unwrap() {
            match value {
                Some(value) => stored.insert(name, value),
                None => stored.remove(&name),
            };
        }
        assert_eq!(store.metas().collect::<BTreeMap<_, _>>(), stored, "{change:?}");
    }
}

/// The storage accepts values of up to 8 KiB and names of up to 1 KiB, and panics beyond that.
#[test]
fn large_roles_are_stored_in_parts() {
    use crate::storage::history::{META_BYTES_MAX, META_NAME_BYTES_MAX};
    let mut store = AuthStore::default();
    let mut stored = BTreeMap::new();
    let mut apply = |store: &mut AuthStore, change: &Change| {
        for (name, value) in store.change(change).unwrap() {
            assert!(name.len() <= META_NAME_BYTES_MAX && name.len() + value.as_ref().map_or(0, Bytes::len) <= META_BYTES_MAX);
            match value {
                Some(value) => stored.insert(name, value),
                None => stored.remove(&name),
            };
        }
        assert_eq!(stored, store.metas().collect::<BTreeMap<_, _>>());
        let mut again = AuthStore::default();
        stored.iter().for_each(|(name, value)| assert_eq!(again.load(name, value), Ok(true)));
        assert_eq!((&again.users, &again.roles, again.parts.len()), (&store.users, &store.roles, 0));
    };
    let name = "r".repeat(NAME_BYTES_MAX);
    apply(&mut store, &add_role(&name));
    let key = |number: u8| Bytes::from(vec![number; 5000]);
    for number in 1..5 {
        let perm = Some(Permission { perm_type: PermissionType::Read as i32, key: key(number), range_end: Bytes::new() });
        apply(&mut store, &Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: name.clone(), perm }));
    }
    for number in 1..4 {
        let request = AuthRoleRevokePermissionRequest { role: name.clone(), key: key(number), range_end: Bytes::new() };
        apply(&mut store, &Change::RoleRevokePermission(request));
    }
    apply(&mut store, &delete_role(&name));
    let longer = "r".repeat(NAME_BYTES_MAX + 1);
    assert_eq!(store.change(&add_role(&longer)), Err(ApplyError::RequestTooLarge));
    assert_eq!(store.change(&add_user(&longer)), Err(ApplyError::RequestTooLarge));
}

/// Derived keys are all that a change of a role computes, so their number bounds its work.
#[test]
fn keys_are_derived_for_each_role_and_not_for_each_user() {
    let mut store = enabled();
    changed(&mut store, &[add_role("more")]);
    for name in (0..100).map(|number| format!("user{number}")) {
        changed(&mut store, &[add_user(&name), grant(&name, "ops"), grant(&name, "more")]);
    }
    let may_read = |store: &AuthStore, end: &[u8]| store.check_range(&Caller::user("user7", store.revision()), b"a", end).is_ok();
    assert!(!may_read(&store, b"f"));

    changed(&mut store, &[permit("more", PermissionType::Read, "d", "f")]);
    assert_eq!(store.keys.len(), 2);
    assert!(may_read(&store, b"f"), "a range may span the grants of several roles");
    assert!(!may_read(&store, b"g"));

    changed(&mut store, &[delete_role("more"), add_role("more"), grant("user7", "more")]);
    assert!(!may_read(&store, b"f"));
}

#[test]
fn import_refuses_a_huge_revision_and_unsorted_roles() {
    for (revision, roles, expected) in
        [(u64::MAX / 2 + 1, ["a", "b"], "is too large"), (1, ["b", "a"], "are not sorted"), (1, ["a", "a"], "are not sorted")]
    {
        let user = User { name: "anna".into(), roles: roles.map(Into::into).to_vec(), ..User::default() };
        let refusal = AuthStore::stored(false, revision, vec![user], Vec::new()).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
}
