//! Batches that go on without the terminal that they were begun in: `--detach` and `titan attach`.

use std::fs;
use std::io::Write as _;

use rustix::process::Signal;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, id, line, newest, start, waiting};
use titan_tests::test_env::contract::Contract;
use titan_tests::test_env::terminal::Terminal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

#[test]
fn a_detached_batch_is_shown_as_if_it_ran_here_as_often_as_wanted() {
    let desk = Desk::new();
    let typed = "$titan map --detach -k -s 'echo out {}; echo err {} >&2; until test -e go; do sleep 0.02; done; exit {}' ::: 0 3";
    let begun = desk.sh(typed).expect(0);
    let id = begun.text().trim().to_owned();
    begun.says(&format!("titan attach {id}")).says(&format!("titan status {id}")).says(&format!("titan cancel {id}"));
    assert!(desk.sh(&format!("$titan status {id}")).expect(0).text().contains("RUNNING"));
    // All of it is shown to whoever is attached when the batch ends, and to everybody later.
    let attached = Running::start(&mut line(&desk, &format!("$titan attach {id}")));
    desk.write("go", "");
    let shown = attached.wait().expect(1);
    let later = desk.sh("$titan attach").expect(1);
    for shown in [shown, later] {
        assert_eq!(shown.text(), "out 0\nout 3\n");
        shown.says("err 0").says("err 3").says("exit 3");
    }
    let quiet = desk.sh(&format!("$titan attach -q {id}")).expect(1);
    assert_eq!([quiet.text(), quiet.stderr], ["out 0\nout 3\n", ""]);
    desk.wait_until_tidy();
}

#[test]
fn a_batch_that_cannot_begin_says_so_at_once_with_its_exit_code() {
    let desk = Desk::new();
    desk.sh("$titan map --detach --nonsense true ::: 1").expect(2).says("--nonsense");
    desk.sh("$titan map --detach --joblog /no/such/folder/log true ::: 1").expect(4).says("/no/such/folder");
    assert!(desk.sh("$titan map --detach --dry-run echo ::: 1").expect(0).text().contains("echo 1"));
    desk.write("c.toml", "[[host]]\nname = \"gone\"\ncommand = [\"false\"]\n");
    let outcome = desk.sh("$titan map --detach --cluster c.toml true ::: 1").expect(3);
    outcome.says("no usable workers");
    assert_eq!(outcome.text(), "");
    desk.sh("$titan attach nosuch").expect(2).says("batch 'nosuch' not found");
    desk.wait_until_tidy();
}

#[test]
fn a_batch_that_no_other_host_can_take_over_goes_on_when_that_is_refused() {
    let desk = Desk::new();
    let runs = start(&desk, &waiting(&desk, "", 1, "::: 1 2"));
    wait_until(PATIENCE, "it has begun", || !begun(&desk).is_empty());
    desk.run("detach").expect(2).says("all of its hosts depend on the local machine");
    desk.write("go", "");
    runs.wait().expect(0);
}

#[test]
fn pictures_and_files_of_detached_batches_get_their_places() {
    let desk = Desk::new();
    desk.sh("$titan run mandelbrot --detach --size 64x64 -o a.png").expect(0);
    desk.sh("$titan run mandelbrot --size 64x64 -o b.png").expect(0);
    wait_until(PATIENCE, "the picture is there", || desk.path("a.png").exists());
    assert_eq!(desk.read("a.png"), desk.read("b.png"));
    desk.sh("seq 30 | $titan map --detach -o {}.txt -s 'echo {} > {}.txt'").expect(0);
    desk.sh("$titan attach").expect(0);
    assert_eq!(desk.read("30.txt"), b"30\n");
    desk.wait_until_tidy();
}

#[test]
fn a_detached_batch_outlives_its_terminal_and_can_be_cancelled() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let typed = "$titan map --detach -s 'until test -e go; do sleep 0.02; done; echo {}' ::: 1 2";
    let status = terminal.seat(&mut line(&desk, typed)).status().expect("there is a shell");
    assert!(status.success(), "{}", terminal.seen());
    wait_until(PATIENCE, "it says how to end the batch", || terminal.seen().contains("titan cancel"));
    terminal.close();
    desk.write("go", "");
    assert_eq!(desk.sh("$titan attach -q | sort").expect(0).text(), "1\n2\n");

    let id = desk.sh("$titan map --detach sleep ::: 1000").expect(0).text().trim().to_owned();
    desk.sh(&format!("$titan cancel {id}")).expect(0).says("CANCELLED");
    desk.sh(&format!("$titan attach {id}")).expect(1).says("cancelled");
    desk.wait_until_tidy();
    assert!(fs::metadata(newest(&desk).join("printed")).is_ok());
}

