//! Passes the installed programs from one run to the next, because their upload would take most of a run's CPU time.

use std::fs::{self, DirEntry};
use std::path::Path;

use tempfile::TempDir;
use titan_tests::testbed::Host;

/// A host's cache, relative to its home.
const HOST_CACHE: &str = ".cache/titan";

/// Hard links to installed agents. Errors are ignored: titan uploads an agent that is missing.
pub(super) struct AgentCache(TempDir);

impl AgentCache {
    pub(super) fn new() -> Self {
        // Hard links need the file system of the rigs.
        Self(TempDir::with_prefix_in("chaos-", "/tmp").unwrap())
    }

    /// Keeps the agents of a host on which nothing runs any more. A host that ran a daemon also has the whole program.
    pub(super) fn save(&self, host: &Host) {
        link_agents(&host.home_source().join(HOST_CACHE), self.0.path());
    }

    /// Installs on a new host what earlier runs have saved.
    pub(super) fn install(&self, host: &Host) {
        host.exec_as_worker(&format!("umask 77; mkdir -p {HOST_CACHE}"));
        link_agents(self.0.path(), &host.home_source().join(HOST_CACHE));
    }
}

fn link_agents(from: &Path, to: &Path) {
    let is_agent = |entry: &DirEntry| entry.file_name().to_string_lossy().starts_with("agent-");
    for agent in fs::read_dir(from).into_iter().flatten().flatten().filter(is_agent) {
        let _ = fs::hard_link(agent.path(), to.join(agent.file_name()));
    }
}
