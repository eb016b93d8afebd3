//! A process on this machine whose streams lead to a host. It is started here, its stderr is kept, and it is ended here.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use titan_platform::sync::lock;
use titan_store::system::boxed;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

use super::control::{GENTLE, Noted};
use super::{BoxFuture, ControlDirectory, LaunchError, LinkGuard, Shell};

/// Bytes of stderr that are kept. These are the last ones, where reasons stand.
const TAIL_BYTES: usize = 8 << 10;
/// Size of a large pipe in bytes: the most that Linux usually allows every user.
const PIPE_BYTES: usize = 1 << 20;
/// Most connections that get large pipes. The system also bounds what all pipes of a user hold, and beyond that bound
/// gives only small ones.
const MAX_WIDE: usize = 8;
/// Time that a process may take to end after SIGTERM, and time between two looks whether it has.
const GENTLE_SPAN: Duration = Duration::from_secs(5);
const GENTLE_LOOK: Duration = Duration::from_millis(20);
/// Time that a reason may take to arrive after the stream has ended.
const EOF_TIMEOUT: Duration = Duration::from_millis(500);

/// The end of what a process writes to its stderr.
#[derive(Clone)]
pub struct StderrTail {
    bytes: Arc<Mutex<Vec<u8>>>,
    ended: tokio::sync::watch::Receiver<bool>,
}

impl StderrTail {
    /// Reads the stream until it ends, in the background.
    pub fn read(mut stream: impl AsyncRead + Send + Unpin + 'static) -> Self {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let (end, ended) = tokio::sync::watch::channel(false);
        let kept = Arc::clone(&bytes);
        tokio::spawn(boxed(async move {
            let mut buffer = [0; 1 << 10];
            while let Ok(length @ 1..) = stream.read(&mut buffer).await {
                let mut kept = lock(&kept);
                kept.extend_from_slice(&buffer[..length]);
                let surplus = kept.len().saturating_sub(TAIL_BYTES);
                kept.drain(..surplus);
            }
            let _ = end.send(true);
        }));
        Self { bytes, ended }
    }

    /// Waits until the stream has ended, but only for a moment, and returns what was kept.
    pub async fn wait_for_text(&mut self) -> String {
        let _ = tokio::time::timeout(EOF_TIMEOUT, self.ended.wait_for(|ended| *ended)).await;
        String::from_utf8_lossy(&lock(&self.bytes)).into_owned()
    }
}

/// Way in which a process is ended that isn't needed any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// At once.
    Kill,
    /// By SIGTERM first, since it has something elsewhere that only it can end.
    Gentle,
}

/// A child process. When this is dropped, the child is ended with all that it started in its own group.
struct ChildGuard {
    /// None: it was left to [`ChildGuard::end_gently`].
    child: Option<Child>,
    ending: Ending,
    _noted: Option<Noted>,
}

impl ChildGuard {
    /// Waits in a thread of its own until the child has ended, and kills it if that takes too long.
    fn end_gently(&mut self, group: Pid) {
        let (Some(mut child), noted) = (self.child.take(), self._noted.take()) else { return };
        let _ = kill_process_group(group, Signal::TERM);
        let wait = move || {
            let deadline = Instant::now() + GENTLE_SPAN;
            while matches!(child.try_wait(), Ok(None)) {
                if Instant::now() >= deadline {
                    let _ = kill_process_group(group, Signal::KILL);
                }
                std::thread::sleep(GENTLE_LOOK);
            }
            drop(noted);
        };
        // Without a thread the child is killed.
        let _ = std::thread::Builder::new().name("ending".to_owned()).spawn(wait);
    }
}

impl LinkGuard for ChildGuard {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(child) = &mut self.child else { return false };
            child.wait().await.is_ok_and(|status| status.code().is_some())
        })
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // There is no pid once the child was waited for: from then on the number may belong to another process.
        let pid = self.child.as_ref().and_then(Child::id).and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let Some(pid) = pid else { return };
        match self.ending {
            Ending::Kill => drop(kill_process_group(pid, Signal::KILL)),
            Ending::Gentle => self.end_gently(pid),
        }
    }
}

/// True if a shell would find a program of that name.
pub fn is_program(name: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    match name.contains('/') {
        true => std::path::Path::new(name).is_file(),
        false => std::env::split_paths(&paths).any(|folder| folder.join(name).is_file()),
    }
}

/// Prepares a program to run in a session of its own: no terminal reaches it, and it reaches none to ask anything.
pub fn detached(program: &str) -> Command {
    let mut command = Command::new(program);
    titan_platform::signals::start_new_session(command.as_std_mut());
    command.env("SSH_ASKPASS_REQUIRE", "never");
    command
}

/// Enlarges the pipes of the first few connections, so that the processes at their other ends are woken less often. If
/// the system refuses, the pipes stay as they are.
pub(super) fn widen(pipes: [BorrowedFd<'_>; 2]) {
    static WIDE: AtomicUsize = AtomicUsize::new(0);
    if WIDE.fetch_add(1, Ordering::Relaxed) >= MAX_WIDE {
        return;
    }
    for pipe in pipes {
        titan_platform::fs::enlarge_pipe(pipe, PIPE_BYTES);
    }
}

/// Starts a command with all three streams piped. Its process is noted in `control`, if that is given, for the guard.
pub(crate) fn spawn(command: Command, program: &str, control: Option<&ControlDirectory>) -> Result<Shell, LaunchError> {
    spawn_with(command, program, control, Ending::Kill)
}

/// Does the same with a process that is ended in this way.
pub(super) fn spawn_with(
    mut command: Command,
    program: &str,
    control: Option<&ControlDirectory>,
    ending: Ending,
) -> Result<Shell, LaunchError> {
    let begun = Instant::now();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| LaunchError::no_program(program, &error))?;
    let streams = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((stdin, stdout), stderr) = streams.expect("all three streams are piped");
    widen([stdin.as_fd(), stdout.as_fd()]);
    let kind = if ending == Ending::Gentle { GENTLE } else { "child" };
    let noted = control.zip(child.id()).map(|(control, pid)| control.note(&format!("{kind}-{pid}"), pid));
    Ok(Shell {
        reader: Box::new(stdout),
        writer: Box::new(stdin),
        stderr: StderrTail::read(stderr),
        guard: Box::new(ChildGuard { child: Some(child), ending, _noted: noted }),
        sent: BTreeMap::new(),
        login: Duration::ZERO,
        begun,
        permit: None,
        login_by_ssh: None,
        command: None,
    })
}
