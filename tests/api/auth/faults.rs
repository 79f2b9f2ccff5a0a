//! Repeatedly kills members of a three-member cluster while several users send requests to all of them.
//!
//! - Each user writes its own keys. Acknowledged writes must never be lost.
//! - Each user tries to access the other users' keys with every kind of request. No such request may be served.
//! - `root` revokes and re-grants the permission for some shared keys, one user at a time. Once acknowledged, the change must be in effect
//!   on every member, even across restarts; see `windows.rs`.
//!
//! Clients use gRPC and JSON. `QUORATE_AUTH_TLS=1` gives the members self-signed certificates (`--auto-tls`).
//!
//! ```text
//! QUORATE_AUTH_TLS=1 QUORATE_AUTH_SECONDS=600 cargo full --test api auth::faults::members_are_killed -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::prelude::*;
use harness::pb::*;
use harness::ports::url;
use harness::users::{ROOT_PASSWORD, User, changed, enable, settled};
use harness::{Cluster, Kind, TIMEOUT, TlsClient, eventually, http1, lock, setting};
use quorate::ApplyError;
use quorate::proto::authpb::permission::Type;
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::net::TcpStream;
use tokio::task::{LocalSet, spawn_local};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::auth::watches::UserStream;
use crate::auth::windows::{Call, Outcome, Window, check_calls};
use crate::auth::{CHEAP, range_head};

const USERS: usize = 4;

/// Request timeout. It is longer than the server's, so that a change with an unknown outcome is no longer in flight when the next one is
/// sent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause after an error.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Number of responses for the shared keys that a user must get before its permission changes again.
const MIN_RESPONSES: u64 = 3;

/// Minimum number of permission changes, of denied requests, and of acknowledged writes in one run.
const MIN_OPERATIONS: usize = 3 * USERS;

fn name(user: usize) -> String {
    format!("user-{user}")
}

/// The role that gives a user access to the shared keys.
fn guest(user: usize) -> String {
    format!("guest-{user}")
}

/// A member's client port.
struct ClientPort {
    channel: Channel,
    port: u16,
    tls: Option<TlsClient>,
}

impl ClientPort {
    fn new(port: u16, has_tls: bool) -> ClientPort {
        let tls = has_tls.then(|| TlsClient::trusting(([127, 0, 0, 1], port).into()));
        let plain = || Endpoint::from_shared(url(port)).unwrap().connect_timeout(REQUEST_TIMEOUT).connect_lazy();
        ClientPort { channel: tls.as_ref().map_or_else(plain, TlsClient::channel), port, tls }
    }

