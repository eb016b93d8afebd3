//! Reaches a host with the system's ssh. Unless `control = "user"` selects plain `ssh`, the first of these that works is used:
//!
//! 1. a master that logs in without a prompt, with one channel;
//! 2. the user's own open ControlMaster;
//! 3. a master that the user authenticates at the terminal.
//!
//! The channel of a master comes from the openssh crate (native-mux): it needs no process, and is binary safe both ways.
//!
//! - [`master`]: Titan's own connections. [`user`]: plain `ssh`, which joins the user's.
//! - [`options`]: ssh's arguments, and the user's configuration.
//! - [`login`]: finds out why a login failed. [`keys`]: finds locked keys. [`access`]: remembers refused and interactive logins.

pub(crate) mod access;
mod keys;
pub(crate) mod login;
mod master;
pub mod options;
mod user;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use titan_config::cluster::{Control, Host};

use crate::bootstrap::{self, Requirements};
use crate::prompt::Turn;
use crate::{BoxFuture, LaunchError, Launcher, Launching, Link, LinkGuard, Shell, StderrTail, child, complaints};
use access::{Access, Refusal};
use master::Master;
use options::{Destination, UserConfig};

/// Command that gives a shell under every login shell.
const SHELL_COMMAND: &str = "exec /bin/sh";

/// A host that is reached by ssh.
pub(crate) struct Ssh {
    name: String,
    destination: Destination,
    requirements: Requirements,
    control: Control,
}

impl Ssh {
    pub(crate) fn new(host: &Host, control: Control) -> Self {
        Self {
            name: host.name.clone(),
            destination: Destination::of(host),
            requirements: Requirements::of(host),
            control,
        }
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let destination = &self.destination;
        let options = &launching.ssh;
        let config = destination.user_config(options).await?;
        let access = Access::of(destination, options);
        if self.control == Control::User {
            return user::open(destination, config, launching).await;
        }
        if let Some(master) = access.authenticated().await {
            return self.open_channel(master, &config, Instant::now()).await;
        }
        let needed_master = access.needed_master();
        if needed_master.is_some() && needed_master == destination.open_master(&config, options).await {
            return user::join(destination, config, launching).await;
        }
        let refusal = match access.refusal().await {
            Some(refusal) => refusal,
            None => {
                let permit = launching.gates.enter(&config.gate(), options.max_logins).await;
                let begun = Instant::now();
                let started = Master::start(destination, config.clone(), launching).await;
                drop(permit);
                match started {
                    Ok(master) => {
                        access.record_success();
                        return self.open_channel(Arc::new(master), &config, begun).await;
                    }
                    Err(error) => access.refusal().await.ok_or(error)?,
                }
            }
        };
        if let Some(pid) = destination.open_master(&config, options).await {
            access.record_needed_master(pid);
            return user::join(destination, config, launching).await;
        }
        let master = self.authenticate(&access, refusal, &config, launching).await?;
        self.open_channel(master, &config, Instant::now()).await
    }

    /// Lets the user log in at the terminal.
    async fn authenticate(
        &self,
        access: &Access,
        refusal: Refusal,
        config: &UserConfig,
        launching: &Launching,
    ) -> Result<Arc<Master>, LaunchError> {
        if !refusal.can_prompt || !config.allows_prompts() {
            return Err(refusal.error);
        }
        let give_up = |refusal: Refusal| {
            access.record_refusal(Refusal { can_prompt: false, ..refusal.clone() });
            Err(refusal.error)
        };
        let Some(turn) = Turn::wait().await else {
            let hint =
                Some("ssh did not ask for this host, because the prompt for another one was not answered".to_owned());
            return give_up(Refusal { error: LaunchError { hint, ..refusal.error }, ..refusal });
        };
        // Another launch may have prompted for the same destination meanwhile.
        if let Some(master) = access.authenticated().await {
            return Ok(master);
        }
        let refusal = access.refusal().await.unwrap_or(refusal);
        let Some(mut prompt) = refusal.can_prompt.then(|| turn.begin(&self.name)).flatten() else {
            return Err(refusal.error);
        };
        match Master::start_at(&mut prompt, &self.destination, config, &launching.ssh).await {
            Ok(master) => {
                let master = Arc::new(master);
                access.keep(Arc::clone(&master));
                Ok(master)
            }
            Err(error) => give_up(Refusal { error, ..refusal }),
        }
    }

    async fn open_channel(
        &self,
        master: Arc<Master>,
        config: &UserConfig,
        begun: Instant,
    ) -> Result<Shell, LaunchError> {
        let session = Arc::new(openssh::Session::resume_mux(master.socket().into(), None));
        let mut command = session.arc_raw_command(SHELL_COMMAND);
        command.stdin(openssh::Stdio::piped()).stdout(openssh::Stdio::piped()).stderr(openssh::Stdio::piped());
        let failed = |error: openssh::Error| complaints::explain(&self.destination.typed(), &chain(&error), "");
        let mut child = command.spawn().await.map_err(failed)?;
        let streams = child.stdin().take().zip(child.stdout().take()).zip(child.stderr().take());
        let ((stdin, stdout), stderr) = streams.expect("all three streams are piped");
        child::widen([stdin.as_fd(), stdout.as_fd()]);
        Ok(Shell {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::read(stderr),
            guard: Box::new(SshGuard { child: Some(child), _master: master }),
            sent: config.sent(),
            login: begun.elapsed(),
            begun,
            permit: None,
            login_by_ssh: None,
            command: None,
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
    _master: Arc<Master>,
}

impl LinkGuard for SshGuard {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(child) = self.child.take() else { return true };
            child.wait().await.is_ok_and(|status| status.code().is_some())
        })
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
