//! Creates a process with `clone`. As with `posix_spawn`, the child shares this process's memory until it executes the program, so
//! nothing is copied. `posix_spawn` itself would query all 64 signal handlers in each child, which takes longer than a short task.

use std::ffi::{c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};

use super::tag::Tag;
use crate::exits::{Waiter, wait_without_reaping};
use crate::signals::AllBlocked;
use crate::spawn::{Prepared, Process, SpawnError, Used, wait};

/// Stack size of the child until it executes the program.
const STACK_BYTES: usize = 32 << 10;

/// A task's `oom_score_adj`. The kernel should kill a task before the agent, as if it used half of the memory more.
static OOM_SCORE: LazyLock<String> = LazyLock::new(|| {
    let own = fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|own| own.trim().parse::<i32>().ok());
    (own.unwrap_or(0) + 500).min(1_000).to_string()
});

/// Whether `clone` can return a pidfd. Linux 5.2 can, but the pidfd can be polled only since 5.3, which added `pidfd_open`.
static HAS_PIDFD: LazyLock<AtomicBool> = LazyLock::new(|| AtomicBool::new(pidfd(getpid()).is_some()));

/// Reaps a process on request. Until then, its pid and its group's cannot be reused.
#[derive(Debug)]
pub(crate) struct Reaper;

impl Reaper {
    pub(crate) fn reap(&self, pid: Pid) -> io::Result<Used> {
        wait(pid)
    }
}

pub(crate) fn pidfd(pid: Pid) -> Option<OwnedFd> {
    pidfd_open(pid, PidfdFlags::empty()).ok()
}

/// The memory through which the child receives its input and reports its result.
struct Child<'p> {
    prepared: &'p Prepared<'p>,
    oom_score: &'static str,
    tag: Tag,
    is_in_cgroup: bool,
    error: Option<SpawnError>,
}

#[repr(align(16))]
struct Stack([MaybeUninit<u8>; STACK_BYTES]);

pub(crate) fn start(prepared: &Prepared<'_>) -> Result<Process, SpawnError> {
    let mut child = Child { prepared, oom_score: &OOM_SCORE, tag: Tag::unique(), is_in_cgroup: false, error: None };
    let (pid, exited) = clone_watched(&mut child).map_err(SpawnError::Process)?;
    if let Some(error) = child.error {
        let _ = wait(pid);
        return Err(error);
    }
    Ok(Process { pid, exited, pipes: [None, None], is_in_cgroup: child.is_in_cgroup, reaper: Reaper })
}

/// Creates the child, and a descriptor that becomes readable when it exits.
fn clone_watched(child: &mut Child<'_>) -> io::Result<(Pid, OwnedFd)> {
    if HAS_PIDFD.load(Ordering::Relaxed) {
        match clone(child, libc::CLONE_PIDFD) {
            // Some emulators support only `pidfd_open`.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => HAS_PIDFD.store(false, Ordering::Relaxed),
            cloned => return cloned.map(|(pid, pidfd)| (pid, pidfd.expect("CLONE_PIDFD returns a pidfd"))),
        }
    }
    let waiter = Waiter::new(wait_without_reaping)?;
    let (pid, _) = clone(child, 0)?;
    Ok((pid, waiter.watch(pid)))
}

fn clone(child: &mut Child<'_>, flag: c_int) -> io::Result<(Pid, Option<OwnedFd>)> {
    let mut stack = Stack([MaybeUninit::uninit(); STACK_BYTES]);
    let mut pidfd: RawFd = -1;
    // No signal handler may run in the child while it shares this process's memory.
    let _blocked = AllBlocked::new();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps clone")]
    // SAFETY: only the child uses the stack, which is large enough. This thread is suspended until the child has executed the program
    // or exited (CLONE_VFORK), so `child` outlives its use. The fifth argument is written only with CLONE_PIDFD.
    let pid = unsafe {
        let top = stack.0.as_mut_ptr_range().end.cast::<c_void>();
        let none = ptr::null_mut::<c_void>();
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | flag | libc::SIGCHLD;
        libc::clone(run_child, top, flags, ptr::from_mut(child).cast(), &raw mut pidfd, none, none)
    };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    #[expect(unsafe_code, reason = "the number comes from the kernel")]
    // SAFETY: the descriptor was opened by this call, and has no other owner.
    let pidfd = (pidfd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(pidfd) });
    Ok((Pid::from_raw(pid).expect("a child's pid is positive"), pidfd))
}

/// Runs in the child, which shares the parent's memory. It must not allocate, lock or panic.
extern "C" fn run_child(child: *mut c_void) -> c_int {
    #[expect(unsafe_code, reason = "std cannot be used between clone and exec")]
    // SAFETY: the argument is a `Child` that nobody else uses meanwhile, and each buffer is valid for its length.
    let child = unsafe {
        let child = &mut *child.cast::<Child<'_>>();
        // Without this file, the child keeps the agent's score.
        let oom_score = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        libc::write(oom_score, child.oom_score.as_ptr().cast(), child.oom_score.len());
        let joins = |procs: &File| libc::write(procs.as_raw_fd(), c"0".as_ptr().cast(), 1) == 1;
        child.is_in_cgroup = child.prepared.program.cgroup.as_ref().is_some_and(joins);
        child
    };
    child.tag.apply();
    child.error = Some(child.prepared.exec());
    127
}
