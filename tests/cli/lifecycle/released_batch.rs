//! Opens the batches in `tests/fixtures` that are stored with their working directories, from format 3 on.
//!
//! The script `generate` in each format's directory creates them. Their unfinished tasks block unless `$GO` is set.

use std::fs::{self, File};
use std::path::Path;

use serde_json::Value;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

use super::released_format_1::copy_dir;
use super::released_format_2::rewrite_work_dir;

/// A copy of a fixture's batch and working directory.
pub(super) struct ReleasedBatch {
    pub(super) env: TestEnv,
    pub(super) batch_id: String,
    pub(super) specification: Value,
    /// Dropped after `env`, which kills the remaining agents.
    _fixture_lock: File,
}

impl ReleasedBatch {
    /// Copies a fixture, once no other copy of it is open.
    ///
    /// All copies have the same batch secret, which names the agents' sockets on this machine. Two copies that were
    /// resumed at once would therefore take over each other's agents.
    pub(super) fn open(format: u32, name: &str) -> Self {
        let env = TestEnv::new();
        let fixture_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/format-{format}/{name}"));
        let fixture_lock = File::open(&fixture_dir).unwrap();
        fixture_lock.lock().unwrap();
        copy_dir(&fixture_dir.join("batches"), &env.batches_dir());
        if fixture_dir.join("work").exists() {
            copy_dir(&fixture_dir.join("work"), &env.path(""));
        }
        let batch_entry = fs::read_dir(env.batches_dir()).unwrap().next().unwrap().unwrap();
        let original_work_dir = format!("/tmp/titan-format-{format}/{name}");
        let specification =
            rewrite_work_dir(&batch_entry.path().join("specification"), &original_work_dir, &env.path(""));
        let batch_id = batch_entry.file_name().into_string().unwrap();
        Self { env, batch_id, specification, _fixture_lock: fixture_lock }
    }

    /// Runs titan with `BATCH` in `args` replaced by the batch ID. Sets `$GO`, so that no task blocks.
    pub(super) fn run_titan(&self, args: &str) -> ProcessOutput {
        TestProcess::spawn(self.env.titan_command(&args.replace("BATCH", &self.batch_id)).env("GO", "1")).wait()
    }

    /// Resumes the batch, asserts how many tasks start, and returns stdout.
    #[track_caller]
    pub(super) fn resume_expecting_starts(&self, expected_starts: usize) -> String {
        let output = self.run_titan("resume -v --new-env BATCH").assert_exit_code(0);
        output.assert_stderr_count(expected_starts, " started on ");
        output.stdout_text()
    }

    pub(super) fn task_states(&self) -> Vec<String> {
        let rows = self.run_titan("export --json BATCH").assert_exit_code(0).json_lines();
        rows.iter().map(|row| row["state"].as_str().unwrap().to_owned()).collect()
    }

    /// Asserts that `status`, `export`, `logs` and `report` show the batch with this state and these numbers of tasks.
    #[track_caller]
    pub(super) fn assert_readable(&self, state: &str, completed_count: usize, task_count: usize) {
        let status = self.run_titan("status --json BATCH").assert_exit_code(0).single_json_object();
        assert!(status["state"] == state && status["tasks"]["completed"] == completed_count, "{status}");
        assert_eq!(self.task_states().len(), task_count, "{status}");
        assert!(self.run_titan("logs BATCH").assert_exit_code(0).stdout_text().contains("STARTED"), "{status}");
        let report = self.run_titan("report -o - BATCH").assert_exit_code(0).stdout_text();
        assert!(report.contains(&format!("{completed_count} of ")), "{status}");
    }
}

/// Opens the batch whose host has stored the results of two of its three tasks. Also returns the results file.
#[cfg(target_os = "linux")]
pub(super) fn open_with_stored_results(format: u32) -> (ReleasedBatch, std::path::PathBuf) {
    let fixture = ReleasedBatch::open(format, "stored-results");
    let stored_cache =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/format-{format}/stored-results/cache"));
    copy_dir(&stored_cache, &fixture.env.home().join(".cache/titan"));
    // Git does not preserve permissions, and an agent uses only a private cache.
    let script = "chmod -R go= ~/.cache/titan && ls ~/.cache/titan/kept/*/results-*/*.complete";
    let results_file = fixture.env.run_sh(script).assert_exit_code(0).stdout_text().trim().into();
    (fixture, results_file)
}

#[cfg(target_os = "linux")]
#[track_caller]
pub(super) fn assert_has_all_outputs(fixture: &ReleasedBatch, stdout: &str) {
    assert_eq!(stdout, "printed 1\nprinted 2\nprinted 3\n");
    fixture.env.run_sh("for n in 1 2 3; do seq ${n}000 | cmp - out-$n || exit; done").assert_exit_code(0);
}
