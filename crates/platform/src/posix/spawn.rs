//! Creates processes with `fork`, and waits for each one on a dedicated thread.

use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use rustix::process::Pid;

use super::descriptors::close_others_on_exec;
use crate::child_exit::ExitWaiter;
use crate::signals::SignalMaskGuard;
use crate::spawn::{ExitInfo, PreparedExec, SpawnError, SpawnedProcess, wait_with_usage};

/// Holds the exit status of a child. A waiter thread reaps the child as soon as it exits, and stores the status here.
///
/// Reaping early removes the child from its process group. The group then exists only while other members remain, so a
/// single syscall can test for leftover processes.
#[derive(Debug, Clone, Default)]
pub(crate) struct WaitHandle(Arc<OnceLock<Result<ExitInfo, io::ErrorKind>>>);

impl WaitHandle {
    /// Blocks until the waiter thread has reaped the child, and returns the stored result.
    pub(crate) fn wait(&self, _pid: Pid) -> io::Result<ExitInfo> {
        Ok((*self.0.wait())?)
    }
}

/// Returns `None`, because pidfds exist only on Linux.
pub(crate) fn open_pidfd(_pid: Pid) -> Option<OwnedFd> {
    None
}

pub(crate) fn spawn_child(prepared: &PreparedExec<'_>) -> Result<SpawnedProcess, SpawnError> {
    let wait_handle = WaitHandle::default();
    let exit_cell = Arc::clone(&wait_handle.0);
    let reap = move |pid| _ = exit_cell.set(wait_with_usage(pid).map_err(|error| error.kind()));
    let waiter = ExitWaiter::new(reap).map_err(SpawnError::Setup)?;
    let (pid, error_pipe) = fork(prepared).map_err(SpawnError::Setup)?;
    let process =
        SpawnedProcess { pid, exit_fd: waiter.watch(pid), pipes: [None, None], is_in_cgroup: false, wait_handle };
    match read_error(error_pipe) {
        None => Ok(process),
        Some(error) => {
            let _ = process.wait();
            Err(error)
        }
    }
}

/// Forks the child, and returns its pid and an error pipe.
///
/// The pipe closes if `exec` succeeds. Otherwise it carries five bytes: one that selects the [`SpawnError`] variant,
/// and four for the error number.
fn fork(prepared: &PreparedExec<'_>) -> io::Result<(Pid, PipeReader)> {
    let (reader, writer) = io::pipe()?;
    let _signal_guard = SignalMaskGuard::block_all();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps fork")]
    // SAFETY: the child makes only async-signal-safe calls, and never returns.
    let pid = unsafe {
        let pid = libc::fork();
        if pid == 0 {
            // macOS lacks `pipe2` and `accept4`, which set close-on-exec atomically. Another thread may therefore have
            // opened a descriptor and not yet marked it.
            close_others_on_exec();
            let (failed_step, error) = match prepared.exec() {
                SpawnError::Setup(error) => (0, error),
                SpawnError::Chdir(error) => (1, error),
                SpawnError::Exec(error) => (2, error),
            };
            let [a, b, c, d] = error.raw_os_error().unwrap_or(0).to_ne_bytes();
            let _ = rustix::io::write(&writer, &[failed_step, a, b, c, d]);
            libc::_exit(127);
        }
        pid
    };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((Pid::from_raw(pid).expect("a child's pid is positive"), reader))
}

fn read_error(mut error_pipe: PipeReader) -> Option<SpawnError> {
    let mut message = [0; 5];
    error_pipe.read_exact(&mut message).ok()?;
    let [failed_step, errno @ ..] = message;
    let error = io::Error::from_raw_os_error(i32::from_ne_bytes(errno));
    Some(match failed_step {
        0 => SpawnError::Setup(error),
        1 => SpawnError::Chdir(error),
        _ => SpawnError::Exec(error),
    })
}
