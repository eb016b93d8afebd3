//! The directory for ssh control sockets, and the guard process that cleans up when Titan exits.
//!
//! The guard is a small shell script that stops Titan's ssh processes even if Titan receives SIGKILL. Without it, an
//! ssh process whose network is down would linger until TCP times out.

use std::fs::{self, DirBuilder};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use titan_config::Error;
use titan_config::cluster::{Cluster, ConnectionMethod, SshOptions};
use titan_fs::temp_files::TempFileRegistry;

use crate::LaunchError;

/// The script of the guard process. Its stdin closes when Titan exits for any reason. It then runs the [`ExitHook`]s,
/// stops the processes that still have a [`PidFile`], and removes the directory.
const GUARD_SCRIPT: &str = r#"trap '' 1 2 3 13 15
read -r x
for d in "$1"/cleanup-*; do
arguments=$(cat "$d"/*.argument 2>/dev/null | tr '\n' ' ')
[ -z "$arguments" ] || { command=$(cat "$d/command"); /bin/sh -c "$command $arguments" & }
done
for f in "$1"/*.pid; do
case $f in */gentle-*) s=15 ;; *) s=9 ;; esac
[ -f "$f" ] && kill -$s "$(cat "$f")" 2>/dev/null
done
rm -rf "$1"
wait"#;
/// The name prefix of PID files whose process the guard stops with SIGTERM instead of SIGKILL.
pub(super) const GRACEFUL_PID_FILE_PREFIX: &str = "gentle";
/// How long to wait for the guard process to finish before killing it.
const GUARD_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A private directory for ssh control sockets and PID files. It is removed when dropped.
#[derive(Debug)]
pub struct ControlDirectory {
    path: PathBuf,
    guard_process: Child,
}

impl ControlDirectory {
    /// Creates the directory and registers it in `temp_files`. Returns `None` if no host uses ssh, Slurm or Kubernetes.
    pub(crate) fn for_cluster(
        cluster: &Cluster,
        name: &str,
        temp_files: Option<&TempFileRegistry>,
    ) -> Result<Option<Self>, Error> {
        if !cluster.hosts.iter().any(|host| matches!(host.reach, ConnectionMethod::Ssh { .. }) || host.pool().is_some())
        {
            return Ok(None);
        }
        Self::new(&cluster.ssh, name, temp_files).map(Some)
    }

    /// Creates the directory `titan-{name}` in the first suitable parent directory.
    pub(super) fn new(options: &SshOptions, name: &str, temp_files: Option<&TempFileRegistry>) -> Result<Self, Error> {
        let runtime_dir = titan_platform::directories::runtime().filter(|dir| dir.is_dir());
        let parent_candidates = match &options.control_directory {
            Some(dir) => vec![dir.clone()],
            None => runtime_dir.into_iter().chain([PathBuf::from("/tmp"), PathBuf::from("/var/tmp")]).collect(),
        };
        let mut last_error = String::new();
        for parent in parent_candidates {
            let dir = parent.join(format!("titan-{name}"));
            if !fits_socket_path(&dir) {
                last_error = format!("{} is too long for a socket path", dir.display());
                continue;
            }
            let create_dir = || Self::create(dir.clone());
            match temp_files.map_or_else(create_dir, |temp_files| temp_files.create(&dir, create_dir)) {
                Ok(control_dir) => return Ok(control_dir),
                Err(error) => last_error = format!("{}: {error}", dir.display()),
            }
        }
        let hint = "set control_directory in [ssh] to a short, writable path";
        Err(Error::local(format!("cannot create a directory for ssh control sockets: {last_error}")).with_hint(hint))
    }

