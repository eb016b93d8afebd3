//! Launches agents through the system's `ssh`.
//!
//! With `control = "user"`, Titan runs plain `ssh`. Otherwise it opens a channel on the first of these connections that
//! works:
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
//! - [`keys`]: finds keys that need a passphrase.
//! - [`completed_history`]: remembers refused logins and interactively authenticated connections.

pub(crate) mod history;
mod keys;
pub(crate) mod login;
mod master;
pub mod options;
mod plain;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use titan_config::cluster::{Control, Host};

use crate::bootstrap::{self, AgentSettings};
use crate::prompt::TerminalLock;
use crate::{
    AgentLink, BoxFuture, HostShell, LaunchContext, LaunchError, Launcher, LinkGuard, StderrTail, child, ssh_errors,
};
use history::{LoginHistory, LoginRefusal};
use master::SshMaster;
use options::{SshEndpoint, SshUserConfig};

/// The remote command that starts a POSIX shell, whatever the user's login shell is.
const SHELL_COMMAND: &str = "exec /bin/sh";

/// Launches agents on a host over ssh.
pub(crate) struct SshLauncher {
    host_name: String,
    destination: SshEndpoint,
    settings: AgentSettings,
    control_mode: Control,
}

impl SshLauncher {
    pub(crate) fn new(host: &Host, control_mode: Control) -> Self {
        Self {
            host_name: host.name.clone(),
            destination: SshEndpoint::from_host(host),
            settings: AgentSettings::from_host(host),
            control_mode,
        }
    }

    async fn open_shell(&self, context: &LaunchContext) -> Result<HostShell, LaunchError> {
        let destination = &self.destination;
        let options = &context.ssh;
        let config = destination.user_config(options).await?;
        let history = LoginHistory::for_destination(destination, options);
        if self.control_mode == Control::User {
            return plain::open_shell(destination, config, context).await;
        }
        if let Some(master) = history.authenticated_master().await {
            return self.open_channel(master, &config, Instant::now()).await;
        }
        let required_master = history.required_master_pid();
        if required_master.is_some() && required_master == destination.control_master_pid(&config, options).await {
            return plain::open_shell_via_control_master(destination, config, context).await;
        }
        let refusal = match history.recent_refusal().await {
            Some(refusal) => refusal,
            None => {
                let permit = context.login_limiter.acquire(&config.login_limit_key(), options.max_logins).await;
                let started_at = Instant::now();
                let result = SshMaster::start(destination, config.clone(), context).await;
                drop(permit);
                match result {
                    Ok(master) => {
                        history.record_success();
                        return self.open_channel(Arc::new(master), &config, started_at).await;
                    }
                    Err(error) => history.recent_refusal().await.ok_or(error)?,
                }
            }
        };
        if let Some(pid) = destination.control_master_pid(&config, options).await {
            history.record_required_master(pid);
            return plain::open_shell_via_control_master(destination, config, context).await;
        }
        let master = self.authenticate(&history, refusal, &config, context).await?;
        self.open_channel(master, &config, Instant::now()).await
    }

    /// Prompts the user to log in at the terminal after a non-interactive login was refused.
    async fn authenticate(
        &self,
        history: &LoginHistory,
        refusal: LoginRefusal,
        config: &SshUserConfig,
        context: &LaunchContext,
    ) -> Result<Arc<SshMaster>, LaunchError> {
        if !refusal.can_prompt || !config.allows_prompts() {
            return Err(refusal.error);
        }
        let fail_without_reprompt = |refusal: LoginRefusal| {
            history.record_refusal(LoginRefusal { can_prompt: false, ..refusal.clone() });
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
        let Some(mut prompt) = refusal.can_prompt.then(|| terminal_lock.start_prompt(&self.host_name)).flatten() else {
            return Err(refusal.error);
        };
        match SshMaster::start_interactive(&mut prompt, &self.destination, config, &context.ssh).await {
            Ok(master) => {
                let master = Arc::new(master);
                history.store_authenticated_master(Arc::clone(&master));
                Ok(master)
            }
            Err(error) => fail_without_reprompt(LoginRefusal { error, ..refusal }),
        }
    }

    async fn open_channel(
        &self,
        master: Arc<SshMaster>,
        config: &SshUserConfig,
        started_at: Instant,
    ) -> Result<HostShell, LaunchError> {
        let session = Arc::new(openssh::Session::resume_mux(master.socket().into(), None));
        let mut command = session.arc_raw_command(SHELL_COMMAND);
        command.stdin(openssh::Stdio::piped()).stdout(openssh::Stdio::piped()).stderr(openssh::Stdio::piped());
        let to_launch_error = |error: openssh::Error| {
            ssh_errors::diagnose(&self.destination.to_cli_string(), &format_error_chain(&error), "")
        };
        let mut child = command.spawn().await.map_err(to_launch_error)?;
        let streams = child.stdin().take().zip(child.stdout().take()).zip(child.stderr().take());
        let ((stdin, stdout), stderr) = streams.expect("all three streams are piped");
        child::enlarge_pipes([stdin.as_fd(), stdout.as_fd()]);
        Ok(HostShell {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::capture(stderr),
            guard: Box::new(SshChannelGuard { child: Some(child), _master: master }),
            forwarded_env: config.forwarded_env(),
            login_time: started_at.elapsed(),
            started_at,
            login_permit: None,
            ssh_login: None,
            host_command: None,
        })
    }
}

impl Launcher for SshLauncher {
    fn launch<'a>(
        &'a self,
        context: &'a LaunchContext,
        rendezvous: &'a str,
    ) -> BoxFuture<'a, Result<AgentLink, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open_shell(context), &self.settings, context, rendezvous))
    }

    fn shell<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, Result<HostShell, LaunchError>> {
        Box::pin(self.open_shell(context))
    }
}

struct SshChannelGuard {
    child: Option<openssh::Child<Arc<openssh::Session>>>,
    _master: Arc<SshMaster>,
}

impl LinkGuard for SshChannelGuard {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(child) = self.child.take() else { return true };
            child.wait().await.is_ok_and(|status| status.code().is_some())
        })
    }
}

fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}
