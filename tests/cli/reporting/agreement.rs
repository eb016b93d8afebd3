//! Checks that every command reports the same id, state and values for each task, and the same counts for each job and
//! host, in each state of a batch.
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
use TaskRole::{AfterBlocked, AfterFailed, Blocks, Completes, Fails, Reused};

/// What a task does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskRole {
    Completes,
    /// An earlier batch has run the task.
    Reused,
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
    /// The id, role and values of each task. A command prints its task's values, without the names before `=`.
    tasks: &'static [(&'static str, TaskRole, &'static [&'static str])],
    /// The arguments of a batch that runs first, so that its results can be reused.
    earlier_args: Option<&'static str>,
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

/// `make` always runs, so `copy` is recognized only at run time. `build` and `sim:1` are reused from the start.
const REUSED_PIPELINE: &str = r#"
[[job]]
name = "make"
shell = "sh $TASK; echo same > made"
outputs = ["made"]
reuse = false
[[job]]
name = "copy"
inputs = [{ job = "make" }]
shell = "sh $TASK; cp made copied"
outputs = ["copied"]
"#;

const MAP: Example = Example {
    hosts: &["alpha"],
    args: ("map --joblog log --results all", "sh $TASK ::: ok 'bad <b>' block ::: a,b"),
    tasks: &[("1", Completes, &["ok", "a,b"]), ("2", Fails, &["bad <b>", "a,b"]), ("3", Blocks, &["block", "a,b"])],
    earlier_args: None,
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
    earlier_args: None,
};

const DAG: Example = Example {
    hosts: &["alpha"],
    args: ("batch", "pipeline.toml"),
    tasks: &[
        ("build", Completes, &[]),
        ("sim:1", Completes, &["x=ok", "y=7"]),
        ("sim:2", Fails, &["x='bad <b>'", "y=7"]),
        ("sim:3", Blocks, &["x=block", "y=7"]),
        ("plot:1", Completes, &["n=10"]),
        ("plot:2", AfterFailed, &["n=20"]),
        ("plot:3", AfterBlocked, &["n=30"]),
    ],
    earlier_args: None,
};

const RERUN: Example = Example {
    hosts: &["alpha"],
    args: ("batch --reuse", "rerun.toml"),
    tasks: &[
        ("build", Reused, &[]),
        ("sim:1", Reused, &["x=ok", "y=7"]),
        ("sim:2", Fails, &["x='bad <b>'", "y=7"]),
        ("sim:3", Blocks, &["x=block", "y=7"]),
        ("plot:1", Completes, &["n=10"]),
        ("plot:2", AfterFailed, &["n=20"]),
        ("plot:3", AfterBlocked, &["n=30"]),
        ("make", Completes, &[]),
        ("copy", Reused, &[]),
    ],
    earlier_args: Some("batch --only build --only sim:1 --only make --only copy rerun.toml"),
};

const EACH_HOST: Example = Example {
    hosts: &["ok", "bad", "block"],
    args: ("map --each-host --results all", "-s \"sh $TASK \\$HOST_NAME\""),
    tasks: &[("1", Completes, &["ok"]), ("2", Fails, &["bad"]), ("3", Blocks, &["block"])],
    earlier_args: None,
};

const RENDER: Example = Example {
    hosts: &["alpha"],
    args: ("run mandelbrot", "--size 64x48 --tiles 1x3 -o out.png"),
    tasks: &[("1", Completes, &[]), ("2", Completes, &[]), ("3", Blocks, &[])],
    earlier_args: None,
};

