//! Tests of `titan map --pipe` and `--pipepart`, and of the `split` key in batch files.
//!
//! All three split an input into *chunks*, and pass each chunk to one task as its stdin.

use std::fs;
use std::io::{Write as _, pipe};
use std::os::unix::fs::MetadataExt;

use rustix::process::Signal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{
    count_tasks_in_state, exec_command, kill_titan, latest_batch_dir, read_stdout, spawn_titan,
};
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

/// A CSV header that spans two lines, because a quoted cell contains a newline.
const CSV_HEADER: &str = "id,\"the\ntext\"\n";

fn numbered_lines(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

/// Returns CSV rows of two lines each.
fn csv_rows(count: u32) -> String {
    (1..=count).map(|number| format!("{number},\"a \"\"b\"\"\n{number},c\"\n")).collect()
}

/// Returns `titan map` arguments for a script that copies stdin to stdout. Tasks numbered `first_blocked_task` or
/// higher first wait for the file `go`.
fn blocking_cat_args(first_blocked_task: u32) -> String {
    format!("-s 'test {{#}} -lt {first_blocked_task} || while ! test -e go; do sleep 0.02; done; cat'")
}

#[test]
fn concatenated_chunks_equal_input() {
    let env = TestEnv::new();
    env.write("input", numbered_lines(300_000) + "no line end");
    for map_command in ["cat input | $titan map --pipe", "<input $titan map --pipe", "$titan map --pipepart -a input"] {
        let output = env.run_sh(&format!("{map_command} -k --block 300k cat")).assert_exit_code(0);
        assert!(output.stdout == env.read("input"), "{map_command}");
        // The input has about 2 MB, which makes seven chunks.
        assert_eq!(
            env.run_sh(&format!("{map_command} --block 300k wc -l")).assert_exit_code(0).stdout_text().lines().count(),
            7,
            "{map_command}"
        );
    }
    // No copy of the input remains in the batch directory.
    assert!(!latest_batch_dir(&env).join("stdin").exists());
    env.wait_for_cleanup();
}

#[test]
fn pipepart_defaults_to_ten_chunks_per_slot() {
    let env = TestEnv::new();
    fs::File::create(env.path("input")).unwrap().set_len(100 << 20).unwrap();
    let dry_run_commands =
        |slots| env.run_sh(&format!("$titan map -j{slots} --pipepart -a input --recend '' --dry-run wc")).stdout_text();
    // A chunk has at least 1 MiB by default, so 50 slots get only 100 chunks from this 100 MiB file.
    assert_eq!([2, 50].map(|slots| dry_run_commands(slots).lines().count()), [20, 100]);
}

#[test]
fn csv_chunks_contain_header_and_complete_rows() {
    let env = TestEnv::new();
    env.write("table.csv", CSV_HEADER.to_owned() + &csv_rows(5));
    let row = |number: u32| csv_rows(number)[csv_rows(number - 1).len()..].to_owned();
    let expected = format!("{CSV_HEADER}{}{}{CSV_HEADER}{}{}{CSV_HEADER}{}", row(1), row(2), row(3), row(4), row(5));
    for map_command in ["cat table.csv | $titan map --pipe", "$titan map --pipepart -a table.csv"] {
        assert_eq!(env.run_sh(&format!("{map_command} --csv -k -N2 cat")).assert_exit_code(0).stdout_text(), expected);
        // With `--header 0`, the header is an ordinary row, so there are three chunks of two two-line rows.
        assert_eq!(
            env.run_sh(&format!("{map_command} --csv --header 0 -k -N2 wc -l")).assert_exit_code(0).stdout_text(),
            "4\n4\n4\n"
        );
    }
}

#[test]
fn dry_run_commands_reproduce_same_chunks() {
    let env = TestEnv::new();
    env.write("a table.csv", CSV_HEADER.to_owned() + &csv_rows(5));
    let map_command = "$titan map --pipepart -a 'a table.csv' --csv -k -N2 -s 'echo {#}; cat'";
    assert_eq!(
        env.run_sh(&format!("{map_command} --dry-run | sh")).assert_exit_code(0).stdout_text(),
        env.run_sh(map_command).assert_exit_code(0).stdout_text()
    );
}

#[test]
fn partially_read_chunk_succeeds_and_is_tagged_by_range() {
    let env = TestEnv::new();
    env.write("input", "1234567\n".repeat(250_000));
    let output = env.run_sh("$titan map --pipepart -a input -k --tag --block 1000000 head -n1").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "bytes 1-1000000\t1234567\nbytes 1000001-2000000\t1234567\n");
}

