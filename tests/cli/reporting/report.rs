//! Tests of the HTML report and the Prometheus metrics file.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::test_env::batches::{blocking_map_script, kill_titan, spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT, parse_report_data};
use titan_tests::testbed::wait_until;

/// Records JavaScript errors and content security policy violations in `window.bad`.
const ERROR_RECORDER_SCRIPT: &str = "<script>window.bad = []; addEventListener('error', e => bad.push(e.message));
    addEventListener('securitypolicyviolation', e => bad.push(e.blockedURI));</script>";
/// Operates the report's controls, and writes its observations as a JSON object to `<pre id="seen">`. Each attempt is a
/// bar in the report's timeline. The object has these keys:
///
/// - `all`, `failed`, `nowhere`: the number of bars without a filter, filtered by failure, and filtered by a
///   nonexistent host.
/// - `told`: the description of the bar that the arrow key selects.
/// - `legend`: the text of the timeline's legend.
/// - `bad`: the errors that [`ERROR_RECORDER_SCRIPT`] recorded.
/// - `requests`: the number of external resources that the page requested.
/// - `injected`: the number of `<b>` elements, which can come only from unescaped task values or output.
const INTERACTION_SCRIPT: &str = "<script>
    const bars = () => document.querySelectorAll('#lanes .task').length;
    const choose = (id, value) => {
        document.getElementById(id).value = value;
        document.getElementById(id).dispatchEvent(new Event('input'));
        return bars();
    };
    const seen = { all: bars() };
    document.getElementById('lanes').dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowRight' }));
    seen.told = document.getElementById('told').textContent;
    seen.failed = choose('outcome', '1');
    choose('outcome', '');
    seen.nowhere = choose('host', 'no such host');
    choose('host', '');
    seen.legend = document.getElementById('legend').textContent;
    document.getElementById('in').click();
    Object.assign(seen, { bad, requests: performance.getEntriesByType('resource').length, injected: document.querySelectorAll('b').length });
    const note = document.createElement('pre');
    note.id = 'seen';
    note.textContent = JSON.stringify(seen);
    document.body.append(note);</script>";

/// Opens a report in Chromium without network access, and returns the observations of [`INTERACTION_SCRIPT`].
///
/// Returns `None` if the test is skipped because Chromium is not installed.
fn inspect_in_browser(env: &TestEnv, page: &str) -> Option<Value> {
    let _permit = titan_tests::browser::acquire_permit()?;
    let page = page.replacen("<style>", &format!("{ERROR_RECORDER_SCRIPT}<style>"), 1).replacen(
        "</body>",
        &format!("{INTERACTION_SCRIPT}</body>"),
        1,
    );
    let page_path = env.write("browsed.html", page);
    let profile_dir = env.path("profile");
    let mut browser = Command::new("unshare");
    browser.args(["--net", "--map-root-user", "chromium", "--headless=new", "--no-sandbox", "--disable-gpu"]);
    browser.args(["--disable-dev-shm-usage", "--virtual-time-budget=2000", "--dump-dom"]);
    browser.arg(format!("--user-data-dir={}", profile_dir.display())).arg(format!("file://{}", page_path.display()));
    let dom = TestProcess::spawn(&mut browser).wait().assert_exit_code(0).stdout_text();
    let results_element = dom.split_once("<pre id=\"seen\">").and_then(|(_, rest)| rest.split_once("</pre>"));
    let (results_json, _) = results_element.unwrap_or_else(|| panic!("the interaction script failed:\n{dom}"));
    Some(serde_json::from_str(results_json).expect("the interaction script writes valid JSON"))
}

/// Counts the attempts in the timeline of the latest batch's report, keyed by outcome code. The code is an index into
/// the `outcomes` array of the report's script, `page.js`.
fn count_attempts_by_outcome(env: &TestEnv) -> BTreeMap<u64, usize> {
    /// Index of the outcome code in the array that describes one attempt.
    const OUTCOME_FIELD: usize = 3;
    let mut counts = BTreeMap::new();
    for bar in
        parse_report_data(&env.run_titan("report -o -").assert_exit_code(0).stdout_text())["bars"].as_array().unwrap()
    {
        *counts.entry(bar[OUTCOME_FIELD].as_u64().unwrap()).or_default() += 1;
    }
    counts
}

