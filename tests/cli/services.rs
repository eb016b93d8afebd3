//! Services of a batch file on this machine: who needs them finds them, they are kept up, and they end gently.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use titan_tests::test_env::{Desk, Running, batches};

/// A service that notes where it is to listen, and its pid, and then waits. `up` and `dead` are files by which tests rule it.
const DB: &str = r#"
[[service]]
name = "db"
shell = "echo $$ >> {here}/pids; echo {address} {port.sql} $TITAN_ADDRESS $TITAN_PORT_SQL; while ! test -e {here}/dead; do sleep 0.02; done; rm {here}/dead; echo no disk >&2; exit 3"
ports = ["sql"]
ready = { shell = "test -e {here}/up" }
"#;

/// Writes a batch file in which `{here}` stands for the folder where titan runs.
fn desk(text: &str) -> Desk {
    let desk = Desk::new();
    desk.write("b.toml", text.replace("{here}", desk.path("").to_str().unwrap().trim_end_matches('/')));
    desk
}

fn pids(desk: &Desk) -> Vec<String> {
    fs::read_to_string(desk.path("pids")).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn wait_for_pids(desk: &Desk, number: usize) {
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "the service runs", || {
        pids(desk).len() == number
    });
}

fn lives(pid: &str) -> bool {
    std::path::Path::new("/proc").join(pid).exists()
}

#[test]
fn a_job_begins_when_its_service_is_ready_and_finds_it() {
    let needs = r#"
[[job]]
name = "load"
shell = "echo {service.db} {service.db.sql} $TITAN_SERVICE_DB $TITAN_SERVICE_DB_SQL $URL; cat $TITAN_SERVICE_DB_FILE"
env = { URL = "postgres://{service.db}/x" }
"#;
    let desk = desk(&format!("{DB}{needs}"));
    let mut running = batches::start(&desk, "$titan batch b.toml");
    wait_for_pids(&desk, 1);
    assert_eq!(batches::stdout(&desk), "", "it isn't ready yet");
    desk.write("up", "");
    running.wait_for("db is ready on localhost: 127.0.0.1:");
    running.wait().expect(0);
    let told = batches::stdout(&desk);
    let said = desk.run(&format!("logs {} db", batches::id(&desk))).expect(0).text();
    let [address, port, again, same]: [&str; 4] = said.split_whitespace().collect::<Vec<_>>().try_into().unwrap();
    assert_eq!((address, port), (again, same));
    let place = format!("{address}:{port}");
    assert_eq!(told, format!("{place} {place} {place} {place} postgres://{place}/x\n{place}\n"));
    assert!(!lives(&pids(&desk)[0]));
    desk.wait_until_tidy();
}

#[test]
fn a_service_that_ends_is_started_again_and_tasks_wait_for_it() {
    let needs = "[[job]]\nname = \"load\"\nshell = \"echo {n} >> {here}/ran; until test -e {here}/go{n}; do sleep 0.02; done\"\n\
                 array = { n = [1, 2] }\ncpus = 1\nafter = [\"db\"]\n";
    let desk = desk(&format!("{DB}{needs}"));
    desk.write("up", "");
    let mut running = batches::start(&desk, "$titan batch -j1 b.toml");
    running.wait_for("db is ready");
    let ran = || fs::read_to_string(desk.path("ran")).unwrap_or_default();
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "a task runs", || ran() == "1\n");
    fs::remove_file(desk.path("up")).unwrap();
    desk.write("dead", "");
    running.wait_for("task db on localhost: exit 3: 127.0.0.1");
    assert!(running.stderr().contains(" / no disk (attempt 1 of 6"), "{}", running.stderr());
    desk.write("go1", "");
    wait_for_pids(&desk, 2);
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "the status tells that it starts again", || {
        let status = desk.run("status").expect(0).text();
        status.contains("  db starting on localhost (1 restart); last failure: exit 3: 127.0.0.1")
            && status.contains("load is waiting for db, which is down")
    });
    assert_eq!(ran(), "1\n", "nothing begins while it is down");
    desk.write("up", "");
    desk.write("go2", "");
    running.wait().expect(0);
    assert_eq!(ran(), "1\n2\n");
}

