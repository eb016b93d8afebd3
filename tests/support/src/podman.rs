//! A real podman with storage of its own, in namespaces of its own. `podman.sh` sets it up. Containers have no network and no cgroups.

use std::fs;
use std::ops::Deref;

use rustix::process::Signal;

use crate::sandbox::{self, Sandbox};
use crate::test_env::Running;
use crate::test_env::running::send_signal;

const BUDGET_UNITS: usize = 2;

/// Its containers, and all commands that were started in it, are killed when this is dropped.
pub struct Podman {
    sandbox: Sandbox,
}

impl Podman {
    /// The only image: BusyBox, and the libraries of a dynamically linked titan. Its default command sleeps.
    pub const IMAGE: &str = sandbox::IMAGE;

    /// Sets podman up, without any container. None if the test is skipped.
    pub fn start() -> Option<Self> {
        let sandbox = Sandbox::start(include_str!("podman.sh"), "debian/usr/bin/podman", BUDGET_UNITS)?;
        Some(Self { sandbox })
    }

    /// Signals the program of a [`Sandbox::command`]. It is a child of the spawned process, which forks to enter the pid namespace.
    pub fn signal(running: &Running, signal: Signal) {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", running.pid()));
        send_signal(children.expect("the command is running").trim().parse().expect("it has one child"), signal);
    }

    /// Runs podman, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn podman(&self, arguments: &[&str]) -> String {
        self.sandbox.output("podman", arguments)
    }

    /// Starts a container whose process 1 is `sleep`, which reaps no orphans.
    #[track_caller]
    pub fn run_container(&self, name: &str) {
        self.podman(&["run", "--detach", "--name", name, Self::IMAGE]);
    }

    /// The names of all containers, running or not, one per line.
    #[track_caller]
    pub fn containers(&self) -> String {
        self.podman(&["ps", "--all", "--format={{.Names}}"])
    }
}

impl Deref for Podman {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}
