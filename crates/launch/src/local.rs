//! Launches an agent on the local machine by running Titan's own executable, without a shell.

use titan_agent::serve::host_environment;
use titan_config::cluster::Host;
use titan_platform::executable;
use tokio::process::Command;

use super::bootstrap::AgentSettings;
use super::{AgentLink, HostShell, LaunchContext, LaunchError, LaunchFuture, LaunchStats, Launcher, child};

/// The first argument, which makes the executable run as an agent.
pub const AGENT_SUBCOMMAND: &str = "agent";

/// Spawns the agent as a child process.
pub struct LocalLauncher {
    settings: AgentSettings,
}

impl LocalLauncher {
    pub(crate) fn new(host: &Host) -> Self {
        Self { settings: AgentSettings::from_host(host) }
    }

    fn spawn_agent(&self, context: &LaunchContext, rendezvous: &str) -> Result<AgentLink, LaunchError> {
        let AgentSettings { agent_path, env, workdir, .. } = &self.settings;
        let command =
            agent_path.as_ref().map_or_else(|| executable::command(None), |path| Ok(std::process::Command::new(path)));
        // There is no need for `setsid` here, because the agent starts a new session itself.
        let mut command = Command::from(command.map_err(|error| LaunchError::spawn_failed("titan", &error))?);
        let program = command.as_std().get_program().to_owned();
        command.arg(AGENT_SUBCOMMAND).arg(rendezvous).envs(env);
        if let Some(locale) = &context.locale {
            command.env(host_environment::LOCALE_VARIABLE, locale.encode_for_host(env));
        }
        // The host's `workdir` is relative to the directory in which Titan runs local processes.
        let workdir = workdir.as_ref().map(|dir| match &context.working_dir {
            Some(base_dir) => base_dir.join(dir),
            None => dir.clone(),
        });
        if let Some(dir) = workdir.as_ref().or(context.working_dir.as_ref()) {
            command.current_dir(dir);
        }
        // The spawn error does not distinguish a missing program from a missing working directory.
        let shell = child::spawn_shell(command, &program.display().to_string(), None).map_err(|error| {
            let workdir_error = workdir.as_deref().and_then(|dir| Some((dir, dir.join(".").metadata().err()?)));
            workdir_error.map_or(error, |(dir, cause)| LaunchError::invalid_workdir(dir, &cause))
        })?;
        let HostShell { reader, writer, stderr, guard, .. } = shell;
        Ok(AgentLink { reader, writer, stderr, guard, stats: LaunchStats::default() })
    }
}

impl Launcher for LocalLauncher {
    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(async { self.spawn_agent(context, rendezvous) })
    }

    fn is_local(&self) -> bool {
        true
    }

    fn shell<'a>(&'a self, _context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(async { child::spawn_shell(child::detached_command("/bin/sh"), "/bin/sh", None) })
    }
}
