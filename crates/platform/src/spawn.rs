//! Spawns task processes.
//!
//! This module replaces `std::process::Command`, which rebuilds the environment for each process and needs a full
//! `fork` to set a resource limit.

use std::borrow::Cow;
use std::ffi::{CStr, CString, OsStr, c_char};
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::ptr;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::{Pid, Rlimit};

use crate::os::spawn::{WaitHandle, spawn_child};

/// The size of the unit in which `ru_maxrss` is reported: bytes on macOS, and KiB on Linux.
const RUSAGE_RSS_UNIT_BYTES: u64 = if cfg!(target_vendor = "apple") { 1 } else { 1 << 10 };

type PipeEnds = (PipeReader, PipeWriter);

/// A program to spawn, with its arguments, environment and process settings.
#[derive(Debug)]
pub struct ProgramSpec<'e> {
    /// The path of the executable.
    pub path: CString,
    /// The argument list, starting with `argv[0]`.
    pub args: Vec<CString>,
    /// The complete environment, as `NAME=value` entries.
    pub environment: Vec<Cow<'e, CStr>>,
    /// The working directory, or `None` to inherit it.
    pub working_dir: Option<CString>,
    /// The file to use as stdin, or `None` for `/dev/null`.
    pub stdin: Option<File>,
    /// The destinations of stdout and stderr, in that order.
    pub outputs: [Redirect; 2],
    /// The limit on open files (`RLIMIT_NOFILE`), or `None` to inherit it.
    pub open_file_limit: Option<Rlimit>,
    /// The value to add to the inherited niceness. A negative value is ignored unless this process is privileged.
    pub nice_increment: i32,
    /// The `cgroup.procs` file of the cgroup to join, opened for writing.
    pub cgroup_procs: Option<File>,
}

/// The destination of a child's stdout or stderr.
#[derive(Debug)]
pub enum Redirect {
    /// Discards the output by writing it to `/dev/null`.
    Null,
    /// Captures the output in a pipe. See [`SpawnedProcess::pipes`].
    Pipe,
    /// Writes the output to a file.
    File(File),
}

/// The step at which spawning a process failed.
#[derive(Debug)]
pub enum SpawnError {
    /// The process could not be created or configured.
    Setup(io::Error),
    /// The process could not change to its working directory.
    Chdir(io::Error),
    /// The program could not be executed.
    Exec(io::Error),
}

impl From<SpawnError> for io::Error {
    fn from(error: SpawnError) -> Self {
        match error {
            SpawnError::Setup(error) | SpawnError::Chdir(error) | SpawnError::Exec(error) => error,
        }
    }
}

