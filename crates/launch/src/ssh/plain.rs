//! Connects to a host with plain `ssh`, rather than through one of Titan's own master connections. If the user has an
//! open ControlMaster, ssh reuses it and needs no password or second factor.

use std::sync::atomic::{AtomicU64, Ordering};

use super::SHELL_COMMAND;
use super::banner::BannerWatcher;
use super::history::LoginHistory;
use super::login::SshLogin;
use super::options::{SSH, SshDestination, SshUserConfig};
use crate::{HostShell, LaunchContext, LaunchError, child};

/// Opens a shell using the user's ssh configuration. Fails immediately if a login was recently refused and no
/// ControlMaster is open.
pub(super) async fn open_shell(
    destination: &SshDestination,
    config: SshUserConfig,
    context: &LaunchContext,
) -> Result<HostShell, LaunchError> {
    if let Some(refusal) = LoginHistory::for_destination(destination, &context.ssh).recent_refusal().await
        && destination.control_master_pid(&config, &context.ssh).await.is_none()
    {
        return Err(refusal.error);
    }
    spawn_ssh(destination, config, context, &[]).await
}

/// Opens a shell through the user's open ControlMaster, even if the configuration would start a new master.
pub(super) async fn open_shell_via_control_master(
    destination: &SshDestination,
    config: SshUserConfig,
    context: &LaunchContext,
) -> Result<HostShell, LaunchError> {
    spawn_ssh(destination, config, context, &["-o", "ControlMaster=no"]).await
}

async fn spawn_ssh(
    destination: &SshDestination,
    config: SshUserConfig,
    context: &LaunchContext,
    extra_args: &[&str],
) -> Result<HostShell, LaunchError> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let permit = context.login_limiter.acquire(&config.login_limit_key(), context.ssh.max_logins).await;
    let control_dir = context.require_control_dir()?;
    let log_path = control_dir.join(&format!("login-{}.log", NEXT_ID.fetch_add(1, Ordering::Relaxed)));
    let forwarded_env = config.forwarded_env();
    let is_compressed = config.is_compressed();
    let login = SshLogin::new(destination, config, &context.ssh, log_path);
    let mut command = child::detached_command(SSH);
    command.arg("-T").args(extra_args).args(login.arguments()).arg(SHELL_COMMAND);
    let shell = child::spawn_shell(command, SSH, Some(control_dir))?;
    let stderr = shell.stderr.clone();
    let banner_watcher = BannerWatcher::start(destination.host.clone(), move || stderr.text());
    Ok(HostShell {
        pending_login: Some((permit, banner_watcher)),
        forwarded_env,
        is_compressed,
        ssh_login: Some(login),
        ..shell
    })
}
