//! The settings that protect a batch from a sleep of the machine that manages it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Scheduler;

const MAX_LEASE: Duration = Duration::from_hours(12);

/// How a batch handles a sleep of its manager's machine. The default is the behavior of releases up to 0.4.0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SleepPolicy {
    /// Limit up to which the lease grows with the age of a host's tasks, or `None` if the lease is fixed.
    pub max_lease: Option<Duration>,
    /// Whether the machine is kept from sleeping when idle.
    pub inhibits_sleep: bool,
}

impl SleepPolicy {
    /// The policy of the command line, if no cluster file sets `lease` or `inhibit_sleep`.
    pub const UNCONFIGURED: Self = Self { max_lease: Some(MAX_LEASE), inhibits_sleep: true };

    pub fn new(scheduler: &Scheduler) -> Self {
        let may_grow = !scheduler.has_fixed_lease && scheduler.lease == Scheduler::default().lease;
        Self { max_lease: may_grow.then_some(MAX_LEASE), inhibits_sleep: scheduler.inhibits_sleep }
    }

    /// Returns the policy for a Rust program's cluster. The program is in charge of keeping its machine awake.
    pub fn for_program(scheduler: &Scheduler) -> Self {
        Self { inhibits_sleep: false, ..Self::new(scheduler) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Cluster, Trust};

    fn parse(text: &str) -> SleepPolicy {
        SleepPolicy::new(&Cluster::parse(text, "c.toml".as_ref(), Trust::Named).unwrap().scheduler)
    }

    #[test]
    fn lease_in_cluster_file_is_fixed_even_if_it_equals_the_default() {
        assert_eq!(parse(""), SleepPolicy::UNCONFIGURED);
        assert_eq!(parse("[scheduler]\ninhibit_sleep = false"), SleepPolicy { inhibits_sleep: false, ..parse("") });
        assert_eq!(parse("[scheduler]\nlease = '10m'"), SleepPolicy { max_lease: None, inhibits_sleep: true });
    }

    #[test]
    fn lease_that_a_program_has_changed_is_fixed() {
        assert_eq!(SleepPolicy::for_program(&Scheduler::default()).max_lease, Some(MAX_LEASE));
        let scheduler = Scheduler { lease: Duration::from_secs(60), ..Scheduler::default() };
        assert_eq!(SleepPolicy::for_program(&scheduler).max_lease, None);
    }
}
