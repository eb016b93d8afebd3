//! Reaches a host by plain `ssh`, which joins a connection that the person has opened, and so needs no password or
//! second factor of its own.

use std::sync::atomic::{AtomicU64, Ordering};

use super::SHELL_COMMAND;
use super::access::Access;
use super::login::Login;
use super::options::{Destination, SSH, UserConfig};
use crate::{LaunchError, Launching, Shell, child};

/// Opens a shell as the user's configuration says, unless the login was just refused and no ControlMaster is open.
pub(super) async fn open(
    destination: &Destination,
    config: UserConfig,
    launching: &Launching,
) -> Result<Shell, LaunchError> {
    if let Some(refusal) = Access::of(destination, &launching.ssh).refusal().await
        && destination.open_master(&config, &launching.ssh).await.is_none()
    {
        return Err(refusal.error);
    }
    spawn(destination, config, launching, &[]).await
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