    /// Reads a key through the JSON gateway.
    async fn read(&self, user: &User, key: &str) -> Result<(), Status> {
        let (head, body) = (range_head(user.token.text()), format!(r#"{{"key":"{}"}}"#, base64(key.as_bytes())));
        let exchange = async || match &self.tls {
            Some(tls) => http1::exchange(tls.connect("http/1.1").await?, &head, &body).await,
            None => http1::exchange(TcpStream::connect(("127.0.0.1", self.port)).await?, &head, &body).await,
        };
        let http1::Response { status, body, .. } = exchange().await.map_err(|err| Status::unavailable(err.to_string()))?;
        match status == 200 {
            true => Ok(()),
            false if body.contains("etcdserver: permission denied") => Err(Status::permission_denied(body)),
            false if body.contains("etcdserver: invalid auth token") => Err(Status::unauthenticated("etcdserver: invalid auth token")),
            false => Err(Status::unavailable(format!("{status} {body}"))),
        }
    }
}

fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// State shared by all tasks, including their results.
struct Record {
    began: Instant,
    endpoints: [ClientPort; 3],
    is_over: AtomicBool,
    /// The sequence numbers of acknowledged writes, by user.
    written: [Mutex<Vec<u64>>; USERS],
    /// How many requests for shared keys were answered, by user.
    answers: [AtomicU64; USERS],
    calls: Mutex<Vec<Call>>,
    windows: Mutex<Vec<Window>>,
    /// The number of refused requests for other users' keys.
    denials: AtomicU64,
    violations: Mutex<Vec<String>>,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl Record {
    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// The number of acknowledged writes.
    fn count(&self) -> usize {
        self.written.iter().map(|written| lock(written).len()).sum()
    }

    fn add_violation(&self, text: String) {
        lock(&self.violations).push(text);
    }

    /// Classifies a response as served or denied. Other errors are counted, and yield `None`.
    fn outcome<T>(&self, answer: &Result<T, Status>) -> Option<Outcome> {
        match answer {
            Ok(_) => Some(Outcome::Served),
            Err(status) if status.code() == Code::PermissionDenied => Some(Outcome::Denied),
            Err(status) => {
                *lock(&self.errors).entry(format!("{:?}: {}", status.code(), status.message())).or_default() += 1;
                None
            }
        }
    }
}

/// A user's session at each member. A member loses its sessions when it is killed.
struct Sessions {
    name: String,
    password: String,
    users: [Option<User>; 3],
}

impl Sessions {
    fn new(name: &str, password: &str) -> Sessions {
        Sessions { name: name.into(), password: password.into(), users: Default::default() }
    }

    /// Sends a request to a member, logging in first if necessary.
    async fn send<T>(&mut self, record: &Record, at: usize, request: impl AsyncFnOnce(User) -> Result<T, Status>) -> Result<T, Status> {
        let late = |_| Status::deadline_exceeded("request timed out");
        if self.users[at].is_none() {
            let login = User::log_in(&record.endpoints[at].channel, &self.name, &self.password);
            self.users[at] = Some(tokio::time::timeout(REQUEST_TIMEOUT, login).await.map_err(late)??);
        }
        let user = self.users[at].clone().expect("a login");
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, request(user)).await.unwrap_or_else(|late_by| Err(late(late_by)));
        if answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated) {
            self.users[at] = None;
        }
        answer
    }

    /// Retries a request on each member in turn until it succeeds, or fails with the error `done`. That error means that the request was
    /// already applied.
    async fn retry(&mut self, record: &Record, done: Option<&str>, request: impl AsyncFn(User) -> Result<(), Status>) {
        let began = Instant::now();
        for at in (0..3).cycle() {
            match self.send(record, at, async |user| request(user).await).await {
                Ok(()) => return,
                // An earlier attempt was applied, but its response was lost.
                Err(status) if Some(status.message()) == done => return,
                Err(status) => assert!(began.elapsed() < TIMEOUT, "{}: {status:?}", self.name),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Accesses a key with the kind of request that `way` selects. The first [`SHARED_WAYS`] kinds are linearizable, so permission changes
/// apply to them immediately.
async fn touch(endpoint: &ClientPort, user: &User, key: &str, way: usize) -> Result<(), Status> {
    let (mut kv, range, put) = (user.kv(), RangeRequest::key(key), PutRequest::new(key, "touched"));
    match way {
        0 => endpoint.read(user, key).await,
        1 => kv.range(range).await.map(drop),
        2 => kv.put(put).await.map(drop),
        3 => kv.delete_range(DeleteRangeRequest::key(key).with_prev_kv(true)).await.map(drop),
        4 => kv.txn(TxnRequest::new().when(Compare { key: range.key, ..Default::default() })).await.map(drop),
        5 => kv.txn(TxnRequest::new().then(range)).await.map(drop),
        6 => kv.txn(TxnRequest::new().then(TxnRequest::new().otherwise(put))).await.map(drop),
        7 => kv.range(range.with_serializable(true)).await.map(drop),
        8 => kv.range(RangeRequest::range(key, "\0")).await.map(drop),
        _ => match UserStream::open(user).create(WatchCreateRequest::key(key)).await {
            Some(created) if created.cancel_reason.ends_with("etcdserver: permission denied") => {
                Err(Status::permission_denied(created.cancel_reason))
            }
            Some(created) if created.canceled => Err(Status::unknown(created.cancel_reason)),
            Some(_) => Ok(()),
            None => Err(Status::unavailable("the stream was closed")),
        },
    }
}

const SHARED_WAYS: usize = 7;
const WAYS: usize = 10;

async fn work(record: Arc<Record>, user: usize, mut rng: StdRng) {
    let mut sessions = Sessions::new(&name(user), &name(user));
    let own = |number: u64| format!("{}/{number:08}", name(user));
    let mut next = 0;
    while !record.is_over.load(SeqCst) {
        let at = rng.random_range(0..3);
        let outcome = match rng.random_range(0..10) {
            0..3 => {
                next += 1;
                let answer = sessions.send(&record, at, async |it| it.put(&own(next), &next.to_string()).await).await;
                let outcome = record.outcome(&answer);
                if outcome == Some(Outcome::Served) {
                    lock(&record.written[user]).push(next);
                }
                if outcome == Some(Outcome::Denied) {
                    record.add_violation(format!("{} may not write {}", name(user), own(next)));
                }
                outcome
            }
            3..5 => {
                let Some(number) = lock(&record.written[user]).choose(&mut rng).copied() else { continue };
                let answer = sessions.send(&record, at, async |it| it.get(&own(number)).await).await;
                if answer.as_ref().is_ok_and(|found| found.as_deref() != Some(&*number.to_string())) {
                    record.add_violation(format!("{} was written, and member {at} has {answer:?}", own(number)));
                }
                let outcome = record.outcome(&answer);
                if outcome == Some(Outcome::Denied) {
                    record.add_violation(format!("{} may not read {}", name(user), own(number)));
                }
                outcome
            }
            5..8 => {
                let way = rng.random_range(0..SHARED_WAYS);
                // Exclude the login from the request's interval.
                let mut sent = record.now();
                let request = async |it: User| {
                    sent = record.now();
                    touch(&record.endpoints[at], &it, "shared/a", way).await
                };
                let outcome = record.outcome(&sessions.send(&record, at, request).await);
                if let Some(outcome) = outcome {
                    let (answered, what) = (record.now(), format!("way {way} at member {at}"));
                    lock(&record.calls).push(Call { user, sent, answered, outcome, what });
                    record.answers[user].fetch_add(1, SeqCst);
                }
                outcome
            }
            _ => {
                let (way, other) = (rng.random_range(0..WAYS), (user + rng.random_range(1..USERS)) % USERS);
                let key = format!("{}/{:08}", name(other), 1);
                let outcome =
                    record.outcome(&sessions.send(&record, at, async |it| touch(&record.endpoints[at], &it, &key, way).await).await);
                match outcome {
                    Some(Outcome::Served) => record.add_violation(format!("member {at} served {} {key}, way {way}", name(user))),
                    Some(Outcome::Denied) => drop(record.denials.fetch_add(1, SeqCst)),
                    None => {}
                }
                outcome
            }
        };
        if outcome.is_none() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Revokes and re-grants the permission for the shared keys, one user at a time. Returns which users are permitted at the end.
async fn toggle_permissions(record: Arc<Record>, mut rng: StdRng) -> [bool; USERS] {
    let mut root = Sessions::new("root", ROOT_PASSWORD);
    let mut is_permitted = [true; USERS];
    // When each user's last permission change was acknowledged, and whether it revoked the role rather than the role's permission.
    let mut since = [record.now(); USERS];
    let mut by_role = [false; USERS];
    while !record.is_over.load(SeqCst) {
        let user = rng.random_range(0..USERS);
        let (began, enough) = (Instant::now(), record.answers[user].load(SeqCst) + MIN_RESPONSES);
        while record.answers[user].load(SeqCst) < enough && !record.is_over.load(SeqCst) {
            assert!(began.elapsed() < TIMEOUT, "{} got no responses", name(user));
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let window = Window { user, from: since[user], to: record.now(), is_permitted: is_permitted[user] };
        lock(&record.windows).push(window);
        if is_permitted[user] {
            by_role[user] = rng.random();
        }
        let (start, end) = ("shared/", "shared0");
        match (is_permitted[user], by_role[user]) {
            (true, true) => {
                let revoke = AuthUserRevokeRoleRequest { name: name(user), role: guest(user) };
                let send = async |it: User| it.auth().user_revoke_role(revoke.clone()).await.map(drop);
                root.retry(&record, Some("etcdserver: role is not granted to the user"), send).await;
            }
            (false, true) => root.retry(&record, None, async |it| it.give(&name(user), &guest(user)).await).await,
            (true, false) => {
                let done = Some("etcdserver: permission is not granted to the role");
                root.retry(&record, done, async |it| it.forbid(&guest(user), start, end).await).await;
            }
            (false, false) => root.retry(&record, None, async |it| it.permit(&guest(user), Type::Readwrite, start, end).await).await,
        }
        (is_permitted[user], since[user]) = (!is_permitted[user], record.now());
    }
    is_permitted
}

/// Waits until a member serves `root`.
async fn wait_until_serving(record: &Record, at: usize) {
    let mut root = Sessions::new("root", ROOT_PASSWORD);
    let write = async || root.send(record, at, async |it| it.put("root/a", "1").await).await;
    eventually(&format!("member {at} serves root"), TIMEOUT, write).await;
}

async fn add_users(channel: &Channel) {
    let nobody = User::nobody(channel);
    changed(ApplyError::UserAlreadyExist, async || nobody.add_user("root", ROOT_PASSWORD).await).await.unwrap();
    enable(&nobody).await;
    let root = settled(async || User::log_in(channel, "root", ROOT_PASSWORD).await).await.unwrap();
    for user in 0..USERS {
        let (own, guest) = (name(user), guest(user));
        changed(ApplyError::UserAlreadyExist, async || root.add_user(&own, &own).await).await.unwrap();
        for (role, prefix) in [(&own, own.as_str()), (&guest, "shared")] {
            let (start, end) = (format!("{prefix}/"), format!("{prefix}0"));
            changed(ApplyError::RoleAlreadyExist, async || root.add_role(role).await).await.unwrap();
            settled(async || root.permit(role, Type::Readwrite, &start, &end).await).await.unwrap();
            settled(async || root.give(&own, role).await).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn members_are_killed_and_permissions_hold() {
    LocalSet::new().run_until(run()).await;
}

async fn run() {
    let seed = setting("QUORATE_AUTH_SEED").unwrap_or(rand::rng().random_range(0..1_000_000));
    let seconds = setting("QUORATE_AUTH_SECONDS").unwrap_or(10);
    println!("QUORATE_AUTH_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut trio = Cluster::builder(Kind::subject().program()).flag(CHEAP).build();
    let has_tls = setting("QUORATE_AUTH_TLS").unwrap_or(0) == 1;
    let ports = [0, 1, 2].map(|at| trio[at].client_port);
    if has_tls {
        for member in trio.iter_mut() {
            member.tls_port = member.client_port;
            member.add_flag("--auto-tls");
            ["listen", "advertise"].into_iter().for_each(|flag| member.add_flag(format!("--{flag}-client-urls={}", member.tls_url())));
        }
    }
    trio.iter_mut().for_each(harness::Member::spawn);
    let endpoints = ports.map(|port| ClientPort::new(port, has_tls));
    // Users can be created once all members report that they support authentication.
    for endpoint in &endpoints {
        settled(async || User::nobody(&endpoint.channel).get("a").await).await.unwrap();
    }
    add_users(&endpoints[0].channel).await;
    let record = Arc::new(Record {
        began: Instant::now(),
        endpoints,
        is_over: AtomicBool::new(false),
        written: Default::default(),
        answers: Default::default(),
        calls: Mutex::default(),
        windows: Mutex::default(),
        denials: AtomicU64::new(0),
        violations: Mutex::default(),
        errors: Mutex::default(),
    });
    for at in 0..3 {
        wait_until_serving(&record, at).await;
    }
    let users: Vec<_> = (0..USERS).map(|user| spawn_local(work(record.clone(), user, StdRng::from_rng(&mut rng)))).collect();
    let root = spawn_local(toggle_permissions(record.clone(), StdRng::from_rng(&mut rng)));

    let mut kills = 0;
    while record.began.elapsed() < Duration::from_secs(seconds) || kills == 0 {
        tokio::time::sleep(Duration::from_millis(rng.random_range(200..1500))).await;
        let mut which = [0, 1, 2];
        which.shuffle(&mut rng);
        // Usually kill one member. Sometimes kill two, which loses the quorum, or all three.
        let count = *[1, 1, 1, 2, 3].choose(&mut rng).unwrap();
        which[..count].iter().for_each(|at| trio[*at].kill());
        kills += count;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1000))).await;
        which[..count].iter().for_each(|at| trio[*at].spawn());
        for at in 0..3 {
            wait_until_serving(&record, at).await;
        }
        assert!(!users.iter().any(|user| user.is_finished()), "a user's client has failed");
        assert!(!root.is_finished(), "root's client has failed");
        println!("{:.1?}: killed {count}, all members are serving again; {} writes", record.began.elapsed(), record.count());
    }
    let are_enough = async || {
        let counts = [lock(&record.windows).len(), record.denials.load(SeqCst) as usize, record.count()];
        if counts.iter().all(|count| *count >= MIN_OPERATIONS) { Ok(()) } else { Err(format!("{counts:?}")) }
    };
    eventually("enough changes, denied requests and writes", TIMEOUT, are_enough).await;
    record.is_over.store(true, SeqCst);
    for user in users {
        user.await.unwrap();
    }
    let is_permitted = root.await.unwrap();
    check_state(&record, is_permitted).await;

    let verdict = check_calls(&lock(&record.calls), &lock(&record.windows));
    let (denials, changes) = (record.denials.load(SeqCst), lock(&record.windows).len());
    println!(
        "{kills} kills; {} acknowledged writes, none lost; {denials} requests for other users' keys refused; {changes} permission \
         changes, {} requests refused after a change, {} served; {} violations; seed {seed}; errors: {:#?}",
        record.count(),
        verdict.refused,
        verdict.served,
        verdict.violations.len() + lock(&record.violations).len(),
        lock(&record.errors)
    );
    let violations: Vec<String> = lock(&record.violations).iter().chain(&verdict.violations).take(5).cloned().collect();
    assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    assert!(verdict.refused > 0, "no refused request was checked");
    assert!(verdict.served > 0, "no served request was checked");
}

/// Checks that each member has all acknowledged writes and the final permissions, and that the members agree.
async fn check_state(record: &Record, is_permitted: [bool; USERS]) {
    let mut states = Vec::new();
    for (at, endpoint) in record.endpoints.iter().enumerate() {
        let channel = &endpoint.channel;
        let root = settled(async || User::log_in(channel, "root", ROOT_PASSWORD).await).await.unwrap();
        for (user, may) in is_permitted.into_iter().enumerate() {
            let all = RangeRequest::prefix(format!("{}/", name(user)));
            let found = settled(async || root.kv().range(all.clone()).await).await.unwrap().into_inner().kvs;
            let found: BTreeMap<_, _> = found.iter().map(kv).map(|kv| (kv.key, kv.value)).collect();
            for number in lock(&record.written[user]).iter() {
                let key = format!("{}/{number:08}", name(user));
                let value = found.get(key.as_bytes()).map(|value| &value[..]);
                assert_eq!(value, Some(number.to_string().as_bytes()), "{key} at member {at}");
            }
            let guest = settled(async || User::log_in(channel, &name(user), &name(user)).await).await.unwrap();
            for way in 0..SHARED_WAYS {
                let answer = settled(async || touch(endpoint, &guest, "shared/a", way).await).await;
                assert_eq!(answer.is_ok(), may, "{} at member {at}, way {way}: {answer:?}", name(user));
            }
        }
        let status = settled(async || root.auth().auth_status(AuthStatusRequest {}).await).await.unwrap().into_inner();
        let users = settled(async || root.auth().user_list(AuthUserListRequest {}).await).await.unwrap().into_inner().users;
        let roles = settled(async || root.auth().role_list(AuthRoleListRequest {}).await).await.unwrap().into_inner().roles;
        states.push((status.enabled, status.auth_revision, users, roles));
    }
    assert!(states.iter().all(|state| *state == states[0] && state.0), "{states:?}");
}

#[test]
fn base64_is_padded() {
    assert_eq!(["", "a", "ab", "abc", "abcd"].map(|text| base64(text.as_bytes())), ["", "YQ==", "YWI=", "YWJj", "YWJjZA=="]);
}
