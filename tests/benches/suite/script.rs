//! Measures shell scripts, in which the command `titan` is the build under test.

use std::io;
use std::process::{Command, Stdio};

use titan_bench::ProcessStats;
use titan_tests::program::titan_path;
use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::TestEnv;
use titan_tests::testbed::Testbed;

use crate::suite::Cost;

/// GNU time reports the peak memory of the largest process in a tree.
const GNU_TIME: &str = "/usr/bin/time";

/// An environment in which scripts run.
pub(crate) trait Shell {
    /// Returns a command that runs in the working directory, with the path of the executable in `$titan`.
    fn shell_command(&self, program: &str) -> Command;

    fn run_script(&self, script: &str) -> io::Result<Cost> {
        let mut command = self.shell_command(GNU_TIME);
        command.args([
            "-f",
            "%M",
            "sh",
            "-ec",
            &format!("titan() {{ \"$titan\" \"$@\"; }}; exec >/dev/null\n{script}"),
        ]);
        let stats = ProcessStats::measure(command.stdin(Stdio::null()))
            .map_err(|error| io::Error::other(format!("{script}: {error}")))?;
        let kibibytes: f64 = stats.stderr.lines().last().unwrap_or_default().parse().map_err(io::Error::other)?;
        Ok(Cost { seconds: stats.seconds, peak_megabytes: kibibytes * 1024.0 / 1e6, ..Cost::default() })
    }

    /// Measures `script` after running `setup` and flushing the disk, so that earlier writes do not slow it.
    fn measure(&self, setup: &str, script: &str) -> io::Result<Cost> {
        self.run_script(&format!("{setup}\nsync -f ."))?;
        self.run_script(script)
    }
}

impl Shell for TestEnv {
    fn shell_command(&self, program: &str) -> Command {
        self.command(program)
    }
}

impl Shell for SlurmCluster {
    fn shell_command(&self, program: &str) -> Command {
        self.command(program)
    }
}

impl Shell for Testbed {
    fn shell_command(&self, program: &str) -> Command {
        let mut command = self.command(program);
        // Cargo's library path slows down the start of every process.
        command.env_remove("LD_LIBRARY_PATH").env("titan", titan_path()).current_dir(self.client().work_dir());
        command
    }
}
