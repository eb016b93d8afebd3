//! Checks that every command reports the same id, state and values for each task, in each state of a batch.
//!
//! The oracle is a handwritten table of each batch's tasks. One task blocks, which holds the batch in a known state.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use titan_prerequisites::sample;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{exec_command, kill_titan, latest_batch_id};
use titan_tests::test_env::shell_hosts::{wait_for_status, write_shell_cluster};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

use BatchPhase::{Cancelled, Finished, Interrupted, Killed, Running};
use TaskRole::{AfterBlocked, AfterFailed, Blocks, Completes, Fails};

/// What a task does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskRole {
    Completes,
    Fails,
    Blocks,
    AfterFailed,
    AfterBlocked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchPhase {
    Running,
    /// The manager was killed, and so recorded nothing.
    Killed,
    Interrupted,
    Cancelled,
    Finished,
}

struct Example {
    hosts: &'static [&'static str],
    /// The arguments of titan, before and after the options of a run.
    args: (&'static str, &'static str),
    /// The id, role and values of each task. A command prints its task's values.
    tasks: &'static [(&'static str, TaskRole, &'static [&'static str])],
}

/// The id, state and space-separated values of a task.
type TaskRow = [String; 3];

/// Prints its arguments. Then fails or blocks if the first one starts with `bad` or is `block`.
const TASK_SCRIPT: &str = "echo \"$@\"; case $1 in bad*) exit 3;; block) BLOCK;; esac";

const PIPELINE: &str = r#"
[[job]]
name = "build"
shell = "sh $TASK"
[[job]]
name = "sim"
shell = "sh $TASK {x} {y}"
array = { x = ["ok", "bad <b>", "block"], y = [7] }
[[job]]
name = "plot"
after = [{ job = "sim", each = true }]
shell = "sh $TASK {n}"
array = { n = [10, 20, 30] }
"#;

const MAP: Example = Example {
    hosts: &["alpha"],
    args: ("map --joblog log --results all", "sh $TASK ::: ok 'bad <b>' block ::: a,b"),
    tasks: &[("1", Completes, &["ok", "a,b"]), ("2", Fails, &["bad <b>", "a,b"]), ("3", Blocks, &["block", "a,b"])],
};

/// A map whose tasks fail in different ways. Only `bad` has a nonzero exit code.
const FAILURES: Example = Example {
    hosts: &["alpha"],
    args: (
        "map --joblog log --results all",
        "-o {}.out -s \"sh $TASK {} && case {} in killed) kill -9 \\$\\$;; no-file) ;; *) touch {}.out;; esac\" \
         ::: ok bad no-file killed block",
    ),
    tasks: &[
        ("1", Completes, &["ok"]),
        ("2", Fails, &["bad"]),
        ("3", Fails, &["no-file"]),
        ("4", Fails, &["killed"]),
        ("5", Blocks, &["block"]),
    ],
};

const DAG: Example = Example {
    hosts: &["alpha"],
    args: ("batch", "pipeline.toml"),
    tasks: &[
        ("build", Completes, &[]),
        ("sim:1", Completes, &["ok", "7"]),
        ("sim:2", Fails, &["bad <b>", "7"]),
        ("sim:3", Blocks, &["block", "7"]),
        ("plot:1", Completes, &["10"]),
        ("plot:2", AfterFailed, &["20"]),
        ("plot:3", AfterBlocked, &["30"]),
    ],
};

const EACH_HOST: Example = Example {
    hosts: &["ok", "bad", "block"],
    args: ("map --each-host --results all", "-s \"sh $TASK \\$HOST_NAME\""),
    tasks: &[("1", Completes, &["ok"]), ("2", Fails, &["bad"]), ("3", Blocks, &["block"])],
};

const RENDER: Example = Example {
    hosts: &["alpha"],
    args: ("run mandelbrot", "--size 64x48 --tiles 1x3 -o out.png"),
    tasks: &[("1", Completes, &[]), ("2", Completes, &[]), ("3", Blocks, &[])],
};

