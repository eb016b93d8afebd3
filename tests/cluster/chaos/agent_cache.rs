//! Reuses installed agent executables across chaos runs, because uploading them would take most of a run's CPU time.

use std::fs::{self, DirEntry};
use std::path::Path;

use tempfile::TempDir;
use titan_tests::testbed::TestHost;

/// Titan's cache directory on a host, relative to the home directory.
const HOST_CACHE_DIR: &str = ".cache/titan";

/// A directory of hard links to agent executables. Errors in creating a link are ignored, because titan uploads any
/// missing agent.
pub(super) struct AgentCache(TempDir);

impl AgentCache {
    pub(super) fn new() -> Self {
        // Hard links cannot cross file systems, so use `/tmp`, which also holds the files of the simulated hosts.
        Self(TempDir::with_prefix_in("chaos-", "/tmp").unwrap())
    }

    /// Saves the agents installed on `host`, which must be idle. If the host ran a detached batch, one of them is the
    /// full titan executable.
    pub(super) fn save(&self, host: &TestHost) {
        hard_link_agents(&host.home_source().join(HOST_CACHE_DIR), self.0.path());
    }

    /// Installs the agents saved by earlier runs on a new host.
    pub(super) fn install(&self, host: &TestHost) {
        host.exec_as_worker(&format!("umask 77; mkdir -p {HOST_CACHE_DIR}"));
        hard_link_agents(self.0.path(), &host.home_source().join(HOST_CACHE_DIR));
    }
}

fn hard_link_agents(source_dir: &Path, dest_dir: &Path) {
    let is_agent = |entry: &DirEntry| entry.file_name().to_string_lossy().starts_with("agent-");
    for agent in fs::read_dir(source_dir).into_iter().flatten().flatten().filter(is_agent) {
        let _ = fs::hard_link(agent.path(), dest_dir.join(agent.file_name()));
    }
}
