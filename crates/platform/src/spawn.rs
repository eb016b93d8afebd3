//! Starts a task's process. std's `Command` is not used, because it rebuilds the environment for each process, and needs a full
//! `fork` to set a limit.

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

use crate::os::spawn::{Reaper, start};

/// The unit of `ru_maxrss`.
const MAX_RSS_UNIT_BYTES: u64 = if cfg!(target_vendor = "apple") { 1 } else { 1 << 10 };

type Pipe = (PipeReader, PipeWriter);

/// A program, ready to be spawned.
#[derive(Debug)]
pub struct Program<'e> {
    /// Path of its file.
    pub path: CString,
    /// Its name, then its arguments.
    pub words: Vec<CString>,
    /// Its environment, as `NAME=value`.
    pub environment: Vec<Cow<'e, CStr>>,
    /// Folder that it runs in. None: this process's own.
    pub folder: Option<CString>,
    /// File that it reads. None: nothing.
    pub stdin: Option<File>,
    /// Destinations of its stdout and its stderr.
    pub writes: [Goes; 2],
    /// Limit of open files. None: this process's own.
    pub open_files: Option<Rlimit>,
    /// The amount by which its niceness exceeds that of this process. A negative one is ignored without the privilege.
    pub nice: i32,
    /// The `cgroup.procs` of the cgroup that it is to join, open for writing.
    pub cgroup: Option<File>,
}

/// Destination of what a process writes.
#[derive(Debug)]
pub enum Goes {
    /// To `/dev/null`.
    Nowhere,
    /// Into a pipe, to be read.
    Captured,
    /// To a file.
    To(File),
}

/// Reason why there is no process.
#[derive(Debug)]
pub enum SpawnError {
    /// The process couldn't be made.
    Process(io::Error),
    /// The process can't enter its folder.
    Folder(io::Error),
    /// The program can't be executed.
    Program(io::Error),
}

impl From<SpawnError> for io::Error {
    fn from(error: SpawnError) -> Self {
        match error {
            SpawnError::Process(error) | SpawnError::Folder(error) | SpawnError::Program(error) => error,
        }
    }
}

impl Program<'_> {
    /// Starts the program with a process group of its own, no signal blocked, and SIGPIPE as it is by default.
    pub fn spawn(&self) -> Result<Process, SpawnError> {
        let (streams, pipes) = self.streams().map_err(SpawnError::Process)?;
        let open_files = self.open_files.as_ref().map(|limit| libc::rlimit {
            rlim_cur: limit.current.unwrap_or(libc::RLIM_INFINITY),
            rlim_max: limit.maximum.unwrap_or(libc::RLIM_INFINITY),
        });
        let own_priority = (self.nice != 0).then(|| rustix::process::getpriority_process(None).unwrap_or(0));
        let prepared = Prepared {
            program: self,
            words: pointers(self.words.iter().map(CString::as_c_str)),
            environment: pointers(self.environment.iter().map(AsRef::as_ref)),
            streams,
            open_files,
            priority: own_priority.map(|own| own.saturating_add(self.nice)),
        };
        debug_assert!(streams.iter().all(|stream| *stream > 2), "{streams:?}");
        let process = start(&prepared)?;
        // The ends that became the process's own are closed here.
        Ok(Process { pipes: pipes.map(|pipe| pipe.map(|(reader, _)| OwnedFd::from(reader).into())), ..process })
    }

    /// Returns the program with an environment of its own, which outlives the one that it was built with. It reads nothing.
    pub fn into_owned(self) -> Program<'static> {
        let environment = self.environment.into_iter().map(|entry| Cow::Owned(entry.into_owned())).collect();
        Program { environment, stdin: None, cgroup: None, ..self }
    }

    /// Returns the path of the program's file, as this process can look at it.
    pub fn file(&self) -> PathBuf {
        let [folder, path] = [self.folder.as_deref().unwrap_or_default(), &self.path].map(CStr::to_bytes);
        Path::new(OsStr::from_bytes(folder)).join(OsStr::from_bytes(path))
    }

    /// Returns the descriptors that become the process's stdin, stdout and stderr, and the pipes that the last two lead to.
    fn streams(&self) -> io::Result<([RawFd; 3], [Option<Pipe>; 2])> {
        let pipe = |goes: &Goes| matches!(goes, Goes::Captured).then(io::pipe).transpose();
        let [stdout, stderr] = self.writes.each_ref().map(pipe);
        let pipes = [stdout?, stderr?];
        let written = |number: usize| match (&self.writes[number], &pipes[number]) {
            (Goes::To(file), _) => Ok(file.as_raw_fd()),
            (_, Some((_, writer))) => Ok(writer.as_raw_fd()),
            (_, None) => nothing(true),
        };
        let stdin = self.stdin.as_ref().map_or_else(|| nothing(false), |file| Ok(file.as_raw_fd()))?;
        Ok(([stdin, written(0)?, written(1)?], pipes))
    }
}

