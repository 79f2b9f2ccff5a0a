//! A minimal binding of seccomp's user notifications; see seccomp_unotify(2).
//!
//! The filter injects faults and is not a sandbox, so it does not check the architecture of a call.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

const SYNCS: [libc::c_long; 3] = [libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_sync_file_range];
const WRITES: [libc::c_long; 3] = [libc::SYS_pwrite64, libc::SYS_pwritev, libc::SYS_pwritev2];

/// The calls that can fail for lack of a descriptor or a thread, or be interrupted, with a name for each kind.
const REFUSABLE: &[(libc::c_long, &str)] = &[
    (libc::SYS_clone, "clone"),
    (libc::SYS_clone3, "clone"),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, "open"),
    (libc::SYS_openat, "openat"),
    (libc::SYS_fcntl, "fcntl"),
    (libc::SYS_socket, "socket"),
    (libc::SYS_socketpair, "socketpair"),
    (libc::SYS_accept4, "accept"),
    (libc::SYS_epoll_create1, "epoll_create"),
    (libc::SYS_eventfd2, "eventfd"),
    (libc::SYS_pipe2, "pipe"),
    (libc::SYS_memfd_create, "memfd_create"),
    (libc::SYS_read, "read"),
    (libc::SYS_write, "write"),
    (libc::SYS_pread64, "pread"),
    (libc::SYS_pwrite64, "pwrite"),
    (libc::SYS_fsync, "fsync"),
    (libc::SYS_fdatasync, "fdatasync"),
    (libc::SYS_fallocate, "fallocate"),
    (libc::SYS_ftruncate, "ftruncate"),
    (libc::SYS_flock, "flock"),
    (libc::SYS_statfs, "statfs"),
    (libc::SYS_fstatfs, "fstatfs"),
];

/// Frequent calls that cannot fail in those ways, each with the index and the value of an argument: the write that wakes a runtime, and the
/// check of a descriptor before it is closed.
const HARMLESS: &[(libc::c_long, u32, u32)] = &[(libc::SYS_write, 2, 8), (libc::SYS_fcntl, 1, libc::F_GETFD as u32)];

/// A suspended system call.
pub(crate) struct Call {
    id: u64,
    pub thread: u32,
    /// Its name in [`REFUSABLE`], or empty.
    pub name: &'static str,
    pub arguments: [u64; 6],
    pub is_write: bool,
    /// Whether the call is `sync_file_range`.
    pub is_range_sync: bool,
}

/// Receives the calls that a filter suspends. Once the listener is dropped, those calls fail with `ENOSYS`.
pub(crate) struct Listener(OwnedFd);

impl Listener {
    /// Suspends the syncs and positioned writes in the calling thread and its future children. This cannot be undone.
    pub fn install() -> io::Result<Listener> {
        Listener::suspend(&[SYNCS, WRITES].concat())
    }

    /// As [`install`](Self::install), for the [refusable](REFUSABLE) calls.
    pub fn install_for_shortages() -> io::Result<Listener> {
        Listener::suspend(&REFUSABLE.iter().map(|(number, _)| *number).collect::<Vec<_>>())
    }

    fn suspend(numbers: &[libc::c_long]) -> io::Result<Listener> {
        let instruction = |code: u32, jump: usize, k: u32| libc::sock_filter { code: code as u16, jt: jump as u8, jf: 0, k };
        let load = |offset: u32| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, offset);
        let skip_unless = |k: u32, jf: u8| libc::sock_filter { jf, ..instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, k) };
        let mut filter = Vec::new();
        for &(number, argument, value) in HARMLESS {
            // The low half of an argument, on a little-endian processor.
            let offset = std::mem::offset_of!(libc::seccomp_data, args) as u32 + 8 * argument;
            let allow = instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW);
            filter.extend([load(0), skip_unless(number as u32, 3), load(offset), skip_unless(value, 1), allow]);
        }

        // Load the call's number; each match jumps to the last instruction.
        filter.push(load(0));
        for (index, &number) in numbers.iter().enumerate() {
            filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, numbers.len() - index, number as u32));
        }
        filter.push(instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));
        filter.push(instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_USER_NOTIF));
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };

        // WAIT_KILLABLE_RECV: only a fatal signal interrupts a suspended call, as with a real disk.
        // SPEC_ALLOW: the filter does not turn on CPU mitigations, which would distort benchmarks.
        let flags =
            libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        rustix::thread::set_no_new_privs(true)?;
        // SAFETY: `program` and `filter` outlive the call, and the kernel only reads them.
        let fd = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call returned a new descriptor, which has no other owner.
        Ok(Listener(unsafe { OwnedFd::from_raw_fd(fd as RawFd) }))
    }

    /// The next suspended call, or `None` after `timeout` or if its thread was killed.
    pub fn receive(&self, timeout: Duration) -> Option<Call> {
        let mut fds = [PollFd::new(&self.0, PollFlags::IN)];
        poll(&mut fds, Some(&Timespec::try_from(timeout).ok()?)).ok()?;
        if !fds[0].revents().contains(PollFlags::IN) {
            return None;
        }
        let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
        let mut notification = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
        // SAFETY: this request writes one `seccomp_notif`.
        let result = unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notification) };
        let libc::seccomp_notif { id, pid, data, .. } = notification;
        let number = libc::c_long::from(data.nr);
        let is_range_sync = number == libc::SYS_sync_file_range;
        let name = REFUSABLE.iter().find(|(known, _)| *known == number).map_or("", |(_, name)| name);
        (result == 0).then(|| Call { id, thread: pid, name, arguments: data.args, is_write: WRITES.contains(&number), is_range_sync })
    }

    /// Lets the kernel execute the call. Does nothing if its thread was killed.
    pub fn resume(&self, call: &Call) {
        self.respond(libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 });
    }

    /// Makes the call return an error without executing it.
    pub fn fail(&self, call: &Call, errno: i32) {
        self.respond(libc::seccomp_notif_resp { id: call.id, val: 0, error: -errno, flags: 0 });
    }

    fn respond(&self, mut response: libc::seccomp_notif_resp) {
        // SAFETY: this request reads one `seccomp_notif_resp`.
        unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    }
}