impl ProgramSpec<'_> {
    /// Spawns the program in a new process group, with an empty signal mask and the default action for SIGPIPE.
    pub fn spawn(&self) -> Result<SpawnedProcess, SpawnError> {
        let (stdio_fds, pipes) = self.open_stdio().map_err(SpawnError::Setup)?;
        let open_file_limit = self.open_file_limit.as_ref().map(|limit| libc::rlimit {
            rlim_cur: limit.current.unwrap_or(libc::RLIM_INFINITY),
            rlim_max: limit.maximum.unwrap_or(libc::RLIM_INFINITY),
        });
        let parent_niceness =
            (self.nice_increment != 0).then(|| rustix::process::getpriority_process(None).unwrap_or(0));
        let prepared = PreparedExec {
            program: self,
            args: to_pointer_array(self.args.iter().map(CString::as_c_str)),
            environment: to_pointer_array(self.environment.iter().map(AsRef::as_ref)),
            stdio_fds,
            open_file_limit,
            niceness: parent_niceness.map(|niceness| niceness.saturating_add(self.nice_increment)),
        };
        debug_assert!(stdio_fds.iter().all(|fd| *fd > 2), "{stdio_fds:?}");
        let process = spawn_child(&prepared)?;
        // Drop the write ends of the pipes, so that only the child holds them.
        Ok(SpawnedProcess { pipes: pipes.map(|pipe| pipe.map(|(reader, _)| OwnedFd::from(reader).into())), ..process })
    }

    /// Copies the borrowed environment entries into the spec, and resets `stdin` and `cgroup_procs` to `None`.
    pub fn into_owned(self) -> ProgramSpec<'static> {
        let environment = self.environment.into_iter().map(|entry| Cow::Owned(entry.into_owned())).collect();
        ProgramSpec { environment, stdin: None, cgroup_procs: None, ..self }
    }

    /// Returns the path of the executable, resolved against the child's working directory.
    pub fn resolved_path(&self) -> PathBuf {
        let [working_dir, path] = [self.working_dir.as_deref().unwrap_or_default(), &self.path].map(CStr::to_bytes);
        Path::new(OsStr::from_bytes(working_dir)).join(OsStr::from_bytes(path))
    }

    /// Returns the descriptors for the child's stdin, stdout and stderr, and the pipes that capture stdout and stderr.
    fn open_stdio(&self) -> io::Result<([RawFd; 3], [Option<PipeEnds>; 2])> {
        let open_pipe = |redirect: &Redirect| matches!(redirect, Redirect::Pipe).then(io::pipe).transpose();
        let [stdout, stderr] = self.outputs.each_ref().map(open_pipe);
        let pipes = [stdout?, stderr?];
        let output_fd = |index: usize| match (&self.outputs[index], &pipes[index]) {
            (Redirect::File(file), _) => Ok(file.as_raw_fd()),
            (_, Some((_, writer))) => Ok(writer.as_raw_fd()),
            (_, None) => dev_null(true),
        };
        let stdin = self.stdin.as_ref().map_or_else(|| dev_null(false), |file| Ok(file.as_raw_fd()))?;
        Ok(([stdin, output_fd(0)?, output_fd(1)?], pipes))
    }
}

/// Returns a write-only or read-only descriptor for `/dev/null`. Each of the two is opened once and shared by all
/// children.
fn dev_null(is_writable: bool) -> io::Result<RawFd> {
    static DEV_NULL: [OnceLock<File>; 2] = [const { OnceLock::new() }; 2];
    let cell = &DEV_NULL[usize::from(is_writable)];
    if cell.get().is_none() {
        let _ = cell.set(File::options().read(!is_writable).write(is_writable).open("/dev/null")?);
    }
    Ok(cell.get().expect("the cell was initialized above").as_raw_fd())
}

/// A child process that was started by [`ProgramSpec::spawn`].
#[derive(Debug)]
pub struct SpawnedProcess {
    /// The process ID, which is also the ID of the process group.
    pub pid: Pid,
    /// A descriptor that becomes readable when the process has exited.
    pub exit_fd: OwnedFd,
    /// The read ends of stdout and stderr, for the streams that use [`Redirect::Pipe`].
    pub pipes: [Option<File>; 2],
    /// Whether the process joined the requested cgroup. If so, its descendants are in the cgroup too.
    pub is_in_cgroup: bool,
    pub(crate) wait_handle: WaitHandle,
}

/// The exit status and resource usage of a process. The usage includes the children that the process waited for.
#[derive(Debug, Clone, Copy)]
pub struct ExitInfo {
    /// The exit status.
    pub status: ExitStatus,
    /// The sum of user and system CPU time.
    pub cpu_time: Duration,
    /// The peak resident memory of the largest process.
    ///
    /// This is never less than the parent's resident memory at spawn time, because the child shares that memory until
    /// `exec`.
    pub max_rss_bytes: u64,
}

impl SpawnedProcess {
    /// Waits for the process to exit and reaps it, after which its pid can be reused.
    ///
    /// Fails if the process was already reaped elsewhere.
    pub fn wait(&self) -> io::Result<ExitInfo> {
        self.wait_handle.wait(self.pid)
    }
}

