//! Tests of the Python executor on hosts that have no route out of the testbed.

use std::path::PathBuf;
use std::process::Command;

use titan_prerequisites::require;
use titan_tests::program::titan_path;
use titan_tests::python_package::{activation_script, checkout_dir};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::start_cluster;

fn sh_command(cluster: &TestCluster, script: &str) -> Command {
    let mut shell = cluster.testbed.command("sh");
    shell.args(["-ec", script]).current_dir(cluster.testbed.client().work_dir());
    shell
}

/// Returns a command that runs a program on the client, with the interpreter that the hosts have too.
pub(super) fn python_command(cluster: &TestCluster, program: &str) -> Option<Command> {
    cluster.write("main.py", program);
    Some(sh_command(cluster, &format!("{}; exec /usr/bin/python3 main.py", activation_script()?)))
}

#[test]
fn large_argument_crosses_the_link_once_per_host() {
    const ARGUMENT_BYTES: u64 = 8_000_000;
    let Some(cluster) = start_cluster(2) else { return };
    let program = |argument_bytes: u64| {
        format!(
            r#"
import os, socket, time
from titan_batch import Executor

def read(data, index):
    time.sleep(0.05)
    return socket.gethostname(), data[index]

data = os.urandom({argument_bytes})
with Executor("alpha,beta", venv=False, slots=2) as executor:
    hosts = set()
    while len(hosts) < 2:
        futures = [executor.submit(read, data, index) for index in range(20)]
        assert bytes(future.result()[1] for future in futures) == data[:20]
        hosts.update(future.result()[0] for future in futures)
"#
        )
    };
    let sent_bytes = |argument_bytes| {
        let before = cluster.testbed.client().traffic().sent_bytes;
        ProcessOutput::from(python_command(&cluster, &program(argument_bytes))?.output().unwrap()).assert_exit_code(0);
        Some(cluster.testbed.client().traffic().sent_bytes - before)
    };
    // The first run uploads the agent.
    let Some(_) = sent_bytes(20) else { return };
    let copies = sent_bytes(ARGUMENT_BYTES).unwrap() / ARGUMENT_BYTES;
    assert_eq!(copies, 2);
    cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
}

/// Powers off a host while it runs a call. Returns the output of the program, which checks all results.
fn lose_host(executor_options: &str) -> Option<ProcessOutput> {
    let cluster = start_cluster(2)?;
    cluster.write(
        "cluster.toml",
        "[scheduler]\nmin_workers = 2\nheartbeat = '1s'\nunhealthy_after = '3s'\n\
        [[host]]\nssh = 'alpha'\n[[host]]\nssh = 'beta'\n",
    );
    let program = format!(
        r#"
import socket, subprocess
from titan_batch import Executor

def square(number):
    if socket.gethostname() == "alpha":
        subprocess.run(["sleep", "600"])
    return number**2

with Executor(venv=False, slots=1, {executor_options}) as executor:
    assert list(executor.map(square, range(20))) == [number**2 for number in range(20)]
"#
    );
    let python = TestProcess::spawn(&mut python_command(&cluster, &program)?);
    let alpha = cluster.testbed.host("alpha");
    wait_until(WAIT_TIMEOUT, "a call runs on alpha", || {
        alpha.processes().iter().any(|process| process.command_line() == "sleep 600")
    });
    alpha.power_off();
    Some(python.wait().assert_exit_code(0))
}

#[test]
fn calls_of_a_lost_host_wait_for_the_lease() {
    let Some(output) = lose_host("lease=6") else { return };
    output.assert_stderr_contains("may still be running and must not run twice; waiting up to");
}

#[test]
fn idempotent_calls_of_a_lost_host_move_before_the_lease_expires() {
    let Some(output) = lose_host("idempotent=True") else { return };
    output.assert_stderr_excludes("must not run twice");
}

#[test]
#[ignore = "the stage executor of .ci/full runs it"]
fn scikit_learn_dask_and_notebook_match_serial_runs() {
    let tools = std::env::var_os("TITAN_TEST_EXECUTOR_TOOLS").map(PathBuf::from).filter(|dir| dir.is_dir());
    if !require(tools.is_some(), "scikit-learn, Dask and nbclient (.ci/full executor)") {
        return;
    }
    let Some(cluster) = start_cluster(2) else { return };
    let tools = tools.unwrap();
    let tools = tools.display();
    cluster.write("uv.toml", &format!("no-index = true\nfind-links = ['{tools}/wheels']\npython-downloads = 'never'"));
    let script = format!(
        "PATH='{tools}/venv/bin:{}':$PATH; titan init alpha beta
        titan map --each-host -s '! python3 -c \"import sklearn\"'
        cp '{}/tests/python/test_libraries.py' .; python test_libraries.py",
        titan_path().parent().unwrap().display(),
        checkout_dir().display(),
    );
    ProcessOutput::from(sh_command(&cluster, &script).output().unwrap()).assert_exit_code(0);
}
