//! Changing a running batch. Each action is tested on an attached batch, and on a detached one whose leader then fails.

use serde_json::Value;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, kill, newest};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, kill_leader, task_script, unblock_only, wait_for_counts, wait_for_status,
    write_cluster,
};
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait_until;

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Attached,
    Detached,
    /// Attached until the manager is replaced.
    DetachedLater,
}

/// A `titan map -k` on three hosts with one slot each. The cluster file also has the host `delta`.
struct Map {
    desk: Desk,
    mode: Mode,
    foreground: Option<Running>,
    /// What earlier foreground processes have printed.
    printed: Vec<u8>,
    _permit: Permit,
}

impl Map {
    fn start(mode: Mode, tasks: u32, script: impl Fn(&Desk) -> String) -> Self {
        let permit = Permit::acquire(4);
        let desk = Desk::new();
        write_cluster(&desk, &[&THREE_HOSTS[..], &["delta"]].concat(), 1);
        let detach = if mode == Mode::Detached { "--detach" } else { "" };
        let script = script(&desk);
        let hook = format!("cat >>{}", desk.path("summary").display());
        let line = format!(
            "exec $titan map {detach} -k --cluster c.toml -S alpha,beta,gamma --on-finish '{hook}' -s '{script}' ::: $(seq {tasks})"
        );
        let mut foreground = Some(Running::start(&mut desk.line(&line)));
        if let Some(process) = foreground.take_if(|_| mode == Mode::Detached) {
            process.wait().expect(0);
        }
        Self { desk, mode, foreground, printed: Vec::new(), _permit: permit }
    }

    fn blocked(mode: Mode, tasks: u32) -> Self {
        let map = Self::start(mode, tasks, |desk| task_script(desk, 0));
        wait_for_counts(&map.desk, 0, 3);
        map
    }

    /// Makes another manager take over: by a resume, a failover or a handover.
    fn replace_manager(&mut self) {
        match (self.mode, self.foreground.take()) {
            (Mode::Attached, Some(process)) => {
                self.printed.extend(process.stdout());
                kill(process);
                let resumed = self.foreground.insert(Running::start(&mut self.desk.titan("resume"))).pid();
                wait_for_status(&self.desk, "the batch is resumed", |status| status["pid"] == resumed);
            }
            (_, Some(process)) => {
                self.desk.run("detach").expect(0);
                process.wait().expect(1);
            }
            (_, None) => kill_leader(&self.desk),
        }
    }

    /// Unblocks all tasks, and returns the output since the batch was detached, or all of it.
    fn finish(&mut self, code: i32) -> Outcome {
        self.desk.unblock();
        let mut outcome = self.foreground.take().map_or_else(|| self.desk.run("attach"), Running::wait).expect(code);
        outcome.stdout.splice(..0, self.printed.drain(..));
        self.desk.wait_until_tidy();
        outcome
    }

    fn wait_for_host(&self, host: &str, state: &str, running: usize) {
        wait_for_status(&self.desk, &format!("{host} is {state} and runs {running} tasks"), |status| {
            let mut workers = status["workers"].as_array().into_iter().flatten();
            workers.any(|it| {
                it["host"] == host && it["state"] == state && it["running"].as_array().unwrap().len() == running
            })
        });
    }
}

fn wait_for_reason(desk: &Desk, reason: &str) {
    wait_for_status(desk, reason, |status| status["waits"].to_string().contains(reason));
}

fn cancelled_tasks_stay_cancelled(mode: Mode) {
    let mut map = Map::blocked(mode, 9);
    map.desk.run("cancel map 1 9").expect(0);
    wait_until(PATIENCE, "another task has taken the slot", || begun(&map.desk).len() == 4);
    map.desk.run("cancel map 1").expect(2).says("task 1 has already finished");
    map.replace_manager();
    let outcome = map.finish(1);
    assert_eq!(outcome.says("cancelled by 'titan cancel' (tasks 1, 9)").text(), "2\n3\n4\n5\n6\n7\n8\n");
    assert_eq!(begun(&map.desk).into_values().collect::<Vec<_>>(), [1; 8]);
}

fn a_paused_batch_starts_no_task(mode: Mode) {
    let mut map = Map::blocked(mode, 9);
    map.desk.run("pause map").expect(0);
    wait_for_status(&map.desk, "no task is queued on a host", |status| status["tasks"]["scheduled"] == 0);
    map.replace_manager();
    wait_for_counts(&map.desk, 0, 3);
    map.desk.unblock();
    wait_for_counts(&map.desk, 3, 0);
    wait_for_reason(&map.desk, "the batch is paused");
    assert_eq!(begun(&map.desk).len(), 3);
    map.desk.run("unpause map").expect(0);
    let output = map.finish(0).text();
    assert_each_ran_once(&map.desk, 9, &output);
}

