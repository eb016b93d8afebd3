//! Launches agents through the system's `ssh`.
//!
//! If the cluster file sets `control = "user"`, Titan runs plain `ssh`. Otherwise it opens a channel on a *master*, an
//! ssh connection that several channels share through a control socket. Titan uses the first of these that works:
//!
//! 1. its own master connection, if the login succeeds without a prompt;
//! 2. the user's ControlMaster, if one is open;
//! 3. its own master connection, which the user authenticates at the terminal.
//!
//! The openssh crate (`native-mux`) opens the channels on Titan's own masters. Such a channel needs no extra process
//! and is binary-safe in both directions.
//!
//! - [`master`]: manages Titan's own master connections.
//! - [`plain`]: runs plain `ssh`, which can reuse the user's ControlMaster.
//! - [`options`]: builds ssh's arguments and reads the user's configuration.
//! - [`login`]: diagnoses failed logins.
//! - [`banner`]: shows the banner of a host that holds the login.
//! - [`keys`]: finds keys that need a passphrase.
//! - [`history`]: remembers refused logins and the connections that can be used again.

pub mod banner;
pub(crate) mod history;
mod keys;
pub(crate) mod login;
mod master;
pub mod options;
mod plain;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_config::cluster::{Control, Host, SshOptions};
use tokio::time::timeout;

use crate::bootstrap::{self, AgentSettings};
use crate::prompt::TerminalLock;
use crate::{
    AgentLink, BoxFuture, ControlDirectory, HostShell, LaunchContext, LaunchError, LaunchErrorKind, LaunchFuture,
    Launcher, LinkGuard, StderrTail, child, ssh_errors,
};
use history::{LoginHistory, LoginRefusal};
use master::SshMaster;
use options::{SshDestination, SshUserConfig};

/// The remote command that starts a POSIX shell, whatever the user's login shell is.
const SHELL_COMMAND: &str = "exec /bin/sh";
/// Opening a channel takes one round trip. A master that needs longer has probably lost its connection.
const RECENT_MASTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Launches agents on a host over ssh.
pub(crate) struct SshLauncher {
    host_name: String,
    destination: SshDestination,
    settings: AgentSettings,
    control_mode: Control,
}

impl SshLauncher {
    pub(crate) fn new(host: &Host, control_mode: Control) -> Self {
        Self {
            host_name: host.name.clone(),
            destination: SshDestination::from_host(host),
            settings: AgentSettings::from_host(host),
            control_mode,
        }
    }

    async fn open_shell(&self, context: &LaunchContext) -> Result<HostShell, LaunchError> {
        let destination = &self.destination;
        let options = &context.ssh;
        let pacer_permit = context.login_pacer.acquire().await;
        let config = destination.user_config(options).await?;
        let history = LoginHistory::for_destination(destination, options);
        if self.control_mode == Control::User {
            return plain::open_shell(destination, config, context).await;
        }
        if let Some(master) = history.authenticated_master().await {
            return self.open_channel(master, &config, options, Instant::now()).await;
        }
        // If an earlier command had to fall back to the user's ControlMaster, and that master is still open, use it
        // without repeating the refused login.
        let fallback_master_pid = history.fallback_master_pid();
        if fallback_master_pid.is_some()
            && fallback_master_pid == destination.control_master_pid(&config, options).await
        {
            return plain::open_shell_via_control_master(destination, config, context).await;
        }
        let refusal = match history.recent_refusal().await {
            Some(refusal) => refusal,
            None => {
                let result = if context.reuses_logins {
                    self.open_on_recent_master(&history, &config, context).await
                } else {
                    self.open_on_new_master(&history, &config, context).await
                };
                match result {
                    Ok(shell) => return Ok(shell),
                    // A refused login has been recorded in the history. Any other error is final.
                    Err(error) => history.recent_refusal().await.ok_or(error)?,
                }
            }
        };
        if let Some(pid) = destination.control_master_pid(&config, options).await {
            history.record_fallback_master_pid(pid);
            return plain::open_shell_via_control_master(destination, config, context).await;
        }
        drop(pacer_permit);
        let master = self.log_in_interactively(&history, refusal, &config, context).await?;
        self.open_channel(master, &config, options, Instant::now()).await
    }

    /// Opens a shell on a master of its own, which closes with the shell. That may be the master of the short calls
    /// that preceded this launch. A reconnection finds no such master, and logs in again.
    async fn open_on_new_master(
        &self,
        history: &LoginHistory,
        config: &SshUserConfig,
        context: &LaunchContext,
    ) -> Result<HostShell, LaunchError> {
        if let Some(master) = history.take_recent_master() {
            let open_channel = self.open_channel(master, config, &context.ssh, Instant::now());
            if let Ok(Ok(shell)) = timeout(RECENT_MASTER_TIMEOUT, open_channel).await {
                return Ok(shell);
            }
        }
        let control_dir = context.require_control_dir()?;
        let (master, started_at) = self.log_in(history, config, context, control_dir).await?;
        // Open the channel at once, because the master's idle timeout is already running.
        let open_channel = self.open_channel(Arc::clone(&master), config, &context.ssh, started_at);
        tokio::join!(open_channel, master.register(control_dir)).0
    }