/// Returns `/dev/null`. It is opened once for all processes that read from it, and once for all that write to it.
fn nothing(is_written: bool) -> io::Result<RawFd> {
    static NOTHING: [OnceLock<File>; 2] = [const { OnceLock::new() }; 2];
    let nothing = &NOTHING[usize::from(is_written)];
    if nothing.get().is_none() {
        let _ = nothing.set(File::options().read(!is_written).write(is_written).open("/dev/null")?);
    }
    Ok(nothing.get().expect("it was set").as_raw_fd())
}

/// A process, until it is waited for.
#[derive(Debug)]
pub struct Process {
    /// Its ID, which is also that of its process group.
    pub pid: Pid,
    /// Descriptor that becomes readable when the process has exited.
    pub exited: OwnedFd,
    /// Its stdout and its stderr, if they are captured.
    pub pipes: [Option<File>; 2],
    /// True if the process, and so everything that it starts, is in the cgroup that it was to join.
    pub is_in_cgroup: bool,
    pub(crate) reaper: Reaper,
}

/// Status with which a process has ended, and what it and the children that it waited for have used.
#[derive(Debug, Clone, Copy)]
pub struct Used {
    /// The exit status.
    pub status: ExitStatus,
    /// User and system time.
    pub cpu: Duration,
    /// The most memory that one of them had at once, in bytes. It is at least what the agent had at the spawn,
    /// whose memory the child shared.
    pub max_rss_bytes: u64,
}

impl Process {
    /// Waits for the process's exit and reaps it: from then on its pid may be another's. Fails if somebody else has reaped it.
    pub fn wait(&self) -> io::Result<Used> {
        self.reaper.reap(self.pid)
    }
}

pub(crate) fn wait(pid: Pid) -> io::Result<Used> {
    let mut status = 0;
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    loop {
        #[expect(unsafe_code, reason = "neither std nor rustix has a wait that tells what was used")]
        // SAFETY: both places are valid for writes of their types.
        let waited = unsafe { libc::wait4(pid.as_raw_pid(), &raw mut status, 0, usage.as_mut_ptr()) };
        match waited {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            -1 => return Err(io::Error::last_os_error()),
            _ => break,
        }
    }
    #[expect(unsafe_code, reason = "as above")]
    // SAFETY: it consists of numbers and was zeroed.
    let usage = unsafe { usage.assume_init() };
    Ok(Used {
        status: ExitStatus::from_raw(status),
        cpu: duration(usage.ru_utime) + duration(usage.ru_stime),
        max_rss_bytes: usage.ru_maxrss.unsigned_abs() * MAX_RSS_UNIT_BYTES,
    })
}

fn duration(time: libc::timeval) -> Duration {
    Duration::from_secs(time.tv_sec.unsigned_abs()) + Duration::from_micros(time.tv_usec.try_into().unwrap_or(0))
}

/// Returns pointers to strings, with the null pointer after the last.
fn pointers<'s>(strings: impl Iterator<Item = &'s CStr>) -> Vec<*const c_char> {
    strings.map(CStr::as_ptr).chain([ptr::null()]).collect()
}

/// Everything that the child needs, so that it does not have to allocate.
pub(crate) struct Prepared<'p> {
    pub(crate) program: &'p Program<'p>,
    words: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    /// The descriptors that become its standard streams. All are greater than 2.
    streams: [RawFd; 3],
    open_files: Option<libc::rlimit>,
    priority: Option<i32>,
}

impl Prepared<'_> {
    /// Replaces the calling process with the program, or returns the error. This is async-signal-safe: it allocates nothing,
    /// takes no lock and cannot panic.
    pub(crate) fn exec(&self) -> SpawnError {
        #[expect(unsafe_code, reason = "std cannot be used between fork and exec")]
        // SAFETY: the strings come from `CStr` and end with NUL, and `pointers` ends each array with null.
        unsafe {
            let mut none = MaybeUninit::<libc::sigset_t>::uninit();
            if let Some(priority) = self.priority {
                libc::setpriority(libc::PRIO_PROCESS, 0, priority);
            }
            let is_set_up = libc::setpgid(0, 0) == 0
                && (0..).zip(self.streams).all(|(number, stream)| libc::dup2(stream, number) == number)
                && self.open_files.as_ref().is_none_or(|limit| libc::setrlimit(libc::RLIMIT_NOFILE, limit) == 0)
                && libc::signal(libc::SIGPIPE, libc::SIG_DFL) != libc::SIG_ERR
                && libc::sigemptyset(none.as_mut_ptr()) == 0
                && libc::sigprocmask(libc::SIG_SETMASK, none.as_ptr(), ptr::null_mut()) == 0;
            if !is_set_up {
                return SpawnError::Process(io::Error::last_os_error());
            }
            if self.program.folder.as_ref().is_some_and(|directory| libc::chdir(directory.as_ptr()) != 0) {
                return SpawnError::Folder(io::Error::last_os_error());
            }
            libc::execve(self.program.path.as_ptr(), self.words.as_ptr(), self.environment.as_ptr());
            SpawnError::Program(io::Error::last_os_error())
        }
    }
}

#[cfg(test)]
mod tests;