fn hosts_can_be_added_resized_and_drained(mode: Mode) {
    let mut map = Map::blocked(mode, 12);
    map.desk.run("host add map delta").expect(0);
    map.wait_for_host("delta", "healthy", 1);
    map.desk.run("host add map delta").expect(2).says("delta is already a host of the batch");
    map.desk.run("host slots map delta 3").expect(0);
    map.wait_for_host("delta", "healthy", 3);
    map.desk.run("host drain map beta").expect(0);
    map.replace_manager();
    map.wait_for_host("delta", "healthy", 3);
    map.wait_for_host("beta", "draining", 1);
    unblock_only(&map.desk, "beta");
    map.wait_for_host("beta", "drained", 0);
    assert_eq!(begun(&map.desk).len(), 6);
    let output = map.finish(0).text();
    assert_each_ran_once(&map.desk, 12, &output);
    assert!(map.desk.run("export map").expect(0).text().contains("delta"));
    assert!(map.desk.run("logs map").expect(0).text().contains("added host delta"));
}

fn failed_tasks_can_be_retried(mode: Mode) {
    // Task 1 has been printed when it is retried, and task 3 is waiting for its turn.
    let script = |desk: &Desk| {
        let fixed = desk.path("fixed");
        let fail = format!(
            "case {{}} in 1|3) test -e {} || {{ echo bad {{}}; exit 1; }}; echo {{}}; exit;; esac",
            fixed.display()
        );
        format!("{fail}; {}", task_script(desk, 0))
    };
    let mut map = Map::start(mode, 4, script);
    let wait_for_failed = |map: &Map, failed: u32| {
        wait_for_status(&map.desk, &format!("{failed} tasks have failed"), |status| {
            status["tasks"]["failed"] == failed && status["tasks"]["running"] == 2
        });
    };
    wait_for_failed(&map, 2);
    map.foreground.iter().for_each(|it| wait_until(PATIENCE, "task 1 is printed", || !it.stdout().is_empty()));
    map.desk.run("retry map 2").expect(2).says("task 2 has not failed");
    map.desk.write("fixed", "");
    map.desk.run("retry map 3").expect(0);
    wait_for_counts(&map.desk, 1, 2);
    map.replace_manager();
    map.desk.run("retry map").expect(0);
    wait_for_counts(&map.desk, 2, 2);
    map.desk.run("retry map").expect(2).says("no task has failed");
    let output = map.finish(0).never_says("FAILED").text();
    assert_eq!(output.trim_start_matches("bad 1\n"), "1\n2\n3\n4\n");
    assert_eq!(map.desk.run("logs map 3").expect(0).text().lines().last(), Some("3"));
}

