//! With healthy hosts, a resume, a detach or a failover changes no result, warning or exit code.

use std::fs;
use std::io::Read;

use rustix::process::Signal;
use serde_json::Value;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, id, kill, start, stdout};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, kill_leader, task_script, unblock_only, wait_for_counts, wait_for_starts,
    wait_for_status, write_cluster,
};
use titan_tests::test_env::running::Outcome;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

#[derive(Debug, Clone, Copy)]
enum Change {
    /// Titan is killed, and the batch is resumed.
    Resume,
    /// The batch is detached, and then loses its leader.
    Failover,
}

/// Runs a case once for each change, on three hosts with one slot each.
fn for_each_change(case: impl Fn(&Desk, Change)) {
    for change in [Change::Resume, Change::Failover] {
        println!("{change:?}");
        let _permit = Permit::acquire(3);
        let desk = Desk::new();
        write_cluster(&desk, &THREE_HOSTS, 1);
        case(&desk, change);
        desk.wait_until_tidy();
    }
}

impl Change {
    /// Replaces the manager, and returns the process that delivers the results from then on.
    fn apply(self, desk: &Desk, running: Running) -> Running {
        match self {
            Self::Resume => {
                kill(running);
                let mut resumed = start(desk, "$titan resume");
                resumed.wait_for("resuming batch");
                resumed
            }
            Self::Failover => {
                desk.run("detach").expect(0);
                running.wait();
                kill_leader(desk);
                start(desk, "$titan attach")
            }
        }
    }

    /// Replaces the manager, waits until it has adopted that many tasks, and lets the batch finish.
    fn finish(self, desk: &Desk, running: Running, tasks: u64) -> Outcome {
        let next = self.apply(desk, running);
        wait_for_status(desk, "the tasks are adopted", |status| {
            status["tasks"]["running"] == tasks && events(desk).contains("ADOPTED")
        });
        desk.unblock();
        next.wait()
    }
}

fn events(desk: &Desk) -> String {
    desk.run(&format!("logs {}", id(desk))).text()
}

fn wait_for_file(desk: &Desk, name: &str) {
    wait_until(PATIENCE, &format!("{name} exists"), || desk.path(name).exists());
}

#[test]
fn tasks_finish_after_halt_soon() {
    for_each_change(|desk, change| {
        let script = format!("{}; test {{}} != 1", task_script(desk, 0));
        let running =
            start(desk, &format!("$titan map -k --cluster c.toml --halt soon,fail=1 -s '{script}' ::: 1 2 3 4 5"));
        wait_for_starts(desk, 3);
        unblock_only(desk, "1");
        wait_for_status(desk, "a task has failed", |status| status["tasks"]["failed"] == 1);
        change.finish(desk, running, 2).expect(1);
        assert_eq!((stdout(desk).as_str(), begun(desk).into_values().sum()), ("1\n2\n3\n", 3));
    });
}

#[test]
fn a_command_with_outputs_is_not_repeated_while_its_host_reconnects() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    let login = format!("while test -e {}; do sleep 0.05; done; exec sh", desk.path("slow-login").display());
    let hosts = format!(
        "[[host]]\nname = 'fast'\ncommand = ['sh']\nslots = 1\nenv = {{ HOST_NAME = 'fast' }}\n\
         [[host]]\nname = 'slow'\ncommand = ['sh', '-c', '{login}']\nslots = 1\n"
    );
    desk.write("c.toml", hosts);
    let script = format!("{} >o{{}}", task_script(&desk, 0));
    let running = start(&desk, &format!("$titan map --cluster c.toml --speculate off -o o{{}} -s '{script}' ::: 1 2"));
    wait_for_starts(&desk, 2);
    desk.write("slow-login", "");
    let resumed = Change::Resume.apply(&desk, running);
    unblock_only(&desk, "fast");
    wait_for_counts(&desk, 1, 0);
    fs::remove_file(desk.path("slow-login")).unwrap();
    desk.unblock();
    resumed.wait().expect(0);
    assert_eq!((desk.text("o1") + &desk.text("o2"), begun(&desk).into_values().sum()), ("1\n2\n".to_owned(), 2));
}

#[test]
fn a_service_that_is_shutting_down_delivers_its_outputs() {
    for_each_change(|desk, change| {
        let on_term =
            format!("touch {}; {}; echo data >dump; exit", desk.path("stopping").display(), desk.blocking_script());
        let file = format!(
            "[[service]]\nname = 'db'\nshell = '''stop() {{ {on_term}; }}; trap stop TERM; touch up; while :; do sleep 0.05; done'''\n\
             ready = {{ shell = 'test -e up' }}\nstop = {{ signal = 'TERM', grace = '5m' }}\noutputs = ['dump']\n\
             [[job]]\nname = 'load'\nafter = ['db']\nshell = 'true'\n"
        );
        desk.write("b.toml", file);
        let running = start(desk, "$titan batch --cluster c.toml b.toml");
        wait_for_file(desk, "stopping");
        change.finish(desk, running, 1).expect(0).never_says("lost");
        assert_eq!(desk.text("dump"), "data\n");
    });
}

