//! A real podman with private storage, isolated in Linux namespaces. `podman.sh` sets it up. Containers have no network
//! and no cgroups.

use std::fs;
use std::ops::Deref;

use rustix::process::Signal;

use crate::sandbox::{self, Sandbox};
use crate::test_env::TestProcess;
use crate::test_env::process::send_signal;

/// Podman's share of the [budget](crate::budget), which limits how many heavy tests run at once.
const BUDGET_UNITS: usize = 2;

/// A podman instance. It dereferences to its [`Sandbox`], which runs commands inside podman's namespaces. Those
/// commands and all containers are killed on drop.
pub struct Podman {
    sandbox: Sandbox,
}

impl Podman {
    /// The only available image. It contains BusyBox and the shared libraries that titan needs, and its default command
    /// sleeps.
    pub const IMAGE: &str = sandbox::IMAGE;

    /// Sets up podman without starting a container. Returns `None` if the test is skipped.
    pub fn start() -> Option<Self> {
        let sandbox = Sandbox::start(include_str!("podman.sh"), "debian/usr/bin/podman", BUDGET_UNITS)?;
        Some(Self { sandbox })
    }

    /// Sends a signal to a program that was started with [`Sandbox::command`].
    ///
    /// `process` is an `nsenter` wrapper, which forks to enter the PID namespace. The program is the wrapper's only
    /// child.
    pub fn send_signal_to_program(process: &TestProcess, signal: Signal) {
        let child_pid_text = fs::read_to_string(format!("/proc/{0}/task/{0}/children", process.pid()));
        send_signal(child_pid_text.expect("the command is running").trim().parse().expect("invalid child PID"), signal);
    }

    /// Runs podman, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn run_podman(&self, args: &[&str]) -> String {
        self.sandbox.run_client("podman", args)
    }

    /// Starts a container whose PID 1 is `sleep`, which does not reap orphans.
    #[track_caller]
    pub fn start_container(&self, name: &str) {
        self.run_podman(&["run", "--detach", "--name", name, Self::IMAGE]);
    }

    /// Returns the names of all containers, including stopped ones, one per line.
    #[track_caller]
    pub fn list_containers(&self) -> String {
        self.run_podman(&["ps", "--all", "--format={{.Names}}"])
    }
}

impl Deref for Podman {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}