#[test]
fn what_needs_a_service_that_cannot_be_kept_up_fails_with_its_last_words() {
    let text = "[[service]]\nname = \"db\"\nshell = \"echo no disk; exit 3\"\nrestart = { most = 1, wait = 0 }\nready = { shell = \"false\" }\n\
                [[job]]\nname = \"load\"\nshell = \"echo {service.db}\"\narray = { n = [1, 2] }\n";
    let desk = desk(text);
    let outcome = desk.run("batch b.toml").expect(1);
    assert!(outcome.stderr.contains("service db failed permanently: exit 3: no disk"), "{}", outcome.stderr);
    let json = desk.run("batch --json b.toml").expect(1).json();
    assert_eq!(json[0]["tasks"]["failed"], 3);
}

#[test]
fn a_service_that_is_never_ready_or_not_alive_any_more_is_ended() {
    let never = "[[service]]\nname = \"db\"\nshell = \"exec sleep 100\"\nports = [\"sql\"]\nrestart = 0\nready = { timeout = \"200ms\" }\n";
    let outcome =
        desk(&format!("{never}[[job]]\nname = \"a\"\nshell = \":\"\nafter = [\"db\"]\n")).run("batch b.toml").expect(1);
    assert!(
        outcome.stderr.contains("readiness check did not pass within 0.2 s: cannot connect to 127.0.0.1:"),
        "{}",
        outcome.stderr
    );
    let dies = "[[service]]\nname = \"db\"\nshell = \"exec sleep 100\"\nrestart = 0\nalive = { shell = \"test ! -e {here}/ill\", every = \"20ms\", tries = 2 }\n";
    let desk =
        desk(&format!("{dies}[[job]]\nname = \"a\"\nshell = \"touch {{here}}/ill; sleep 100\"\nafter = [\"db\"]\n"));
    let mut running = Running::start(&mut batches::line(&desk, "$titan batch b.toml"));
    running.wait_for("liveness check failed: the check command failed (exit status: 1)");
}

#[test]
fn services_alone_run_until_they_are_stopped_and_what_they_keep_comes_home() {
    let text = r#"
[[service]]
name = "db"
shell = "echo {replica} > data-{replica}; trap 'echo saved >> data-{replica}; exit' INT; touch up; while :; do sleep 0.02; done"
replicas = 2
ready = { shell = "test -e up" }
stop = "INT"
keep = ["data-{replica}"]
[[service]]
name = "front"
shell = "exec sleep 1000"
after = ["db"]
"#;
    let desk = desk(text);
    let mut running = batches::start(&desk, "$titan batch b.toml");
    for replica in ["db 1", "db 2", "front"] {
        running.wait_for(&format!("{replica} is ready"));
    }
    running.signal(Signal::INT);
    let outcome = running.wait();
    assert_eq!(outcome.code, 130);
    assert!(
        outcome.stderr.contains("all services have stopped; restart them with: titan resume "),
        "{}",
        outcome.stderr
    );
    assert_eq!([desk.text("data-1"), desk.text("data-2")], ["1\nsaved\n", "2\nsaved\n"]);
    desk.wait_until_tidy();
    let mut again = batches::start(&desk, "$titan resume");
    again.wait_for("front is ready");
    desk.run(&format!("cancel {}", batches::id(&desk))).expect(0);
    again.wait();
    desk.wait_until_tidy();
}

#[test]
fn a_service_outlives_a_titan_that_is_killed_and_serves_the_next_one() {
    let needs =
        "[[job]]\nname = \"load\"\nshell = \"until test -e {here}/go; do sleep 0.02; done; echo {service.db}\"\n";
    let desk = desk(&format!("{DB}{needs}"));
    desk.write("up", "");
    let mut running = batches::start(&desk, "$titan batch b.toml");
    running.wait_for("db is ready");
    batches::kill(running);
    let mut next = batches::start(&desk, "$titan resume");
    next.wait_for("db is ready");
    desk.write("go", "");
    next.wait().expect(0);
    assert_eq!(pids(&desk).len(), 1, "it never ended");
}

#[test]
fn tasks_run_again_whose_work_was_lost_with_their_service() {
    let text = r#"
[[service]]
name = "db"
shell = "echo $PWD > {here}/place; exec sleep 1000"
workdir = "..."
stateful = true
[[job]]
name = "fill"
array = { n = [1, 2, 3] }
shell = "cd $(cat {here}/place); test {n} != 3 || test -e {here}/go || exec sleep 1000; echo {n} >> all"
after = ["db"]
[[job]]
name = "sum"
shell = "cat $(cat {here}/place)/all"
after = ["db", "fill"]
"#;
    let desk = desk(text);
    let mut running = batches::start(&desk, "$titan batch -j1 b.toml");
    let filled = || {
        let place = fs::read_to_string(desk.path("place")).unwrap_or_default();
        fs::read_to_string(Path::new(place.trim_end()).join("all")).unwrap_or_default()
    };
    titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "two tasks have filled it", || {
        filled() == "1\n2\n"
    });
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.write("go", "");
    assert_eq!(desk.run("resume -j1").expect(0).text(), "1\n2\n3\n");
}

