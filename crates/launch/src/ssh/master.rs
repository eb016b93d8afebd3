//! Titan's own ssh *masters*: background connections that several channels share through a control socket.
//!
//! This module starts the masters itself instead of using the openssh crate. That way they do not receive the
//! terminal's signals, and cancelling a login leaves no process behind.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use rustix::process::{Pid, Signal, kill_process};
use titan_config::cluster::SshOptions;
use titan_platform::sync::lock;
use tokio::process::{Child, Command};

use super::banner::BannerWatcher;
use super::login::{SshLogin, read_log};
use super::options::{SSH, SshDestination, SshUserConfig};
use crate::control_dir::PidFile;
use crate::prompt::TerminalPrompt;
use crate::{ControlDirectory, LaunchError, LaunchErrorKind, child};

/// How long a master outlives its last channel if Titan cannot stop it, as after SIGKILL.
const IDLE_TIMEOUT_OPTION: &str = "ControlPersist=10s";
/// The idle timeout of a master for which the user logged in at the terminal. It is long because one command may
/// connect to a host in several phases, and the master must stay open between them.
const INTERACTIVE_IDLE_TIMEOUT_OPTION: &str = "ControlPersist=1h";

static GLOBAL_CONTROL_DIR: Mutex<Option<Arc<ControlDirectory>>> = Mutex::new(None);

/// An ssh master connection. Dropping it kills the master process.
pub(super) struct SshMaster {
    socket: PathBuf,
    /// Empty until [`Self::register`] has run, or if the master belongs to the parent process.
    pid_file: OnceLock<PidFile>,
}

impl SshMaster {
    /// Logs in without prompting. The caller must [register](Self::register) the master.
    pub(super) async fn start(
        destination: &SshDestination,
        config: SshUserConfig,
        options: &SshOptions,
        control_dir: &ControlDirectory,
    ) -> Result<Self, LaunchError> {
        let name = unique_name();
        let master = Self { socket: control_dir.join(&name), pid_file: OnceLock::new() };
        let login = SshLogin::new(destination, config, options, control_dir.join(&format!("{name}.log")));
        // ssh's own messages go to the log, so stderr receives only the host's banner and the messages of a proxy.
        let stderr_path = control_dir.join(&format!("{name}.banner"));
        let mut command = child::detached_command(SSH);
        master.configure_command(&mut command, IDLE_TIMEOUT_OPTION).args(login.arguments());
        command.stderr(File::create(&stderr_path).map_or_else(|_| Stdio::null(), Stdio::from));
        let banner_path = stderr_path.clone();
        let banner_watcher = BannerWatcher::start(destination.host.clone(), move || read_log(&banner_path));
        let is_logged_in = master.log_in(command, control_dir, &name).await?;
        drop(banner_watcher);
        let stderr = read_log(&stderr_path);
        let _ = fs::remove_file(&stderr_path);
        if is_logged_in { Ok(master) } else { Err(login.diagnose(&stderr).await) }
    }

    /// Logs in at the terminal. ssh prints its messages directly to the terminal.
    pub(super) async fn start_interactive(
        prompt: &mut TerminalPrompt,
        destination: &SshDestination,
        config: &SshUserConfig,
        options: &SshOptions,
    ) -> Result<Self, LaunchError> {
        let control_dir = global_control_dir(options)?;
        let name = unique_name();
        let master = Self { socket: control_dir.join(&name), pid_file: OnceLock::new() };
        let mut command = Command::new(SSH);
        // ssh detaches from the terminal after the login, but the ssh process for a jump host does not.
        titan_platform::signals::ignore_terminal_signals(command.as_std_mut());
        master
            .configure_command(&mut command, INTERACTIVE_IDLE_TIMEOUT_OPTION)
            .args(destination.interactive_arguments(config, options));
        let destination_args = destination.hint_arguments(options);
        let rejection_error =
            |reason: String, hint: String| Err(LaunchError::new(reason, Some(hint), LaunchErrorKind::Rejected));
        let Ok(login_result) =
            tokio::time::timeout(options.start_timeout, master.log_in(command, &control_dir, &name)).await
        else {
            prompt.record_timeout();
            return rejection_error(
                format!("the ssh prompt was not answered within {} s", options.start_timeout.as_secs()),
                "for unattended runs, use a key in ssh-agent or an open ControlMaster connection".to_owned(),
            );
        };
        prompt.mark_finished();
        if login_result? {
            master.register(&control_dir).await;
            Ok(master)
        } else {
            rejection_error(
                "the login failed at the ssh prompt".to_owned(),
                format!("to test the login, run: ssh {destination_args} true"),
            )
        }
    }

