//! Tests of services on the local machine: discovery, health checks, restarts and graceful shutdown.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT, batches};
use titan_tests::testbed::wait_until;

/// A service that records its PID in the file `pids`, prints its address, and then idles.
///
/// Tests create the file `up` to make the service ready, and the file `dead` to make it exit with an error.
/// [`env_with_batch_file`] replaces `{here}` with the working directory.
const DB_SERVICE: &str = r#"
[[service]]
name = "db"
shell = "echo $$ >> {here}/pids; echo {address} {port.sql} $TITAN_ADDRESS $TITAN_PORT_SQL; while ! test -e {here}/dead; do sleep 0.02; done; rm {here}/dead; echo no disk >&2; exit 3"
ports = ["sql"]
ready = { shell = "test -e {here}/up" }
"#;

/// Creates a test environment with the batch file `b.toml`, replacing `{here}` with the working directory.
fn env_with_batch_file(batch_file: &str) -> TestEnv {
    let env = TestEnv::new();
    env.write("b.toml", batch_file.replace("{here}", env.path("").to_str().unwrap().trim_end_matches('/')));
    env
}

fn service_pids(env: &TestEnv) -> Vec<String> {
    fs::read_to_string(env.path("pids")).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn wait_for_service_starts(env: &TestEnv, count: usize) {
    wait_until(WAIT_TIMEOUT, "the service has started", || service_pids(env).len() == count);
}

fn is_process_alive(pid: &str) -> bool {
    Path::new("/proc").join(pid).exists()
}

#[test]
fn job_waits_for_service_and_receives_its_address() {
    let job = r#"
[[job]]
name = "load"
shell = "echo {service.db} {service.db.sql} $TITAN_SERVICE_DB $TITAN_SERVICE_DB_SQL $URL; cat $TITAN_SERVICE_DB_FILE"
env = { URL = "postgres://{service.db}/x" }
"#;
    let env = env_with_batch_file(&format!("{DB_SERVICE}{job}"));
    let mut titan = batches::spawn_titan(&env, "$titan batch b.toml");
    wait_for_service_starts(&env, 1);
    assert_eq!(batches::read_stdout(&env), "", "the job must wait until the service is ready");
    env.write("up", "");
    titan.wait_for_stderr("db is ready on localhost: 127.0.0.1:");
    titan.wait().assert_exit_code(0);
    let job_stdout = batches::read_stdout(&env);
    let service_log =
        env.run_titan(&format!("logs {} db", batches::latest_batch_id(&env))).assert_exit_code(0).stdout_text();
    let [address, port, address_from_env, port_from_env]: [&str; 4] =
        service_log.split_whitespace().collect::<Vec<_>>().try_into().unwrap();
    assert_eq!((address, port), (address_from_env, port_from_env));
    let endpoint = format!("{address}:{port}");
    assert_eq!(
        job_stdout,
        format!("{endpoint} {endpoint} {endpoint} {endpoint} postgres://{endpoint}/x\n{endpoint}\n")
    );
    assert!(!is_process_alive(&service_pids(&env)[0]));
    env.wait_for_cleanup();
}

#[test]
fn exited_service_restarts_while_dependent_tasks_wait() {
    let job = "[[job]]\nname = \"load\"\nshell = \"echo {n} >> {here}/ran; until test -e {here}/go{n}; do sleep 0.02; done\"\n\
                 array = { n = [1, 2] }\ncpus = 1\nafter = [\"db\"]\n";
    let env = env_with_batch_file(&format!("{DB_SERVICE}stateful = false\n{job}"));
    env.write("up", "");
    let mut titan = batches::spawn_titan(&env, "$titan batch -j1 b.toml");
    titan.wait_for_stderr("db is ready");
    let started_tasks = || fs::read_to_string(env.path("ran")).unwrap_or_default();
    wait_until(WAIT_TIMEOUT, "task 1 has started", || started_tasks() == "1\n");
    // Make the service exit while task 1 runs. Without the file `up`, its replacement does not become ready.
    fs::remove_file(env.path("up")).unwrap();
    env.write("dead", "");
    titan.wait_for_stderr("task db on localhost: exit 3: 127.0.0.1");
    assert!(titan.stderr().contains(" / no disk (attempt 1 of 6"), "{}", titan.stderr());
    // Let task 1 finish. Its slot is then free, but task 2 must wait for the service.
    env.write("go1", "");
    wait_for_service_starts(&env, 2);
    wait_until(WAIT_TIMEOUT, "the status shows the restart", || {
        let status = env.run_titan("status").assert_exit_code(0).stdout_text();
        status.contains("  db starting on localhost (1 restart); last failure: exit 3: 127.0.0.1")
            && status.contains("load is waiting for db, which is down")
    });
    assert_eq!(started_tasks(), "1\n", "no task may start while the service is down");
    env.write("up", "");
    env.write("go2", "");
    titan.wait().assert_exit_code(0);
    assert_eq!(started_tasks(), "1\n2\n");
}

#[test]
fn permanent_service_failure_fails_dependent_tasks() {
    let batch_file = "[[service]]\nname = \"db\"\nshell = \"echo no disk; exit 3\"\nrestart = { max = 1, wait = 0 }\nready = { shell = \"false\" }\n\
                [[job]]\nname = \"load\"\nshell = \"echo {service.db}\"\narray = { n = [1, 2] }\n";
    let env = env_with_batch_file(batch_file);
    let output = env.run_titan("batch b.toml").assert_exit_code(1);
    assert!(output.stderr.contains("service db failed permanently: exit 3: no disk"), "{}", output.stderr);
    let json_lines = env.run_titan("batch --json b.toml").assert_exit_code(1).json_lines();
    // The failed tasks are the service's replica and the job's two tasks.
    assert_eq!(json_lines[0]["tasks"]["failed"], 3);
}

#[test]
fn failed_readiness_or_liveness_check_stops_service() {
    // Nothing listens on the service's port, so the readiness check times out.
    let never_ready_service = "[[service]]\nname = \"db\"\nshell = \"exec sleep 100\"\nports = [\"sql\"]\nrestart = 0\nready = { timeout = \"200ms\" }\n";
    let output =
        env_with_batch_file(&format!("{never_ready_service}[[job]]\nname = \"a\"\nshell = \":\"\nafter = [\"db\"]\n"))
            .run_titan("batch b.toml")
            .assert_exit_code(1);
    assert!(
        output.stderr.contains("readiness check did not pass within 0.2 s: cannot connect to 127.0.0.1:"),
        "{}",
        output.stderr
    );
    // The job creates the file `ill`, which makes the liveness check fail.
    let unhealthy_service = "[[service]]\nname = \"db\"\nshell = \"exec sleep 100\"\nrestart = 0\nliveness = { shell = \"test ! -e {here}/ill\", interval = \"20ms\", failure_threshold = 2 }\n";
    let env = env_with_batch_file(&format!(
        "{unhealthy_service}[[job]]\nname = \"a\"\nshell = \"touch {{here}}/ill; sleep 100\"\nafter = [\"db\"]\n"
    ));
    let mut titan = TestProcess::spawn(&mut batches::exec_command(&env, "$titan batch b.toml"));
    titan.wait_for_stderr("liveness check failed: the check command failed (exit status: 1)");
}

#[test]
fn service_only_batch_runs_until_stopped_then_downloads_kept_files() {
    let batch_file = r#"
[[service]]
name = "db"
shell = "echo {replica} > data-{replica}; trap 'echo saved >> data-{replica}; exit' INT; touch up; while :; do sleep 0.02; done"
replicas = 2
ready = { shell = "test -e up" }
stop = "INT"
outputs = ["data-{replica}"]
[[service]]
name = "front"
shell = "exec sleep 1000"
after = ["db"]
"#;
    let env = env_with_batch_file(batch_file);
    let mut titan = batches::spawn_titan(&env, "$titan batch b.toml");
    for replica in ["db:1", "db:2", "front"] {
        titan.wait_for_stderr(&format!("{replica} is ready"));
    }
    titan.send_signal(Signal::INT);
    let output = titan.wait();
    assert_eq!(output.exit_code, 130);
    assert!(output.stderr.contains("all services have stopped; restart them with: titan resume "), "{}", output.stderr);
    // The replicas appended "saved" when they received their stop signal, before their files were downloaded.
    assert_eq!([env.read_text("data-1"), env.read_text("data-2")], ["1\nsaved\n", "2\nsaved\n"]);
    env.wait_for_cleanup();
    let mut resumed_titan = batches::spawn_titan(&env, "$titan resume");
    resumed_titan.wait_for_stderr("front is ready");
    env.run_titan(&format!("cancel {}", batches::latest_batch_id(&env))).assert_exit_code(0);
    resumed_titan.wait();
    env.wait_for_cleanup();
}

#[test]
fn service_survives_kill_and_resume() {
    let job = "[[job]]\nname = \"load\"\nshell = \"until test -e {here}/go; do sleep 0.02; done; echo {service.db}\"\n";
    let env = env_with_batch_file(&format!("{DB_SERVICE}{job}"));
    env.write("up", "");
    let mut titan = batches::spawn_titan(&env, "$titan batch b.toml");
    titan.wait_for_stderr("db is ready");
    batches::kill_titan(titan);
    let mut resumed_titan = batches::spawn_titan(&env, "$titan resume");
    resumed_titan.wait_for_stderr("db is ready");
    env.write("go", "");
    resumed_titan.wait().assert_exit_code(0);
    assert_eq!(service_pids(&env).len(), 1, "the service must not restart");
}

#[test]
fn tasks_rerun_when_stateful_service_loses_state() {
    // The service's state is the file `all` in its temporary directory, whose path it writes to the file `place`. Each
    // `fill` task appends to that state, but task 3 first blocks until it is interrupted.
    let batch_file = r#"
[[service]]
name = "db"
shell = "echo $PWD > {here}/place; exec sleep 1000"
workdir = "..."
stateful = true
ready = { shell = "test -s {here}/place" }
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
    let env = env_with_batch_file(batch_file);
    let mut titan = batches::spawn_titan(&env, "$titan batch -j1 b.toml");
    let service_data = || {
        let service_dir = fs::read_to_string(env.path("place")).unwrap_or_default();
        fs::read_to_string(Path::new(service_dir.trim_end()).join("all")).unwrap_or_default()
    };
    wait_until(WAIT_TIMEOUT, "two tasks have written their data", || service_data() == "1\n2\n");
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.write("go", "");
    fs::remove_file(env.path("place")).unwrap();
    // The restarted service has a new, empty directory, so the completed tasks 1 and 2 must run again.
    assert_eq!(env.run_titan("resume -j1").assert_exit_code(0).stdout_text(), "1\n2\n3\n");
}

#[test]
fn only_option_starts_services_of_selected_job() {
    let jobs = "[[job]]\nname = \"a\"\nshell = \"false\"\n[[job]]\nname = \"b\"\nshell = \"echo {service.db}\"\nafter = [\"a\"]\n";
    let env = env_with_batch_file(&format!("{DB_SERVICE}{jobs}"));
    env.write("up", "");
    // `--only b` skips the failing job `a`, but must start the service that `b` uses.
    assert!(env.run_titan("batch --only b b.toml").assert_exit_code(0).stdout_text().starts_with("127.0.0.1:"));
}

#[test]
fn check_reports_all_service_configuration_errors() {
    let batch_file = r#"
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
    let stderr = env_with_batch_file(batch_file).run_titan("batch --check b.toml").assert_exit_code(2).stderr;
    for message in [
        "unknown port 'http'",
        "a port must be a number from 1 to 65535",
        "the service has no port 'http'",
        "invalid value 'SIGTERMINATE' for stop: unsupported stop signal",
        "unknown key 'image' in [[service]]",
        "unknown service 'bd'",
        "'db' is a service, so 'by', 'each' and 'when' do not apply",
        "its outputs are downloaded when it stops, and it stops only after this job finishes",
        "'d-b' and 'd_b' would use the same environment variable names",
        "'{service.' is not available in setup",
        "only services have ports",
    ] {
        assert!(stderr.contains(message), "no '{message}' in:\n{stderr}");
    }
}

#[test]
fn changed_batch_file_updates_running_services() {
    let batch_file = r#"
[[service]]
name = "web"
shell = "echo one; cat conf; exec sleep 1000"
inputs = ["conf"]
replicas = 2
ready = { shell = "true" }
"#;
    let env = env_with_batch_file(batch_file);
    env.write("conf", "1\n");
    let batch_id = env.run_titan("batch --detach b.toml").assert_exit_code(0).stdout_text();
    // In the template, `R` stands for the replica's ID.
    let wait_for_replica_logs = |template: &str| {
        wait_until(WAIT_TIMEOUT, "both replicas are replaced", || {
            let logs = env.run_titan(&format!("logs {} web", batch_id.trim())).assert_exit_code(0).stdout_text();
            (1..=2).all(|replica| logs.contains(&template.replace('R', &format!("web:{replica}"))))
        });
    };
    wait_for_replica_logs("R | one\nR | 1\n");
    // A change to either the command or an input file replaces the replicas.
    env.write("b.toml", batch_file.replace("echo one", "echo two"));
    let update_output = env.run_titan("batch --detach b.toml").assert_exit_code(0);
    assert_eq!(update_output.stdout_text(), batch_id, "an update must not start a new batch");
    wait_for_replica_logs("R | two\nR | 1\n");
    env.write("conf", "2\n");
    env.run_titan("batch --detach b.toml").assert_exit_code(0);
    wait_for_replica_logs("R | two\nR | 2\n");
    // The number of replicas cannot be changed.
    env.write("b.toml", batch_file.replace("replicas = 2", "replicas = 3"));
    let stderr = env.run_titan("batch --detach b.toml").assert_exit_code(2).stderr;
    assert!(stderr.contains("cannot change the replicas of 'web' while it is running"), "{stderr}");
    assert!(stderr.contains("titan cancel "), "{stderr}");
    // The rejected update leaves the services running.
    let status = env.run_titan("status").assert_exit_code(0).stdout_text();
    assert!(status.contains("web 1 ready on localhost"), "{status}");
    env.run_titan(&format!("cancel {batch_id}")).assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn log_of_detached_service_outlives_cancel_and_download() {
    let env = env_with_batch_file(
        r#"
[[service]]
name = "web"
shell = "trap 'echo stopped; exit' TERM; echo started; while :; do sleep 0.05; done"
ready = { shell = "true" }
"#,
    );
    write_shell_cluster(&env, &["alpha"], 1);
    env.run_titan("batch --detach --cluster c.toml b.toml").assert_exit_code(0);
    let read_log = || env.run_titan("logs b web").assert_exit_code(0).stdout_text();
    wait_until(WAIT_TIMEOUT, "the service has started", || read_log() == "started\n");
    env.run_titan("cancel b").assert_exit_code(0);
    let remote_log = read_log();
    assert!(remote_log.starts_with("started\n") && remote_log.ends_with("stopped\n"), "{remote_log}");
    env.run_titan("attach b");
    env.wait_for_cleanup();
    assert_eq!(read_log(), remote_log);
}

#[test]
fn continuous_service_output_does_not_cause_heartbeat_timeout() {
    let env = env_with_batch_file(
        "[[service]]\nname = \"ticker\"\nshell = \"while sleep 0.05; do echo; done\"\n\
         [[job]]\nname = \"long\"\nshell = \"sleep 5\"\nafter = [\"ticker\"]\n",
    );
    let output = env.run_titan("batch --heartbeat 300ms --unhealthy-after 3s b.toml").assert_exit_code(0);
    assert!(!output.stderr.contains("heartbeat"), "{}", output.stderr);
}
