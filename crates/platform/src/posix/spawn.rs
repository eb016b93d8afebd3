//! Creates a process with `fork`, and waits for it on a thread.

use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use rustix::process::Pid;

use super::descriptors::close_others_on_exec;
use crate::exits::Waiter;
use crate::signals::AllBlocked;
use crate::spawn::{Prepared, Process, SpawnError, Used, wait};

/// The result of a process, which is reaped as soon as it exits. Its process group then exists only while other members do, which
/// one call can test.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reaper(Arc<OnceLock<Result<Used, io::ErrorKind>>>);

impl Reaper {
    pub(crate) fn reap(&self, _pid: Pid) -> io::Result<Used> {
        Ok((*self.0.wait())?)
    }
}

pub(crate) fn pidfd(_pid: Pid) -> Option<OwnedFd> {
    None
}

pub(crate) fn start(prepared: &Prepared<'_>) -> Result<Process, SpawnError> {
    let reaper = Reaper::default();
    let result = Arc::clone(&reaper.0);
    let reap = move |pid| _ = result.set(wait(pid).map_err(|error| error.kind()));
    let waiter = Waiter::new(reap).map_err(SpawnError::Process)?;
    let (pid, errors) = fork(prepared).map_err(SpawnError::Process)?;
    let process = Process { pid, exited: waiter.watch(pid), pipes: [None, None], is_in_cgroup: false, reaper };
    match read_error(errors) {
        None => Ok(process),
        Some(error) => {
            let _ = process.wait();
            Err(error)
        }
    }
}

/// Creates the child. The pipe is closed when the child executes the program, and otherwise carries its error.
fn fork(prepared: &Prepared<'_>) -> io::Result<(Pid, PipeReader)> {
    let (reader, writer) = io::pipe()?;
    let _blocked = AllBlocked::new();
    #[expect(unsafe_code, reason = "neither std nor rustix wraps fork")]
    // SAFETY: the child makes only async-signal-safe calls, and never returns.
    let pid = unsafe {
        let pid = libc::fork();
        if pid == 0 {
            // Without pipe2 and accept4, another thread may have a descriptor that is not yet marked.
            close_others_on_exec();
            let (stage, error) = match prepared.exec() {
                SpawnError::Process(error) => (0, error),
                SpawnError::Folder(error) => (1, error),
                SpawnError::Program(error) => (2, error),
            };
            let [a, b, c, d] = error.raw_os_error().unwrap_or(0).to_ne_bytes();
            let _ = rustix::io::write(&writer, &[stage, a, b, c, d]);
            libc::_exit(127);
        }
        pid
    };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((Pid::from_raw(pid).expect("a child's pid is positive"), reader))
}

fn read_error(mut errors: PipeReader) -> Option<SpawnError> {
    let mut message = [0; 5];
    errors.read_exact(&mut message).ok()?;
    let [stage, number @ ..] = message;
    let error = io::Error::from_raw_os_error(i32::from_ne_bytes(number));
    Some(match stage {
        0 => SpawnError::Process(error),
        1 => SpawnError::Folder(error),
        _ => SpawnError::Program(error),
    })
}
