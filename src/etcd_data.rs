//! etcd's files: their readers and writers, and the conversion of an etcd data directory into a member of the same cluster.
//!
//! | file | purpose |
//! |---|---|
//! | `records` | the messages in etcd's WAL and `.snap` files |
//! | `commands` | translates between etcd's requests and quorate's commands |
//! | `members` | the member list, and the rules for changing it |
//! | `database` | reads a snapshot, or the database in a data directory, as backup items |
//! | `log` | reads the WAL |
//! | `v2_store` | the v2 store, in which etcd 3.5 keeps its member list |
//! | `ambiguity` | finds WAL entries whose outcome depends on etcd's patch release |
//! | `directory` | a locked data directory, and its conversion |
//! | `write` | writes a WAL and a `.snap` file, for an export |

mod ambiguity;
mod commands;
mod database;
mod directory;
mod log;
mod members;
mod records;
#[cfg(test)]
mod tests;
mod v2_store;
mod write;

pub(crate) use commands::{Alarms, encode_command};
pub(crate) use database::{DATABASE, EtcdSnapshot};
pub(crate) use directory::{EtcdDirectory, converted_log, linked_log, remove_stray_database};
#[cfg(fuzzing)]
pub(crate) use log::EtcdLog;
#[cfg(feature = "cli")]
pub(crate) use log::has_segments;
pub(crate) use log::segments;
pub(crate) use members::EtcdMembers;
pub(crate) use write::{EtcdLogWriter, EtcdPosition, write_snap_file};
