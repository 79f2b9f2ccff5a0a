//! End-to-end tests of users, roles and permissions.
//!
//! | file | question |
//! |---|---|
//! | `auth/random.rs` | Do random requests from random users get the same responses as from etcd? |
//! | `auth/advisories.rs` | Are the vulnerabilities from etcd's security advisories absent? |
//! | `auth/tokens.rs` | When is a token or a certificate accepted? |
//! | `auth/strangers.rs` | Does every RPC and path of every port refuse a caller without a login? |
//! | `auth/revocation.rs` | Does access end when it is taken away, and only then? |
//! | `auth/faults.rs` | Do data and permissions survive when members are killed? |
//!
//! The expected behaviour is etcd's: with `QUORATE_REFERENCE_DIR` each test also runs against the reference. Releases before 3.7 lack some
//! of the current rules, so those checks are skipped for them. `QUORATE_DIFF_SEED` and related variables work as in `differential.rs`,
//! except that the default is 1000 operations. `QUORATE_AUTH_SECONDS` (default 10) sets the duration of the fault test.
//!
//! The random test needs the reference, so it runs only with `-- --include-ignored`.

mod advisories;
mod faults;
mod print;
mod random;
mod requests;
mod revocation;
mod side;
mod strangers;
mod tokens;
mod watches;
mod windows;

use std::path::Path;

use harness::Member;
use harness::users::{ROOT_PASSWORD, User};
use tonic::transport::Channel;

use crate::{is_old, kinds};

/// Makes password hashing fast.
const CHEAP: &str = "--bcrypt-cost=4";

/// Writes a key pair, and returns the flag that signs tokens with it.
fn signing_keys(dir: &Path) -> String {
    let pair = rcgen::KeyPair::generate().unwrap();
    let (public, private) = (dir.join("public.pem"), dir.join("private.pem"));
    std::fs::write(&public, pair.public_key_pem()).unwrap();
    std::fs::write(&private, pair.serialize_pem()).unwrap();
    format!("--auth-token=jwt,pub-key={},priv-key={},sign-method=ES256,ttl=1h", public.display(), private.display())
}

/// A member with a connection to it.
struct Connected {
    process: Member,
    channel: Channel,
    is_old: bool,
}

impl Connected {
    async fn of(process: Member) -> Connected {
        Connected { channel: process.clients().await.channel, is_old: is_old(&process.kind), process }
    }

    /// Starts one member of the reference etcd, if it is configured, and one of the program under test.
    async fn start_each(flags: &[&str]) -> Vec<Connected> {
        let mut members = Vec::new();
        for kind in kinds() {
            members.push(Connected::of(Member::start(kind, flags).await).await);
        }
        members
    }

    async fn enable(&self) -> User {
        User::nobody(&self.channel).enable(ROOT_PASSWORD).await.unwrap()
    }

    /// Adds a user with a single role that has the given permissions, and logs in as that user.
    async fn add(&self, root: &User, name: &str, permissions: &[Permitted<'_>]) -> User {
        root.add_user(name, name).await.unwrap();
        root.add_role(name).await.unwrap();
        for (kind, key, end) in permissions {
            root.permit(name, *kind, key, end).await.unwrap();
        }
        root.give(name, name).await.unwrap();
        User::log_in(&self.channel, name, name).await.unwrap()
    }
}

/// A permission: its type, a key, and a range end, which is empty for a single key.
type Permitted<'a> = (quorate::proto::authpb::permission::Type, &'a str, &'a str);

/// The head of a range request to the JSON gateway.
fn range_head(token: &str) -> String {
    let authorization = if token.is_empty() { String::new() } else { format!("\r\nAuthorization: {token}") };
    format!("POST /v3/kv/range HTTP/1.1\r\nHost: 127.0.0.1{authorization}")
}