impl TaskRole {
    fn state(self, phase: BatchPhase) -> &'static str {
        match (self, phase) {
            (Completes | Reused, _) | (Blocks | AfterBlocked, Finished) => "COMPLETED",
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
    is_detached: bool,
}

impl Trial {
    fn new(example: &'static Example) -> Self {
        let env = TestEnv::new();
        write_shell_cluster(&env, example.hosts, /* slots */ 2);
        let script = env.write("task.sh", TASK_SCRIPT.replace("BLOCK", &env.blocking_script()));
        env.write("pipeline.toml", PIPELINE.replace("$TASK", script.to_str().unwrap()));
        env.write("rerun.toml", [PIPELINE, REUSED_PIPELINE].concat().replace("$TASK", script.to_str().unwrap()));
        if let Some(args) = example.earlier_args {
            env.run_titan(&format!("{args} --cluster c.toml")).assert_exit_code(0);
        }
        Self { env, example, is_detached: false }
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

    /// Returns the id, role and values of each task.
    fn tasks(&self) -> impl Iterator<Item = (&'static str, TaskRole, &'static [&'static str])> {
        // The hosts of a detached batch have no record of earlier results, so they decide nothing at run time.
        let is_undecided = |id: &str| self.is_detached && id == "copy";
        self.example
            .tasks
            .iter()
            .map(move |&(id, role, values)| (id, if is_undecided(id) { Completes } else { role }, values))
    }

    fn expected_rows(&self, phase: BatchPhase) -> Vec<TaskRow> {
        self.tasks()
            .map(|(id, role, values)| [id, role.state(phase), &bare(values).join(" ")].map(str::to_owned))
            .collect()
    }

    /// Returns the number of tasks in each state, by the state's name in lowercase.
    fn expected_counts(&self, phase: BatchPhase) -> BTreeMap<&'static str, usize> {
        count_states(&self.tasks().map(|(_, role, _)| role).collect::<Vec<_>>(), phase)
    }

    fn reused_ids(&self) -> Vec<&'static str> {
        self.tasks().filter(|(_, role, _)| *role == Reused).map(|(id, ..)| id).collect()
    }

    /// Returns the name and the task roles of each job, if the batch is a pipeline.
    fn jobs(&self) -> Vec<(&'static str, Vec<TaskRole>)> {
        let job_name = |id: &'static str| id.split(':').next().unwrap();
        let tasks: Vec<_> = self.tasks().filter(|(id, ..)| id.starts_with(char::is_alphabetic)).collect();
        let jobs = tasks.chunk_by(|a, b| job_name(a.0) == job_name(b.0));
        jobs.map(|tasks| (job_name(tasks[0].0), tasks.iter().map(|(_, role, _)| *role).collect())).collect()
    }

    /// Checks the counts that a status and a summary have in common. `hosts_key` is their name for the list of hosts.
    fn check_counts(&self, object: &Value, hosts_key: &str, phase: BatchPhase) {
        assert_eq!((&object["reused"], &object["retries"]), (&json!(self.reused_ids().len()), &json!(0)), "{object}");
        for (state, count) in self.expected_counts(phase) {
            let job_sum: u64 = items(&object["jobs"]).map(|job| job[state].as_u64().unwrap()).sum();
            assert_eq!(job_sum as usize, count, "{state} tasks of all jobs in {phase:?}: {object}");
        }
        for (name, roles) in self.jobs() {
            let job = items(&object["jobs"]).find(|job| job["name"] == name).unwrap();
            for (state, count) in count_states(&roles, phase) {
                assert_eq!(job[state], count, "{state} tasks of {name} in {phase:?}: {object}");
            }
            assert_eq!(job["reused"], count_reused(&roles), "{name} in {phase:?}: {object}");
            let waits_for = if phase == Running && roles.contains(&AfterBlocked) { json!(["sim"]) } else { json!([]) };
            assert_eq!(job["waits_for"], waits_for, "{name} in {phase:?}: {object}");
            assert_eq!(job["blocked"], items(&waits_for).count(), "{name} in {phase:?}: {object}");
        }
        // The tasks that a job log lets a batch skip have not run on its hosts.
        if !self.example.args.0.contains("--joblog") {
            let host_sum: u64 = items(&object[hosts_key]).map(|host| host["completed"].as_u64().unwrap()).sum();
            assert_eq!(
                host_sum as usize + self.reused_ids().len(),
                self.expected_counts(phase)["completed"],
                "{object}"
            );
        }
    }

