//! Reaches a host by plain `ssh`, which joins a connection that the person has opened, and so needs no password or
//! second factor of its own.

use std::sync::atomic::{AtomicU64, Ordering};

use super::bootstrap::{self, Requirements};
use super::login::Login;
use super::ssh::SHELL_COMMAND;
use super::ssh_options::{Destination, SSH};
use super::{BoxFuture, LaunchError, Launcher, Launching, Link, Shell, child};
use titan_config::cluster::Host;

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
        let config = self.destination.user_config(&launching.ssh).await?;
        let permit = launching.gates.enter(&config.gate(), launching.ssh.max_logins).await;
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let folder = launching.control()?;
        let log = folder.file(&format!("login-{}.log", NUMBER.fetch_add(1, Ordering::Relaxed)));
        let sent = config.sent();
        let login = Login::new(&self.destination, config, &launching.ssh, log);
        let mut command = child::detached(SSH);
        command.arg("-T").args(login.arguments()).arg(SHELL_COMMAND);
        let shell = child::spawn(command, SSH, Some(folder))?;
        Ok(Shell { permit: Some(permit), sent, login_by_ssh: Some(login), ..shell })
    }
}

impl Launcher for UserSsh {
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}