    /// Opens a shell on the master of an earlier launch. If that does not respond, logs in and shares the new master.
    async fn open_on_recent_master(
        &self,
        history: &LoginHistory,
        config: &SshUserConfig,
        context: &LaunchContext,
    ) -> Result<HostShell, LaunchError> {
        let mut failed_socket = None;
        let login_lock = loop {
            let login_lock = history.lock_login().await;
            let master = match history.recent_master() {
                Some(master) if Some(master.socket()) != failed_socket.as_deref() => master,
                _ => break login_lock,
            };
            drop(login_lock);
            failed_socket = Some(master.socket().to_owned());
            let open_channel = self.open_channel(master, config, &context.ssh, Instant::now());
            if let Ok(Ok(shell)) = timeout(RECENT_MASTER_TIMEOUT, open_channel).await {
                return Ok(shell);
            }
        };
        // The login that this one has waited for may have been refused.
        if let Some(refusal) = history.recent_refusal().await {
            return Err(refusal.error);
        }
        let control_dir = master::global_control_dir(&context.ssh)?;
        let (master, started_at) = self.log_in(history, config, context, &control_dir).await?;
        let open_channel = self.open_channel(Arc::clone(&master), config, &context.ssh, started_at);
        let share_master = async {
            master.register(&control_dir).await;
            history.store_recent_master(Arc::clone(&master));
            drop(login_lock);
        };
        tokio::join!(open_channel, share_master).0
    }

    /// Starts a master without prompting. Also returns when the login started.
    async fn log_in(
        &self,
        history: &LoginHistory,
        config: &SshUserConfig,
        context: &LaunchContext,
        control_dir: &ControlDirectory,
    ) -> Result<(Arc<SshMaster>, Instant), LaunchError> {
        let _permit = context.login_limiter.acquire(&config.login_limit_key(), context.ssh.max_logins).await;
        let started_at = Instant::now();
        let master = SshMaster::start(&self.destination, config.clone(), &context.ssh, control_dir).await?;
        history.record_success();
        Ok((Arc::new(master), started_at))
    }

    /// Prompts the user to log in at the terminal after a non-interactive login was refused.
    async fn log_in_interactively(
        &self,
        history: &LoginHistory,
        refusal: LoginRefusal,
        config: &SshUserConfig,
        context: &LaunchContext,
    ) -> Result<Arc<SshMaster>, LaunchError> {
        if !refusal.prompt_may_help || !config.allows_prompts() {
            return Err(refusal.error);
        }
        let fail_without_reprompt = |refusal: LoginRefusal| {
            history.record_refusal(LoginRefusal { prompt_may_help: false, ..refusal.clone() });
            Err(refusal.error)
        };
        let Some(terminal_lock) = TerminalLock::acquire().await else {
            let hint =
                Some("ssh did not ask for this host, because the prompt for another one was not answered".to_owned());
            return fail_without_reprompt(LoginRefusal { error: LaunchError { hint, ..refusal.error }, ..refusal });
        };
        // Another launch may have prompted for the same destination meanwhile.
        if let Some(master) = history.authenticated_master().await {
            return Ok(master);
        }
        let refusal = history.recent_refusal().await.unwrap_or(refusal);
        if !refusal.prompt_may_help {
            return Err(refusal.error);
        }
        let Some(mut prompt) = terminal_lock.start_prompt(&self.host_name) else { return Err(refusal.error) };
        match SshMaster::start_interactive(&mut prompt, &self.destination, config, &context.ssh).await {
            Ok(master) => {
                let master = Arc::new(master);
                history.store_authenticated_master(Arc::clone(&master));
                Ok(master)
            }
            Err(error) => fail_without_reprompt(LoginRefusal { error, ..refusal }),
        }
    }

    /// Starts a shell over `master`. `started_at` is when the login started.
    async fn open_channel(
        &self,
        master: Arc<SshMaster>,
        config: &SshUserConfig,
        options: &SshOptions,
        started_at: Instant,
    ) -> Result<HostShell, LaunchError> {
        let session = Arc::new(openssh::Session::resume_mux(master.socket().into(), None));
        let mut command = session.arc_raw_command(SHELL_COMMAND);
        command.stdin(openssh::Stdio::piped()).stdout(openssh::Stdio::piped()).stderr(openssh::Stdio::piped());
        let mut remote_shell = match command.spawn().await {
            Ok(remote_shell) => remote_shell,
            // On an overloaded machine, a new master can reach its idle timeout before it gets its first channel.
            Err(_) if !master.socket().exists() => {
                let reason = "the ssh connection closed before Titan could use it";
                return Err(LaunchError::new(reason, None, LaunchErrorKind::Busy));
            }
            Err(error) => {
                let hint_arguments = self.destination.hint_arguments(options);
                return Err(ssh_errors::diagnose(&hint_arguments, &format_error_chain(&error), "").error);
            }
        };
        let streams = remote_shell.stdin().take().zip(remote_shell.stdout().take()).zip(remote_shell.stderr().take());
        let ((stdin, stdout), stderr) = streams.expect("all three streams are piped");
        child::enlarge_pipes([stdin.as_fd(), stdout.as_fd()]);
        Ok(HostShell {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::capture(stderr),
            guard: Box::new(SshChannelGuard { remote_shell: Some(remote_shell), _master: master }),
            forwarded_env: config.forwarded_env(),
            is_compressed: config.is_compressed(),
            login_time: started_at.elapsed(),
            started_at,
            pending_login: None,
            ssh_login: None,
            host_command: None,
        })
    }
}

impl Launcher for SshLauncher {
    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(bootstrap::start_agent(self.open_shell(context), &self.settings, context, rendezvous))
    }

    fn shell<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(self.open_shell(context))
    }
}

/// Owns a shell's ssh channel, and keeps its master connection open.
struct SshChannelGuard {
    remote_shell: Option<openssh::Child<Arc<openssh::Session>>>,
    _master: Arc<SshMaster>,
}

impl LinkGuard for SshChannelGuard {
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(remote_shell) = self.remote_shell.take() else { return true };
            remote_shell.wait().await.is_ok_and(|status| status.code().is_some())
        })
    }
}

fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
