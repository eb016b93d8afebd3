//! Creates processes with `clone`.
//!
//! As with `posix_spawn`, the child shares the parent's memory until `exec`, so nothing is copied. `posix_spawn` is not
//! used because it queries all 64 signal handlers in each child, which takes longer than a short task.

use std::ffi::{c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};

use super::tag::TaskTag;
use crate::child_exit::{ExitWaiter, wait_without_reaping};
use crate::signals::SignalMaskGuard;
use crate::spawn::{ExitInfo, PreparedExec, SpawnError, SpawnedProcess, wait_with_usage};

/// Stack size of the child until it executes the program.
const CHILD_STACK_BYTES: usize = 32 << 10;

/// The `oom_score_adj` for tasks, which makes the OOM killer choose a task before this process, the agent. Adding 500
/// has the same effect as using an additional half of the total memory.
static OOM_SCORE_ADJ: LazyLock<String> = LazyLock::new(|| {
    let parent_adjustment =
        fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|text| text.trim().parse::<i32>().ok());
    (parent_adjustment.unwrap_or(0) + 500).min(1_000).to_string()
});

/// Whether `clone` can return a pollable pidfd. `CLONE_PIDFD` was added in Linux 5.2, but polling requires 5.3. Linux
/// 5.3 also added `pidfd_open`, which therefore serves as the feature test.
static HAS_PIDFD: LazyLock<AtomicBool> = LazyLock::new(|| AtomicBool::new(open_pidfd(getpid()).is_some()));

/// Reaps a child only when asked. Until then, its pid and process group ID cannot be reused.
#[derive(Debug)]
pub(crate) struct WaitHandle;

impl WaitHandle {
    pub(crate) fn wait(&self, pid: Pid) -> io::Result<ExitInfo> {
        wait_with_usage(pid)
    }
}

pub(crate) fn open_pidfd(pid: Pid) -> Option<OwnedFd> {
    pidfd_open(pid, PidfdFlags::empty()).ok()
}

/// Memory that the parent shares with the child, to pass in the settings and get back the result.
struct CloneContext<'p> {
    prepared: &'p PreparedExec<'p>,
    oom_score_adj: &'static str,
    tag: TaskTag,
    /// Set by the child if it has joined the requested cgroup.
    is_in_cgroup: bool,
    /// Set by the child if it could not execute the program.
    error: Option<SpawnError>,
}

#[repr(align(16))]
struct ChildStack([MaybeUninit<u8>; CHILD_STACK_BYTES]);

pub(crate) fn spawn_child(prepared: &PreparedExec<'_>) -> Result<SpawnedProcess, SpawnError> {
    let mut context = CloneContext {
        prepared,
        oom_score_adj: &OOM_SCORE_ADJ,
        tag: TaskTag::unique(),
        is_in_cgroup: false,
        error: None,
    };
    let (pid, exit_fd) = clone_with_exit_fd(&mut context).map_err(SpawnError::Setup)?;
    if let Some(error) = context.error {
        let _ = wait_with_usage(pid);
        return Err(error);
    }
    Ok(SpawnedProcess {
        pid,
        exit_fd,
        pipes: [None, None],
        is_in_cgroup: context.is_in_cgroup,
        wait_handle: WaitHandle,
    })
}

/// Creates the child. Returns its pid and a descriptor that becomes readable when it exits.
fn clone_with_exit_fd(context: &mut CloneContext<'_>) -> io::Result<(Pid, OwnedFd)> {
    if HAS_PIDFD.load(Ordering::Relaxed) {
        match clone_child(context, libc::CLONE_PIDFD) {
            // Some emulators support `pidfd_open` but not `CLONE_PIDFD`.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => HAS_PIDFD.store(false, Ordering::Relaxed),
            result => return result.map(|(pid, pidfd)| (pid, pidfd.expect("CLONE_PIDFD returns a pidfd"))),
        }
    }
    let waiter = ExitWaiter::new(wait_without_reaping)?;
    let (pid, _) = clone_child(context, 0)?;
    Ok((pid, waiter.watch(pid)))
}

fn clone_child(context: &mut CloneContext<'_>, extra_flags: c_int) -> io::Result<(Pid, Option<OwnedFd>)> {
    let mut stack = ChildStack([MaybeUninit::uninit(); CHILD_STACK_BYTES]);
    let mut pidfd: RawFd = -1;
    // No signal handler may run in the child while it shares this process's memory.
    let _signal_guard = SignalMaskGuard::block_all();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps clone")]
    // SAFETY: only the child uses the stack, which is large enough. `CLONE_VFORK` suspends this thread until the child
    // calls `exec` or exits, so `context` outlives its use. The kernel writes to `pidfd` only if `CLONE_PIDFD` is set.
    let pid = unsafe {
        let stack_top = stack.0.as_mut_ptr_range().end.cast::<c_void>();
        let null = ptr::null_mut::<c_void>();
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | extra_flags | libc::SIGCHLD;
        libc::clone(child_main, stack_top, flags, ptr::from_mut(context).cast(), &raw mut pidfd, null, null)
    };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    #[expect(unsafe_code, reason = "clone returns a raw descriptor")]
    // SAFETY: the descriptor was opened by this call, and has no other owner.
    let pidfd = (pidfd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(pidfd) });
    Ok((Pid::from_raw(pid).expect("a child's pid is positive"), pidfd))
}

/// Runs in the child, which shares the parent's memory. It must not allocate, lock or panic.
extern "C" fn child_main(context: *mut c_void) -> c_int {
    #[expect(unsafe_code, reason = "std cannot be used between clone and exec")]
    // SAFETY: the argument points to a `CloneContext` that the suspended parent does not access. Each buffer is valid
    // for its length.
    let context = unsafe {
        let context = &mut *context.cast::<CloneContext<'_>>();
        // If the file cannot be opened, the write fails and the child keeps the agent's score.
        let oom_score_fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        libc::write(oom_score_fd, context.oom_score_adj.as_ptr().cast(), context.oom_score_adj.len());
        // Writing `0` to `cgroup.procs` moves the calling process into the cgroup.
        let join_cgroup = |procs: &File| libc::write(procs.as_raw_fd(), c"0".as_ptr().cast(), 1) == 1;
        context.is_in_cgroup = context.prepared.program.cgroup_procs.as_ref().is_some_and(join_cgroup);
        context
    };
    context.tag.apply();
    context.error = Some(context.prepared.exec());
    // `exec` has failed. The parent reads `context.error`, and ignores this exit code.
    127
}
