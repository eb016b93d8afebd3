//! Reaches a host by the system's own ssh, with one master and one channel for each host. Nothing ever prompts.
//!
//! The master is started here rather than by the openssh crate, so that it is never in the terminal's foreground group
//! and a start that is given up leaves no login behind. The channel is the crate's (native-mux): it needs no process,
//! and is binary safe both ways.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::bootstrap::{self, Requirements};
use super::control::Noted;
use super::login::Login;
use super::ssh_options::{Destination, SSH, UserConfig};
use super::{BoxFuture, LaunchError, Launcher, Launching, Link, LinkGuard, Shell, StderrTail, child, complaints};
use titan_config::cluster::Host;

/// Seconds that a master outlives its last channel if titan can't end it, as after SIGKILL of titan.
const IDLE_S: u32 = 10;
/// Command that gives a shell under every login shell.
pub(crate) const SHELL_COMMAND: &str = "exec /bin/sh";

/// A host that is reached by ssh, over a master that titan starts.
pub(crate) struct Ssh {
    destination: Destination,
    requirements: Requirements,
}

impl Ssh {
    pub(crate) fn new(host: &Host) -> Self {
        Self { destination: Destination::of(host), requirements: Requirements::of(host) }
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let config = self.destination.user_config(&launching.ssh).await?;
        let permit = launching.gates.enter(&config.gate(), launching.ssh.max_logins).await;
        let (begun, sent) = (Instant::now(), config.sent());
        let master = Master::start(&self.destination, config, launching).await?;
        drop(permit);
        let session = Arc::new(openssh::Session::resume_mux(master.socket.clone().into_boxed_path(), None));
        let mut command = session.arc_raw_command(SHELL_COMMAND);
        command.stdin(openssh::Stdio::piped()).stdout(openssh::Stdio::piped()).stderr(openssh::Stdio::piped());
        let failed = |error: openssh::Error| complaints::explain(&self.destination.typed(), &chain(&error), "");
        let mut child = command.spawn().await.map_err(failed)?;
        let (stdin, stdout, stderr) = (child.stdin().take(), child.stdout().take(), child.stderr().take());
        let (Some(stdin), Some(stdout), Some(stderr)) = (stdin, stdout, stderr) else {
            unreachable!("all three streams were piped in the lines above")
        };
        child::widen([stdin.as_fd(), stdout.as_fd()]);
        Ok(Shell {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::read(stderr),
            guard: Box::new(SshGuard { child: Some(child), _master: master }),
            sent,
            login: begun.elapsed(),
            begun,
            permit: None,
            login_by_ssh: None,
        })
    }
}

impl Launcher for Ssh {
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}

struct SshGuard {
    child: Option<openssh::Child<Arc<openssh::Session>>>,
    _master: Master,
}

impl LinkGuard for SshGuard {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(child) = self.child.take() else { return true };
            child.wait().await.is_ok_and(|status| status.code().is_some())
        })
    }
}

/// An ssh master. It ends when this is dropped.
struct Master {
    socket: PathBuf,
    /// The master's process. None until it has logged in.
    process: Option<Noted>,
}

impl Master {
    async fn start(destination: &Destination, config: UserConfig, launching: &Launching) -> Result<Self, LaunchError> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = NUMBER.fetch_add(1, Ordering::Relaxed).to_string();
        let folder = launching.control()?;
        let (socket, beside) = (folder.file(&name), folder.file(&format!("{name}.banner")));
        let mut master = Self { socket, process: None };
        let attempt = Login::new(destination, config, &launching.ssh, folder.file(&format!("{name}.log")));
        let mut command = child::detached(SSH);
        // These come first, since ssh takes the first value of each option.
        command.args(["-M", "-f", "-N", "-T", "-S"]).arg(&master.socket);
        command.args(["-o", &format!("ControlPersist={IDLE_S}s")]).args(attempt.arguments());
        let banner = File::create(&beside).map_or_else(|_| Stdio::null(), Stdio::from);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(banner).kill_on_drop(true);
        // The command returns when ssh has logged in and gone to the background.
        let mut login = command.spawn().map_err(|error| LaunchError::no_program(SSH, &error))?;
        let noted_login = login.id().map(|pid| folder.note(&name, pid));
        let status = login.wait().await.map_err(|error| LaunchError::no_program(SSH, &error))?;
        drop(noted_login);
        let said = fs::read(&beside).unwrap_or_default();
        let _ = fs::remove_file(&beside);
        if !status.success() {
            return Err(attempt.why(&String::from_utf8_lossy(&said)).await);
        }
        master.process = master.ask_pid().await.map(|pid| folder.note(&name, pid));
        Ok(master)
    }

    /// Asks for the pid of the background process, which only that process knows.
    async fn ask_pid(&self) -> Option<u32> {
        let mut command = child::detached(SSH);
        command.arg("-S").arg(&self.socket).args(["-O", "check", "--", "master"]);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.ok()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        said.split_once("pid=")?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // Not `ssh -O exit`: a master whose network is gone would wait until its last words are sent. As long as its
        // socket is there, the pid is still its own.
        if let Some(process) = self.process.take().filter(|_| self.socket.exists()) {
            process.kill();
        }
        let _ = fs::remove_file(&self.socket);
    }
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}
