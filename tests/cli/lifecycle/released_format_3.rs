//! Compatibility with batches that Titan 0.3.0 stored in format 3.

use std::fs::File;
use std::time::{Duration, SystemTime};

use titan_tests::test_env::TestProcess;

use super::released_batch::ReleasedBatch;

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
        ReleasedBatch::open(3, name).assert_readable(state, completed_count, task_count);
    }
}

#[test]
fn finished_map_retains_logs_and_can_retry_failed_task() {
    let fixture = ReleasedBatch::open(3, "finished");
    assert_eq!(fixture.task_states(), ["COMPLETED", "FAILED", "COMPLETED"]);
    let logs = fixture.run_titan("logs BATCH 3").assert_exit_code(0);
    assert_eq!(logs.assert_stderr_contains("err 3").stdout_text(), "out 3\n");
    assert_eq!(fixture.run_titan("resume --retry-failed BATCH").assert_exit_code(0).stdout_text(), "out 2\n");
}

#[test]
fn map_resumes() {
    let fixture = ReleasedBatch::open(3, "map");
    assert_eq!(fixture.resume_expecting_starts(2), "out c\nout d\n");
    for value in ["a", "b", "c", "d"] {
        assert_eq!(fixture.env.read_text(&format!("{value}.txt")), format!("file {value}\n"));
    }
}

#[test]
fn renders_resume_with_view_and_arithmetic_of_their_release() {
    for name in ["render", "render-wide", "render-tip", "render-deep-tip"] {
        let fixture = ReleasedBatch::open(3, name);
        fixture.resume_expecting_starts(2);
        assert!(fixture.env.read("out.png") == fixture.env.read("expected"), "{name}");
    }
}

#[test]
fn dag_resumes() {
    let fixture = ReleasedBatch::open(3, "dag");
    fixture.resume_expecting_starts(3);
    assert_eq!(fixture.env.read_text("all"), "1\n2\n3\n");
}

#[test]
fn project_resumes_from_stored_snapshot() {
    let fixture = ReleasedBatch::open(3, "sync");
    // The tasks copy this file into their results. It contained "stored" when the batch started.
    fixture.env.write("source/version", "edited later\n");
    fixture.resume_expecting_starts(2);
    for task in 1..=3 {
        assert_eq!(fixture.env.read_text(&format!("result-{task}")), format!("{task} stored\n"));
    }
}

#[test]
fn pipepart_resumes_at_next_chunk() {
    let fixture = ReleasedBatch::open(3, "pipepart");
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
    let fixture = ReleasedBatch::open(3, "control");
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
