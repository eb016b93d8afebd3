//! Compatibility with batches that Titan 0.5.0 stored in format 5, and with the results that its agents stored.

use std::fs;

use super::released_batch::{ReleasedBatch, assert_has_all_outputs, open_with_stored_results};

#[test]
fn status_export_logs_and_report_read_every_fixture() {
    for (name, completed_count, task_count) in [("render", 2, 4), ("fan-out", 3, 6), ("reused", 2, 3)] {
        ReleasedBatch::open(5, name).assert_readable("INTERRUPTED", completed_count, task_count);
    }
}

#[test]
fn render_resumes_with_pixels_of_its_release() {
    let fixture = ReleasedBatch::open(5, "render");
    fixture.resume_expecting_starts(2);
    assert!(fixture.env.read("out.png") == fixture.env.read("expected"));
}

#[test]
fn pipeline_resumes_with_its_logged_rows_and_joins() {
    let fixture = ReleasedBatch::open(5, "fan-out");
    fixture.env.write("rows.csv", "n,g\n9,edited\n");
    fixture.resume_expecting_starts(3);
    assert_eq!(["group-a", "group-b"].map(|name| fixture.env.read_text(name)), ["1\n2\n", "3\n"]);
}

#[test]
fn reused_results_feed_the_resumed_task() {
    let fixture = ReleasedBatch::open(5, "reused");
    fixture.resume_expecting_starts(1);
    assert_eq!(fixture.env.read_text("second"), "1\n2\n");
}

#[test]
fn results_that_host_stored_are_collected_without_rerunning() {
    let (fixture, results_file) = open_with_stored_results(5);
    assert!(fs::read(&results_file).unwrap().starts_with(b"TITANRS1"));
    assert_has_all_outputs(&fixture, &fixture.resume_expecting_starts(1));
}

#[test]
fn damaged_result_without_checksums_runs_again() {
    let (fixture, results_file) = open_with_stored_results(5);
    let mut bytes = fs::read(&results_file).unwrap();
    // Only the output file of the second task has this line.
    let offset = bytes.windows(5).position(|window| window == b"1999\n").unwrap();
    bytes[offset] ^= 1;
    fs::write(results_file, bytes).unwrap();
    let output = fixture.run_titan("resume -v BATCH").assert_exit_code(0);
    output.assert_stderr_count(2, " started on ").assert_stderr_contains("a stored result is damaged");
    assert_has_all_outputs(&fixture, &output.stdout_text());
}