#[test]
fn failed_pipe_chunk_is_retried_with_same_input() {
    let env = TestEnv::new();
    env.write("input", numbered_lines(900_000));
    // Each task saves its chunk as `gotN`. The third chunk, which starts after about 2 MiB (2,097,152 bytes), fails.
    let script = "-s 'cat > got{#}; test {#} != 3 || test -e fixed'";
    env.run_sh(&format!("cat input | $titan map --pipe --retries 1 {script}"))
        .assert_exit_code(1)
        .assert_stderr_contains("bytes 2097");
    fs::remove_file(env.path("got3")).unwrap();
    env.write("fixed", "");
    env.run_titan("resume --retry-failed").assert_exit_code(0);
    env.run_sh("cat got? | cmp - input").assert_exit_code(0);
}

#[test]
fn failed_chunk_can_be_retried_while_pipe_is_open() {
    let env = TestEnv::new();
    let (reader, mut writer) = pipe().unwrap();
    writer.write_all(b"1\n").unwrap();
    let mut titan =
        TestProcess::spawn(exec_command(&env, "$titan map -v --pipe -N1 -s 'test -e fixed && cat'").stdin(reader));
    wait_until(WAIT_TIMEOUT, "the chunk has failed", || {
        env.run_titan("status --json").stdout_text().contains(r#""failed":1"#)
    });
    env.write("fixed", "");
    env.run_titan("retry map").assert_exit_code(0);
    titan.wait_for_stderr(" on localhost: done");
    drop(writer);
    assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), "1\n");
}

#[test]
fn pipe_applies_backpressure_and_frees_processed_chunks() {
    const MIB: u64 = 1 << 20;
    let env = TestEnv::new();
    // The first 39 chunks, of 4 MiB each, complete. The next one blocks, so titan must stop reading the pipe.
    let script = "wc -l; test {#} -lt 40 || while ! test -e go; do sleep 0.02; done";
    let (reader, writer) = pipe().unwrap();
    let producer = TestProcess::spawn_with_stdout(&mut env.sh_command("head -c 4000000000 /dev/zero"), writer);
    let map_command = format!("$titan map -v -j1 --pipe --recend '' --block 4M -s '{script}'");
    let mut titan = TestProcess::spawn(exec_command(&env, &map_command).stdin(reader));
    titan.wait_for_stderr_count(39, " on localhost: done");
    wait_until(WAIT_TIMEOUT, "the processed chunks are freed", || {
        // Titan stores the piped data in a file, and punches holes in it for the processed chunks.
        let stdin_copy_metadata = fs::metadata(latest_batch_dir(&env).join("stdin")).unwrap();
        stdin_copy_metadata.blocks() * 512 + 150 * MIB < stdin_copy_metadata.len()
    });
    kill_titan(titan);
    assert_eq!(producer.wait().exit_code, 141, "the blocked producer should die of SIGPIPE");
    env.write("go", "");
    env.run_titan("cancel map").assert_exit_code(0);
}

#[test]
fn interrupted_pipepart_resumes_unless_file_changed() {
    let env = TestEnv::new();
    let path = env.write("input", numbered_lines(9));
    let mut titan =
        spawn_titan(&env, &format!("$titan map -v -k -j2 --pipepart -a input -N2 {}", blocking_cat_args(3)));
    titan.wait_for_stderr_count(2, " on localhost: done");
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
    env.write("go", "");
    // Resuming fails while the file differs, and succeeds once its contents and mtime are restored.
    let original_mtime = fs::metadata(&path).unwrap().modified().unwrap();
    env.write("input", numbered_lines(9).replace('9', "x"));
    env.run_titan("resume")
        .assert_exit_code(2)
        .assert_stderr_contains("'input' has changed since it was split into chunks");
    env.write("input", numbered_lines(9));
    fs::File::open(&path).unwrap().set_modified(original_mtime).unwrap();
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), numbered_lines(9));
}

#[test]
fn output_order_is_preserved_across_interruption() {
    let env = TestEnv::new();
    env.write("input", numbered_lines(8));
    // Chunk 2 blocks, so `-k` holds back the output of the completed chunks 3 and 4.
    let script = "test {#} != 2 || while ! test -e go; do sleep 0.02; done; cat";
    let mut titan = spawn_titan(&env, &format!("$titan map -v -k -j2 --pipepart -a input -N2 -s '{script}'"));
    titan.wait_for_stderr_count(3, " on localhost: done");
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
    assert_eq!(read_stdout(&env), numbered_lines(2));
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), numbered_lines(8));
}