impl TaskRole {
    fn state(self, phase: BatchPhase) -> &'static str {
        match (self, phase) {
            (Completes, _) | (Blocks | AfterBlocked, Finished) => "COMPLETED",
            (Fails, _) => "FAILED",
            (AfterFailed, _) | (Blocks | AfterBlocked, Interrupted | Cancelled) => "CANCELLED",
            (Blocks, Running) => "RUNNING",
            (Blocks, Killed) | (AfterBlocked, Running | Killed) => "PENDING",
        }
    }
}

/// A batch of an [`Example`] in its own environment.
struct Trial {
    env: TestEnv,
    example: &'static Example,
}

impl Trial {
    fn new(example: &'static Example) -> Self {
        let env = TestEnv::new();
        write_shell_cluster(&env, example.hosts, /* slots */ 2);
        let script = env.write("task.sh", TASK_SCRIPT.replace("BLOCK", &env.blocking_script()));
        env.write("pipeline.toml", PIPELINE.replace("$TASK", script.to_str().unwrap()));
        Self { env, example }
    }

    fn spawn(&self, args: &str) -> TestProcess {
        let mut command = exec_command(&self.env, &format!("$titan {args}"));
        command.env("TASK", self.env.path("task.sh"));
        if self.is_render() {
            command.env("TITAN_TEST_FAULTS", self.env.blocking_fault("2"));
        }
        TestProcess::spawn(&mut command)
    }

    fn start(&self, options: &str) -> TestProcess {
        let (command, rest) = self.example.args;
        self.spawn(&format!("{command} --cluster c.toml --metrics metrics.prom {options} {rest}"))
    }

    fn is_render(&self) -> bool {
        self.example.args.0.starts_with("run")
    }

    fn read(&self, args: &str) -> ProcessOutput {
        self.env.run_titan(args).assert_exit_code(0)
    }

    fn expected_rows(&self, phase: BatchPhase) -> Vec<TaskRow> {
        let rows = self.example.tasks.iter();
        rows.map(|(id, role, values)| [(*id).to_owned(), role.state(phase).to_owned(), values.join(" ")]).collect()
    }

