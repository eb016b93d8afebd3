//! The other tools that `--peers` compares with: how to detect each one, and how to time it.

use std::{fs, io};

use titan_platform::programs::program_exists;

use crate::runner::CommandRunner;
use crate::{core_count, workloads};

/// Another tool that runs tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Peer {
    Xargs,
    GnuParallel,
    /// The `hyperqueue` Python package, which contains the server and the worker. Each task writes two output files.
    HyperQueue,
    /// HyperQueue's fastest configuration.
    HyperQueueWithoutOutput,
    Slurm,
    /// Runs empty Python functions instead of commands.
    Dask,
}

impl Peer {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Xargs => "xargs -P",
            Self::GnuParallel => "GNU parallel",
            Self::HyperQueue => "HyperQueue",
            Self::HyperQueueWithoutOutput => "HyperQueue, output discarded",
            Self::Slurm => "Slurm job array",
            Self::Dask => "Dask",
        }
    }

    pub(crate) fn is_available(self, runner: &CommandRunner) -> bool {
        let has_module = |module| runner.run_program(&["python3", "-c", &format!("import {module}")], "").is_ok();
        match self {
            Self::Xargs => program_exists("xargs"),
            Self::GnuParallel => program_exists("parallel"),
            Self::HyperQueue | Self::HyperQueueWithoutOutput => has_module("hyperqueue"),
            // `sinfo` fails if no Slurm controller is reachable.
            Self::Slurm => program_exists("sbatch") && runner.run_program(&["sinfo"], "").is_ok(),
            Self::Dask => has_module("distributed"),
        }
    }

    /// Returns the seconds that the tool takes for `task_count` tasks, with one slot per core. The time to start its
    /// servers is excluded.
    pub(crate) fn time_tasks(self, runner: &CommandRunner, task_count: u32) -> io::Result<f64> {
        let (count, slots) = (task_count.to_string(), core_count().to_string());
        let run = |args: &[&str]| Ok(runner.run_program(args, &workloads::numbered_lines(task_count))?.seconds);
        let run_python = |source: &str, args: &[&str]| {
            fs::write(runner.temp_dir().join("peer.py"), source)?;
            runner.run_program(&[&["python3", "peer.py"], args].concat(), "")?.printed_number()
        };
        let run_hyperqueue = |output| run_python(include_str!("hyperqueue_peer.py"), &[&count, &slots, output]);
        match self {
            Self::Xargs => run(&["xargs", "-P", &slots, "-n", "1", "true"]),
            Self::GnuParallel => run(&["parallel", "-j", &slots, "true"]),
            Self::HyperQueue => run_hyperqueue("files"),
            Self::HyperQueueWithoutOutput => run_hyperqueue("discard"),
            Self::Slurm => run(&["sh", "-ec", &workloads::slurm_array_script(task_count)]),
            Self::Dask => run_python(include_str!("dask_peer.py"), &[&count]),
        }
    }
}
