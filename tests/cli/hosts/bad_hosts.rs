//! Tests that a broken, unreachable or shared host does not fail the tasks that could run elsewhere or later.

use rustix::process::Signal;
use titan_prerequisites::{require_programs, require_unshare};
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, blocking_task_script, private_tmp_script, wait_for_started_tasks, wait_for_status,
    wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

#[test]
fn broken_host_is_avoided_and_its_tasks_are_retried_elsewhere() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    let script = format!(
        "test $HOST_NAME != beta || {{ echo missing library >&2; exit 1; }}; {}",
        blocking_task_script(&env, 0)
    );
    let mut titan = spawn_titan(&env, &format!("$titan map --cluster c.toml -s '{script}' ::: $(seq 40)"));
    titan.wait_for_stderr("avoiding this host");
    env.unblock_tasks();
    titan.wait().assert_exit_code(1).assert_stderr_count(1, "avoiding this host");
    // One slot plus five tasks may fail, and a few probes.
    assert!(task_start_counts(&env).len() >= 30, "{:?}", task_start_counts(&env));
    env.run_titan("resume --retry-failed").assert_exit_code(0);
    assert_eq!(task_start_counts(&env).into_values().collect::<Vec<_>>(), [1; 40]);
}

#[test]
fn each_host_task_reports_that_its_host_is_unreachable() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = 'up'\ncommand = ['sh']\n[[host]]\nname = 'off'\ncommand = ['false']\n");
    env.run_titan("map --cluster c.toml --each-host true").assert_exit_code(1);
    let failed_tasks = env.run_titan("tasks --state failed").stdout_text();
    assert!(failed_tasks.contains("host off is unreachable"), "{failed_tasks}");
}

#[test]
fn task_that_may_fit_an_unreachable_host_stays_resumable() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = 'up'\ncommand = ['sh']\n[[host]]\nname = 'off'\ncommand = ['false']\n");
    env.run_titan("map --cluster c.toml --cpus 999 echo ::: 1")
        .assert_exit_code(3)
        .assert_stderr_contains("among the reachable hosts, no host meets the task's requirements (999 cores)");
}

#[test]
fn tasks_wait_while_their_service_is_silent() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
    let dir = env.path("").display().to_string();
    env.write(
        "batch.toml",
        format!(
            "[[service]]\nname = 'db'\nwhere = 'name=alpha'\nready = {{ shell = 'test -s {dir}/agent' }}
             shell = 'echo $PPID > {dir}/agent; exec sleep 600'
             [[job]]\nname = 'use'\nwhere = 'name=beta'\nafter = ['db']\narray = {{ n = {{ range = [1, 20] }} }}\nretries = 2
             shell = 'echo {{n}} >> {dir}/begun; {}; test ! -e {dir}/down'",
            env.blocking_script()
        ),
    );
    let mut titan = spawn_titan(&env, "$titan batch --cluster c.toml --unhealthy-after 2s batch.toml");
    wait_for_started_tasks(&env, 1);
    let agent_pid = env.read_text("agent").trim().parse().unwrap();
    send_signal(agent_pid, Signal::STOP);
    env.write("down", "");
    wait_until(WAIT_TIMEOUT, "the service is reported as down", || {
        env.run_titan("status").stdout_text().contains("no heartbeat from the replica")
    });
    env.unblock_tasks();
    titan.wait_for_stderr("(attempt 1 of 3)");
    wait_for_status(&env, "the job waits", |status| {
        status["waits"].to_string().contains("use is waiting for db, which is down")
    });
    assert_eq!(task_start_counts(&env).into_values().collect::<Vec<_>>(), [1]);
    std::fs::remove_file(env.path("down")).unwrap();
    send_signal(agent_pid, Signal::CONT);
    titan.wait().assert_exit_code(0);
}

#[test]
fn directories_of_a_live_agent_are_locked_against_cleaners() {
    if !(require_programs(&["flock"]) && require_unshare(&["--mount", "--map-root-user"], "true")) {
        return;
    }
    let env = TestEnv::new();
    // The host has a private /tmp, because the agents of other tests lock the shared socket directory too.
    let login = env.write("login", format!("{}; exec sh", private_tmp_script(&env)));
    env.write_cluster(format!(
        "[[host]]\nname = 'alpha'\ncommand = ['unshare', '--mount', '--map-root-user', 'sh', '{}']\n",
        login.display()
    ));
    // Like systemd-tmpfiles, the task tries to lock a directory and its parents. Only a conflict counts as a lock.
    let probe = env.write(
        "probe.sh",
        "for dir in $PWD /tmp/titan-meet-$(id -u) $HOME; do
             until test $dir = /; do
                 flock --nonblock --conflict-exit-code 75 $dir true
                 case $? in 0) dir=$(dirname $dir);; 75) echo locked; continue 2;; *) exit 1;; esac
             done
             echo free
         done",
    );
    let output = env.run_titan(&format!("map --cluster c.toml --no-stage-check -n0 sh {} ::: 1", probe.display()));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "locked\nlocked\nfree\n");
}

#[test]
fn clean_spares_a_cache_that_another_host_is_using() {
    let isolation = ["--map-root-user", "--pid", "--fork", "--mount-proc"];
    if !require_unshare(&isolation, "true") {
        return;
    }
    let env = TestEnv::new();
    // The idle host shares only the home directory: it sees neither the busy host's processes nor its other caches.
    let private_tmp = private_tmp_script(&env);
    let login = env.write(
        "login",
        format!("{private_tmp}; for dir in /var/tmp /dev/shm; do mount -t tmpfs none $dir; done; exec sh"),
    );
    env.write_cluster(format!(
        "[[host]]\nname = 'busy'\ncommand = ['sh']\n[[host]]\nname = 'idle'\ncommand = ['unshare', '{}', 'sh', '{}']\n",
        isolation.join("', '"),
        login.display()
    ));
    let script = blocking_task_script(&env, 0);
    let titan = spawn_titan(&env, &format!("$titan map --cluster c.toml -S busy -i login -s '{script}' ::: 1"));
    wait_for_task_counts(&env, 0, 1);
    let list_cache = || env.run_sh("find ~/.cache/titan -type f | sort").stdout_text();
    let cached_files = list_cache();
    assert!(!cached_files.is_empty());
    let clean_idle_host = || env.run_titan("clean --cluster c.toml --hosts idle");
    let report = clean_idle_host().assert_exit_code(1).stdout_text();
    assert!(report.contains("idle: cache not removed: a batch is running on this host"), "{report}");
    assert_eq!(list_cache(), cached_files);
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    // Only the batch has protected the cache: the same command now removes it.
    env.wait_for_cleanup();
    clean_idle_host().assert_exit_code(0);
    assert_eq!(list_cache(), "");
}