#[test]
fn a_failed_service_stays_failed() {
    for_each_change(|desk, change| {
        let log = desk.path("begun");
        let block = desk.blocking_script();
        let file = format!(
            "[[service]]\nname = 'db'\nshell = 'echo db >>{}; exit 1'\nrestart = {{ max = 0 }}\n\
             [[job]]\nname = 'other'\nshell = '''{block}'''\n",
            log.display()
        );
        desk.write("b.toml", file);
        let running = start(desk, "$titan batch --cluster c.toml b.toml");
        wait_for_status(desk, "the service has failed", |it| it["tasks"]["failed"] == 1 && it["tasks"]["running"] == 1);
        change.finish(desk, running, 1).expect(1);
        assert_eq!(begun(desk)["db"], 1);
    });
}

#[test]
fn status_keeps_the_retry_wait_the_retries_and_the_elapsed_time() {
    let elapsed = |status: &Value| {
        status["workers"].as_array().into_iter().flatten().find_map(|worker| worker["running"][0]["seconds"].as_f64())
    };
    for_each_change(|desk, change| {
        let script = format!("{}; false", task_script(desk, 1));
        let running =
            start(desk, &format!("$titan map --cluster c.toml --retries 2 --retry-wait 1h -s '{script}' ::: 1 2"));
        wait_for_status(desk, "a task has run for 3 s", |status| status["retries"] == 1 && elapsed(status) > Some(3.0));
        let next = change.apply(desk, running);
        wait_until(PATIENCE, "the task is adopted", || events(desk).contains("ADOPTED"));
        let status = wait_for_status(desk, "the task is listed", |status| elapsed(status).is_some());
        assert!(elapsed(&status) > Some(3.0) && status["retries"] == 1, "{status}");
        assert!(status.to_string().contains("waiting to be retried"), "{status}");
        assert_eq!(events(desk).contains("(resumed)"), matches!(change, Change::Resume));
        desk.run("cancel map").expect(0);
        next.wait().expect(1);
        assert_eq!(begun(desk)["1"], 1);
    });
}

#[test]
fn a_conflict_under_the_previous_manager_is_reported() {
    for_each_change(|desk, change| {
        fs::create_dir(desk.path("project")).unwrap();
        desk.write("project/input", "");
        let script = format!("{}; test {{}} = 3 || echo {{}} >shared", task_script(desk, 2));
        let line = format!("cd project; exec $titan map --cluster ../c.toml --sync -s '{script}' ::: 1 2 3");
        let running = Running::start(&mut desk.line(&line));
        wait_for_counts(desk, 2, 1);
        change.finish(desk, running, 1).expect(0).says_times(1, "shared was written by task");
    });
}

#[test]
fn warnings_about_a_task_that_finished_without_a_manager_are_shown() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    let script = format!("{} >out; echo x >extra; sleep 1000 &", task_script(&desk, 0));
    let running = start(&desk, &format!("$titan map --cluster c.toml -o out -s '{script}' ::: 1"));
    wait_for_starts(&desk, 1);
    kill(running);
    desk.unblock();
    wait_until(PATIENCE, "the agent has kept the undeclared file", || {
        desk.home_files().iter().any(|path| path.ends_with("extra") && path.to_string_lossy().contains("kept"))
    });
    desk.run("resume").expect(0).says_times(1, "left background processes").says("kept 1 file");
}

#[test]
fn attach_shows_the_warnings_and_failed_attempts_from_before_it_started() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let script = format!("sleep 1000 & ! mkdir {} 2>/dev/null", desk.path("failed-once").display());
    desk.sh(&format!("$titan map --detach --cluster c.toml --retries 2 -s '{script}' ::: 1")).expect(0);
    wait_for_counts(&desk, 1, 0);
    desk.run("attach map").expect(0).says_times(1, "left background processes").says_times(1, "(attempt 1 of");
    desk.wait_until_tidy();
}

#[test]
fn a_task_that_runs_again_for_a_stateful_service_gets_its_other_services_back() {
    let desk = Desk::new();
    let file = format!(
        "[[service]]\nname = 'cache'\nshell = 'sleep 1000'\n\
         [[service]]\nname = 'db'\nstateful = true\nshell = 'sleep 1000'\n\
         [[job]]\nname = 'load'\nafter = ['cache', 'db']\nshell = 'echo load'\n\
         [[job]]\nname = 'query'\nafter = ['db', 'load']\nshell = '''{}'''\n",
        desk.blocking_script()
    );
    desk.write("b.toml", file);
    let mut running = start(&desk, "$titan batch b.toml");
    wait_for_counts(&desk, 2, 2);
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.unblock();
    assert_eq!(desk.run("resume").expect(0).text(), "load\n");
}

