//! Disks with faults: a file system on a loop device whose power can be cut, and which can stall or fill up; and a small in-memory file
//! system, which soon fills up. Both need root; if a disk cannot be created, its constructor returns the reason.
//!
//! The power cut is a feature of ext4: the ioctl GOINGDOWN drops all data that has not reached the disk, without writing the journal, as if
//! the power had failed. The next mount replays the journal, as after a real power failure.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a program, and returns its output, or its error output if it fails.
fn run(program: &str, args: &[&str]) -> Result<String, String> {
    // Through `env`, a missing program is an error instead of a panic.
    crate::try_run(Command::new("env").arg(program).args(args)).map_err(|stderr| format!("{program} {}: {}", args.join(" "), stderr.trim()))
}

/// A directory with a mounted file system, which is unmounted on drop.
pub struct Mount {
    pub path: PathBuf,
    mounted: bool,
}

impl Mount {
    fn new(path: &Path) -> Result<Mount, String> {
        std::fs::create_dir_all(path).map_err(|err| format!("{}: {err}", path.display()))?;
        Ok(Mount { path: path.to_owned(), mounted: false })
    }

    fn mount(&mut self, args: &[&str]) -> Result<(), String> {
        let path = self.path.to_string_lossy().into_owned();
        run("mount", &[args, &[&path]].concat())?;
        self.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<(), String> {
        run("umount", &[&self.path.to_string_lossy()])?;
        self.mounted = false;
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount lazily, because a process that is about to be killed may still have an open file there.
        if self.mounted
            && let Err(err) = run("umount", &["-l", &self.path.to_string_lossy()])
        {
            eprintln!("{err}");
        }
    }
}

/// A file system in memory.
pub fn small_disk(path: &Path, bytes: u64) -> Result<Mount, String> {
    let mut mount = Mount::new(path)?;
    mount.mount(&["-t", "tmpfs", "-o", &format!("size={bytes},mode=700"), "tmpfs"])?;
    Ok(mount)
}

/// A file system of a `kind` such as `tmpfs` or `xfs`, mounted below `home`. Those on a disk get a loop device, with a sparse image.
pub fn file_system(home: &Path, kind: &str, bytes: u64) -> Result<Mount, String> {
    let mut mount = Mount::new(&home.join("disk"))?;
    match kind {
        "tmpfs" => return small_disk(&mount.path, bytes),
        "ramfs" => mount.mount(&["-t", kind, kind])?,
        _ => mount.mount(&["-t", kind, "-o", "loop", &create_image(home, kind, bytes)?.to_string_lossy()])?,
    }
    Ok(mount)
}

fn create_image(home: &Path, kind: &str, bytes: u64) -> Result<PathBuf, String> {
    let image = home.join("image");
    let file = std::fs::File::create(&image).and_then(|file| file.set_len(bytes));
    file.map_err(|err| format!("{}: {err}", image.display()))?;
    run(&format!("mkfs.{kind}"), &["-q", &image.to_string_lossy()])?;
    Ok(image)
}

/// Fills a small file system by writing the file `ballast`.
pub fn fill(ballast: &Path) {
    // On some file systems even an empty file needs space.
    let Ok(mut file) = std::fs::File::create(ballast) else { return };
    while file.write_all(&[1; 4096]).is_ok() {}
}

/// An ext4 file system on a loop device. The device is released when the file system is unmounted.
pub struct PowerDisk {
    pub mount: Mount,
    image: PathBuf,
}

impl PowerDisk {
    /// Creates and mounts a new disk. The image is sparse, so it uses only as much of the real disk as is written.
    pub fn new(home: &Path, bytes: u64) -> Result<PowerDisk, String> {
        let image = create_image(home, "ext4", bytes)?;
        let mut disk = PowerDisk { mount: Mount::new(&home.join("disk"))?, image };
        disk.power_on()?;
        Ok(disk)
    }

    /// Mounts the disk; the file system recovers as after a power failure.
    pub fn power_on(&mut self) -> Result<(), String> {
        let image = self.image.to_string_lossy().into_owned();
        self.mount.mount(&["-t", "ext4", "-o", "loop", &image])
    }

    /// Drops all data that has not reached the disk.
    pub fn cut_power(&self) -> Result<(), String> {
        // The ioctl has no safe binding in Rust; perl is on every Debian. 0x8004587d is the shutdown ioctl, and the argument 2 skips
        // writing the journal.
        const SHUTDOWN: &str = r#"open(my $dir, "<", $ARGV[0]) or die "open: $!\n"; my $how = pack("L", 2); ioctl($dir, 0x8004587d, $how) or die "ioctl: $!\n""#;
        run("perl", &["-e", SHUTDOWN, &self.mount.path.to_string_lossy()]).map(|_| ())
    }

    /// Freezes the file system: no write or sync returns until the guard is dropped. A process that writes or syncs meanwhile cannot even
    /// be killed.
    pub fn stand_still(&self) -> Result<StandStill, String> {
        let path = self.mount.path.to_string_lossy().into_owned();
        run("fsfreeze", &["--freeze", &path])?;
        Ok(StandStill(path))
    }

    /// Allocates all remaining space to the file `ballast`, without writing data.
    pub fn fill(&self, ballast: &Path) -> Result<(), String> {
        let describe = |err: std::io::Error| format!("{}: {err}", ballast.display());
        let file = std::fs::File::create(ballast).map_err(describe)?;
        let (mut end, mut step) = (0, 1 << 30);
        while step >= 4096 {
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), end, step) {
                Ok(()) => end += step,
                Err(_) => step /= 2,
            }
        }
        Ok(())
    }

    /// Unmounts the disk. No process may have an open file there.
    pub fn power_off(&mut self) -> Result<(), String> {
        self.mount.unmount()?;
        // Another test's mount namespace may hold on to the file system that has lost its power. `mount` would return that one for the
        // same image, so continue with a copy.
        let copy = self.image.with_extension("copy");
        run("cp", &["--sparse=always", &self.image.to_string_lossy(), &copy.to_string_lossy()])?;
        std::fs::rename(&copy, &self.image).map_err(|err| format!("{}: {err}", copy.display()))
    }
}

/// A frozen disk.
pub struct StandStill(String);

impl Drop for StandStill {
    fn drop(&mut self) {
        if let Err(err) = run("fsfreeze", &["--unfreeze", &self.0]) {
            eprintln!("{err}");
        }
    }
}

/// The files below a directory, sorted.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).expect("the directory exists").map(|entry| entry.expect("the directory can be listed").path());
    let mut files: Vec<_> = paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect();
    files.sort();
    files
}
