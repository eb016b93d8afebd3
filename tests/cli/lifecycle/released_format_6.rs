//! Compatibility with what Titan 0.6.0 stored: batches in format 6, the results of its agents, and its records.

use std::fs;
use std::path::Path;

use titan_prerequisites::require_programs;
use titan_tests::test_env::TestEnv;

use super::released_batch::{ReleasedBatch, assert_has_all_outputs, open_with_stored_results};
use super::released_format_1::copy_dir;

#[test]
fn status_export_logs_and_report_read_every_fixture() {
    for (name, completed_count, task_count) in [("render", 2, 4), ("pipeline", 2, 3), ("environments", 0, 2)] {
        ReleasedBatch::open(6, name).assert_readable("INTERRUPTED", completed_count, task_count);
    }
}

#[test]
fn render_resumes_with_pixels_of_its_release() {
    let fixture = ReleasedBatch::open(6, "render");
    fixture.resume_expecting_starts(2);
    assert!(fixture.env.read("out.png") == fixture.env.read("expected"));
}

#[test]
fn pipeline_resumes_with_its_temporary_and_optional_outputs() {
    let fixture = ReleasedBatch::open(6, "pipeline");
    fixture.env.write("note-1", "the task has omitted this output\n");
    fixture.resume_expecting_starts(1);
    assert_eq!(fixture.env.read_text("sum"), "1\n2\nnote\n");
    assert_eq!(fixture.env.work_files(), ["b.toml", "note-1", "sum"]);
}

#[test]
fn record_reuses_tasks_whose_temporary_outputs_are_gone() {
    let env = TestEnv::new();
    let fixture_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-6/record");
    copy_dir(&fixture_dir.join("work"), &env.path(""));
    copy_dir(&fixture_dir.join("records"), &env.batches_dir().with_file_name("records"));
    // The results come from `sh`, which may have hidden a failure from them.
    let plan = env.run_titan("batch --dry-run --reuse b.toml").assert_exit_code(0).stdout_text();
    assert!(plan.contains("# part:1: will run: its result comes from sh"), "{plan}");
    env.write("b.toml", env.read_text("b.toml") + "\n[defaults]\ninterpreter = 'sh'\n");
    let output = env.run_titan("batch -v --reuse b.toml").assert_exit_code(0);
    output.assert_stderr_excludes(" started on ").assert_stderr_contains("3 reused");
    assert_eq!(env.read_text("sum"), "1\n2\nnote\n");
}

#[test]
fn batch_resumes_with_its_conda_and_python_environments() {
    if !require_programs(&["micromamba", "uv", "python3"]) {
        return;
    }
    let fixture = ReleasedBatch::open(6, "environments");
    let move_channel = "echo \"channel_alias: file://$PWD/channels\" > ~/.condarc
        sed -i \"s|/tmp/titan-format-6/environments|$PWD|\" ~/.local/state/titan/batches/*/conda/*.json";
    fixture.env.run_sh(move_channel).assert_exit_code(0);
    fixture.resume_expecting_starts(2);
    assert_eq!(["greeting", "in-venv"].map(|name| fixture.env.read_text(name)), ["greet 1\n", "True\n"]);
}

#[test]
fn results_that_host_stored_are_collected_without_rerunning() {
    let (fixture, results_file) = open_with_stored_results(6);
    assert!(fs::read(&results_file).unwrap().starts_with(b"TITANRS2"));
    assert_has_all_outputs(&fixture, &fixture.resume_expecting_starts(1));
}
