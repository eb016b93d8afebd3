//! Titan's own ssh master connections.
//!
//! They are started here rather than by the openssh crate, so that they do not receive the terminal's signals, and so that a cancelled
//! start leaves no login behind.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rustix::process::{Pid, Signal, kill_process};
use titan_config::cluster::SshOptions;
use titan_platform::sync::lock;
use tokio::process::{Child, Command};

use super::login::Login;
use super::options::{Destination, SSH, UserConfig};
use crate::control::Noted;
use crate::prompt::Prompt;
use crate::{ControlDirectory, LaunchError, LaunchErrorKind, Launching, child};

/// How long a master outlives its last channel if Titan cannot stop it, as after SIGKILL.
const IDLE_TIMEOUT: &str = "ControlPersist=10s";
/// The same for a master that the user has authenticated. It has to last from one phase of a command to the next.
const AUTHENTICATED_IDLE_TIMEOUT: &str = "ControlPersist=1h";

/// An ssh master. Dropping it kills its process.
pub(super) struct Master {
    socket: PathBuf,
    /// `None` until it has logged in, and if it belongs to the parent process.
    process: Option<Noted>,
}

impl Master {
    /// Logs in without asking anything.
    pub(super) async fn start(
        destination: &Destination,
        config: UserConfig,
        launching: &Launching,
    ) -> Result<Self, LaunchError> {
        let directory = launching.control()?;
        let name = unique_name();
        let mut master = Self { socket: directory.file(&name), process: None };
        let attempt = Login::new(destination, config, &launching.ssh, directory.file(&format!("{name}.log")));
        let banner = directory.file(&format!("{name}.banner"));
        let mut command = child::detached(SSH);
        master.configure(&mut command, IDLE_TIMEOUT).args(attempt.arguments());
        command.stderr(File::create(&banner).map_or_else(|_| Stdio::null(), Stdio::from));
        let is_logged_in = master.log_in(command, directory, &name).await?;
        let stderr = fs::read(&banner).unwrap_or_default();
        let _ = fs::remove_file(&banner);
        if is_logged_in { Ok(master) } else { Err(attempt.why(&String::from_utf8_lossy(&stderr)).await) }
    }

    /// Logs in at the terminal. ssh prints its own messages there.
    pub(super) async fn start_at(
        prompt: &mut Prompt,
        destination: &Destination,
        config: &UserConfig,
        options: &SshOptions,
    ) -> Result<Self, LaunchError> {
        let directory = process_directory(options)?;
        let name = unique_name();
        let mut master = Self { socket: directory.file(&name), process: None };
        let mut command = Command::new(SSH);
        // ssh leaves the terminal after the login, but the ssh of a jump host does not.
        titan_platform::signals::shield_from_terminal(command.as_std_mut());
        master
            .configure(&mut command, AUTHENTICATED_IDLE_TIMEOUT)
            .args(destination.interactive_arguments(config, options));
        let typed = destination.typed();
        let rejected =
            |reason: String, hint: String| Err(LaunchError::new(reason, Some(hint), LaunchErrorKind::Rejected));
        let Ok(is_logged_in) =
            tokio::time::timeout(options.start_timeout, master.log_in(command, &directory, &name)).await
        else {
            prompt.time_out();
            return rejected(
                format!("the ssh prompt was not answered within {} s", options.start_timeout.as_secs()),
                "for unattended runs, use a key in ssh-agent or an open ControlMaster connection".to_owned(),
            );
        };
        prompt.finish();
        match is_logged_in? {
            true => Ok(master),
            false => rejected(
                "the login failed at the ssh prompt".to_owned(),
                format!("to test the login, run: ssh {typed} true"),
            ),
        }
    }

    pub(super) fn of_parent(socket: PathBuf) -> Self {
        Self { socket, process: None }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(super) async fn is_open(&self) -> bool {
        self.pid().await.is_some()
    }

    /// These options come first, since ssh takes the first value of each.
    fn configure<'c>(&self, command: &'c mut Command, idle_timeout: &str) -> &'c mut Command {
        command.args(["-M", "-f", "-N", "-T", "-S"]).arg(&self.socket).args(["-o", idle_timeout]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true)
    }

    /// Returns true when ssh has logged in and moved to the background.
    async fn log_in(
        &mut self,
        mut command: Command,
        directory: &ControlDirectory,
        name: &str,
    ) -> Result<bool, LaunchError> {
        let cannot_run = |error| LaunchError::no_program(SSH, &error);
        let mut login = Foreground(command.spawn().map_err(cannot_run)?);
        let noted = login.0.id().map(|pid| directory.note(name, pid));
        let status = login.0.wait().await.map_err(cannot_run)?;
        drop(noted);
        if status.success() {
            self.process = self.pid().await.map(|pid| directory.note(name, pid));
        }
        Ok(status.success())
    }

    async fn pid(&self) -> Option<u32> {
        pid_of(vec!["-S".into(), self.socket.clone().into(), "--".into(), "master".into()]).await
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // Not `ssh -O exit`: a master whose network is gone would wait until its last packets are sent. As long as its socket exists,
        // the pid is still its own.
        if let Some(process) = self.process.take().filter(|_| self.socket.exists()) {
            process.kill();
            let _ = fs::remove_file(&self.socket);
        }
    }
}

/// An ssh that is logging in. Dropping it also kills the ssh of a jump host, which could otherwise keep reading the terminal.
struct Foreground(Child);

impl Drop for Foreground {
    fn drop(&mut self) {
        let Some(pid) = self.0.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) else { return };
        let proxies = titan_platform::tree::descendants(pid).unwrap_or_default();
        for process in [pid].into_iter().chain(proxies) {
            let _ = kill_process(process, Signal::KILL);
        }
    }
}

/// Returns the pid of the master that ssh finds with these arguments.
pub(super) async fn pid_of(arguments: Vec<OsString>) -> Option<u32> {
    let mut command = child::detached(SSH);
    // With `ControlMaster yes` in the configuration, ssh would ignore the socket and log in.
    command.args(["-O", "check", "-o", "ControlMaster=no"]).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let stderr = String::from_utf8_lossy(&command.output().await.ok()?.stderr).into_owned();
    stderr.split_once("pid=")?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn unique_name() -> String {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    NUMBER.fetch_add(1, Ordering::Relaxed).to_string()
}

/// Returns the directory for masters that last as long as this process. Its guard stops them when the process exits.
fn process_directory(options: &SshOptions) -> Result<Arc<ControlDirectory>, LaunchError> {
    static DIRECTORY: Mutex<Option<Arc<ControlDirectory>>> = Mutex::new(None);
    let mut directory = lock(&DIRECTORY);
    if let Some(directory) = &*directory {
        return Ok(Arc::clone(directory));
    }
    let created = ControlDirectory::new(options, &format!("logins-{}", std::process::id()), None);
    let created = created.map_err(|error| LaunchError::new(error.to_string(), None, LaunchErrorKind::Permanent))?;
    Ok(Arc::clone(directory.insert(Arc::new(created))))
}