#[test]
fn an_interrupted_batch_goes_on_detached_and_others_cannot_be_attached() {
    let desk = Desk::new();
    desk.sh("$titan map -k -s 'test -e go && echo {}' ::: 1 2").expect(1);
    desk.sh("$titan attach").expect(2).says("no detached batch found");
    let id = id(&desk);
    desk.sh(&format!("$titan attach {id}")).expect(2).says("titan status -f");
    desk.write("go", "");
    desk.sh(&format!("$titan resume --retry-failed --detach --managers 3 {id}")).expect(0).says("ignoring --managers");
    assert_eq!(desk.sh("$titan attach").expect(0).text(), "1\n2\n");
    desk.wait_until_tidy();
}

#[test]
fn nothing_is_detached_before_a_pipe_has_given_all_its_values() {
    let desk = Desk::new();
    let values = format!("seq 2; {}; seq 3 4", desk.blocking_script());
    let mut running = Running::start(&mut desk.line(&format!("{{ {values}; }} | $titan map --detach -k echo")));
    running.wait_for("will move to the background once");
    desk.unblock();
    running.wait().expect(0);
    assert_eq!(desk.sh("$titan attach").expect(0).text(), "1\n2\n3\n4\n");
    // Until then a signal ends the batch, as without --detach.
    desk.sh("mkfifo pipe").expect(0);
    let mut running = Running::start(&mut line(&desk, "$titan map --detach -k sleep < pipe"));
    let mut pipe = fs::File::options().write(true).open(desk.path("pipe")).unwrap();
    pipe.write_all(b"1000\n").unwrap();
    wait_until(PATIENCE, "a task runs", || desk.sh("$titan status").text().contains("1 running"));
    running.signal(Signal::INT);
    running.wait().expect(130).says("resume with: titan resume --detach");
    assert!(desk.sh("$titan status").expect(0).text().contains("INTERRUPTED"));
}

#[test]
fn output_that_went_elsewhere_is_told_and_no_success() {
    let desk = Desk::new();
    desk.sh("$titan map -k -s 'echo {}; test -e go || test {} = 1' ::: 1 2").expect(1);
    let id = id(&desk);
    desk.write("go", "");
    desk.sh(&format!("$titan resume --retry-failed --detach {id}")).expect(0);
    let shown = desk.sh("$titan attach -q").expect(1);
    assert_eq!(shown.text(), "2\n");
    shown.says("ran without --detach, so the output of that part is not shown");
}

/// Hosts that are this machine, each with a home of the desk's own.
const HOSTS: &str = "[scheduler]\nheartbeat = \"500ms\"\n[[host]]\nname = \"a\"\ncommand = [\"sh\"]\nslots = 1\n[[host]]\nname = \"b\"\ncommand = [\"sh\"]\nslots = 1\n[[host]]\nname = \"c\"\ncommand = [\"sh\"]\nslots = 1\n";

#[test]
fn what_hosts_have_done_can_be_read_before_it_is_home() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("c.toml", HOSTS);
    let typed = "seq 4 | $titan map --detach --cluster c.toml -s 'echo out {}; test {} = 1 || until test -e go; do sleep 0.1; done'";
    let begun = desk.sh(&typed.replace("go;", &format!("{};", desk.path("go").display()))).expect(0);
    begun.says("is detached, managed by a, b and c");
    let id = begun.text().trim().to_owned();
    wait_until(PATIENCE, "the first task is done", || {
        desk.run(&format!("export {id}")).text().contains("map,0,1,COMPLETED")
    });
    assert_eq!(desk.run(&format!("logs {id} 1")).expect(0).text(), "out 1\n");
    assert!(desk.run(&format!("logs {id}")).expect(0).text().contains("task 1  COMPLETED"));
    let status = &desk.run(&format!("status --json {id}")).expect(0).json()[0];
    assert_eq!((&status["state"], &status["managers"]), (&"RUNNING".into(), &serde_json::json!(["a", "b", "c"])));
    // The next viewer continues after an interrupted one, and later viewers see everything.
    let mut attached = Running::start(&mut line(&desk, &format!("$titan attach {id}")));
    wait_until(PATIENCE, "it shows what is done", || attached.stdout() == b"out 1\n");
    attached.signal(Signal::INT);
    assert_eq!(attached.wait().expect(130).text(), "out 1\n");
    let followed = Running::start(&mut line(&desk, &format!("$titan logs -f {id}")));
    desk.write("go", "");
    for before in ["out 1\n", ""] {
        let shown = before.to_owned() + &desk.run(&format!("attach {id}")).expect(0).text();
        let mut lines: Vec<&str> = shown.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["out 1", "out 2", "out 3", "out 4"]);
    }
    let log = followed.wait().expect(0).text();
    assert!(log.contains("batch FINISHED: 4 completed"), "{log}");
    assert_eq!(log.matches("  COMPLETED in ").count(), 4, "{log}");
    desk.wait_until_tidy();
}

