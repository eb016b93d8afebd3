//! The folder for ssh's control sockets, and the guard: a small shell that ends titan's ssh processes when titan can't.
//! After SIGKILL and with a network that is gone, an ssh would wait for its host for as long as TCP does.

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
use titan_config::cluster::{Cluster, Reach, SshOptions};
use titan_store::temporaries::Temporaries;

/// Script of the guard. It waits until titan is gone, for whatever reason, then runs the [`Cleanup`]s, ends the
/// processes that are still noted and removes the folder.
const GUARD: &str = r#"trap '' 1 2 3 13 15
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
/// Beginning of the names of processes that the guard ends by SIGTERM.
pub(super) const GENTLE: &str = "gentle";
/// Time that the guard may take.
const GUARD_SPAN: Duration = Duration::from_secs(2);

/// The folder. It is removed when this is dropped.
#[derive(Debug)]
pub struct ControlDirectory {
    path: PathBuf,
    guard: Child,
}

impl ControlDirectory {
    /// Makes a folder if a host is reached by ssh or belongs to a pool. Its path is short, only this user can enter it, and it is noted as
    /// temporary if there is a batch.
    pub(crate) fn for_cluster(
        cluster: &Cluster,
        name: &str,
        temporaries: Option<&Temporaries>,
    ) -> Result<Option<Self>, Error> {
        if !cluster.hosts.iter().any(|host| matches!(host.reach, Reach::Ssh { .. }) || host.pool().is_some()) {
            return Ok(None);
        }
        Self::new(&cluster.ssh, name, temporaries).map(Some)
    }

    pub(super) fn new(options: &SshOptions, name: &str, temporaries: Option<&Temporaries>) -> Result<Self, Error> {
        let runtime = titan_platform::directories::runtime().filter(|folder| folder.is_dir());
        let candidates = match &options.control_directory {
            Some(folder) => vec![folder.clone()],
            None => runtime.into_iter().chain([PathBuf::from("/tmp"), PathBuf::from("/var/tmp")]).collect(),
        };
        let mut problem = String::new();
        for parent in candidates {
            let folder = parent.join(format!("titan-{name}"));
            if !is_short_enough(&folder) {
                problem = format!("{} is too long for a socket path", folder.display());
                continue;
            }
            let make = || Self::create(folder.clone());
            match temporaries.map_or_else(make, |temporaries| temporaries.make(&folder, make)) {
                Ok(control) => return Ok(control),
                Err(error) => problem = format!("{}: {error}", folder.display()),
            }
        }
        let hint = "set control_directory in [ssh] to a short, writable path";
        Err(Error::local(format!("cannot create a directory for ssh control sockets: {problem}")).with_hint(hint))
    }

    /// Makes the folder, which isn't there yet, for this user alone, and starts its guard.
    fn create(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&path)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", GUARD, "titan-guard"]).arg(&path).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        match command.spawn() {
            Ok(guard) => Ok(Self { path, guard }),
            Err(error) => {
                let _ = fs::remove_dir(&path);
                Err(error)
            }
        }
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Notes a process of titan under that name, for the guard.
    pub(crate) fn note(&self, name: &str, pid: u32) -> Noted {
        let file = self.file(&format!("{name}.pid"));
        // If this fails, the guard doesn't know the process, and nothing else is lost.
        let _ = fs::write(&file, pid.to_string());
        Noted { file, pid }
    }

    /// Has the guard run a command line of `sh` when Titan exits, however it exits. The arguments that are registered for the
    /// same command are passed together, and are not quoted.
    pub(super) fn on_exit(&self, command: &str, argument: &str) -> Option<Cleanup> {
        let directory =
            self.file(&format!("cleanup-{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(command)));
        if fs::create_dir(&directory).is_ok() {
            fs::write(directory.join("command"), command).ok()?;
        }
        let file = directory.join(format!("{argument}.argument"));
        fs::write(&file, format!("{argument}\n")).ok().map(|()| Cleanup { file })
    }
}

impl Drop for ControlDirectory {
    fn drop(&mut self) {
        drop(self.guard.stdin.take());
        let deadline = Instant::now() + GUARD_SPAN;
        while matches!(self.guard.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        let _ = self.guard.kill();
        let _ = self.guard.wait();
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// A command that the guard is going to run. Dropping this does not cancel it.
#[derive(Debug)]
pub(super) struct Cleanup {
    file: PathBuf,
}

impl Cleanup {
    pub(super) fn cancel(self) {
        let _ = fs::remove_file(self.file);
    }
}

/// A process of titan that the guard knows.
#[derive(Debug)]
pub(crate) struct Noted {
    file: PathBuf,
    pid: u32,
}

impl Noted {
    /// Ends the process at once. The caller must know that the pid still belongs to it.
    pub(crate) fn kill(&self) {
        if let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

impl Drop for Noted {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

/// True if the path is short enough for the sockets in it. A name takes up to 10 bytes with its slash, and ssh appends 17.
fn is_short_enough(path: &Path) -> bool {
    path.as_os_str().len() + 10 + 17 <= titan_platform::network::MAX_SOCKET_PATH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_noted_ends_with_the_folder() {
        let parent = tempfile::tempdir().unwrap();
        let folder = ControlDirectory::create(parent.path().join("x")).unwrap();
        let mut sleeper = Command::new("sleep").arg("1000").spawn().unwrap();
        let noted = folder.note("0", sleeper.id());
        assert!(noted.file.exists());
        drop(folder);
        assert!(!sleeper.wait().unwrap().success());
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_guard_runs_a_command_once_with_the_arguments_that_were_not_cancelled() {
        let parent = tempfile::tempdir().unwrap();
        let directory = ControlDirectory::create(parent.path().join("x")).unwrap();
        let command = format!("echo >>{}/log", parent.path().display());
        let [_, cancelled, _] = ["a", "b", "c"].map(|argument| directory.on_exit(&command, argument).unwrap());
        cancelled.cancel();
        drop(directory);
        assert_eq!(fs::read_to_string(parent.path().join("log")).unwrap(), "a c\n");
    }

    #[test]
    fn what_has_ended_before_is_left_alone() {
        let parent = tempfile::tempdir().unwrap();
        let folder = ControlDirectory::create(parent.path().join("x")).unwrap();
        let mut sleeper = Command::new("sleep").arg("1000").spawn().unwrap();
        drop(folder.note("0", sleeper.id()));
        drop(folder);
        assert!(sleeper.try_wait().unwrap().is_none());
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
    }
}
