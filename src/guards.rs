//! The guards: every place that stops or quarantines a member, raises an alarm, refuses writes, gives up leadership, reports a backup as
//! unusable, or closes a connection. This module has no code.
//!
//! A guard that acts without need causes an outage, so it acts only on proof. Each row gives the guard's evidence, a harmless cause that
//! looks alike, and the way to tell the two apart. It then names two tests: in one the guard fires, and in the other it stays quiet under
//! the harmless cause. A new guard gets a row, and a unit test checks that the named tests exist.
//!
//! | list | guards |
//! |---|---|
//! | [`state`] | diverged and damaged data, and full or failing disks |
//! | [`members`] | leadership, membership, overload, and refusals to start |
//! | [`connections`] | connections, streams and handshakes of clients and peers |
//! | [`backups`] | verdicts on backups and on their store |
//! | [`clusters`] | two clusters that meet |
//!
//! `embed/irreversible.rs` lists the steps that cannot be undone.

mod backups;
mod clusters;
mod connections;
mod members;
mod state;
#[cfg(test)]
mod tests;
