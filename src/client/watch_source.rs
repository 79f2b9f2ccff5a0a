//! A watch on a single backend: the member in this process, or a remote cluster.

use super::events::WatchMessage;
use super::in_process::InProcessWatch;
use super::remote::watch::RemoteWatch;
use crate::error::Result;

pub(super) enum WatchSource {
    InProcess(Box<InProcessWatch>),
    Remote(RemoteWatch),
}

impl WatchSource {
    /// The first revision, if the watch has been created.
    pub fn start(&mut self) -> Option<i64> {
        match self {
            WatchSource::InProcess(watch) => watch.start_revision(),
            WatchSource::Remote(watch) => watch.start_revision(),
        }
    }

    pub async fn started(&mut self) -> Result<i64> {
        match self {
            WatchSource::InProcess(watch) => watch.started().await,
            WatchSource::Remote(watch) => watch.started().await,
        }
    }

    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        match self {
            WatchSource::InProcess(watch) => watch.next().await,
            WatchSource::Remote(watch) => watch.next().await,
        }
    }

    pub fn request_progress(&mut self) {
        match self {
            WatchSource::InProcess(watch) => watch.request_progress(),
            WatchSource::Remote(watch) => watch.request_progress(),
        }
    }
}
