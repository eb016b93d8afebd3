//! The two workloads that fault cases run.
//!
//! The command workload is a `titan map` whose tasks record their start on the host, then block until the test creates
//! a gate file. The kernel workload renders the reference image, and its tiles block on the same file.

use super::FaultCase;
use crate::test_cluster::{NO_BURSTS, TestCluster, reference_image};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Directory on each host for the test's own files:
///
/// - `go` is the gate file, which unblocks the tasks.
/// - `end` is a second gate file, which some cases use to block the last tile.
/// - A marker file, named after a command task's input value, gets one line each time that the task starts.
pub const TEST_FILES_DIR: &str = "/run/matrix";
/// Number of tasks in the command workload.
pub const COMMAND_TASK_COUNT: usize = 16;
/// Number of tasks at the start of a batch that do not wait for the gate file.
pub(super) const UNBLOCKED_TASK_COUNT: u64 = 4;

/// The type of tasks in a test batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestWorkload {
    /// Shell commands, which must not run twice concurrently.
    Command,
    /// Image tiles, which are safe to run twice.
    Kernel,
}

/// The arguments and expected results of a batch that is ready to start.
pub struct TestBatch {
    /// The type of the batch's tasks.
    pub workload: TestWorkload,
    /// The titan arguments that start the batch.
    pub args: Vec<OsString>,
    /// The path to which titan writes the results.
    pub results_path: PathBuf,
    /// The expected results, in the format of [`TestWorkload::read_results`].
    pub expected_results: BTreeMap<String, Vec<u8>>,
}

impl TestBatch {
    pub(super) fn new(cluster: &TestCluster, case: &FaultCase, workload: TestWorkload) -> Self {
        // Make the agents block each tile from number `UNBLOCKED_TASK_COUNT` on, until the gate file exists.
        let agent_faults = format!("{NO_BURSTS},block:{UNBLOCKED_TASK_COUNT}..:{TEST_FILES_DIR}/go");
        let cluster_file = case.timeouts.apply((case.create_cluster_file)(cluster, &agent_faults));
        let cluster_file_path = cluster.write_cluster_file(&cluster_file);
        let results_path = cluster.unique_work_path("out");
        let args = workload.titan_args(cluster, case, &cluster_file_path, &results_path);
        Self { workload, args, results_path, expected_results: workload.compute_expected_results(case, cluster) }
    }
}

impl TestWorkload {
    /// Returns the number of tasks in the batch.
    pub fn task_count(self) -> usize {
        match self {
            Self::Command => COMMAND_TASK_COUNT,
            Self::Kernel => reference_image::TILE_COUNT,
        }
    }

    /// Returns the titan arguments that run this workload with the given cluster file.
    pub(super) fn titan_args(
        self,
        cluster: &TestCluster,
        case: &FaultCase,
        cluster_file_path: &Path,
        results_path: &Path,
    ) -> Vec<OsString> {
        let mut args: Vec<OsString> = Vec::new();
        match self {
            Self::Command => {
                args.extend(["map", "--no-stage-check", "--results"].map(Into::into));
                args.push(results_path.into());
            }
            Self::Kernel => {
                args.extend(reference_image::RENDER_ARGS.map(Into::into));
                args.extend(["-o".into(), results_path.into()]);
            }
        }
        args.extend(["--cluster".into(), cluster_file_path.into()]);
        args.extend(case.extra_args.iter().map(Into::into));
        if self == Self::Command {
            let wait_for_gate = format!(
                "test {{}} -le {UNBLOCKED_TASK_COUNT} || until test -e {TEST_FILES_DIR}/go; do sleep 0.1; done"
            );
            let script = format!(
                "{}; echo $$ >> {TEST_FILES_DIR}/{{}}; {wait_for_gate}; {}; {}",
                case.task_prologue, case.after_unblock_script, case.task_script
            );
            args.extend(["-s".into(), script.into(), "-a".into(), write_values_file(cluster).into()]);
        }
        args
    }

    /// Reads the results of a batch: the stdout and stderr of each command task, or the image under the key `picture`.
    pub fn read_results(self, results_path: &Path) -> BTreeMap<String, Vec<u8>> {
        match self {
            Self::Command => read_streams(results_path),
            Self::Kernel => fs::read(results_path).into_iter().map(|bytes| ("picture".to_owned(), bytes)).collect(),
        }
    }

    /// Computes the expected results by running the workload locally, without faults.
    pub(super) fn compute_expected_results(self, case: &FaultCase, cluster: &TestCluster) -> BTreeMap<String, Vec<u8>> {
        if self == Self::Kernel {
            return BTreeMap::from([("picture".to_owned(), reference_image::expected_png().to_vec())]);
        }
        let results_path = cluster.testbed.client().work_dir().join("whole");
        let mut command = cluster.titan_command(["map", "--local=1", "--no-output", "--results"]);
        command.arg(&results_path).args(["-s", case.task_script, "-a"]).arg(write_values_file(cluster));
        let output = command.output().expect("failed to run titan");
        assert!(output.status.success(), "the reference run failed: {output:?}");
        read_streams(&results_path)
    }
}

/// Writes the input values of `titan map` to a file. They cannot follow `:::` on the command line, because the options
/// that are appended later would then be taken as values.
fn write_values_file(cluster: &TestCluster) -> PathBuf {
    let values: String = (1..=COMMAND_TASK_COUNT).map(|number| format!("{number}\n")).collect();
    cluster.write("numbers", &values)
}

/// Reads the output of each task, keyed by names such as `5/stdout` and `5/stderr`.
fn read_streams(results_dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut streams = BTreeMap::new();
    for entry in fs::read_dir(results_dir).into_iter().flatten().flatten() {
        for stream in ["stdout", "stderr"] {
            if let Ok(bytes) = fs::read(entry.path().join(stream)) {
                streams.insert(format!("{}/{stream}", entry.file_name().to_string_lossy()), bytes);
            }
        }
    }
    streams
}
