//! Helpers for detached batches: querying status, finding the leader, and matching daemon processes.
//!
//! A detached batch runs without the titan process that started it. Each host runs a daemon, and one daemon, the
//! leader, runs the manager that schedules the tasks.

use serde_json::Value;

use super::TestCluster;
use crate::test_env::{ProcessOutput, WAIT_TIMEOUT};
use crate::testbed::{TestHost, wait_until};

/// Substring of the command line of the daemon process that serves requests and, on the leader, runs the manager.
pub const SERVE_PATTERN: &str = " serve";
/// Substring of the command line of the supervisor, which restarts the `serve` process.
pub const SUPERVISE_PATTERN: &str = " supervise";

impl TestCluster {
    /// Returns the output of `titan status --json` for the most recent batch, or `null` if there is no output.
    pub fn batch_status(&self) -> Value {
        ProcessOutput::from(self.run_titan(&["status", "--json"])).json_lines().pop().unwrap_or_default()
    }

    /// Waits until the status satisfies the condition, and returns that status.
    #[track_caller]
    pub fn wait_for_status(&self, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        wait_until(WAIT_TIMEOUT, description, || {
            status = self.batch_status();
            condition(&status)
        });
        status
    }

    /// Waits until the most recent batch has a leader, and returns the leader's host.
    #[track_caller]
    pub fn wait_for_leader(&self) -> &TestHost {
        let status = self.wait_for_status("there is a leader", |status| status["leader"].is_string());
        self.testbed.host(status["leader"].as_str().expect("checked by the condition"))
    }

    /// Waits until a host other than `host` is the leader.
    #[track_caller]
    pub fn wait_for_leader_other_than(&self, host: &TestHost) {
        self.wait_for_status(&format!("a host other than {} leads", host.name()), |status| {
            status["leader"].as_str().is_some_and(|leader| leader != host.name())
        });
    }
}