#[test]
fn one_job_alone_has_the_services_that_it_needs() {
    let jobs = "[[job]]\nname = \"a\"\nshell = \"false\"\n[[job]]\nname = \"b\"\nshell = \"echo {service.db}\"\nafter = [\"a\"]\n";
    let desk = desk(&format!("{DB}{jobs}"));
    desk.write("up", "");
    assert!(desk.run("batch --only b b.toml").expect(0).text().starts_with("127.0.0.1:"));
}

#[test]
fn mistakes_are_told_with_their_place() {
    let text = r#"
[[service]]
name = "db"
command = ["x", "{port.http}", "{ports}"]
ports = { sql = 70000 }
ready = { port = "http" }
stop = "SIGTERMINATE"
image = "postgres"
[[service]]
name = "d-b"
shell = "a"
[[service]]
name = "d_b"
shell = "a"
[[job]]
name = "a"
shell = "echo {service.bd} {service.db.http}"
setup = "ping {service.db}"
after = [{ job = "db", each = true }]
inputs = [{ job = "db" }]
[[job]]
name = "b"
command = ["x", "{port.sql}"]
"#;
    let said = desk(text).run("batch --check b.toml").expect(2).stderr;
    for problem in [
        "unknown port 'http'",
        "a port must be a number from 1 to 65535",
        "the service has no port 'http'",
        "invalid value 'SIGTERMINATE' for stop: unsupported stop signal",
        "unknown key 'image' in [[service]]",
        "unknown service 'bd'",
        "'db' is a service, so 'each' and 'when' do not apply",
        "its outputs are downloaded when it stops, and it stops only after this job finishes",
        "'d-b' and 'd_b' would use the same environment variable names",
        "'{service.' is not available in setup",
        "only services have ports",
    ] {
        assert!(said.contains(problem), "no '{problem}' in:\n{said}");
    }
}

#[test]
fn a_changed_file_replaces_services_that_run_already() {
    let text = r#"
[[service]]
name = "web"
shell = "echo one; cat conf; exec sleep 1000"
inputs = ["conf"]
replicas = 2
ready = { shell = "true" }
"#;
    let desk = desk(text);
    desk.write("conf", "1\n");
    let id = desk.run("batch --detach b.toml").expect(0).text();
    let said = |wanted: &str| {
        titan_tests::testbed::wait_until(titan_tests::test_env::PATIENCE, "both replicas are replaced", || {
            let said = desk.run(&format!("logs {} web", id.trim())).expect(0).text();
            (1..=2).all(|replica| said.contains(&wanted.replace('R', &replica.to_string())))
        });
    };
    said("R | one\nR | 1\n");
    desk.write("b.toml", text.replace("echo one", "echo two"));
    let again = desk.run("batch --detach b.toml").expect(0);
    assert_eq!(again.text(), id, "no second batch begins");
    said("R | two\nR | 1\n");
    desk.write("conf", "2\n");
    desk.run("batch --detach b.toml").expect(0);
    said("R | two\nR | 2\n");
    desk.write("b.toml", text.replace("replicas = 2", "replicas = 3"));
    let refused = desk.run("batch --detach b.toml").expect(2).stderr;
    assert!(refused.contains("cannot change the replicas of 'web' while it is running"), "{refused}");
    assert!(refused.contains("titan cancel "), "{refused}");
    // A titan that goes on with the batch runs the services as they were last.
    let holder = desk.run("status").expect(0).text();
    assert!(holder.contains("web 1 ready on localhost"), "{holder}");
    desk.run(&format!("cancel {id}")).expect(0);
    desk.wait_until_tidy();
}

#[test]
fn a_host_whose_service_writes_all_the_time_counts_as_heard() {
    let desk = desk(
        "[[service]]\nname = \"ticker\"\nshell = \"while sleep 0.05; do echo; done\"\n\
         [[job]]\nname = \"long\"\nshell = \"sleep 5\"\nafter = [\"ticker\"]\n",
    );
    let done = desk.run("batch --heartbeat 300ms --unhealthy-after 3s b.toml").expect(0);
    assert!(!done.stderr.contains("heartbeat"), "{}", done.stderr);
}