    /// Checks the line of each job in the text of a status or a summary, or in the graph of a report.
    fn check_job_lines(&self, text: &str, phase: BatchPhase) {
        let text = text.replace(": ", " ").replace("<title>", "\n").replace("</title>", "\n");
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for (name, roles) in self.jobs() {
            let counts = count_states(&roles, phase);
            let mut expected = format!("{name} {}/{} done", counts["completed"], roles.len());
            let waiting = if phase == Running { "waiting for sim" } else { "waiting" };
            let states = ["failed", "cancelled", "running"].map(|state| (counts[state], state));
            for (count, label) in [&[(count_reused(&roles), "reused")][..], &states].concat() {
                expected.extend((count > 0).then(|| format!(", {count} {label}")));
            }
            expected.extend((counts["pending"] > 0).then(|| format!(", {} {waiting}", counts["pending"])));
            assert!(lines.contains(&expected), "no line '{expected}' in {phase:?}: {text}");
        }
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
        ] {
            assert_eq!(parse(&self.read(command)), expected_rows, "titan {command} in {phase:?}");
        }
        let named_rows =
            self.tasks().map(|(id, role, values)| [id, role.state(phase), &values.join(" ")].map(str::to_owned));
        let mut named_rows: Vec<TaskRow> = named_rows.collect();
        let (table, page) = (self.read("tasks"), self.read("report -o -"));
        assert_eq!(text_rows(&table), named_rows, "titan tasks in {phase:?}");
        named_rows.sort();
        assert_eq!(html_rows(&page), named_rows, "titan report in {phase:?}");
        self.check_job_lines(&page.stdout_text(), phase);
        self.check_reused_marks(&table.stdout_text(), &page.stdout_text());
    }

