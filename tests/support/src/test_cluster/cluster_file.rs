//! Builds cluster files for tests. A cluster file is the TOML file that lists titan's hosts and scheduler settings.

use std::fmt::Write as _;
use std::time::Duration;

/// The lease duration for tests of lease expiry. The lease is how long an agent keeps running without contact with the
/// manager.
pub const SHORT_LEASE: Duration = Duration::from_secs(6);

/// A builder for the contents of a cluster file.
#[derive(Clone, Debug, Default)]
pub struct ClusterFileBuilder {
    host_tables: String,
    ssh_table: String,
    scheduler_table: String,
}

impl ClusterFileBuilder {
    /// Creates a builder with no hosts.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder and adds each of `host_names` with [`host`](Self::host).
    pub fn with_hosts(host_names: &[&str], faults: &str) -> Self {
        host_names.iter().fold(Self::new(), |builder, name| builder.host(name, faults))
    }

    /// Adds an SSH host with two slots. `faults` is the value of `TITAN_TEST_FAULTS` for its agent.
    #[must_use]
    pub fn host(self, name: &str, faults: &str) -> Self {
        self.push_host_table(&format!("ssh = {name:?}\nslots = 2\nenv = {{ TITAN_TEST_FAULTS = {faults:?} }}"))
    }

    /// Like [`host`](Self::host), but adds the TOML line `setting` to the host's table.
    #[must_use]
    pub fn host_with_setting(self, name: &str, faults: &str, setting: &str) -> Self {
        self.push_host_table(&format!(
            "ssh = {name:?}\nslots = 2\nenv = {{ TITAN_TEST_FAULTS = {faults:?} }}\n{setting}"
        ))
    }

    /// Like [`host`](Self::host), but connects by running `connect_command`, which must start a shell.
    #[must_use]
    pub fn command_host(self, name: &str, connect_command: &[&str], faults: &str) -> Self {
        let env = format!("{{ TITAN_TEST_FAULTS = {faults:?} }}");
        self.push_host_table(&format!("command = {connect_command:?}\nname = {name:?}\nslots = 2\nenv = {env}"))
    }

    /// Adds a TOML line to the `[ssh]` table.
    #[must_use]
    pub fn ssh_setting(mut self, setting: &str) -> Self {
        let _ = writeln!(self.ssh_table, "{setting}");
        self
    }

    /// Adds a TOML line to the `[scheduler]` table.
    #[must_use]
    pub fn scheduler_setting(mut self, setting: &str) -> Self {
        let _ = writeln!(self.scheduler_table, "{setting}");
        self
    }

    /// Shortens the heartbeat interval and the scheduler's timer tick, without changing any timeout.
    #[must_use]
    pub fn short_heartbeat(self) -> Self {
        self.scheduler_setting("tick = '100ms'").scheduler_setting("heartbeat = '300ms'")
    }

    /// Shortens the heartbeat, and marks an unresponsive host as unhealthy after 3 s. Use this only to test that
    /// timeout.
    #[must_use]
    pub fn short_health_timeout(self) -> Self {
        self.short_heartbeat().scheduler_setting("unhealthy_after = '3s'")
    }

    /// Shortens the health timeout, and sets the lease to [`SHORT_LEASE`]. Use this only to test lease expiry.
    #[must_use]
    pub fn short_lease(self) -> Self {
        self.short_health_timeout().scheduler_setting(&format!("lease = '{}s'", SHORT_LEASE.as_secs()))
    }

    /// Returns the contents of the file.
    pub fn to_toml(&self) -> String {
        format!("{}[ssh]\n{}[scheduler]\n{}", self.host_tables, self.ssh_table, self.scheduler_table)
    }

    fn push_host_table(mut self, body: &str) -> Self {
        let _ = writeln!(self.host_tables, "[[host]]\n{body}");
        self
    }
}
