//! The namespaces in which a container engine runs. Everything in them is killed when the test drops them or is killed.

use std::env;
use std::path::{self, Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use titan_prerequisites::{can_unshare, has_programs, is_root, require};

use crate::budget::Permit;
use crate::test_env::Desk;
use crate::testbed::holder::Holder;
use crate::testbed::tools;
use crate::{failure_report, program};

/// The image that every engine has: BusyBox, and the libraries of a dynamically linked titan.
pub(crate) const IMAGE: &str = "localhost/box:1";

/// Names the directory into which `.ci/containers` has installed the engines.
const VARIABLE: &str = "TITAN_TEST_CONTAINERS";
const UNSHARE: [&str; 7] = ["--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"];

/// A running script that has set up an engine, and has written `enter`, which runs a command where the engine is reachable.
pub struct Sandbox {
    // Dropped first: the daemons write to the directory.
    _holder: Holder,
    directory: TempDir,
    _permit: Permit,
}

impl Sandbox {
    /// Runs the script until it is ready. `program` is the file that it needs in the installation. None if the test is skipped.
    pub(crate) fn start(script: &str, program: &str, budget_units: usize) -> Option<Self> {
        let installation = env::var_os(VARIABLE).and_then(|directory| path::absolute(directory).ok());
        let installation = installation.filter(|directory| directory.join(program).exists());
        let can_run = is_root()
            && has_programs(&["findmnt", "ip", "nsenter"])
            && can_unshare(&UNSHARE, "true")
            && require(installation.is_some(), &format!("${VARIABLE}/{program} (.ci/full install)"));
        let installation = installation.filter(|_| can_run)?;
        let permit = Permit::acquire(budget_units);
        let mut directory = tempfile::Builder::new().prefix("engine-").tempdir().expect("a directory can be created");
        let environment = [(VARIABLE, installation.as_path()), ("STATE", directory.path())];
        let environment = environment.map(|(name, path)| (name, path.display().to_string()));
        let mut holder = Holder::start(&UNSHARE, script, &environment, directory.path());
        // Keeps the logs if the script fails.
        directory.disable_cleanup(true);
        holder.wait_ready();
        directory.disable_cleanup(false);
        Some(Self { _holder: holder, directory, _permit: permit })
    }

    /// A file in the script's `$STATE` directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A command that runs at the desk, in the engine's namespaces, with its client on PATH.
    pub fn command(&self, desk: &Desk, program: impl AsRef<Path>) -> Command {
        let mut command = desk.command("/bin/sh");
        command.arg(self.path("enter")).arg(program.as_ref());
        command
    }

    /// A [`command`](Self::command) that runs titan.
    pub fn titan(&self, desk: &Desk, arguments: &[&str]) -> Command {
        let mut titan = self.command(desk, program::titan());
        titan.args(arguments);
        titan
    }

    /// Runs the engine's client, which must succeed, and returns its stdout.
    #[track_caller]
    pub(crate) fn output(&self, program: &str, arguments: &[&str]) -> String {
        let mut command = tools::clean_command("/bin/sh");
        command.arg(self.path("enter")).arg(program).args(arguments).env("HOME", self.directory.path());
        String::from_utf8_lossy(&tools::run(&mut command).stdout).into_owned()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::record_kept(self.directory.path());
            self.directory.disable_cleanup(true);
        }
    }
}