    fn check_reused_marks(&self, table: &str, page: &str) {
        let expected_ids = self.reused_ids();
        let marked_rows = table.lines().filter(|line| line.contains("reused from "));
        assert_eq!(
            marked_rows.map(|line| line.split(' ').next().unwrap()).collect::<Vec<_>>(),
            expected_ids,
            "{table}"
        );
        assert_eq!(page.matches("<td>reused from ").count(), expected_ids.len());
        let csv = self.read("export").stdout_text();
        assert_eq!(csv.lines().filter(|line| line.contains(",reused from ")).count(), expected_ids.len(), "{csv}");
        for task in self.read("tasks --json").json_lines() {
            let is_reused = expected_ids.contains(&task["id"].as_str().unwrap());
            assert_eq!(task["reused"], is_reused, "{task}");
            let has_run = task["attempts"] != 0 || !task["host"].is_null() || !task["seconds"].is_null();
            assert!(!(is_reused && has_run), "{task}");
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
        self.check_counts(&status, "workers", phase);
        self.check_job_lines(&self.env.run_titan("status").stdout_text(), phase);
        let failures: Vec<Value> =
            items(&status["failures"]).map(|group| json!([group["state"], group["ids"], group["values"]])).collect();
        let workers = items(&status["workers"]);
        let running_ids: Vec<&Value> =
            workers.flat_map(|worker| items(&worker["running"])).map(|task| &task["id"]).collect();
        for (id, role, values) in self.example.tasks {
            if matches!(role, Fails | AfterFailed) {
                assert!(
                    failures.contains(&json!([role.state(phase), [id], [bare(values)]])),
                    "{id} in {phase:?}: {status}"
                );
            }
            assert_eq!(running_ids.contains(&&json!(id)), role.state(phase) == "RUNNING", "{id}: {status}");
        }
    }

    fn check_logs(&self, phase: BatchPhase) {
        let events = self.read("logs --json").json_lines();
        for (id, role, values) in self.tasks() {
            let state = role.state(phase);
            if role == Reused {
                let own_events: Vec<&Value> = events.iter().filter(|event| event["id"] == id).collect();
                assert!(
                    matches!(own_events[..], [event] if event["reused"] == true && event["host"].is_null()),
                    "{own_events:?}"
                );
            }
            let last_event = events.iter().rfind(|event| event["id"] == *id).map(|event| &event["kind"]);
            if matches!(state, "COMPLETED" | "FAILED") || role == AfterFailed {
                assert_eq!(last_event, Some(&json!(state)), "last event of {id} in {phase:?}");
            }
            let output = self.read(&format!("logs {id}")).stdout_text();
            if matches!(state, "COMPLETED" | "FAILED") && !self.is_render() {
                assert_eq!(output, bare(values).join(" ") + "\n", "output of {id} in {phase:?}");
            }
        }
    }

    /// Checks what the process that ran the batch has reported at its end.
    fn check_final_reports(&self, output: &ProcessOutput, phase: BatchPhase) {
        self.check_task_logs(phase);
        let summary = output.json_lines().pop().unwrap();
        assert_eq!(summary["state"], self.expected_batch_state(phase), "{summary}");
        self.check_counts(&summary, "hosts", phase);
        self.check_job_lines(&output.stderr, phase);
        let metrics = self.env.read_text("metrics.prom");
        let reused_sample = metrics.lines().find(|line| line.starts_with("titan_tasks_reused{")).unwrap();
        assert!(reused_sample.ends_with(&format!(" {}", self.reused_ids().len())), "{metrics}");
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

fn count_states(roles: &[TaskRole], phase: BatchPhase) -> BTreeMap<&'static str, usize> {
    let count = |state: &str| roles.iter().filter(|role| role.state(phase).eq_ignore_ascii_case(state)).count();
    ["pending", "scheduled", "running", "completed", "failed", "cancelled"].map(|state| (state, count(state))).into()
}

fn count_reused(roles: &[TaskRole]) -> usize {
    roles.iter().filter(|role| **role == Reused).count()
}

/// Removes the names of the columns from values, and their quotes.
fn bare(values: &[&'static str]) -> Vec<&'static str> {
    values.iter().map(|value| value.rsplit('=').next().unwrap().trim_matches('\'')).collect()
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

/// The report lists failed tasks first, so the rows are sorted.
fn html_rows(output: &ProcessOutput) -> Vec<TaskRow> {
    let html = output.stdout_text();
    let table = html.split_once("id=\"task-list\"").unwrap().1.split_once("</table>").unwrap().0;
    let to_row = |row: &str| {
        let cells: Vec<&str> = row.split("<td>").skip(1).map(|cell| cell.split_once("</td>").unwrap().0).collect();
        assert!(!cells[6].contains('<'), "values must be escaped: {row}");
        [cells[0], cells[1], cells[6]].map(|cell| cell.replace("&lt;", "<").replace("&gt;", ">"))
    };
    let mut rows: Vec<TaskRow> = table.split("<tr class=").skip(1).map(to_row).collect();
    rows.sort();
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
            let trial = Trial { is_detached: options.contains("--detach"), ..Trial::new(example) };
            let mut run = trial.start(options);
            trial.wait_and_check(Running);
            match last_phase {
                Finished => trial.env.unblock_tasks(),
                _ => {
                    trial.spawn(&format!("cancel {}", latest_batch_id(&trial.env))).wait().assert_exit_code(0);
                }
            }
            trial.wait_and_check(last_phase);
            if trial.is_detached {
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
#[ignore = "slow; .ci/full runs it"]
fn commands_agree_on_dag() {
    check_all_phases(&DAG);
}

#[test]
fn commands_agree_on_dag_with_reused_tasks() {
    check_all_phases(&RERUN);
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
fn finished_batch_has_a_total_although_rows_were_never_read() {
    let env = TestEnv::new();
    let fan_out = "array = { part = { glob = 'parts/*', from = 'a' } }";
    env.write("b.toml", format!("[[job]]\nname = 'a'\nshell = 'false'\noutputs = ['parts/*']\n[[job]]\nname = 'b'\n{fan_out}\nshell = 'echo {{part}}'"));
    let summary = env.run_titan("batch --json b.toml").assert_exit_code(1).single_json_object();
    let status = env.run_titan("status --json").single_json_object();
    assert_eq!((&status["tasks"]["final_total"], &status["jobs"]), (&json!(2), &summary["jobs"]));
    assert_eq!(status["jobs"][1]["growing"], false);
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

/// Notifications wait for a sync, so no count in a status may come from them.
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