    /// Creates the directory with owner-only permissions and starts its guard process. Fails if `path` already exists.
    fn create(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&path)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", GUARD_SCRIPT, "titan-guard"]).arg(&path).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        match command.spawn() {
            Ok(guard_process) => Ok(Self { path, guard_process }),
            Err(error) => {
                let _ = fs::remove_dir(&path);
                Err(error)
            }
        }
    }

    /// Creates the directory again if it was removed, as happens when `/tmp` is cleaned during a long batch. Fails if
    /// another user has taken its name.
    pub(crate) fn ensure_exists(&self) -> Result<(), LaunchError> {
        titan_fs::private_dir::ensure(&self.path).map_err(|error| {
            LaunchError::unreachable(&format!("cannot create a directory for ssh control sockets: {error}"))
        })
    }

    /// Returns the path of the entry `name` in this directory.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Writes a PID file called `name`, so that the guard stops the process when Titan exits.
    pub(crate) fn register_process(&self, name: &str, pid: u32) -> PidFile {
        let path = self.join(&format!("{name}.pid"));
        // A failure only means that the guard will not stop this process.
        let _ = fs::write(&path, pid.to_string());
        PidFile { path, pid }
    }

    /// Registers a shell command for the guard to run when Titan exits, even if Titan is killed. Returns `None` if the
    /// hook's files cannot be written.
    ///
    /// Each distinct `command` runs once, with all of its registered arguments appended unquoted.
    pub(super) fn register_exit_hook(&self, command: &str, argument: &str) -> Option<ExitHook> {
        let hook_dir =
            self.join(&format!("cleanup-{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(command)));
        if fs::create_dir(&hook_dir).is_ok() {
            fs::write(hook_dir.join("command"), command).ok()?;
        }
        let path = hook_dir.join(format!("{argument}.argument"));
        fs::write(&path, format!("{argument}\n")).ok().map(|()| ExitHook { path })
    }
}

impl Drop for ControlDirectory {
    fn drop(&mut self) {
        // Closing the guard's stdin makes it clean up and exit.
        drop(self.guard_process.stdin.take());
        let deadline = Instant::now() + GUARD_EXIT_TIMEOUT;
        while matches!(self.guard_process.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        let _ = self.guard_process.kill();
        let _ = self.guard_process.wait();
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// A handle to one argument of a command that the guard runs when Titan exits. The argument stays registered if the
/// handle is dropped.
#[derive(Debug)]
pub(super) struct ExitHook {
    /// The file from which the guard reads the argument.
    path: PathBuf,
}

impl ExitHook {
    /// Unregisters the argument. The guard does not run a command that has no arguments left.
    pub(super) fn cancel(self) {
        let _ = fs::remove_file(self.path);
    }
}

/// A file that registers a process with the guard. Dropping it deletes the file, so that the guard ignores the process.
#[derive(Debug)]
pub(crate) struct PidFile {
    path: PathBuf,
    pid: u32,
}

impl PidFile {
    /// Sends SIGKILL to the process. The caller must ensure that the pid has not been reused.
    pub(crate) fn kill(&self) {
        if let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns `true` if sockets in the directory `path` stay within the length limit for socket paths.
///
/// A socket's name takes up to 10 bytes including the slash, and ssh appends a temporary suffix of 17 bytes.
fn fits_socket_path(path: &Path) -> bool {
    path.as_os_str().len() + 10 + 17 <= titan_platform::network::MAX_SOCKET_PATH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_kills_registered_processes_and_removes_directory() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ControlDirectory::create(parent.path().join("x")).unwrap();
        let mut sleeper = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid_file = dir.register_process("0", sleeper.id());
        assert!(pid_file.path.exists());
        drop(dir);
        assert!(!sleeper.wait().unwrap().success());
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    #[test]
    fn removed_directory_is_recreated_but_not_replaced_by_shared_one() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ControlDirectory::create(parent.path().join("x")).unwrap();
        fs::remove_dir(&dir.path).unwrap();
        dir.ensure_exists().unwrap();
        fs::set_permissions(&dir.path, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
        assert!(dir.ensure_exists().is_err());
    }

    #[test]
    fn exit_hook_runs_once_with_uncancelled_arguments() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ControlDirectory::create(parent.path().join("x")).unwrap();
        let command = format!("echo >>{}/log", parent.path().display());
        let [_, cancelled, _] = ["a", "b", "c"].map(|argument| dir.register_exit_hook(&command, argument).unwrap());
        cancelled.cancel();
        drop(dir);
        assert_eq!(fs::read_to_string(parent.path().join("log")).unwrap(), "a c\n");
    }

    #[test]
    fn drop_does_not_kill_unregistered_process() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ControlDirectory::create(parent.path().join("x")).unwrap();
        let mut sleeper = Command::new("sleep").arg("1000").spawn().unwrap();
        drop(dir.register_process("0", sleeper.id()));
        drop(dir);
        assert!(sleeper.try_wait().unwrap().is_none());
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
    }
}
