//! A file system for one member, which can be filled: a tmpfs in the member's mount namespace.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::host::Host;

/// The initial size. Only used space takes memory.
const CAPACITY: u64 = 4 << 30;

/// The space left after shrinking. A margin is needed because a tmpfs cannot shrink below its usage, and the member is still writing.
const SHRINK_MARGIN: u64 = 128 << 20;

pub(crate) struct Volume {
    host: Host,
    path: PathBuf,
}

impl Volume {
    pub fn mount(host: &Host, path: &Path) -> Volume {
        host.exec("mount", ["-t", "tmpfs", "-o", &format!("size={CAPACITY}"), "tmpfs", &path.to_string_lossy()]);
        Volume { host: host.clone(), path: path.to_owned() }
    }

    /// Uses up all free space. Shrinks the file system first, so that the ballast needs little memory.
    pub fn fill(&self) {
        let path = self.path.clone();
        let usage = self.host.run(move || rustix::fs::statvfs(&path)).expect("the volume is mounted");
        let size = (usage.f_blocks - usage.f_bfree) * usage.f_frsize + SHRINK_MARGIN;
        self.host.exec("mount", ["-o", &format!("remount,size={size}"), &self.path.to_string_lossy()]);
        let ballast = self.path.join("ballast");
        let error = self.host.run(move || io::copy(&mut io::repeat(0), &mut File::create(ballast)?)).expect_err("the input is endless");
        assert_eq!(error.kind(), ErrorKind::StorageFull, "failed to fill {}: {error}", self.path.display());
    }
}