    /// Returns a handle to a master that belongs to the parent process. Dropping the handle does not kill the master.
    pub(super) fn inherited(socket: PathBuf) -> Self {
        Self { socket, pid_file: OnceLock::new() }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(super) async fn is_open(&self) -> bool {
        self.query_pid().await.is_some()
    }

    /// Adds the options that start a master. They must come first, because ssh uses the first value of each option.
    fn configure_command<'c>(&self, command: &'c mut Command, idle_timeout_option: &str) -> &'c mut Command {
        command.args(["-M", "-f", "-N", "-T", "-S"]).arg(&self.socket).args(["-o", idle_timeout_option]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true)
    }

    /// Runs `command`, and returns `true` if ssh has logged in and moved to the background.
    async fn log_in(
        &self,
        mut command: Command,
        control_dir: &ControlDirectory,
        name: &str,
    ) -> Result<bool, LaunchError> {
        let spawn_error = |error| LaunchError::spawn_failed(SSH, &error);
        let mut ssh = LoginProcess(command.spawn().map_err(spawn_error)?);
        let pid_file = ssh.0.id().map(|pid| control_dir.register_process(name, pid));
        let status = ssh.0.wait().await.map_err(spawn_error)?;
        drop(pid_file);
        Ok(status.success())
    }

    /// Finds the master's pid, so that it can be killed. ssh forks when it moves to the background, so the pid is new.
    pub(super) async fn register(&self, control_dir: &ControlDirectory) {
        if let Some(pid) = self.query_pid().await {
            self.pid_file.get_or_init(|| control_dir.register_process(&format!("master-{pid}"), pid));
        }
    }

    async fn query_pid(&self) -> Option<u32> {
        // ssh requires a destination, but the socket alone selects the master, so `master` is only a dummy name.
        query_master_pid(vec!["-S".into(), self.socket.clone().into(), "--".into(), "master".into()]).await
    }
}

impl Drop for SshMaster {
    fn drop(&mut self) {
        // Avoid `ssh -O exit`: if the network is down, the master would block while sending its last packets. The pid
        // cannot have been reused as long as the socket exists.
        if let Some(pid_file) = self.pid_file.take()
            && self.socket.exists()
        {
            pid_file.kill();
            let _ = fs::remove_file(&self.socket);
        }
    }
}

/// An ssh process that is logging in. Dropping it also kills its descendants, because the ssh process for a jump host
/// could otherwise keep reading from the terminal.
struct LoginProcess(Child);

impl Drop for LoginProcess {
    fn drop(&mut self) {
        let Some(pid) = self.0.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) else { return };
        let descendants = titan_platform::tree::descendants(pid).unwrap_or_default();
        for pid in [pid].into_iter().chain(descendants) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// Returns the pid of the running master that `arguments` select, if there is one.
pub(super) async fn query_master_pid(arguments: Vec<OsString>) -> Option<u32> {
    let mut command = child::detached_command(SSH);
    // With `ControlMaster yes` in the configuration, ssh would ignore the socket and log in.
    command.args(["-O", "check", "-o", "ControlMaster=no"]).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let stderr = String::from_utf8_lossy(&command.output().await.ok()?.stderr).into_owned();
    stderr.split_once("pid=")?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn unique_name() -> String {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string()
}

/// Returns the control directory for masters that live as long as this process. Its guard process stops them when Titan
/// exits.
pub(super) fn global_control_dir(options: &SshOptions) -> Result<Arc<ControlDirectory>, LaunchError> {
    let mut control_dir = lock(&GLOBAL_CONTROL_DIR);
    if let Some(control_dir) = &*control_dir {
        return control_dir.ensure_exists().map(|()| Arc::clone(control_dir));
    }
    let new_dir = ControlDirectory::new(options, &format!("logins-{}", std::process::id()), None);
    let new_dir = new_dir.map_err(|error| LaunchError::new(error.to_string(), None, LaunchErrorKind::Permanent))?;
    Ok(Arc::clone(control_dir.insert(Arc::new(new_dir))))
}

/// Stops the masters in the global control directory, and waits until it has been removed.
pub(super) fn remove_global_control_dir() {
    lock(&GLOBAL_CONTROL_DIR).take();
}
