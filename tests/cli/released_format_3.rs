//! Compatibility with batches that Titan 0.3.0 stored in format 3.
//!
//! The script `tests/fixtures/format-3/generate` creates the fixtures. Their unfinished tasks block unless `$GO` is
//! set.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

use super::released_format_1::copy_dir;
use super::released_format_2::rewrite_work_dir;

/// A copy of a fixture's batch and working directory.
struct Format3Fixture {
    env: TestEnv,
    batch_id: String,
    specification: Value,
}

impl Format3Fixture {
    fn open(name: &str) -> Self {
        let env = TestEnv::new();
        let fixture_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-3").join(name);
        copy_dir(&fixture_dir.join("batches"), &env.batches_dir());
        if fixture_dir.join("work").exists() {
            copy_dir(&fixture_dir.join("work"), &env.path(""));
        }
        let batch_entry = fs::read_dir(env.batches_dir()).unwrap().next().unwrap().unwrap();
        let original_work_dir = format!("/tmp/titan-format-3/{name}");
        let specification =
            rewrite_work_dir(&batch_entry.path().join("specification"), &original_work_dir, &env.path(""));
        Self { env, batch_id: batch_entry.file_name().into_string().unwrap(), specification }
    }

    /// Runs titan with `BATCH` in `args` replaced by the batch ID. Sets `$GO`, so that no task blocks.
    fn run_titan(&self, args: &str) -> ProcessOutput {
        TestProcess::spawn(self.env.titan_command(&args.replace("BATCH", &self.batch_id)).env("GO", "1")).wait()
    }

    /// Resumes the batch, asserts how many tasks start, and returns stdout.
    #[track_caller]
    fn resume_expecting_starts(&self, expected_starts: usize) -> String {
        let output = self.run_titan("resume -v BATCH").assert_exit_code(0);
        output.assert_stderr_count(expected_starts, " started on ");
        output.stdout_text()
    }

    fn task_states(&self) -> Vec<String> {
        let rows = self.run_titan("export --json BATCH").assert_exit_code(0).json_lines();
        rows.iter().map(|row| row["state"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn status_export_logs_and_report_read_every_fixture() {
    for (name, state, completed_count, task_count) in [
        ("finished", "FAILED", 2, 3),
        ("map", "INTERRUPTED", 2, 4),
        ("render", "INTERRUPTED", 2, 4),
        ("dag", "INTERRUPTED", 1, 4),
        ("sync", "INTERRUPTED", 1, 3),
        ("pipepart", "INTERRUPTED", 2, 4),
        ("control", "INTERRUPTED", 1, 6),
    ] {
        let fixture = Format3Fixture::open(name);
        let status = fixture.run_titan("status --json BATCH").assert_exit_code(0).single_json_object();
        assert!(status["state"] == state && status["tasks"]["completed"] == completed_count, "{name}: {status}");
        assert_eq!(fixture.task_states().len(), task_count, "{name}");
        assert!(fixture.run_titan("logs BATCH").assert_exit_code(0).stdout_text().contains("STARTED"), "{name}");
        assert!(
            fixture
                .run_titan("report -o - BATCH")
                .assert_exit_code(0)
                .stdout_text()
                .contains(&format!("{completed_count} of ")),
            "{name}"
        );
    }
}

#[test]
fn finished_map_retains_logs_and_can_retry_failed_task() {
    let fixture = Format3Fixture::open("finished");
    assert_eq!(fixture.task_states(), ["COMPLETED", "FAILED", "COMPLETED"]);
    let logs = fixture.run_titan("logs BATCH 3").assert_exit_code(0);
    assert_eq!(logs.assert_stderr_contains("err 3").stdout_text(), "out 3\n");
    assert_eq!(fixture.run_titan("resume --retry-failed BATCH").assert_exit_code(0).stdout_text(), "out 2\n");
}

#[test]
fn map_resumes() {
    let fixture = Format3Fixture::open("map");
    assert_eq!(fixture.resume_expecting_starts(2), "out c\nout d\n");
    for value in ["a", "b", "c", "d"] {
        assert_eq!(fixture.env.read_text(&format!("{value}.txt")), format!("file {value}\n"));
    }
}

#[test]
fn renders_resume_with_view_and_arithmetic_of_their_release() {
    for name in ["render", "render-wide", "render-tip", "render-deep-tip"] {
        let fixture = Format3Fixture::open(name);
        fixture.resume_expecting_starts(2);
        assert!(fixture.env.read("out.png") == fixture.env.read("expected"), "{name}");
    }
}

#[test]
fn dag_resumes() {
    let fixture = Format3Fixture::open("dag");
    fixture.resume_expecting_starts(3);
    assert_eq!(fixture.env.read_text("all"), "1\n2\n3\n");
}

#[test]
fn project_resumes_from_stored_snapshot() {
    let fixture = Format3Fixture::open("sync");
    // The tasks copy this file into their results. It contained "stored" when the batch started.
    fixture.env.write("source/version", "edited later\n");
    fixture.resume_expecting_starts(2);
    for task in 1..=3 {
        assert_eq!(fixture.env.read_text(&format!("result-{task}")), format!("{task} stored\n"));
    }
}

#[test]
fn pipepart_resumes_at_next_chunk() {
    let fixture = Format3Fixture::open("pipepart");
    // Restore the recorded mtime, which Git does not preserve. Titan would otherwise reject the file as modified.
    let mtime = &fixture.specification["batch"]["jobs"][0]["stdin"]["file_chunk"]["version"]["modified"];
    let (seconds, nanoseconds) = serde_json::from_value(mtime.clone()).unwrap();
    let file = File::open(fixture.env.path("numbers")).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds)).unwrap();
    assert_eq!(fixture.resume_expecting_starts(2), "18 19 20 21\n22 23 24 25\n");
}

#[test]
fn control_commands_remain_in_effect_after_resume() {
    // Before this batch was interrupted, the user paused it, retried task 1, cancelled task 4, and added tasks 5 and 6.
    // Only task 2 has completed.
    let fixture = Format3Fixture::open("control");
    let mut titan = TestProcess::spawn(fixture.env.titan_command("resume").env("GO", "1"));
    titan.wait_for_stderr("paused");
    assert_eq!(
        fixture.run_titan("status --json BATCH").assert_exit_code(0).single_json_object()["tasks"]["completed"],
        1
    );
    fixture.run_titan("unpause BATCH").assert_exit_code(0);
    assert_eq!(
        titan.wait().assert_exit_code(1).assert_stderr_contains("1 task CANCELLED").stdout_text(),
        "out 1\nout 3\nout 5\nout 6\n"
    );
    assert_eq!(fixture.task_states(), ["COMPLETED", "COMPLETED", "COMPLETED", "CANCELLED", "COMPLETED", "COMPLETED"]);
}
