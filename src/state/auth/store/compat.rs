//! Prevents release 0.1.0 from loading a state that has users. That release ignores the auth entries, so it would serve all data to any
//! client, and apply commands that other members reject.

/// A marker entry, stored with the first auth change. Its name has the prefix under which removed members are stored. Release 0.1.0 fails
/// to parse the rest as a member id, and therefore rejects any snapshot that contains it. A data directory with users is rejected even
/// before the state is read: see [`dir`](crate::storage::dir). This name must never change.
pub(crate) const META_FENCE: &[u8] = b"member/removed/: users need a newer release";