fn values_can_be_added(mode: Mode) {
    let mut map = Map::blocked(mode, 4);
    map.desk.run("add map 5 6").expect(0).says("added 2 tasks");
    assert_eq!(map.desk.run("status map --json").expect(0).one_object()["tasks"]["total"], 6);
    map.replace_manager();
    Running::start(&mut map.desk.line("seq 7 9 | $titan add map")).wait().expect(0).says("added 3 tasks");
    wait_for_status(&map.desk, "the batch has nine tasks", |status| status["tasks"]["total"] == 9);
    let output = map.finish(0).text();
    assert_eq!(output, "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
    assert_each_ran_once(&map.desk, 9, &output);
    let rows = map.desk.run("export --json map").expect(0).json();
    assert_eq!(rows[8]["values"], serde_json::json!(["9"]));
    assert!(map.desk.run("logs map").expect(0).text().contains("adding 3 tasks"));
}

fn the_finish_command_gets_the_summary_once(mode: Mode) {
    let mut map = Map::blocked(mode, 3);
    map.replace_manager();
    map.desk.unblock();
    let summary = map.desk.path("summary");
    wait_until(PATIENCE, "the command has run", || std::fs::read(&summary).is_ok_and(|text| text.ends_with(b"\n")));
    map.finish(0);
    let summary: Value = serde_json::from_slice(&map.desk.read("summary")).unwrap();
    assert_eq!((&summary["type"], &summary["state"]), (&"summary".into(), &"COMPLETED".into()));
    assert_eq!((&summary["tasks"]["completed"], &summary["exit_code"]), (&3.into(), &0.into()));
}

macro_rules! in_each_mode {
    ($($test:ident),*) => {$(
        mod $test {
            #[test]
            fn across_a_resume() {
                super::$test(super::Mode::Attached);
            }

            #[test]
            fn across_a_failover() {
                super::$test(super::Mode::Detached);
            }

            #[test]
            fn across_a_handover() {
                super::$test(super::Mode::DetachedLater);
            }
        }
    )*};
}

in_each_mode!(
    cancelled_tasks_stay_cancelled,
    a_paused_batch_starts_no_task,
    hosts_can_be_added_resized_and_drained,
    failed_tasks_can_be_retried,
    values_can_be_added,
    the_finish_command_gets_the_summary_once
);

#[test]
fn mistakes_are_refused_with_a_hint_and_change_nothing() {
    let mut map = Map::blocked(Mode::Attached, 4);
    for (command, problem, hint) in [
        ("cancel map 1 5", "task '5' not found", "the job has 4 tasks"),
        ("add map ::: 5 ::: 6", "the map has 1 input source, not 2", "titan add BATCH ::: VALUE"),
        ("add map -a nowhere", "cannot read values from nowhere", "':::' before literal values"),
        ("retry map x:1", "job 'x:1' not found", "use one of these jobs"),
        ("host drain map alpha omega9", "the batch has no host", "its hosts are: alpha, beta, gamma"),
        ("host slots map gama 2", "the batch has no host 'gama'", "did you mean 'gamma'?"),
        ("host down map alpha", "alpha is still connected", "titan host drain"),
    ] {
        map.desk.run(command).expect(2).says(problem).says(hint);
    }
    let output = map.finish(0).text();
    assert_each_ran_once(&map.desk, 4, &output);
    map.desk.run("pause map").expect(2).says("it has finished");
    map.desk.run("retry map").expect(2).says("titan resume --retry-failed");
}

#[test]
fn draining_every_host_is_reported_without_a_terminal_and_can_be_undone() {
    let mut map = Map::blocked(Mode::Attached, 9);
    assert_eq!(map.desk.run("host drain map alpha beta gamma --json").expect(0).one_object()["action"], "drain");
    wait_for_status(&map.desk, "no task is queued on a host", |status| status["tasks"]["scheduled"] == 0);
    map.desk.unblock();
    map.foreground.as_mut().unwrap().wait_for("every host is being drained");
    map.desk.run("host undrain map beta").expect(0);
    let output = map.finish(0).text();
    assert_each_ran_once(&map.desk, 9, &output);
}

#[test]
fn a_wait_for_memory_is_reported_without_a_terminal_and_a_whole_job_can_be_cancelled() {
    let desk = Desk::new();
    let mut running = Running::start(&mut desk.titan("map --memfree 1000T echo ::: 1 2 3"));
    running.wait_for("every host is low on memory (--memfree)");
    wait_for_reason(&desk, "low on memory");
    desk.run("cancel map 1").expect(0);
    desk.run("retry map 1").expect(2).says("resume --retry-failed");
    desk.run("cancel map map").expect(0);
    running.wait().expect(1).says("3 tasks CANCELLED");
    desk.run("logs map 1").expect(0).says("has no output\n");
}

#[test]
fn a_failing_finish_command_changes_neither_stdout_nor_the_exit_code() {
    let outcome = Desk::new().sh("$titan map --on-finish 'echo noise; exit 3' echo ::: 1").expect(0);
    assert_eq!(outcome.says("the --on-finish command failed: exit status: 3").text(), "1\n");
}

#[test]
fn a_slow_finish_command_outlasts_the_download() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let downloaded = desk.path("downloaded");
    let summary = desk.path("summary");
    let hook = format!("until test -e {}; do sleep 0.05; done; cat >{}", downloaded.display(), summary.display());
    desk.sh(&format!("$titan map --detach --cluster c.toml --on-finish '{hook}' echo ::: 1")).expect(0);
    assert_eq!(desk.run("attach").expect(0).text(), "1\n");
    desk.write("downloaded", "");
    desk.wait_until_tidy();
    assert!(desk.text("summary").contains("COMPLETED"));
}

#[test]
fn a_repeated_retry_does_not_run_the_task_again() {
    let mut map = Map::start(Mode::Attached, 2, |desk| format!("{}; test {{}} = 2", task_script(desk, 1)));
    let wait_for_failure = |map: &Map| {
        wait_for_status(&map.desk, "task 1 has failed", |status| status["tasks"]["failed"] == 1);
    };
    // A client that got no response sends the same request again.
    let send = |map: &Map, name: &str| {
        let request = newest(&map.desk).join("requests").join(name);
        std::fs::write(&request, r#"{"control": {"id": 7, "action": {"retry": []}}}"#).unwrap();
        std::fs::rename(&request, request.with_extension("request")).unwrap();
        wait_until(PATIENCE, "the request is answered", || request.with_extension("response").exists());
        assert_eq!(std::fs::read_to_string(request.with_extension("response")).unwrap(), r#"{"Ok":null}"#);
    };
    wait_for_failure(&map);
    send(&map, "first");
    wait_until(PATIENCE, "the task has failed again", || {
        map.desk.run("logs map").expect(0).text().matches("task 1  FAILED").count() == 2
    });
    map.replace_manager();
    wait_for_failure(&map);
    send(&map, "second");
    map.finish(1);
    assert_eq!(begun(&map.desk)["1"], 2);
}