#[test]
fn report_shows_results_and_escapes_task_output() {
    let env = TestEnv::new();
    // Each task prints its value. The third task fails, and its value is HTML that the report must escape.
    let script = "$titan map -j2 --report r.html -s 'echo \"no {}\" >&2; test {#} != 3' ::: 1 '\"it'\\''s\"' '</script><b>bold</b>' 4";
    env.run_sh(script).assert_exit_code(1);
    let page = fs::read_to_string(env.path("r.html")).unwrap();
    assert!(page.contains("1 task FAILED on localhost: exit 1"), "{page}");
    assert!(page.contains("<pre>no &lt;/script&gt;&lt;b&gt;bold&lt;/b&gt;</pre>"), "{page}");
    assert!(!page.contains("<b>"), "{page}");
    // The report can also be generated after the batch has finished.
    assert!(env.run_titan("report -o -").assert_exit_code(0).stdout_text().contains("1 task FAILED on localhost"));
    let Some(observations) = inspect_in_browser(&env, &page) else { return };
    let count = |key: &str| observations[key].as_u64().unwrap();
    assert_eq!([count("all"), count("failed"), count("nowhere")], [4, 1, 0], "{observations}");
    assert_eq!((&observations["bad"], count("requests"), count("injected")), (&json!([]), 0, 0), "{observations}");
    assert!(observations["told"].as_str().unwrap().starts_with("task "), "{observations}");
    assert_eq!(observations["legend"], "FAILED", "{observations}");
}

#[test]
fn timeline_includes_lost_and_stopped_attempts() {
    // Outcome codes, as in `count_attempts_by_outcome`.
    let [completed, lost, stopped] = [0, 4, 5];
    let env = TestEnv::new();
    // Task 1 completes, and task 2 blocks until the file `go` exists.
    let mut titan = spawn_titan(&env, &blocking_map_script(&env, "-v", 1, "::: 1 2"));
    titan.wait_for_stderr("task 2 started on ");
    wait_until(WAIT_TIMEOUT, "task 1 has completed", || env.path("1.txt").exists());
    // The first attempt of task 2 is lost with its agent, and Ctrl-C stops the second.
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    wait_until(WAIT_TIMEOUT, "task 2 has restarted", || task_start_counts(&env).get("2") == Some(&2));
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    assert_eq!(count_attempts_by_outcome(&env), [(completed, 1), (lost, 1), (stopped, 1)].into());
    assert!(env.run_titan("report -o -").stdout_text().contains("was wasted on lost or stopped attempts"));
    // A killed titan does not log its running attempts. The report must find the third attempt in the batch's status
    // file, and count it as stopped.
    let titan = spawn_titan(&env, "$titan resume");
    wait_until(WAIT_TIMEOUT, "the status file has task 2 as running", || {
        let status = env.run_titan("status").stdout_text();
        status.contains(" healthy ") && status.contains("; running task 2 (")
    });
    kill_titan(titan);
    assert_eq!(count_attempts_by_outcome(&env), [(completed, 1), (lost, 1), (stopped, 2)].into());
    // The agent kept running the last attempt, so the resumed batch adopts and completes it.
    env.write("go", "");
    env.run_titan("resume").assert_exit_code(0);
    assert_eq!(count_attempts_by_outcome(&env), [(completed, 2), (lost, 1), (stopped, 1)].into());
    assert_eq!(task_start_counts(&env)["2"], 3);
}

#[test]
fn metrics_count_bytes_sent_and_received_per_host() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    // Use pseudorandom data so that compression does not shrink the transfer.
    let random_bytes: Vec<u8> = (0..300_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    env.write("in", random_bytes);
    let script = "$titan map --cluster c.toml --metrics t.prom -i {} -s 'head -c 200000 {}' ::: in | wc -c";
    assert_eq!(env.run_sh(script).assert_exit_code(0).stdout_text().trim(), "200000");
    // Titan also sends the agent's executable, which compression shrinks to no less than a fifth of its size.
    let min_agent_upload_bytes = fs::metadata(titan_tests::program::agent_path()).unwrap().len() / 5;
    let metrics = env.read_text("t.prom");
    let host_bytes = |direction: &str| {
        let line = metrics.lines().find(|line| line.starts_with(&format!("titan_host_{direction}_bytes_total{{")));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).unwrap_or_else(|| panic!("{metrics}"))
    };
    assert!(
        host_bytes("sent") > min_agent_upload_bytes + 300_000 && (200_000..300_000).contains(&host_bytes("received")),
        "{metrics}"
    );
    let page = env.run_titan("report -o -").assert_exit_code(0).stdout_text();
    assert!(page.contains("<td data-head=\"uploaded\">") && !page.contains("unknown"), "{page}");
}

