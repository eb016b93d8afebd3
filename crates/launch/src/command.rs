//! Any command that gives a shell on its stdin: `docker exec -i c1 sh`, `kubectl exec -i pod -- sh`.

use tokio::process;

use super::bootstrap::{self, Requirements};
use super::child::Ending;
use super::{BoxFuture, LaunchError, Launcher, Launching, Link, Shell, child};
use titan_config::cluster::Host;

/// Starts a command and bootstraps over it exactly as over ssh.
pub(crate) struct Command {
    words: Vec<String>,
    requirements: Requirements,
}

impl Command {
    pub(crate) fn new(host: &Host, words: &[String]) -> Self {
        Self { words: words.to_vec(), requirements: Requirements::of(host) }
    }

    fn start(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let mut command = process::Command::new(&self.words[0]);
        command.args(&self.words[1..]).process_group(0);
        if let Some(folder) = &launching.folder {
            command.current_dir(folder);
        }
        // It may have begun something elsewhere, as `srun` does.
        let shell = child::spawn_with(command, &self.words[0], None, Ending::Gentle)?;
        Ok(Shell { command: Some(self.words.clone()), ..shell })
    }
}

impl Launcher for Command {
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(async { self.start(launching) }, &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(async { self.start(launching) })
    }
}
