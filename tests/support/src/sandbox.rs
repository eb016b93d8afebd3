//! Linux namespaces that isolate a container engine. All processes in them are killed when the sandbox is dropped or
//! the test is killed.

use std::env;
use std::path::{self, Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use titan_prerequisites::{require, require_programs, require_root, require_unshare};

use crate::budget::BudgetPermit;
use crate::test_env::TestEnv;
use crate::testbed::holder::NamespaceHolder;
use crate::testbed::tools;
use crate::{failure_report, program};

/// The image that every engine provides. It contains BusyBox and the shared libraries that titan needs.
pub(crate) const IMAGE: &str = "localhost/box:1";

/// Environment variable with the directory where `.ci/containers` installed the engines.
const CONTAINERS_ENV_VAR: &str = "TITAN_TEST_CONTAINERS";
const UNSHARE_ARGS: [&str; 7] = ["--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"];

/// A container engine that runs in its own namespaces.
///
/// The engine's setup script writes a wrapper named `enter`, which runs a command inside these namespaces.
pub struct Sandbox {
    // Must be dropped before `state_dir`, because the daemons write to that directory.
    _holder: NamespaceHolder,
    state_dir: TempDir,
    _permit: BudgetPermit,
}

impl Sandbox {
    /// Runs `setup_script` in new namespaces, and waits until the script reports that the engine is ready.
    ///
    /// Returns `None` if the test is skipped, for example because `required_program` does not exist in the directory
    /// that [`CONTAINERS_ENV_VAR`] names.
    pub(crate) fn start(setup_script: &str, required_program: &str, budget_units: usize) -> Option<Self> {
        let install_dir = env::var_os(CONTAINERS_ENV_VAR).and_then(|dir| path::absolute(dir).ok());
        let install_dir = install_dir.filter(|dir| dir.join(required_program).exists());
        let can_run = require_root()
            && require_programs(&["findmnt", "ip", "nsenter"])
            && require_unshare(&UNSHARE_ARGS, "true")
            && require(install_dir.is_some(), &format!("${CONTAINERS_ENV_VAR}/{required_program} (.ci/full install)"));
        if !can_run {
            return None;
        }
        let install_dir = install_dir?;
        let permit = BudgetPermit::acquire(budget_units);
        let mut state_dir =
            tempfile::Builder::new().prefix("engine-").tempdir().expect("failed to create a temporary directory");
        let env_vars = [(CONTAINERS_ENV_VAR, install_dir.as_path()), ("STATE", state_dir.path())];
        let env_vars = env_vars.map(|(name, path)| (name, path.display().to_string()));
        let mut holder = NamespaceHolder::spawn(&UNSHARE_ARGS, setup_script, &env_vars, state_dir.path());
        // Preserve the logs if the script fails and `wait_until_ready` panics.
        state_dir.disable_cleanup(true);
        holder.wait_until_ready();
        state_dir.disable_cleanup(false);
        Some(Self { _holder: holder, state_dir, _permit: permit })
    }

    /// Returns the path of a file in the setup script's `$STATE` directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.state_dir.path().join(name)
    }

    /// Returns a command that runs `program` in `env`, inside the engine's namespaces and with the engine's CLI
    /// (kubectl or podman) on `PATH`.
    pub fn command(&self, env: &TestEnv, program: impl AsRef<Path>) -> Command {
        let mut command = env.command("/bin/sh");
        command.arg(self.path("enter")).arg(program.as_ref());
        command
    }

    /// Like [`command`](Self::command), but runs titan.
    pub fn titan_command(&self, env: &TestEnv, args: &[&str]) -> Command {
        let mut command = self.command(env, program::titan_path());
        command.args(args);
        command
    }

    /// Runs a client program such as kubectl, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub(crate) fn run_client(&self, program: &str, args: &[&str]) -> String {
        let mut command = tools::isolated_command("/bin/sh");
        command.arg(self.path("enter")).arg(program).args(args).env("HOME", self.state_dir.path());
        String::from_utf8_lossy(&tools::run_checked(&mut command).stdout).into_owned()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::print_preserved_dir(self.state_dir.path());
            self.state_dir.disable_cleanup(true);
        }
    }
}
