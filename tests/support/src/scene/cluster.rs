//! The text of cluster files.

use std::fmt::Write as _;
use std::time::Duration;

/// The lease in tests of lease expiry.
pub const SHORT_LEASE: Duration = Duration::from_secs(6);

/// A cluster file in the making; each method adds to it.
#[derive(Clone, Debug, Default)]
pub struct ClusterText {
    hosts: String,
    ssh: String,
    scheduler: String,
}

impl ClusterText {
    /// A file without hosts.
    pub fn new() -> Self {
        Self::default()
    }

    /// A file with these hosts, by ssh, with two slots each. `faults` happen in their agents.
    pub fn of(hosts: &[&str], faults: &str) -> Self {
        hosts.iter().fold(Self::new(), |cluster, host| cluster.host(host, faults))
    }

    /// Adds a host, by ssh, with two slots. `faults` happen in its agent.
    #[must_use]
    pub fn host(self, name: &str, faults: &str) -> Self {
        self.table(&format!("ssh = {name:?}\nslots = 2\nenv = {{ TITAN_TEST_FAULTS = {faults:?} }}"))
    }

    /// Adds a host as [`host`](Self::host) does, with another line in its table.
    #[must_use]
    pub fn host_line(self, name: &str, faults: &str, line: &str) -> Self {
        self.table(&format!("ssh = {name:?}\nslots = 2\nenv = {{ TITAN_TEST_FAULTS = {faults:?} }}\n{line}"))
    }

    /// Adds a host that is reached by a command that gives a shell.
    #[must_use]
    pub fn command(self, name: &str, words: &[&str], faults: &str) -> Self {
        let env = format!("{{ TITAN_TEST_FAULTS = {faults:?} }}");
        self.table(&format!("command = {words:?}\nname = {name:?}\nslots = 2\nenv = {env}"))
    }

    /// Adds a line to `[ssh]`.
    #[must_use]
    pub fn ssh(mut self, line: &str) -> Self {
        let _ = writeln!(self.ssh, "{line}");
        self
    }

    /// Adds a line to `[scheduler]`.
    #[must_use]
    pub fn scheduler(mut self, line: &str) -> Self {
        let _ = writeln!(self.scheduler, "{line}");
        self
    }

    /// Shortens the heartbeat and the tick, but no timeout.
    #[must_use]
    pub fn short_heartbeat(self) -> Self {
        self.scheduler("tick = '100ms'").scheduler("heartbeat = '300ms'")
    }

    /// Marks a silent host as unhealthy after 3 s. For tests of that timeout.
    #[must_use]
    pub fn short_health_timeout(self) -> Self {
        self.short_heartbeat().scheduler("unhealthy_after = '3s'")
    }

    /// Also sets the lease to [`SHORT_LEASE`]. For tests of lease expiry.
    #[must_use]
    pub fn short_lease(self) -> Self {
        self.short_health_timeout().scheduler(&format!("lease = '{}s'", SHORT_LEASE.as_secs()))
    }

    /// Text of the file.
    pub fn text(&self) -> String {
        format!("{}[ssh]\n{}[scheduler]\n{}", self.hosts, self.ssh, self.scheduler)
    }

    fn table(mut self, lines: &str) -> Self {
        let _ = writeln!(self.hosts, "[[host]]\n{lines}");
        self
    }
}