    /// Returns the number of tasks in each state, by the state's name in lowercase.
    fn expected_counts(&self, phase: BatchPhase) -> BTreeMap<&'static str, usize> {
        let rows = self.expected_rows(phase);
        let count = |state: &str| rows.iter().filter(|row| row[1].eq_ignore_ascii_case(state)).count();
        ["pending", "scheduled", "running", "completed", "failed", "cancelled"]
            .map(|state| (state, count(state)))
            .into()
    }

    fn expected_batch_state(&self, phase: BatchPhase) -> &'static str {
        match phase {
            Running => "RUNNING",
            Killed | Interrupted => "INTERRUPTED",
            Cancelled => "CANCELLED",
            Finished if self.is_render() => "COMPLETED",
            Finished => "FAILED",
        }
    }

    /// Waits until the batch has reached `phase`, and then checks all commands.
    fn wait_and_check(&self, phase: BatchPhase) {
        wait_for_status(&self.env, &format!("the status is that of {phase:?}"), |status| {
            let has_counts = self.expected_counts(phase).iter().all(|(state, count)| status["tasks"][state] == *count);
            // After a resume, a host lists its tasks only once it has reconnected.
            let is_connecting =
                status["workers"].as_array().into_iter().flatten().any(|host| host["state"] == "starting");
            has_counts && !is_connecting && status["state"] == self.expected_batch_state(phase)
        });
        // The journal is written a moment after the status.
        wait_until(WAIT_TIMEOUT, &format!("the tasks are those of {phase:?}"), || {
            json_rows(&self.read("tasks --json")) == self.expected_rows(phase)
        });
        self.check(phase);
    }

    fn check(&self, phase: BatchPhase) {
        self.check_tables(phase);
        self.check_status(phase);
        self.check_logs(phase);
    }

    fn check_tables(&self, phase: BatchPhase) {
        let expected_rows = self.expected_rows(phase);
        for (command, parse) in [
            ("tasks --json", json_rows as fn(&ProcessOutput) -> Vec<TaskRow>),
            ("export --json", json_rows),
            ("export", csv_rows),
            ("tasks", text_rows),
            ("report -o -", html_rows),
        ] {
            assert_eq!(parse(&self.read(command)), expected_rows, "titan {command} in {phase:?}");
        }
    }

    /// Checks the files of `--joblog` and `--results`. They omit cancelled tasks, and a task's last entry counts.
    fn check_task_logs(&self, phase: BatchPhase) {
        let rows = self.expected_rows(phase).into_iter().filter(|[_, state, _]| state != "CANCELLED");
        let expected_states: BTreeMap<String, String> = rows.map(|[id, state, _]| (id, state)).collect();
        let read_states = |path: &str, separator: char, state_of: fn(&[&str]) -> String| -> BTreeMap<String, String> {
            let table = self.env.read_text(path);
            let rows = table.lines().skip(1).map(|line| line.split(separator).collect::<Vec<_>>());
            rows.map(|cells| (cells[0].to_owned(), state_of(&cells))).collect()
        };
        if self.example.args.0.contains("--joblog") {
            let states = read_states("log", '\t', |cells| {
                if cells[6..8] == ["0", "0"] { "COMPLETED" } else { "FAILED" }.to_owned()
            });
            assert_eq!(states, expected_states, "--joblog in {phase:?}");
        }
        if self.example.args.0.contains("--results") {
            assert_eq!(read_states("all/results.csv", ',', |cells| cells[1].to_owned()), expected_states, "{phase:?}");
            for (id, _, values) in self.example.tasks.iter().filter(|(id, ..)| expected_states.contains_key(*id)) {
                let task: Value = serde_json::from_slice(&self.env.read(&format!("all/{id}/task.json"))).unwrap();
                assert_eq!(task["state"], expected_states[*id], "{task}");
                assert_eq!(self.env.read_text(&format!("all/{id}/stdout")), values.join(" ") + "\n");
            }
        }
    }

    fn check_status(&self, phase: BatchPhase) {
        let status = self.env.run_titan("status --json").single_json_object();
        assert_eq!(status["state"], self.expected_batch_state(phase));
        for (state, count) in self.expected_counts(phase) {
            assert_eq!(status["tasks"][state], count, "{state} tasks in {phase:?}: {status}");
        }
        let failures: Vec<Value> =
            items(&status["failures"]).map(|group| json!([group["state"], group["ids"], group["values"]])).collect();
        let workers = items(&status["workers"]);
        let running_ids: Vec<&Value> =
            workers.flat_map(|worker| items(&worker["running"])).map(|task| &task["id"]).collect();
        for (id, role, values) in self.example.tasks {
            if matches!(role, Fails | AfterFailed) {
                assert!(failures.contains(&json!([role.state(phase), [id], [values]])), "{id} in {phase:?}: {status}");
            }
            assert_eq!(running_ids.contains(&&json!(id)), role.state(phase) == "RUNNING", "{id}: {status}");
        }
    }

    fn check_logs(&self, phase: BatchPhase) {
        let events = self.read("logs --json").json_lines();
        for (id, role, values) in self.example.tasks {
            let state = role.state(phase);
            let last_event = events.iter().rfind(|event| event["id"] == *id).map(|event| &event["kind"]);
            if matches!(state, "COMPLETED" | "FAILED") || *role == AfterFailed {
                assert_eq!(last_event, Some(&json!(state)), "last event of {id} in {phase:?}");
            }
            let output = self.read(&format!("logs {id}")).stdout_text();
            if matches!(state, "COMPLETED" | "FAILED") && !self.is_render() {
                assert_eq!(output, values.join(" ") + "\n", "output of {id} in {phase:?}");
            }
        }
    }

    /// Checks what the process that ran the batch has reported at its end.
    fn check_final_reports(&self, output: &ProcessOutput, phase: BatchPhase) {
        self.check_task_logs(phase);
        let summary = output.json_lines().pop().unwrap();
        assert_eq!(summary["state"], self.expected_batch_state(phase), "{summary}");
        let metrics = self.env.read_text("metrics.prom");
        for (state, count) in self.expected_counts(phase) {
            assert!(metrics.contains(&format!("state=\"{state}\"}} {count}\n")), "{state} in {phase:?}: {metrics}");
            if matches!(state, "completed" | "failed" | "cancelled") {
                assert_eq!(summary["tasks"][state], count, "{state} in {phase:?}: {summary}");
            }
        }
        for (id, ..) in self.example.tasks.iter().filter(|(_, role, _)| *role == Fails) {
            assert!(items(&summary["failures"]).any(|group| group["ids"] == json!([id])), "{id}: {summary}");
        }
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().unwrap().iter()
}