#[test]
fn what_a_cancelled_batch_has_done_stays_on_its_hosts_until_it_is_brought_home() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("c.toml", HOSTS);
    let line = "$titan map --detach --cluster c.toml -s 'echo out {}; test {} = 1 || sleep 600' ::: 1 2 3 4 5";
    let id = desk.sh(line).expect(0).text().trim().to_owned();
    let state = || desk.run(&format!("status --json {id}")).json()[0].clone();
    wait_until(PATIENCE, "the first task is done", || state()["tasks"]["completed"] == 1);
    desk.run(&format!("cancel {id}")).expect(0).says("CANCELLED, 1 of 5 tasks COMPLETED").says("titan attach");
    assert_eq!(state()["state"], "CANCELLED");
    assert_eq!(desk.run(&format!("attach {id}")).expect(1).text(), "out 1\n");
    assert_eq!(state()["state"], "CANCELLED");
    desk.wait_until_tidy();
}

#[test]
fn managers_local_means_the_local_machine_unless_a_host_has_that_name() {
    let _permit = Permit::acquire(3);
    let cases = [("a", "local", vec![]), ("a", "here", vec![]), ("local", "local", vec!["local"])];
    for (first_host, managers, expected) in cases {
        let desk = Desk::new();
        desk.write("c.toml", HOSTS.replace("name = \"a\"", &format!("name = \"{first_host}\"")));
        let script = format!("{}; echo out {{}}", desk.blocking_script());
        let typed = format!("$titan map --detach --managers {managers} --cluster c.toml -s '{script}' ::: 1");
        let id = desk.sh(&typed).expect(0).text().trim().to_owned();
        let status = || desk.run(&format!("status --json {id}")).expect(0).one_object();
        wait_until(PATIENCE, "the task runs", || status()["tasks"]["running"] == 1);
        assert_eq!(status()["managers"], serde_json::json!(expected), "{typed}, with a host named {first_host}");
        desk.unblock();
        assert_eq!(desk.run(&format!("attach {id}")).expect(0).text(), "out 1\n");
        desk.wait_until_tidy();
    }
}

#[test]
fn a_rejected_choice_of_managers_leaves_no_batch() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("c.toml", HOSTS);
    for managers in ["5", "a,b,nobody"] {
        desk.run(&format!("map --detach --managers {managers} --cluster c.toml echo ::: 1")).expect(2);
    }
    assert_eq!(desk.run("batches --json").expect(0).one_object()["batches"], serde_json::json!([]));
    desk.wait_until_tidy();
}

#[test]
fn missing_inputs_and_two_managers_cause_warnings() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("c.toml", HOSTS);
    desk.write("present", "text");
    let detached = desk.run("map --detach --managers 2 --cluster c.toml -i {} cat {} ::: present absent").expect(0);
    detached.says("tasks will fail because of 1 missing input, starting with");
    detached.says("failover needs three");
    assert_eq!(desk.run("attach").expect(1).text(), "text");
    desk.wait_until_tidy();
}

#[test]
fn hosts_tell_whom_they_reach() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("c.toml", HOSTS);
    let shown = desk.run("hosts --detach --cluster c.toml").expect(0).text();
    assert!(shown.ends_with("\na detached batch would be managed by a, b, c\n"), "{shown}");
    let told = &desk.run("hosts --detach --json --cluster c.toml").expect(0).json()[0];
    Contract::read().check(told);
    assert_eq!(told["detached"]["hosts"][1], serde_json::json!({"host": "b", "unreachable": [], "lacks": []}));
    desk.wait_until_tidy();
}