#[test]
fn single_slot_runs_chunks_in_order() {
    let env = TestEnv::new();
    env.run_sh("seq 200 | $titan map -j1 --pipe -N1 -s 'cat >> all'").assert_exit_code(0);
    assert_eq!(env.read_text("all"), numbered_lines(200));
}

#[test]
fn modifying_input_file_fails_remaining_tasks() {
    let env = TestEnv::new();
    env.write("input", numbered_lines(3));
    let output = env.run_sh("$titan map -j1 --pipepart -a input -N1 -s 'cat; echo more >> input'").assert_exit_code(1);
    assert_eq!(output.assert_stderr_contains("has changed since it was split into chunks").stdout_text(), "1\n");
}

#[test]
fn interrupted_pipe_reports_offset_and_resumes_from_it() {
    let env = TestEnv::new();
    let (reader, mut writer) = pipe().unwrap();
    // The pipe delivers only the first 9 bytes of `input`, which end in the middle of a line. Only the first chunk
    // completes before the interruption.
    env.write("input", "h\n1\n2\n3\n456\n7\n");
    writer.write_all(b"h\n1\n2\n3\n4").unwrap();
    let map_command = format!("$titan map -v -k -j1 --pipe --header : -N1 {}", blocking_cat_args(2));
    let mut titan = TestProcess::spawn(exec_command(&env, &map_command).stdin(reader));
    titan.wait_for_stderr(" on localhost: done");
    titan.send_signal(Signal::TERM);
    let output = titan.wait().assert_exit_code(143);
    output
        .assert_stderr_contains("Titan read 9 bytes; not processed: everything from byte 5")
        .assert_stderr_contains("tail -c +10 INPUT | titan resume");
    env.write("go", "");
    let resume_output = env.run_sh("tail -c +10 input | $titan resume -a -").assert_exit_code(0);
    assert_eq!(output.stdout_text() + &resume_output.stdout_text(), "h\n1\nh\n2\nh\n3\nh\n456\nh\n7\n");
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 5);
}

#[test]
fn unsplittable_input_error_states_cause() {
    let env = TestEnv::new();
    env.write("open.csv", "a\n1\n\"2\n3\n");
    for map_command in ["cat open.csv | $titan map --pipe", "$titan map --pipepart -a open.csv"] {
        env.run_sh(&format!("{map_command} --csv cat"))
            .assert_exit_code(2)
            .assert_stderr_contains("the CSV row at byte 4 has an unclosed quote");
    }
    // `/dev/zero` has no newline, so its first record never ends.
    env.run_sh("$titan map --pipe cat < /dev/zero")
        .assert_exit_code(2)
        .assert_stderr_contains("exceeds the limit of 256");
}

/// Creates a test environment with a batch file of three jobs: the first writes a CSV file, the second splits it into
/// chunks and copies their rows, and the third merges the copies.
fn env_with_pipeline() -> TestEnv {
    let env = TestEnv::new();
    env.write("source.csv", CSV_HEADER.to_owned() + &csv_rows(100));
    env.write(
        "b.toml",
        r#"
        [[job]]
        name = "extract"
        shell = "cp source.csv table.csv"
        inputs = ["source.csv"]
        outputs = ["table.csv"]

        [[job]]
        name = "copy"
        stdin = "table.csv"
        split = { chunks = 12, csv = true }
        after = ["extract"]
        shell = "tail -n +3 > parts/{chunk:02}"
        outputs = ["parts/{chunk:02}"]

        [[job]]
        name = "merge"
        shell = "cat parts/* > merged"
        inputs = [{ job = "copy" }]
        outputs = ["merged"]
        "#,
    );
    env
}

#[test]
fn detached_batch_splits_file_across_hosts() {
    let _permit = BudgetPermit::acquire(4);
    let env = env_with_pipeline();
    write_shell_cluster(&env, &THREE_HOSTS, 1);
    env.run_titan("batch --detach --cluster c.toml b.toml").assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(env.read_text("merged"), csv_rows(100));
    env.wait_for_cleanup();
}

#[test]
fn job_splits_output_of_previous_job() {
    let env = env_with_pipeline();
    env.run_titan("batch b.toml").assert_exit_code(0);
    assert_eq!(env.read_text("merged"), csv_rows(100));
    assert!(env.read_text("parts/12").ends_with("\n100,c\"\n") && !env.read_text("parts/01").is_empty());
    // Results are reused only for chunks with the same content.
    env.write("source.csv", CSV_HEADER.to_owned() + &csv_rows(100).replace("100,c", "100,d"));
    env.run_titan("batch --reuse b.toml").assert_exit_code(0);
    assert_eq!(env.read_text("merged"), csv_rows(100).replace("100,c", "100,d"));
}