/// Waits for a child to exit, reaps it, and returns its exit status and resource usage.
pub(crate) fn wait_with_usage(pid: Pid) -> io::Result<ExitInfo> {
    let mut status = 0;
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    loop {
        #[expect(unsafe_code, reason = "neither std nor rustix wraps wait4")]
        // SAFETY: both pointers are valid for writes of their types.
        let result = unsafe { libc::wait4(pid.as_raw_pid(), &raw mut status, 0, usage.as_mut_ptr()) };
        match result {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            -1 => return Err(io::Error::last_os_error()),
            _ => break,
        }
    }
    #[expect(unsafe_code, reason = "wait4 returns the usage through a pointer")]
    // SAFETY: `rusage` contains only integers, and was zero-initialized.
    let usage = unsafe { usage.assume_init() };
    Ok(ExitInfo {
        status: ExitStatus::from_raw(status),
        cpu_time: timeval_to_duration(usage.ru_utime) + timeval_to_duration(usage.ru_stime),
        max_rss_bytes: usage.ru_maxrss.unsigned_abs() * RUSAGE_RSS_UNIT_BYTES,
    })
}

fn timeval_to_duration(time: libc::timeval) -> Duration {
    Duration::from_secs(time.tv_sec.unsigned_abs()) + Duration::from_micros(time.tv_usec.try_into().unwrap_or(0))
}

/// Builds a null-terminated array of string pointers, as `execve` expects.
fn to_pointer_array<'s>(strings: impl Iterator<Item = &'s CStr>) -> Vec<*const c_char> {
    strings.map(CStr::as_ptr).chain([ptr::null()]).collect()
}

/// The data that the child needs for `exec`. The parent builds it in advance, because the child must not allocate.
pub(crate) struct PreparedExec<'p> {
    pub(crate) program: &'p ProgramSpec<'p>,
    args: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    /// The descriptors that become stdin, stdout and stderr. All are greater than 2.
    stdio_fds: [RawFd; 3],
    open_file_limit: Option<libc::rlimit>,
    /// The absolute niceness to set, or `None` to keep the inherited one.
    niceness: Option<i32>,
}

impl PreparedExec<'_> {
    /// Replaces the calling process with the program. Returns only on failure.
    ///
    /// This is async-signal-safe: it does not allocate, lock or panic.
    pub(crate) fn exec(&self) -> SpawnError {
        #[expect(unsafe_code, reason = "std cannot be used between fork and exec")]
        // SAFETY: the strings come from `CStr`, so they end with NUL. `to_pointer_array` ends each array with a null
        // pointer.
        unsafe {
            let mut empty_mask = MaybeUninit::<libc::sigset_t>::uninit();
            if let Some(niceness) = self.niceness {
                libc::setpriority(libc::PRIO_PROCESS, 0, niceness);
            }
            let is_set_up = libc::setpgid(0, 0) == 0
                && (0..).zip(self.stdio_fds).all(|(target_fd, fd)| libc::dup2(fd, target_fd) == target_fd)
                && self.open_file_limit.as_ref().is_none_or(|limit| libc::setrlimit(libc::RLIMIT_NOFILE, limit) == 0)
                && libc::signal(libc::SIGPIPE, libc::SIG_DFL) != libc::SIG_ERR
                && libc::sigemptyset(empty_mask.as_mut_ptr()) == 0
                && libc::sigprocmask(libc::SIG_SETMASK, empty_mask.as_ptr(), ptr::null_mut()) == 0;
            if !is_set_up {
                return SpawnError::Setup(io::Error::last_os_error());
            }
            if self.program.working_dir.as_ref().is_some_and(|dir| libc::chdir(dir.as_ptr()) != 0) {
                return SpawnError::Chdir(io::Error::last_os_error());
            }
            libc::execve(self.program.path.as_ptr(), self.args.as_ptr(), self.environment.as_ptr());
            SpawnError::Exec(io::Error::last_os_error())
        }
    }
}

#[cfg(test)]
mod tests;