#[test]
fn a_resume_delivers_the_unwritten_outputs_of_a_service_and_of_its_last_task() {
    let desk = Desk::new();
    desk.write(
        "b.toml",
        "[[service]]\nname = 'db'\nshell = 'mkdir -p out; echo db >out/db; sleep 1000'\noutputs = ['out/db']\n\
         ready = { shell = 'test -s out/db' }\n\
         [[job]]\nname = 'load'\nafter = ['db']\nshell = 'mkdir -p out; echo load >out/load'\noutputs = ['out/load']\n",
    );
    let obstacle = desk.write("out", "not a directory");
    desk.run("batch b.toml").expect(4);
    fs::remove_file(obstacle).unwrap();
    desk.run("resume").expect(0).never_says("is ready");
    assert_eq!(desk.text("out/db") + &desk.text("out/load"), "db\nload\n");
}

#[test]
fn running_tasks_finish_when_stdout_is_on_a_full_disk() {
    let desk = Desk::new();
    let mut running = start(&desk, &format!("$titan map -k -j2 -s '{}' ::: 1 2 >/dev/full", task_script(&desk, 0)));
    wait_for_starts(&desk, 2);
    unblock_only(&desk, "1");
    running.wait_for("keeping the result");
    desk.unblock();
    running.wait().expect(4);
    assert_each_ran_once(&desk, 2, &desk.run("resume").expect(0).text());
}

#[test]
fn a_failure_that_was_printed_in_part_is_finished_before_its_retry() {
    let desk = Desk::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut titan = desk.titan("map --kill-after 1s -s");
    titan.args(["test -e fixed || { seq 300000; exit 1; }; echo {}", ":::", "done"]);
    let mut running = Running::start_with_stdout(&mut titan, writer);
    drop(titan);
    let mut printed = vec![0];
    reader.read_exact(&mut printed).unwrap();
    running.signal(Signal::TERM);
    running.wait();
    reader.read_to_end(&mut printed).unwrap();
    desk.write("fixed", "");
    let rest = desk.run("resume --retry-failed").expect(0).text();
    assert!(String::from_utf8(printed).unwrap() + &rest == desk.sh("seq 300000; echo done").text());
}

#[test]
fn cancelling_a_killed_batch_downloads_the_outputs_of_its_service() {
    let desk = Desk::new();
    desk.write(
        "b.toml",
        "[[service]]\nname = 'db'\nshell = 'echo db >dump; sleep 1000'\noutputs = ['dump']\nready = { shell = 'test -s dump' }\n",
    );
    let mut running = start(&desk, "$titan batch b.toml");
    running.wait_for("db is ready");
    kill(running);
    assert_eq!(desk.run(&format!("cancel --json {}", id(&desk))).expect(0).one_object()["tasks"]["completed"], 1);
    assert_eq!(desk.text("dump"), "db\n");
    desk.wait_until_tidy();
}

#[test]
fn attach_has_the_exit_code_of_a_local_manager_that_could_not_write() {
    let desk = Desk::new();
    let script = format!("{} >out/1", task_script(&desk, 0));
    desk.sh(&format!("$titan map --detach -o out/{{}} -s 'mkdir -p out; {script}' ::: 1")).expect(0);
    desk.write("out", "not a directory");
    desk.unblock();
    desk.run("attach").expect(4);
}

#[test]
fn the_summary_counts_what_the_hosts_did_under_earlier_managers() {
    for_each_change(|desk, change| {
        let running =
            start(desk, &format!("$titan map --json --cluster c.toml -s '{}' ::: 1 2 3", task_script(desk, 2)));
        wait_for_counts(desk, 2, 1);
        change.finish(desk, running, 1).expect(0);
        let summary: Value = serde_json::from_str(stdout(desk).lines().last().unwrap()).unwrap();
        let hosts = summary["hosts"].as_array().unwrap();
        assert_eq!(hosts.iter().filter_map(|host| host["completed"].as_u64()).sum::<u64>(), 3, "{summary}");
    });
}

#[test]
fn a_service_gets_no_extra_restarts_from_an_interruption() {
    let desk = Desk::new();
    let script = format!("echo db >>{0}; test $(wc -l <{0}) -eq 2 && sleep 1000", desk.path("begun").display());
    desk.write(
        "b.toml",
        format!("[[service]]\nname = 'db'\nshell = '{script}'\nrestart = {{ max = 1, wait = '10ms' }}\n"),
    );
    let mut running = start(&desk, "$titan batch b.toml");
    wait_until(PATIENCE, "the service has restarted", || begun(&desk).get("db") == Some(&2));
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.run("resume").expect(1);
    assert_eq!(begun(&desk)["db"], 3);
}
