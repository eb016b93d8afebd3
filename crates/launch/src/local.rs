//! An agent on this machine: titan's own executable, without a shell between.

use titan_agent::descriptors;
use titan_agent::serve::surroundings;
use titan_config::cluster::Host;
use titan_platform::executable;
use tokio::process::Command;

use super::bootstrap::Requirements;
use super::{BoxFuture, LaunchError, LaunchStats, Launcher, Launching, Link, Shell, child};

/// Argument that makes titan an agent.
pub const AGENT_WORD: &str = "agent";

/// Starts titan itself, as an agent.
pub struct Local {
    requirements: Requirements,
    /// The user's own limit of open files, before titan raises it.
    open_files: Option<u64>,
}

impl Local {
    pub(crate) fn new(host: &Host) -> Self {
        Self { requirements: Requirements::of(host), open_files: descriptors::limit() }
    }

    fn start(&self, launching: &Launching, rendezvous: &str) -> Result<Link, LaunchError> {
        let Requirements { agent, env, workdir, .. } = &self.requirements;
        let command =
            agent.as_ref().map_or_else(|| executable::command(None), |agent| Ok(std::process::Command::new(agent)));
        // Not detached: the agent makes a session of its own.
        let mut command = Command::from(command.map_err(|error| LaunchError::no_program("titan", &error))?);
        let program = command.as_std().get_program().to_owned();
        command.arg(AGENT_WORD).arg(rendezvous).envs(env);
        if let Some(locale) = &launching.locale {
            command.env(surroundings::LOCALE, locale.lines_for(env));
        }
        if let Some(own) = self.open_files {
            command.env(descriptors::VARIABLE, own.to_string());
        }
        let workdir = workdir.as_ref().map(|folder| match &launching.folder {
            Some(here) => here.join(folder),
            None => folder.clone(),
        });
        if let Some(folder) = workdir.as_ref().or(launching.folder.as_ref()) {
            command.current_dir(folder);
        }
        // The system doesn't say whether it can't find the program or the folder.
        let shell = child::spawn(command, &program.display().to_string(), None).map_err(|error| {
            let unentered = workdir.as_deref().and_then(|folder| Some((folder, folder.join(".").metadata().err()?)));
            unentered.map_or(error, |(folder, why)| LaunchError::no_workdir(folder, &why))
        })?;
        let Shell { reader, writer, stderr, guard, .. } = shell;
        Ok(Link { reader, writer, stderr, guard, stats: LaunchStats::default() })
    }
}

impl Launcher for Local {
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(async { self.start(launching, rendezvous) })
    }

    fn is_local(&self) -> bool {
        true
    }

    fn shell<'a>(&'a self, _launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(async { child::spawn(child::detached("/bin/sh"), "/bin/sh", None) })
    }
}
