//! Compatibility with batches that Titan 0.4.0 stored in format 4.

use std::fs;
use std::path::Path;

use super::released_batch::ReleasedBatch;
use super::released_format_1::copy_dir;

#[test]
fn status_export_logs_and_report_read_every_fixture() {
    for (name, state, completed_count, task_count) in [
        ("partly-printed", "INTERRUPTED", 2, 3),
        ("render", "INTERRUPTED", 2, 4),
        ("sync-conflict", "INTERRUPTED", 2, 3),
        ("checkpoint", "INTERRUPTED", 0, 1),
        ("kept-files", "FAILED", 1, 2),
    ] {
        ReleasedBatch::open(4, name).assert_readable(state, completed_count, task_count);
    }
}

#[test]
fn resume_prints_exactly_the_rest_of_partly_printed_output() {
    let fixture = ReleasedBatch::open(4, "partly-printed");
    let first_output: String = (1..=15_000).map(|number| format!("{number}\n")).collect();
    let printed = fixture.env.read_text("printed");
    assert!((1..first_output.len()).contains(&printed.len()), "the first result is not partly printed");
    assert!(printed + &fixture.resume_expecting_starts(1) == first_output + "second\nthird\n");
}

#[test]
fn renders_resume_with_pixels_of_their_release() {
    for name in ["render", "render-deep"] {
        let fixture = ReleasedBatch::open(4, name);
        fixture.resume_expecting_starts(2);
        assert!(fixture.env.read("out.png") == fixture.env.read("expected"), "{name}");
    }
}

#[test]
fn project_resumes_with_its_snapshot_and_conflict() {
    let fixture = ReleasedBatch::open(4, "sync-conflict");
    // The last task copies this file into its result. It contained "stored" when the batch started.
    fixture.env.write("version", "edited later\n");
    let second_log = format!("log.{}-train-2", fixture.batch_id);
    let output = fixture.run_titan("resume -v BATCH").assert_exit_code(1);
    output.assert_stderr_count(1, " started on ").assert_stderr_contains(&second_log);
    assert_eq!(fixture.env.read_text("summary"), "stored\n1\n2\n");
    assert_eq!(["log", &second_log].map(|name| fixture.env.read_text(name)), ["log 1\n", "log 2\n"]);
}

#[test]
fn task_continues_from_stored_checkpoint() {
    assert_eq!(ReleasedBatch::open(4, "checkpoint").resume_expecting_starts(1), "saved a\n");
}

#[test]
fn files_that_host_kept_can_be_fetched() {
    let fixture = ReleasedBatch::open(4, "kept-files");
    let stored_cache = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-4/kept-files/cache");
    copy_dir(&stored_cache, &fixture.env.home().join(".cache/titan"));
    // Git does not preserve permissions, and an agent uses only a private cache.
    fixture.env.run_sh("chmod -R go= ~/.cache/titan").assert_exit_code(0);
    fixture.run_titan("fetch BATCH").assert_exit_code(0);
    let fetched = |name: &str| fs::read_to_string(fixture.env.path(&format!("{}-{name}", fixture.batch_id))).unwrap();
    assert_eq!(["1/extra", "2/extra", "2/out-2"].map(fetched), ["extra 1\n", "extra 2\n", "out 2\n"]);
}
