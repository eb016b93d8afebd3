//! Reaches a host by plain `ssh`, which joins a connection that the person has opened, and so needs no password or
//! second factor of its own.

use std::sync::atomic::{AtomicU64, Ordering};

use titan_config::cluster::Host;

use super::SHELL_COMMAND;
use super::access::Access;
use super::login::Login;
use super::options::{Destination, SSH, UserConfig};
use crate::bootstrap::{self, Requirements};
use crate::{BoxFuture, LaunchError, Launcher, Launching, Link, Shell, child};

/// A host that is reached by plain ssh.
pub(crate) struct UserSsh {
    destination: Destination,
    requirements: Requirements,
}

impl UserSsh {
    pub(crate) fn new(host: &Host) -> Self {
        Self { destination: Destination::of(host), requirements: Requirements::of(host) }
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let (destination, options) = (&self.destination, &launching.ssh);
        let config = destination.user_config(options).await?;
        if let Some(refusal) = Access::of(destination, options).refusal().await
            && destination.open_master(&config, options).await.is_none()
        {
            return Err(refusal.error);
        }
        spawn(destination, config, launching, &[]).await
    }
}

/// Opens a shell through the user's ControlMaster, also if the configuration would start a new one.
pub(super) async fn join(
    destination: &Destination,
    config: UserConfig,
    launching: &Launching,
) -> Result<Shell, LaunchError> {
    spawn(destination, config, launching, &["-o", "ControlMaster=no"]).await
}

async fn spawn(
    destination: &Destination,
    config: UserConfig,
    launching: &Launching,
    options: &[&str],
) -> Result<Shell, LaunchError> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let permit = launching.gates.enter(&config.gate(), launching.ssh.max_logins).await;
    let directory = launching.control()?;
    let log = directory.file(&format!("login-{}.log", NUMBER.fetch_add(1, Ordering::Relaxed)));
    let sent = config.sent();
    let login = Login::new(destination, config, &launching.ssh, log);
    let mut command = child::detached(SSH);
    command.arg("-T").args(options).args(login.arguments()).arg(SHELL_COMMAND);
    let shell = child::spawn(command, SSH, Some(directory))?;
    Ok(Shell { permit: Some(permit), sent, login_by_ssh: Some(login), ..shell })
}

impl Launcher for UserSsh {
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}
