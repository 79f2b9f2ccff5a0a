//! One of the two members under comparison, with its users' tokens and streams.

use harness::generate::{LONG_TTL, Op, STREAMS};
use harness::pb::*;
use harness::render::{self, outcome};
use harness::users::{ROOT_PASSWORD, Token, User};
use harness::{Kind, Member};
use quorate::proto::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest};
use quorate::proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::transport::Channel;

use crate::auth::print;
use crate::auth::requests::{ROOT, SESSIONS, Step, Who};
use crate::auth::watches::UserStream;
use crate::seeds;

/// An ID that belongs to no member.
const NO_MEMBER: u64 = 99;

struct Issued {
    token: String,
    login: AuthenticateRequest,
}

pub struct Side {
    pub process: Member,
    channel: Channel,
    /// The newest token of each session, and the one before it.
    tokens: [[Option<Issued>; 2]; SESSIONS],
    streams: Vec<UserStream>,
    /// The name of the user whose token has opened each stream.
    stream_users: [Option<String>; STREAMS],
}

impl Side {
    pub async fn start(kind: Kind, flags: &[&str]) -> Side {
        let process = Member::start(kind, flags).await;
        let channel = process.clients().await.channel;
        let mut side = Side { process, channel, tokens: Default::default(), streams: Vec::new(), stream_users: Default::default() };
        side.open_streams();
        side
    }

    fn open_streams(&mut self) {
        self.streams = (0..STREAMS).map(|_| UserStream::open(&self.user(Who::Nobody))).collect();
        self.stream_users = Default::default();
    }

    fn issued(&self, who: Who) -> Option<&Issued> {
        match who {
            Who::Session(at) => self.tokens[at][0].as_ref(),
            Who::Earlier(at) => self.tokens[at][1].as_ref(),
            Who::Nobody | Who::False(_) => None,
        }
    }

    /// Replaces the tokens of these logins by an invalid one.
    pub fn spoil_tokens(&mut self, is_meant: impl Fn(&AuthenticateRequest) -> bool) {
        self.tokens.iter_mut().flatten().flatten().filter(|issued| is_meant(&issued.login)).for_each(|issued| issued.token = "x".into());
    }

    pub fn is_stream_of(&self, stream: usize, user: &str) -> bool {
        self.stream_users[stream].as_deref() == Some(user)
    }

    /// Whether the member has ended a stream for a change of the users.
    pub fn has_lost_access(&self, stream: usize) -> bool {
        matches!(&self.streams[stream].stream.ended, Some(Some(status)) if status.message().contains("may no longer watch"))
    }

    pub fn user(&self, who: Who) -> User {
        let token = if let Who::False(text) = who { Some(text) } else { self.issued(who).map(|issued| &*issued.token) };
        User::new(&self.channel, token.map_or_else(Token::default, Token::new))
    }

    async fn log_in(&mut self, who: Who, session: usize, request: AuthenticateRequest) -> String {
        let answer = self.user(who).auth().authenticate(request.clone()).await;
        if let Ok(answer) = &answer {
            let [newest, earlier] = &mut self.tokens[session];
            *earlier = newest.replace(Issued { token: answer.get_ref().token.clone(), login: request });
        }
        print::authenticate(&answer)
    }

    /// # Panics
    /// When `root` cannot log in.
    pub async fn log_in_root(&mut self) {
        let request = AuthenticateRequest { name: "root".into(), password: ROOT_PASSWORD.into() };
        let printed = self.log_in(Who::Nobody, 0, request).await;
        assert!(printed.starts_with("TOKEN"), "{}: root cannot log in: {printed}", self.process.name);
    }

    /// Restarts the process on its data, dropping all tokens and streams. Authentication must be disabled, because the readiness check
    /// sends requests without a token.
    pub async fn restart(&mut self) {
        self.streams.clear();
        self.tokens = Default::default();
        self.process.restart().await;
        self.channel = self.process.clients().await.channel;
        self.open_streams();
    }

