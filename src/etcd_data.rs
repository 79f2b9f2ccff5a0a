//! Readers for etcd's files, and the conversion of an etcd data directory into a member of the same cluster.
//!
//! | file | purpose |
//! |---|---|
//! | `database` | reads a snapshot, or the database in a data directory, as backup items |
//! | `log` | reads the WAL entries that the database lacks, as commands and membership changes |
//! | `members` | the member list, and the rules for changing it |
//! | `directory` | a locked data directory, and its conversion |

mod database;
mod directory;
mod log;
mod members;

pub(crate) use database::EtcdSnapshot;
pub(crate) use directory::EtcdDirectory;
#[cfg(fuzzing)]
pub(crate) use log::EtcdLog;
