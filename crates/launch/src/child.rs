//! Spawns and stops the local processes, such as `ssh`, whose stdin and stdout connect Titan to a host.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use titan_platform::sync::lock;
use titan_system::boxed;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

use super::control_dir::{GRACEFUL_PID_FILE_PREFIX, PidFile};
use super::{BoxFuture, ControlDirectory, HostShell, LaunchError, LinkGuard};

/// Maximum amount of stderr to retain. Older output is discarded, because the cause of a failure is printed last.
const MAX_TAIL_BYTES: usize = 8 << 10;
/// Capacity of an enlarged pipe. This is Linux's default limit for unprivileged users.
const LARGE_PIPE_BYTES: usize = 1 << 20;
/// Maximum number of connections whose pipes are enlarged. Linux also limits the total capacity of a user's pipes, and
/// creates only small pipes once that limit is exceeded.
const MAX_LARGE_PIPE_CONNECTIONS: usize = 8;
/// Time between SIGTERM and SIGKILL.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for stderr to close. An error message may still arrive there after stdout has closed.
const EOF_TIMEOUT: Duration = Duration::from_millis(500);

/// The most recent stderr output of a process.
#[derive(Clone)]
pub struct StderrTail {
    bytes: Arc<Mutex<Vec<u8>>>,
    eof_rx: tokio::sync::watch::Receiver<bool>,
}

impl StderrTail {
    /// Spawns a background task that reads `stream` until EOF.
    pub fn capture(mut stream: impl AsyncRead + Send + Unpin + 'static) -> Self {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let (eof_tx, eof_rx) = tokio::sync::watch::channel(false);
        let tail = Arc::clone(&bytes);
        tokio::spawn(boxed(async move {
            let mut buffer = [0; 1 << 10];
            while let Ok(length @ 1..) = stream.read(&mut buffer).await {
                let mut tail = lock(&tail);
                tail.extend_from_slice(&buffer[..length]);
                let excess = tail.len().saturating_sub(MAX_TAIL_BYTES);
                tail.drain(..excess);
            }
            let _ = eof_tx.send(true);
        }));
        Self { bytes, eof_rx }
    }

    /// Waits up to [`EOF_TIMEOUT`] for the stream to close, then returns the captured output.
    pub async fn wait_for_text(&mut self) -> String {
        let _ = tokio::time::timeout(EOF_TIMEOUT, self.eof_rx.wait_for(|is_eof| *is_eof)).await;
        self.text()
    }

    /// Returns the output that has been captured so far.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&lock(&self.bytes)).into_owned()
    }
}

/// How to stop a child process that is no longer needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopMode {
    /// Send SIGKILL immediately.
    Kill,
    /// Send SIGTERM first, so that the process can release its remote resources.
    Graceful,
}

/// Owns a child process, and stops its entire process group when dropped.
struct ChildGuard {
    /// `None` once [`ChildGuard::terminate`] has moved the child to a background thread.
    child: Option<Child>,
    stop_mode: StopMode,
    /// Registers the child to be stopped if Titan crashes.
    pid_file: Option<PidFile>,
}

impl ChildGuard {
    /// Sends SIGTERM to `process_group`, and spawns a thread that sends SIGKILL if the child does not exit in time.
    fn terminate(&mut self, process_group: Pid) {
        let (Some(mut child), pid_file) = (self.child.take(), self.pid_file.take()) else { return };
        let _ = kill_process_group(process_group, Signal::TERM);
        let wait_for_exit = move || {
            let deadline = Instant::now() + TERMINATE_TIMEOUT;
            while matches!(child.try_wait(), Ok(None)) {
                if Instant::now() >= deadline {
                    let _ = kill_process_group(process_group, Signal::KILL);
                }
                std::thread::sleep(EXIT_POLL_INTERVAL);
            }
            drop(pid_file);
        };
        // If the thread cannot be spawned, the closure is dropped, which kills the child.
        let _ = std::thread::Builder::new().name("ending".to_owned()).spawn(wait_for_exit);
    }
}

impl LinkGuard for ChildGuard {
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(child) = &mut self.child else { return false };
            child.wait().await.is_ok_and(|status| status.code().is_some())
        })
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // `Child::id` returns `None` once the child has been reaped. No signal may be sent then, because another
        // process may have reused the pid.
        let pid = self.child.as_ref().and_then(Child::id).and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let Some(pid) = pid else { return };
        match self.stop_mode {
            StopMode::Kill => {
                let _ = kill_process_group(pid, Signal::KILL);
            }
            StopMode::Graceful => self.terminate(pid),
        }
    }
}

/// The asynchronous form of [`titan_platform::programs::detached_command`].
pub fn detached_command(program: &str) -> Command {
    titan_platform::programs::detached_command(program).into()
}

/// Enlarges the pipes of the first few connections to reduce context switches. Failures are ignored.
pub(super) fn enlarge_pipes(pipes: [BorrowedFd<'_>; 2]) {
    static CONNECTION_COUNT: AtomicUsize = AtomicUsize::new(0);
    if CONNECTION_COUNT.fetch_add(1, Ordering::Relaxed) >= MAX_LARGE_PIPE_CONNECTIONS {
        return;
    }
    for pipe in pipes {
        titan_platform::fs::enlarge_pipe(pipe, LARGE_PIPE_BYTES);
    }
}

/// Spawns `command` with piped stdio. `program` is the name to use in error messages.
///
/// If `control_dir` is given, the process is registered there so that it is killed even if Titan crashes.
pub(crate) fn spawn_shell(
    command: Command,
    program: &str,
    control_dir: Option<&ControlDirectory>,
) -> Result<HostShell, LaunchError> {
    spawn_shell_with(command, program, control_dir, StopMode::Kill)
}

/// Like [`spawn_shell`], but with a custom [`StopMode`].
pub(super) fn spawn_shell_with(
    mut command: Command,
    program: &str,
    control_dir: Option<&ControlDirectory>,
    stop_mode: StopMode,
) -> Result<HostShell, LaunchError> {
    let started_at = Instant::now();
    titan_platform::fd_limit::restore_in_child(command.as_std_mut());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| LaunchError::spawn_failed(program, &error))?;
    let streams = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((stdin, stdout), stderr) = streams.expect("all three streams are piped");
    enlarge_pipes([stdin.as_fd(), stdout.as_fd()]);
    let pid_file_prefix = if stop_mode == StopMode::Graceful { GRACEFUL_PID_FILE_PREFIX } else { "child" };
    let pid_file = control_dir
        .zip(child.id())
        .map(|(control_dir, pid)| control_dir.register_process(&format!("{pid_file_prefix}-{pid}"), pid));
    Ok(HostShell {
        reader: Box::new(stdout),
        writer: Box::new(stdin),
        stderr: StderrTail::capture(stderr),
        guard: Box::new(ChildGuard { child: Some(child), stop_mode, pid_file }),
        forwarded_env: BTreeMap::new(),
        is_compressed: false,
        login_time: Duration::ZERO,
        started_at,
        pending_login: None,
        ssh_login: None,
        host_command: None,
    })
}