fn json_rows(output: &ProcessOutput) -> Vec<TaskRow> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let values = |task: &Value| items(&task["values"]).map(text).collect::<Vec<_>>().join(" ");
    output.json_lines().iter().map(|task| [text(&task["id"]), text(&task["state"]), values(task)]).collect()
}

/// The reader fails unless all rows have the same length.
fn csv_rows(output: &ProcessOutput) -> Vec<TaskRow> {
    let mut reader = csv::Reader::from_reader(&output.stdout[..]);
    let header = reader.headers().unwrap().clone();
    let to_row = |record: csv::StringRecord| {
        ["id", "state", "values"].map(|name| {
            let cells =
                header.iter().zip(&record).filter(|(column, cell)| column.starts_with(name) && !cell.is_empty());
            cells.map(|(_, cell)| cell).collect::<Vec<_>>().join(" ")
        })
    };
    reader.records().map(|record| to_row(record.unwrap())).collect()
}

fn text_rows(output: &ProcessOutput) -> Vec<TaskRow> {
    let to_row = |line: &str| {
        let cells: Vec<&str> = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect();
        [cells[0], cells[1], cells[6].trim_start_matches('-')].map(str::to_owned)
    };
    output.stdout_text().lines().skip(1).map(to_row).collect()
}

/// The report lists failed tasks first, so the rows are put in the order of the other tables.
fn html_rows(output: &ProcessOutput) -> Vec<TaskRow> {
    let html = output.stdout_text();
    let table = html.split_once("id=\"task-list\"").unwrap().1.split_once("</table>").unwrap().0;
    let to_row = |row: &str| {
        let cells: Vec<&str> = row.split("<td>").skip(1).map(|cell| cell.split_once("</td>").unwrap().0).collect();
        assert!(!cells[6].contains('<'), "values must be escaped: {row}");
        [cells[0], cells[1], cells[6]].map(|cell| cell.replace("&lt;", "<").replace("&gt;", ">"))
    };
    let mut rows: Vec<TaskRow> = table.split("<tr class=").skip(1).map(to_row).collect();
    rows.sort_by_key(|[id, ..]| (DAG.tasks.iter().position(|(dag_id, ..)| dag_id == id), id.clone()));
    rows
}

fn check_all_phases(example: &'static Example) {
    let _permit = BudgetPermit::acquire(example.hosts.len());
    check_stopped_phases(example);
    check_final_phases(example);
}

fn check_stopped_phases(example: &'static Example) {
    let trial = Trial::new(example);
    let first_run = trial.start("");
    trial.wait_and_check(Running);
    kill_titan(first_run);
    trial.check(Killed);

    let mut second_run = trial.spawn("resume -v");
    second_run.wait_for_stderr("is still running on");
    trial.wait_and_check(Running);
    second_run.send_signal(Signal::INT);
    second_run.wait().assert_exit_code(130);
    trial.check(Interrupted);
    trial.check_task_logs(Interrupted);
}

