//! The host daemons of a detached batch on a rig: which one leads, and how to find their processes.

use serde_json::Value;

use super::Scene;
use crate::test_env::{Outcome, PATIENCE};
use crate::testbed::{Host, wait_until};

/// Text in the command line of the daemon process that serves requests and, on the leader, runs the manager.
pub const SERVE: &str = " serve";
/// Text in the command line of the process that restarts it.
pub const SUPERVISE: &str = " supervise";

impl Scene {
    /// The newest batch's `titan status --json`, or null if that prints nothing.
    pub fn status(&self) -> Value {
        Outcome::from(self.output(&["status", "--json"])).json().pop().unwrap_or_default()
    }

    /// Waits until the status satisfies the condition, and returns that status.
    #[track_caller]
    pub fn wait_for_status(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        wait_until(PATIENCE, what, || {
            status = self.status();
            condition(&status)
        });
        status
    }

    /// Waits until the newest batch has a leader, and returns its host.
    #[track_caller]
    pub fn leader(&self) -> &Host {
        let status = self.wait_for_status("there is a leader", |status| status["leader"].is_string());
        self.rig.host(status["leader"].as_str().expect("it was waited for"))
    }

    /// Waits until a host other than this one leads.
    #[track_caller]
    pub fn wait_for_leader_other_than(&self, host: &Host) {
        self.wait_for_status(&format!("a host other than {} leads", host.name()), |status| {
            status["leader"].as_str().is_some_and(|leader| leader != host.name())
        });
    }
}
