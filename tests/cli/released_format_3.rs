//! Batches that Titan 0.3.0 stored in format 3. `tests/fixtures/format-3/generate` makes the fixtures, whose commands block until `$GO`
//! is set.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use titan_tests::test_env::{Desk, Outcome, Running};

use super::released_batches::copy;
use super::released_renders::relocate;

/// A copy of a fixture's batch and working directory.
struct Fixture {
    desk: Desk,
    id: String,
    specification: Value,
}

impl Fixture {
    fn open(name: &str) -> Self {
        let desk = Desk::new();
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-3").join(name);
        copy(&stored.join("batches"), &desk.batches());
        if stored.join("work").exists() {
            copy(&stored.join("work"), &desk.path(""));
        }
        let batch = fs::read_dir(desk.batches()).unwrap().next().unwrap().unwrap();
        let origin = format!("/tmp/titan-format-3/{name}");
        let specification = relocate(&batch.path().join("specification"), &origin, &desk.path(""));
        Self { desk, id: batch.file_name().into_string().unwrap(), specification }
    }

    /// Runs titan with `BATCH` replaced by the batch ID.
    fn run(&self, arguments: &str) -> Outcome {
        Running::start(self.desk.titan(&arguments.replace("BATCH", &self.id)).env("GO", "1")).wait()
    }

    /// Resumes the batch, and checks how many tasks it starts.
    #[track_caller]
    fn resume(&self, tasks: usize) -> String {
        let outcome = self.run("resume -v BATCH").expect(0);
        outcome.says_times(tasks, " started on ");
        outcome.text()
    }

    fn task_states(&self) -> Vec<String> {
        let rows = self.run("export --json BATCH").expect(0).json();
        rows.iter().map(|row| row["state"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn every_batch_has_its_status_tasks_events_and_report() {
    for (name, state, completed, tasks) in [
        ("finished", "FAILED", 2, 3),
        ("map", "INTERRUPTED", 2, 4),
        ("render", "INTERRUPTED", 2, 4),
        ("dag", "INTERRUPTED", 1, 4),
        ("sync", "INTERRUPTED", 1, 3),
        ("pipepart", "INTERRUPTED", 2, 4),
        ("control", "INTERRUPTED", 1, 6),
    ] {
        let fixture = Fixture::open(name);
        let status = fixture.run("status --json BATCH").expect(0).one_object();
        assert!(status["state"] == state && status["tasks"]["completed"] == completed, "{name}: {status}");
        assert_eq!(fixture.task_states().len(), tasks, "{name}");
        assert!(fixture.run("logs BATCH").expect(0).text().contains("STARTED"), "{name}");
        assert!(fixture.run("report -o - BATCH").expect(0).text().contains(&format!("{completed} of ")), "{name}");
    }
}

#[test]
fn a_finished_map_keeps_its_output_and_retries_its_failed_task() {
    let fixture = Fixture::open("finished");
    assert_eq!(fixture.task_states(), ["COMPLETED", "FAILED", "COMPLETED"]);
    let logs = fixture.run("logs BATCH 3").expect(0);
    assert_eq!(logs.says("err 3").text(), "out 3\n");
    assert_eq!(fixture.run("resume --retry-failed BATCH").expect(0).text(), "out 2\n");
}

#[test]
fn a_map_resumes() {
    let fixture = Fixture::open("map");
    assert_eq!(fixture.resume(2), "out c\nout d\n");
    for value in ["a", "b", "c", "d"] {
        assert_eq!(fixture.desk.text(&format!("{value}.txt")), format!("file {value}\n"));
    }
}

#[test]
fn a_render_resumes() {
    let fixture = Fixture::open("render");
    fixture.resume(2);
    assert!(fixture.desk.read("out.png") == fixture.desk.read("expected"));
}

#[test]
fn a_dag_resumes() {
    let fixture = Fixture::open("dag");
    fixture.resume(3);
    assert_eq!(fixture.desk.text("all"), "1\n2\n3\n");
}

#[test]
fn a_project_resumes_with_the_files_of_its_snapshot() {
    let fixture = Fixture::open("sync");
    fixture.desk.write("source/version", "edited later\n");
    fixture.resume(2);
    for task in 1..=3 {
        assert_eq!(fixture.desk.text(&format!("result-{task}")), format!("{task} stored\n"));
    }
}

#[test]
fn a_split_file_resumes_at_its_next_chunk() {
    let fixture = Fixture::open("pipepart");
    // Titan refuses a file that was modified, and git does not keep modification times.
    let modified = &fixture.specification["batch"]["jobs"][0]["stdin"]["file_chunk"]["version"]["modified"];
    let (seconds, nanoseconds) = serde_json::from_value(modified.clone()).unwrap();
    let file = File::open(fixture.desk.path("numbers")).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds)).unwrap();
    assert_eq!(fixture.resume(2), "18 19 20 21\n22 23 24 25\n");
}

#[test]
fn changes_to_a_running_batch_still_hold_after_a_resume() {
    let fixture = Fixture::open("control");
    let mut resumed = Running::start(fixture.desk.titan("resume").env("GO", "1"));
    resumed.wait_for("paused");
    assert_eq!(fixture.run("status --json BATCH").expect(0).one_object()["tasks"]["completed"], 1);
    fixture.run("unpause BATCH").expect(0);
    assert_eq!(resumed.wait().expect(1).says("1 task CANCELLED").text(), "out 1\nout 3\nout 5\nout 6\n");
    assert_eq!(fixture.task_states(), ["COMPLETED", "COMPLETED", "COMPLETED", "CANCELLED", "COMPLETED", "COMPLETED"]);
}
