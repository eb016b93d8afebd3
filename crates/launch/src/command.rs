//! Launches an agent through a custom command that opens a shell, such as `docker exec -i c1 sh` or
//! `kubectl exec -i pod -- sh`.

use tokio::process;

use super::bootstrap::{self, AgentSettings};
use super::child::StopMode;
use super::{AgentLink, HostShell, LaunchContext, LaunchError, LaunchFuture, Launcher, child};
use titan_config::cluster::Host;

/// Runs the host's `command` and bootstraps the agent in the resulting shell, in the same way as over ssh.
pub(crate) struct CommandLauncher {
    args: Vec<String>,
    settings: AgentSettings,
}

impl CommandLauncher {
    pub(crate) fn new(host: &Host, args: &[String]) -> Self {
        Self { args: args.to_vec(), settings: AgentSettings::from_host(host) }
    }

    fn spawn_shell(&self, context: &LaunchContext) -> Result<HostShell, LaunchError> {
        let mut command = process::Command::new(&self.args[0]);
        command.args(&self.args[1..]).process_group(0);
        if let Some(dir) = &context.working_dir {
            command.current_dir(dir);
        }
        // The command may need to release remote resources when it is stopped, as `srun` does.
        let shell = child::spawn_shell_with(command, &self.args[0], None, StopMode::Graceful)?;
        Ok(HostShell { host_command: Some(self.args.clone()), ..shell })
    }
}

impl Launcher for CommandLauncher {
    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(bootstrap::start_agent(async { self.spawn_shell(context) }, &self.settings, context, rendezvous))
    }

    fn shell<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(async { self.spawn_shell(context) })
    }
}