/// Finishes and cancels a local and a detached batch.
fn check_final_phases(example: &'static Example) {
    for options in ["--json", "--json --detach"] {
        for last_phase in sample(2, [Finished, Cancelled]) {
            let trial = Trial::new(example);
            let mut run = trial.start(options);
            trial.wait_and_check(Running);
            match last_phase {
                Finished => trial.env.unblock_tasks(),
                _ => {
                    trial.spawn(&format!("cancel {}", latest_batch_id(&trial.env))).wait().assert_exit_code(0);
                }
            }
            trial.wait_and_check(last_phase);
            if options.contains("--detach") {
                run.wait().assert_exit_code(0);
                if last_phase == Cancelled {
                    continue;
                }
                run = trial.spawn("attach");
            }
            trial.check_final_reports(&run.wait(), last_phase);
            trial.check(last_phase);
        }
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn commands_agree_on_map() {
    check_all_phases(&MAP);
}

#[test]
fn commands_agree_on_dag() {
    check_all_phases(&DAG);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn commands_agree_on_each_host() {
    check_all_phases(&EACH_HOST);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn commands_agree_on_render() {
    check_all_phases(&RENDER);
}

#[test]
fn records_agree_on_batches_that_continue_a_job_log() {
    let trial = Trial::new(&FAILURES);
    let mut first_run = trial.start("");
    trial.wait_and_check(Running);
    first_run.send_signal(Signal::INT);
    first_run.wait().assert_exit_code(130);
    trial.check_task_logs(Interrupted);
    trial.env.unblock_tasks();
    for options in ["--json --resume-failed", "--json --resume-failed --detach"] {
        let mut output = trial.start(options).wait();
        if options.contains("--detach") {
            output = trial.spawn("attach").wait();
        }
        // `titan logs` is left out, because the output of a skipped task belongs to an earlier batch.
        trial.check_final_reports(&output.assert_exit_code(1), Finished);
        trial.check_tables(Finished);
        trial.check_status(Finished);
    }
    trial
        .start("--resume")
        .wait()
        .assert_exit_code(0)
        .assert_stderr_contains("3 tasks that the job log lists as failed");
    trial.check_task_logs(Finished);
    trial.check_tables(Finished);
}

#[test]
fn skipped_failure_fails_the_batch_only_once_it_is_retried() {
    let env = TestEnv::new();
    let map = |options: &str, values: &str| {
        format!("$titan map -j1 --joblog log {options} -s 'echo {{}}; exit {{}}' ::: {values}")
    };
    env.run_sh(&map("", "3")).assert_exit_code(1);
    assert_eq!(env.run_sh(&map("--resume --halt now,success=1", "3 0")).assert_exit_code(0).stdout_text(), "0\n");
    assert_eq!(env.run_sh(&map("--resume --halt now,fail=1", "3 0 00")).assert_exit_code(0).stdout_text(), "00\n");
    let retry = env.run_titan("resume --retry-failed");
    retry.assert_stderr_contains(&format!("resuming batch {}", latest_batch_id(&env)));
    assert_eq!(retry.assert_exit_code(1).stdout_text(), "3\n");
    let logs_command = env.run_sh(&map("--resume", "3 0 00 4")).assert_exit_code(1).hint("titan logs");
    assert_eq!(env.run_hint(&logs_command).stdout_text(), "4\n");

    // The task that is still running retries the skipped one.
    env.run_sh("$titan map --joblog other ::: false").assert_exit_code(1);
    env.run_sh(r#"$titan map --name second --joblog other --resume ::: false "$titan retry second""#)
        .assert_exit_code(1)
        .assert_stderr_contains("1 task FAILED on localhost: exit 1 (task 1)");
}

/// Blocks `fdatasync` while the file that `SYNC_BLOCKER` names exists.
const BLOCKED_SYNC_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    const char *path = getenv("SYNC_BLOCKER");
    while (path && access(path, F_OK) == 0) usleep(1000);
    return syscall(SYS_fdatasync, fd);
}
"#;

/// The counts come from the manager. The hosts' tasks and the failures come from notifications, which wait for a sync.
#[test]
fn status_agrees_with_itself_while_journal_sync_is_blocked() {
    let trial = Trial::new(&MAP);
    let env = &trial.env;
    let blocker = env.path("block-sync");
    let script = "until test -e block-sync; do sleep 0.02; done; sh task.sh {1} {2}";
    let mut command = exec_command(env, &format!("$titan map -j3 -s '{script}' ::: ok 'bad <b>' block ::: a,b"));
    command.env("LD_PRELOAD", env.build_preload_library(BLOCKED_SYNC_SOURCE)).env("SYNC_BLOCKER", &blocker);
    let run = TestProcess::spawn(&mut command);
    // A host is healthy only in a status that the manager has published.
    wait_for_status(env, "all tasks are running", |status| {
        status["tasks"]["running"] == 3 && status["workers"][0]["state"] == "healthy"
    });
    env.write("block-sync", "");
    let status = wait_for_status(env, "two tasks have finished", |status| status["tasks"]["running"] == 1);
    trial.check_status(Running);
    assert_eq!(status["workers"][0]["completed"], 1, "{status}");
    std::fs::remove_file(blocker).unwrap();
    env.unblock_tasks();
    run.wait().assert_exit_code(1);
}
