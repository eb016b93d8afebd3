//! `titan map --pipe` and `--pipepart`, and the `split` key of batch files.

use std::fs;
use std::io::{Write as _, pipe};
use std::os::unix::fs::MetadataExt;

use rustix::process::Signal;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{count, kill, line, newest, start, stdout};
use titan_tests::test_env::hosts::{THREE_HOSTS, write_cluster};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

const HEADER: &str = "id,\"the\ntext\"\n";

fn numbers(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

/// Returns CSV rows of two lines each.
fn rows(count: u32) -> String {
    (1..=count).map(|number| format!("{number},\"a \"\"b\"\"\n{number},c\"\n")).collect()
}

/// Returns a script that copies its stdin. From task `blocked` on, it first waits for the file `go`.
fn copy_when_released(blocked: u32) -> String {
    format!("-s 'test {{#}} -lt {blocked} || while ! test -e go; do sleep 0.02; done; cat'")
}

#[test]
fn chunks_in_order_are_the_input() {
    let desk = Desk::new();
    desk.write("input", numbers(300_000) + "no line end");
    for map in ["cat input | $titan map --pipe", "<input $titan map --pipe", "$titan map --pipepart -a input"] {
        let outcome = desk.sh(&format!("{map} -k --block 300k cat")).expect(0);
        assert!(outcome.stdout == desk.read("input"), "{map}");
        assert_eq!(desk.sh(&format!("{map} --block 300k wc -l")).expect(0).text().lines().count(), 7, "{map}");
    }
    assert!(!newest(&desk).join("stdin").exists());
    desk.wait_until_tidy();
}

#[test]
fn a_file_has_ten_chunks_per_slot_by_default() {
    let desk = Desk::new();
    fs::File::create(desk.path("input")).unwrap().set_len(100 << 20).unwrap();
    let chunks = |slots| desk.sh(&format!("$titan map -j{slots} --pipepart -a input --recend '' --dry-run wc")).text();
    assert_eq!([2, 50].map(|slots| chunks(slots).lines().count()), [20, 100]);
}

#[test]
fn each_csv_chunk_has_the_header_and_whole_rows() {
    let desk = Desk::new();
    desk.write("table.csv", HEADER.to_owned() + &rows(5));
    let row = |number: u32| rows(number)[rows(number - 1).len()..].to_owned();
    let expected = format!("{HEADER}{}{}{HEADER}{}{}{HEADER}{}", row(1), row(2), row(3), row(4), row(5));
    for map in ["cat table.csv | $titan map --pipe", "$titan map --pipepart -a table.csv"] {
        assert_eq!(desk.sh(&format!("{map} --csv -k -N2 cat")).expect(0).text(), expected);
        assert_eq!(desk.sh(&format!("{map} --csv --header 0 -k -N2 wc -l")).expect(0).text(), "4\n4\n4\n");
    }
}

#[test]
fn a_dry_run_prints_commands_that_feed_the_same_chunks() {
    let desk = Desk::new();
    desk.write("a table.csv", HEADER.to_owned() + &rows(5));
    let map = "$titan map --pipepart -a 'a table.csv' --csv -k -N2 -s 'echo {#}; cat'";
    assert_eq!(desk.sh(&format!("{map} --dry-run | sh")).expect(0).text(), desk.sh(map).expect(0).text());
}

#[test]
fn a_task_may_leave_its_chunk_unread_and_is_known_by_its_byte_range() {
    let desk = Desk::new();
    desk.write("input", "1234567\n".repeat(250_000));
    let outcome = desk.sh("$titan map --pipepart -a input -k --tag --block 1000000 head -n1").expect(0);
    assert_eq!(outcome.text(), "bytes 1-1000000\t1234567\nbytes 1000001-2000000\t1234567\n");
}

#[test]
fn a_failed_chunk_of_a_pipe_is_retried_with_the_same_input() {
    let desk = Desk::new();
    desk.write("input", numbers(900_000));
    let script = "-s 'cat > got{#}; test {#} != 3 || test -e fixed'";
    desk.sh(&format!("cat input | $titan map --pipe --retries 1 {script}")).expect(1).says("bytes 2097");
    fs::remove_file(desk.path("got3")).unwrap();
    desk.write("fixed", "");
    desk.run("resume --retry-failed").expect(0);
    desk.sh("cat got? | cmp - input").expect(0);
}

#[test]
fn a_failed_chunk_can_be_retried_while_the_pipe_is_open() {
    let desk = Desk::new();
    let (reader, mut writer) = pipe().unwrap();
    writer.write_all(b"1\n").unwrap();
    let mut running = Running::start(line(&desk, "$titan map -v --pipe -N1 -s 'test -e fixed && cat'").stdin(reader));
    wait_until(PATIENCE, "the chunk has failed", || desk.run("status --json").text().contains(r#""failed":1"#));
    desk.write("fixed", "");
    desk.run("retry map").expect(0);
    running.wait_for(" on localhost: done");
    drop(writer);
    assert_eq!(running.wait().expect(0).text(), "1\n");
}

#[test]
fn a_pipe_is_read_only_as_fast_as_tasks_run_and_processed_data_is_freed() {
    const MIB: u64 = 1 << 20;
    let desk = Desk::new();
    let script = "wc -l; test {#} -lt 40 || while ! test -e go; do sleep 0.02; done";
    let (reader, writer) = pipe().unwrap();
    let producer = Running::start_with_stdout(&mut desk.line("head -c 4000000000 /dev/zero"), writer);
    let map = format!("$titan map -v -j1 --pipe --recend '' --block 4M -s '{script}'");
    let mut running = Running::start(line(&desk, &map).stdin(reader));
    running.wait_for_times(39, " on localhost: done");
    wait_until(PATIENCE, "the processed chunks are freed", || {
        let saved = fs::metadata(newest(&desk).join("stdin")).unwrap();
        saved.blocks() * 512 + 150 * MIB < saved.len()
    });
    kill(running);
    assert_eq!(producer.wait().code, 141, "the producer was blocked");
    desk.write("go", "");
    desk.run("cancel map").expect(0);
}

#[test]
fn a_killed_pipepart_resumes_unless_the_file_has_changed() {
    let desk = Desk::new();
    let path = desk.write("input", numbers(9));
    let mut running = start(&desk, &format!("$titan map -v -k -j2 --pipepart -a input -N2 {}", copy_when_released(3)));
    running.wait_for_times(2, " on localhost: done");
    running.signal(Signal::TERM);
    running.wait().expect(143);
    desk.write("go", "");
    let modified = fs::metadata(&path).unwrap().modified().unwrap();
    desk.write("input", numbers(9).replace('9', "x"));
    desk.run("resume").expect(2).says("'input' has changed since it was split into chunks");
    desk.write("input", numbers(9));
    fs::File::open(&path).unwrap().set_modified(modified).unwrap();
    start(&desk, "$titan resume").wait().expect(0);
    assert_eq!(stdout(&desk), numbers(9));
}

#[test]
fn ordered_output_stays_in_order_across_an_interruption() {
    let desk = Desk::new();
    desk.write("input", numbers(8));
    let script = "test {#} != 2 || while ! test -e go; do sleep 0.02; done; cat";
    let mut running = start(&desk, &format!("$titan map -v -k -j2 --pipepart -a input -N2 -s '{script}'"));
    running.wait_for_times(3, " on localhost: done");
    running.signal(Signal::TERM);
    running.wait().expect(143);
    assert_eq!(stdout(&desk), numbers(2));
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    assert_eq!(stdout(&desk), numbers(8));
}

#[test]
fn one_slot_runs_the_chunks_in_order() {
    let desk = Desk::new();
    desk.sh("seq 200 | $titan map -j1 --pipe -N1 -s 'cat >> all'").expect(0);
    assert_eq!(desk.text("all"), numbers(200));
}

#[test]
fn a_file_that_changes_while_it_is_processed_fails_the_remaining_tasks() {
    let desk = Desk::new();
    desk.write("input", numbers(3));
    let outcome = desk.sh("$titan map -j1 --pipepart -a input -N1 -s 'cat; echo more >> input'").expect(1);
    assert_eq!(outcome.says("has changed since it was split into chunks").text(), "1\n");
}

#[test]
fn an_interrupted_pipe_reports_the_unprocessed_bytes_and_continues_from_there() {
    let desk = Desk::new();
    let (reader, mut writer) = pipe().unwrap();
    desk.write("input", "h\n1\n2\n3\n456\n7\n");
    writer.write_all(b"h\n1\n2\n3\n4").unwrap();
    let map = format!("$titan map -v -k -j1 --pipe --header : -N1 {}", copy_when_released(2));
    let mut running = Running::start(line(&desk, &map).stdin(reader));
    running.wait_for(" on localhost: done");
    running.signal(Signal::TERM);
    let outcome = running.wait().expect(143);
    outcome.says("Titan read 9 bytes; not processed: everything from byte 5").says("tail -c +10 INPUT | titan resume");
    desk.write("go", "");
    let rest = desk.sh("tail -c +10 input | $titan resume -a -").expect(0);
    assert_eq!(outcome.text() + &rest.text(), "h\n1\nh\n2\nh\n3\nh\n456\nh\n7\n");
    assert_eq!(count(&desk, "COMPLETED"), 5);
}

#[test]
fn input_that_cannot_be_split_is_an_error_that_names_the_cause() {
    let desk = Desk::new();
    desk.write("open.csv", "a\n1\n\"2\n3\n");
    for map in ["cat open.csv | $titan map --pipe", "$titan map --pipepart -a open.csv"] {
        desk.sh(&format!("{map} --csv cat")).expect(2).says("the CSV row at byte 4 has an unclosed quote");
    }
    desk.sh("$titan map --pipe cat < /dev/zero").expect(2).says("exceeds the limit of 256");
}

/// A batch file whose second job splits what the first one creates.
fn desk_with_pipeline() -> Desk {
    let desk = Desk::new();
    desk.write("source.csv", HEADER.to_owned() + &rows(100));
    desk.write(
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
    desk
}

#[test]
fn a_detached_batch_file_splits_a_file_among_its_hosts() {
    let _permit = Permit::acquire(4);
    let desk = desk_with_pipeline();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.run("batch --detach --cluster c.toml b.toml").expect(0);
    desk.run("attach").expect(0);
    assert_eq!(desk.text("merged"), rows(100));
    desk.wait_until_tidy();
}

#[test]
fn a_batch_file_splits_the_output_of_one_job_for_the_next() {
    let desk = desk_with_pipeline();
    desk.run("batch b.toml").expect(0);
    assert_eq!(desk.text("merged"), rows(100));
    assert!(desk.text("parts/12").ends_with("\n100,c\"\n") && !desk.text("parts/01").is_empty());
    // Results are reused only for chunks with the same content.
    desk.write("source.csv", HEADER.to_owned() + &rows(100).replace("100,c", "100,d"));
    desk.run("batch --reuse b.toml").expect(0);
    assert_eq!(desk.text("merged"), rows(100).replace("100,c", "100,d"));
}
