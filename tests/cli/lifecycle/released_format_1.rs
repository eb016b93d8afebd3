//! Compatibility with batches that Titan 0.1.0 stored in format 1.
//!
//! The fixtures are in `tests/fixtures/format-1/batches`, each in a directory named after its batch ID, such as `2yk7`.
//! Their unfinished tasks block unless `$GO` is set.

use std::fs;
use std::path::Path;

use titan_tests::test_env::images::read_png;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// The working directory in which the stored batches were started.
const ORIGINAL_WORK_DIR: &str = "/tmp/titan-released/work";

/// Creates a test environment with a copy of the stored batches.
fn env_with_stored_batches() -> TestEnv {
    let env = TestEnv::new();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-1/batches"), &env.path("batches"));
    env
}

pub(super) fn copy_dir(source: &Path, destination: &Path) {
    fs::create_dir_all(destination).unwrap();
    for entry in fs::read_dir(source).unwrap().map(Result::unwrap) {
        let destination = destination.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &destination);
        } else {
            fs::copy(entry.path(), destination).unwrap();
        }
    }
}

/// Runs titan on the copied batches. Sets `$GO`, so that no task blocks.
fn run_on_stored_batches(env: &TestEnv, args: &str) -> ProcessOutput {
    TestProcess::spawn(
        env.titan_command(&format!("{args} --batch-dir {}", env.path("batches").display())).env("GO", "1"),
    )
    .wait()
}

#[test]
fn stored_batches_can_be_listed_inspected_and_exported() {
    let env = env_with_stored_batches();
    let listing = run_on_stored_batches(&env, "batches --json").assert_exit_code(0).single_json_object();
    let batches = listing["batches"].as_array().unwrap();
    let state_and_completed_count = |id: &str| {
        let batch = batches.iter().find(|batch| batch["batch"] == id).unwrap();
        (batch["state"].as_str().unwrap().to_owned(), batch["tasks"]["completed"].as_u64().unwrap())
    };
    for (id, expected_state, completed_count, task_count) in [
        ("2yk7", "COMPLETED", 3, 3),
        ("gt46", "FAILED", 2, 3),
        ("zpjz", "INTERRUPTED", 2, 4),
        ("4d3g", "INTERRUPTED", 2, 6),
        ("s9c9", "INTERRUPTED", 2, 3),
        ("fae9", "INTERRUPTED", 1, 4),
        ("69eb", "INTERRUPTED", 3, 8),
        ("vg5n", "INTERRUPTED", 2, 2),
    ] {
        assert_eq!(state_and_completed_count(id), (expected_state.to_owned(), completed_count));
        assert_eq!(
            run_on_stored_batches(&env, &format!("export --json {id}")).assert_exit_code(0).json_lines().len(),
            task_count,
            "{id}"
        );
        run_on_stored_batches(&env, &format!("status {id}")).assert_exit_code(0);
        assert!(
            run_on_stored_batches(&env, &format!("logs {id}"))
                .assert_exit_code(0)
                .stdout_text()
                .contains("batch STARTED on localhost")
        );
        let page = run_on_stored_batches(&env, &format!("report -o - {id}")).assert_exit_code(0).stdout_text();
        assert!(
            page.contains(&format!("{completed_count} of ")) && page.contains("This batch was started by Titan 0.1.0"),
            "{page}"
        );
    }
    assert_eq!(run_on_stored_batches(&env, "logs 2yk7 2").assert_exit_code(0).stdout_text(), "b\n");
}

#[test]
fn stored_batches_can_be_resumed() {
    let env = env_with_stored_batches();
    fs::create_dir_all(ORIGINAL_WORK_DIR).unwrap();
    let sorted_stdout = |output: &ProcessOutput| {
        let mut lines: Vec<String> = output.stdout_text().lines().map(str::to_owned).collect();
        lines.sort();
        lines.join(" ")
    };
    // The next two batches were interrupted after two tasks. The first got its values as arguments, and the second on
    // stdin.
    assert_eq!(sorted_stdout(&run_on_stored_batches(&env, "resume zpjz").assert_exit_code(0)), "out 3 out 4");
    assert_eq!(
        sorted_stdout(&run_on_stored_batches(&env, "resume 4d3g").assert_exit_code(0)),
        "out 3 out 4 out 5 out 6"
    );
    // Batch `s9c9` was interrupted while it was still reading values from a pipe, so the unread values are lost.
    let output = run_on_stored_batches(&env, "resume s9c9").assert_exit_code(2);
    assert_eq!(sorted_stdout(&output), "out 3");
    output.assert_stderr_contains("run the remaining values as a new batch");
    // Batch `vg5n` has completed the first two rows of `list.csv`. Resuming must parse the file as Titan 0.1.0 did: a
    // byte-order mark is part of the first value, and whitespace around columns is not trimmed.
    fs::write(Path::new(ORIGINAL_WORK_DIR).join("list.csv"), "\u{feff}a,1\nb,2\nc , 3\n").unwrap();
    assert_eq!(sorted_stdout(&run_on_stored_batches(&env, "resume vg5n").assert_exit_code(0)), "c   3");
    // Batch `fae9` concatenates three files. Recreate the first, which it wrote before it was interrupted.
    fs::write(Path::new(ORIGINAL_WORK_DIR).join("part-1"), "1\n").unwrap();
    run_on_stored_batches(&env, "resume fae9").assert_exit_code(0);
    assert_eq!(fs::read_to_string(Path::new(ORIGINAL_WORK_DIR).join("all")).unwrap(), "1\n2\n3\n");
    // Batch `69eb` is a partial render, which must produce the same image as a new render.
    run_on_stored_batches(&env, "resume 69eb").assert_exit_code(0);
    env.run_titan("run mandelbrot --size 32x32 --tiles 4x2 --iterations 100 -o eye.png").assert_exit_code(0);
    // Compare pixels instead of bytes, because only the new image embeds its render parameters.
    assert!(read_png(&Path::new(ORIGINAL_WORK_DIR).join("eye.png")) == read_png(&env.path("eye.png")));
    // The failed task of batch `gt46` always fails, so its retry does too.
    run_on_stored_batches(&env, "resume --retry-failed gt46").assert_exit_code(1);
    fs::remove_dir_all(Path::new(ORIGINAL_WORK_DIR).parent().unwrap()).unwrap();
}