    /// Sends a request and returns its printed outcome.
    pub async fn run(&mut self, who: Who, step: &Step) -> String {
        let user = self.user(who);
        let mut auth = user.auth();
        match step.clone() {
            Step::LogIn(session, r) => self.log_in(who, session, r).await,
            Step::Enable => outcome(auth.auth_enable(AuthEnableRequest {}).await, |a| print::done(&a.header)),
            Step::Disable => outcome(auth.auth_disable(AuthDisableRequest {}).await, |a| print::done(&a.header)),
            Step::Status => print::status(auth.auth_status(AuthStatusRequest {}).await),
            Step::UserAdd(r) => outcome(auth.user_add(r).await, |a| print::done(&a.header)),
            Step::UserGet(r) => print::user_get(auth.user_get(r).await),
            Step::UserList => print::user_list(auth.user_list(AuthUserListRequest {}).await),
            Step::UserDelete(r) => outcome(auth.user_delete(r).await, |a| print::done(&a.header)),
            Step::ChangePassword(r) => outcome(auth.user_change_password(r).await, |a| print::done(&a.header)),
            Step::GrantRole(r) => outcome(auth.user_grant_role(r).await, |a| print::done(&a.header)),
            Step::RevokeRole(r) => outcome(auth.user_revoke_role(r).await, |a| print::done(&a.header)),
            Step::RoleAdd(r) => outcome(auth.role_add(r).await, |a| print::done(&a.header)),
            Step::RoleGet(r) => print::role_get(auth.role_get(r).await),
            Step::RoleList => print::role_list(auth.role_list(AuthRoleListRequest {}).await),
            Step::RoleDelete(r) => outcome(auth.role_delete(r).await, |a| print::done(&a.header)),
            Step::GrantPermission(r) => outcome(auth.role_grant_permission(r).await, |a| print::done(&a.header)),
            Step::RevokePermission(r) => outcome(auth.role_revoke_permission(r).await, |a| print::done(&a.header)),
            Step::Data(op) => self.data(who, op).await,
            Step::Lock(name, lease) => self.lock(&user, name, lease).await,
            Step::Elect(name, lease) => self.elect(&user, name, lease).await,
            other => self.operate(&user, &other).await,
        }
    }

    async fn data(&mut self, who: Who, op: Op) -> String {
        let user = self.user(who);
        match op {
            Op::TimeToLive(r) => outcome(user.lease().lease_time_to_live(r).await, |a| {
                // Hide the time that has elapsed since the grant.
                let is_whole = (0..LONG_TTL / 2).contains(&(a.granted_ttl - a.ttl)) && a.granted_ttl >= LONG_TTL;
                let ttl = if is_whole { a.granted_ttl } else { a.ttl };
                render::ttl(&LeaseTimeToLiveResponse { ttl, ..a.clone() })
            }),
            Op::Watch(stream, r) => match self.streams[stream].create(r).await {
                Some(created) => render::watch(&created),
                None => format!("ENDED {:?}", self.streams[stream].stream.ended),
            },
            Op::CancelWatch(stream, id) => {
                self.streams[stream].cancel(id).await;
                "CANCELED".into()
            }
            Op::Reopen(stream) => {
                self.streams[stream] = UserStream::open(&user);
                self.stream_users[stream] = self.issued(who).map(|issued| issued.login.name.clone());
                "REOPENED".into()
            }
            other => seeds::send(&user, &self.process.name, other).await,
        }
    }

    /// Waits for all events up to `revision`, and prints those of each stream by watch.
    pub async fn events(&mut self, revision: i64) -> Vec<String> {
        let mut out = Vec::new();
        for (at, stream) in self.streams.iter_mut().enumerate() {
            out.push(format!("stream {at}\n{}", stream.events(revision).await));
        }
        out
    }

    async fn lock(&self, user: &User, name: &str, lease: i64) -> String {
        let locked = user.lock().lock(LockRequest { name: name.to_owned().into(), lease }).await;
        let Ok(key) = locked.as_ref().map(|a| a.get_ref().key.clone()) else { return outcome(locked, |_| String::new()) };
        let locked = outcome(locked, |a| format!("LOCKED {}; {}", render::header(&a.header), render::bytes(&a.key)));
        let unlocked = user.lock().unlock(UnlockRequest { key }).await;
        format!("{locked}; then {}", outcome(unlocked, |a| format!("UNLOCKED {}", render::header(&a.header))))
    }