#[test]
fn detached_batch_records_why_tasks_waited() {
    let env = TestEnv::new();
    let host_table = |name: &str| format!("[[host]]\nname = \"{name}\"\ncommand = [\"sh\"]\nslots = 1\n");
    env.write_cluster(["a", "b", "c"].map(host_table).concat());
    let gate_path = env.path("go");
    let first_job =
        format!("[[job]]\nname = \"first\"\nshell = \"until test -e {}; do sleep 0.1; done\"\n", gate_path.display());
    env.write("away.toml", first_job + "[[job]]\nname = \"second\"\nafter = [\"first\"]\nshell = \"true\"\n");
    env.run_titan("batch --detach --cluster c.toml away.toml").assert_exit_code(0);
    // Each element of `waits` is a pair of a time and the reasons why tasks were waiting at that time.
    let report_waits =
        || parse_report_data(&env.run_titan("report -o -").assert_exit_code(0).stdout_text())["waits"].clone();
    let has_dependency_wait =
        |waits: &Value| waits.as_array().unwrap().iter().any(|wait| wait[1] == json!(["second is waiting for first"]));
    wait_until(WAIT_TIMEOUT, "the report shows the wait while detached", || has_dependency_wait(&report_waits()));
    // The wait must still be in the report after the batch has finished and been downloaded.
    env.write("go", "");
    env.run_titan("attach").assert_exit_code(0);
    let waits = report_waits();
    assert!(has_dependency_wait(&waits), "{waits}");
    assert_eq!(waits.as_array().unwrap().last().unwrap()[1], json!([]), "no task should still be waiting");
    env.wait_for_cleanup();
}

#[test]
fn symlink_and_fifo_destinations_are_not_replaced() {
    let env = TestEnv::new();
    let script = "touch t.prom; ln -s t.prom link; mkfifo pipe; cat pipe >piped & \
                  $titan map --report pipe --metrics link true ::: 1 && wait && test -L link && test -p pipe";
    env.run_sh(script).assert_exit_code(0);
    assert!(fs::read_to_string(env.path("piped")).unwrap().contains("1 of 1 tasks COMPLETED"));
    assert!(fs::read_to_string(env.path("t.prom")).unwrap().contains("titan_tasks"));
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn report_of_100k_tasks_is_small() {
    let env = TestEnv::new();
    env.run_titan("run noop --tasks 100000 -q").assert_exit_code(0);
    env.run_titan("report").assert_exit_code(0).assert_stderr_contains("titan-");
    let report_entry = fs::read_dir(env.path("."))
        .unwrap()
        .flatten()
        .find(|entry| entry.path().extension().is_some_and(|extension| extension == "html"));
    let page = fs::read_to_string(report_entry.expect("the report is written under a default name").path()).unwrap();
    assert!(page.contains("100000 of 100000 tasks COMPLETED") && page.len() < 300_000, "{} bytes", page.len());
}

#[test]
fn metrics_are_written_during_and_after_batch() {
    let env = TestEnv::new();
    // The task waits for the metrics file, and copies it while the batch is still running.
    let script = "$titan map -j1 --metrics t.prom -s ': {}; until grep -q running t.prom; do sleep 0.05; done; cp t.prom seen.prom' ::: 1";
    env.run_sh(script).assert_exit_code(0);
    let [running_metrics, final_metrics] =
        ["seen.prom", "t.prom"].map(|file| fs::read_to_string(env.path(file)).unwrap());
    assert!(
        running_metrics.contains("titan_host_up{") && !running_metrics.contains("titan_batch_exit_code"),
        "{running_metrics}"
    );
    // The last metric is the batch's exit code.
    assert!(
        final_metrics.contains("state=\"completed\"} 1\n") && final_metrics.lines().last().unwrap().ends_with("} 0"),
        "{final_metrics}"
    );
}

#[test]
fn unwritable_destination_is_rejected_before_tasks_start() {
    let env = TestEnv::new();
    env.run_sh("mkfifo pipe").assert_exit_code(0);
    for (options, message) in [
        ("--metrics /no/such/folder/t.prom", "/no/such/folder"),
        ("--report /no/such/folder/r.html", "/no/such/folder"),
        ("--metrics pipe", "--metrics pipe: cannot use a pipe"),
    ] {
        env.run_sh(&format!("$titan map {options} touch ::: ran")).assert_exit_code(4).assert_stderr_contains(message);
    }
    // `titan resume` checks the destination too.
    env.run_sh("$titan map false ::: 1").assert_exit_code(1);
    env.run_titan("resume --retry-failed --metrics pipe")
        .assert_exit_code(4)
        .assert_stderr_contains("cannot use a pipe");
    assert_eq!(env.work_files(), ["pipe"]);
}