    /// If the user's campaign fails, `root` campaigns instead, and the user still queries, proclaims and resigns.
    async fn elect(&self, user: &User, name: &str, lease: i64) -> String {
        let name = bytes::Bytes::copy_from_slice(name.as_bytes());
        let campaign = CampaignRequest { name: name.clone(), lease, value: "first".into() };
        let print_key = |key: &Option<LeaderKey>| {
            let key = key.clone().unwrap_or_default();
            format!("{} of {} at {} with {:x}", render::bytes(&key.key), render::bytes(&key.name), key.rev, key.lease)
        };
        let mut lines = Vec::new();
        let mut leader = None;
        for candidate in [user, &self.user(ROOT)] {
            let led = candidate.election().campaign(campaign.clone()).await;
            leader = led.as_ref().ok().and_then(|a| a.get_ref().leader.clone());
            lines.push(outcome(led, |a| format!("LEADS {}; {}", render::header(&a.header), print_key(&a.leader))));
            if leader.is_some() {
                break;
            }
        }
        let mut election = user.election();
        let print_leader = |a: &LeaderResponse| {
            let kv = a.kv.as_ref().map_or("none".into(), |wire| render::kv(&kv(wire)));
            format!("LEADER {}; {kv}", render::header(&a.header))
        };
        lines.push(outcome(election.leader(LeaderRequest { name: name.clone() }).await, print_leader));
        let proclaim = ProclaimRequest { leader: leader.clone(), value: "second".into() };
        lines.push(outcome(election.proclaim(proclaim).await, |a| format!("PROCLAIMED {}", render::header(&a.header))));
        if leader.is_some() {
            // Without a leader, an observer would block until one is elected.
            lines.push(match election.observe(LeaderRequest { name }).await {
                Ok(stream) => match stream.into_inner().message().await {
                    Ok(Some(seen)) => print_leader(&seen),
                    // Only quorate reports why an observation stopped; see docs/compatibility.md.
                    Ok(None) | Err(_) => "NOTHING TO OBSERVE".into(),
                },
                Err(status) => render::error(&status),
            });
        }
        let resigned = election.resign(ResignRequest { leader }).await;
        lines.push(outcome(resigned, |a| format!("RESIGNED {}", render::header(&a.header))));
        lines.join("\n")
    }

    /// Sends a Cluster or Maintenance request. None of these requests has a lasting effect.
    async fn operate(&self, user: &User, step: &Step) -> String {
        let own_url = vec![format!("http://127.0.0.1:{}", self.process.peer_port)];
        let (mut cluster, mut maintenance) = (user.cluster(), user.maintenance());
        match step {
            Step::MemberAddBadUrl => {
                let add = MemberAddRequest { peer_urls: vec!["nonsense".into()], is_learner: true };
                outcome(cluster.member_add(add).await, |_| "ADDED".into())
            }
            Step::MemberAdd => print::access(cluster.member_add(MemberAddRequest { peer_urls: own_url, is_learner: true }).await),
            Step::MemberRemove => print::access(cluster.member_remove(MemberRemoveRequest { id: NO_MEMBER }).await),
            Step::MemberUpdate => print::access(cluster.member_update(MemberUpdateRequest { id: NO_MEMBER, peer_urls: own_url }).await),
            Step::MemberPromote => print::access(cluster.member_promote(MemberPromoteRequest { id: NO_MEMBER }).await),
            Step::MemberStatus => print::access(maintenance.status(StatusRequest {}).await),
            Step::ActivateAlarm => {
                let activated = outcome(self.alarm(user, 1).await, render::alarm);
                // Clear the alarm, which would otherwise block all further writes.
                let ended = outcome(self.alarm(&self.user(ROOT), 2).await, render::alarm);
                format!("{activated}; then {ended}")
            }
            Step::DeactivateAlarm => outcome(self.alarm(user, 2).await, render::alarm),
            Step::Hash => print::access(maintenance.hash(HashRequest {}).await),
            Step::Defragment => print::access(maintenance.defragment(DefragmentRequest {}).await),
            Step::MoveLeader => print::access(maintenance.move_leader(MoveLeaderRequest { target_id: NO_MEMBER }).await),
            Step::Downgrade => {
                let validate = DowngradeRequest { action: 0, version: "3.0.0".into() };
                print::access(maintenance.downgrade(validate).await)
            }
            Step::Snapshot => match maintenance.snapshot(SnapshotRequest {}).await {
                Ok(mut stream) => print::access(stream.get_mut().message().await.map(tonic::Response::new)),
                Err(status) => print::access::<()>(Err(status)),
            },
            other => unreachable!("{other:?} is not a Cluster or Maintenance request"),
        }
    }

    async fn alarm(&self, user: &User, action: i32) -> print::Answer<AlarmResponse> {
        let list = self.user(ROOT).cluster().member_list(MemberListRequest::default()).await?;
        let member_id = list.into_inner().members[0].id;
        user.maintenance().alarm(AlarmRequest { action, member_id, alarm: AlarmType::Nospace as i32 }).await
    }
}
