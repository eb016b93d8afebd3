//! Tests for finding out what failed: `titan tasks`, the output that `titan logs` shows, and the CSV tables.

use titan_tests::test_env::batches::{exec_command, latest_batch_id, spawn_titan, task_start_counts};
use titan_tests::test_env::shell_hosts::{wait_for_status, write_shell_cluster};
use titan_tests::test_env::terminal::{PseudoTerminal, TERMINAL_SIZE};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

/// Returns the ids that `titan tasks` lists, separated by spaces.
#[track_caller]
fn listed_ids(env: &TestEnv, options: &str) -> String {
    let table = env.run_titan(&format!("tasks {options}")).assert_exit_code(0).stdout_text();
    table.lines().skip(1).map(|row| row.split(' ').next().unwrap()).collect::<Vec<_>>().join(" ")
}

/// Returns the cells of a table's columns whose names start with `values`. Fails unless the table is rectangular.
fn value_cells(table: &[u8]) -> Vec<Vec<String>> {
    let mut reader = csv::Reader::from_reader(table);
    let header = reader.headers().unwrap().clone();
    let to_values = |row: csv::StringRecord| {
        header.iter().zip(&row).filter(|(name, _)| name.starts_with("values")).map(|(_, cell)| cell.into()).collect()
    };
    reader.records().map(|row| to_values(row.unwrap())).collect()
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn one_failed_input_among_many_is_found_and_rerun_in_two_commands() {
    let env = TestEnv::new();
    env.write("inputs", (1..=10_000).map(|number| format!("in{number}\n")).collect::<String>());
    env.run_sh("$titan map -q test {} != in7321 -o -e fixed :::: inputs").assert_exit_code(1);

    let table = env.run_titan("tasks --state failed").assert_exit_code(0).stdout_text();
    let [_, row] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    assert!(row.starts_with("7321  FAILED") && row.ends_with("in7321  exit 1"), "{row}");

    env.write("fixed", "");
    env.run_titan("resume --retry-failed").assert_exit_code(0);
    let all_ids: Vec<String> = (1..=10_000).map(|number| number.to_string()).collect();
    assert!(listed_ids(&env, "--state completed") == all_ids.join(" "));
}

#[test]
fn reasons_name_tasks_by_their_ids_and_long_ids_are_aligned() {
    let env = TestEnv::new();
    let long_name = "a".repeat(64);
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = '{long_name}'\nshell = 'exit {{x}}'\narray = {{ x = [1] }}\n\
             [[job]]\nname = 'b'\nshell = 'true'\nafter = ['{long_name}']\n"
        ),
    );
    env.run_titan("batch b.toml").assert_exit_code(1);

    let table = env.run_titan("tasks").assert_exit_code(0).stdout_text();
    let [header, failed, cancelled] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    assert!(failed.starts_with(&format!("{long_name}:1 ")), "{table}");
    assert!(cancelled.ends_with(&format!("task {long_name}:1 FAILED")), "{table}");
    assert_eq!([failed.find("FAILED"), cancelled.find("CANCELLED")], [header.find("STATE"); 2], "{table}");
}

#[test]
fn tasks_are_filtered_and_sorted() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["beta", "alpha"], /* slots */ 1);
    let jobs = [("a", "beta", "true", 0), ("b", "alpha", "false", 2), ("c", "beta", "test {x} = 1", 1)];
    let tables = jobs.map(|(name, host, script, retries)| {
        format!(
            "[[job]]\nname = '{name}'\nwhere = 'name={host}'\nshell = ': {{x}}; {script}'\nretries = {retries}\n\
             array = {{ x = [1, 2] }}\n"
        )
    });
    env.write("b.toml", tables.concat());
    env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(1);

    for (options, expected_ids) in [
        ("", "a:1 a:2 b:1 b:2 c:1 c:2"),
        ("--state FAILED", "b:1 b:2 c:2"),
        ("--host alpha", "b:1 b:2"),
        ("--job a,c --state completed", "a:1 a:2 c:1"),
        ("--sort state", "b:1 b:2 c:2 a:1 a:2 c:1"),
        ("--sort host", "b:1 b:2 a:1 a:2 c:1 c:2"),
        ("--sort attempts --host beta", "c:2 a:1 a:2 c:1"),
    ] {
        assert_eq!(listed_ids(&env, options), expected_ids, "{options}");
    }
    for (order, key) in [("duration", "seconds"), ("memory", "max_rss")] {
        let tasks = env.run_titan(&format!("tasks --json --sort {order}")).json_lines();
        assert!(tasks.len() == 6 && tasks.is_sorted_by_key(|task| -task[key].as_f64().unwrap()), "{tasks:?}");
    }
    env.run_titan("logs c").assert_exit_code(0).assert_stderr_contains("showing task c:2, the first failed one of 2");
    env.run_titan("tasks --host alpah").assert_exit_code(2).assert_stderr_contains("did you mean 'alpha'?");
    env.run_titan("tasks --job d").assert_exit_code(2).assert_stderr_contains("job 'd' not found");
}

#[test]
fn job_name_is_not_taken_for_prefix_of_batch_id() {
    let env = TestEnv::new();
    env.run_titan("map echo ::: earlier").assert_exit_code(0);
    let earlier_id = latest_batch_id(&env);
    let job = &earlier_id[..2];
    env.write("jobs.toml", format!("[[job]]\nname = '{job}'\nshell = 'echo later'\n"));
    env.run_titan("batch jobs.toml").assert_exit_code(0);

    assert_eq!(env.run_titan(&format!("logs {job}")).assert_exit_code(0).stdout_text(), "later\n");
    assert_eq!(env.run_titan(&format!("logs {earlier_id} 1")).assert_exit_code(0).stdout_text(), "earlier\n");
}

#[test]
fn cancelling_job_without_batch_does_not_cancel_batch_with_that_prefix() {
    let env = TestEnv::new();
    // Whatever the batch's ID is, its first letter is the name of a job.
    let job_table = |name| format!("[[job]]\nname = '{name}'\nshell = '''{}'''\n", env.blocking_script());
    env.write("jobs.toml", ('a'..='z').map(job_table).collect::<String>());
    let batch = spawn_titan(&env, "$titan batch --local 1 jobs.toml");
    wait_for_status(&env, "a task runs", |status| status["tasks"]["running"].as_u64() > Some(0));
    let id = latest_batch_id(&env);
    let job = &id[..1];

    env.run_titan(&format!("cancel {job}"))
        .assert_exit_code(2)
        .assert_stderr_contains(&format!("name the batch first: titan cancel {id} {job}"));
    env.unblock_tasks();
    batch.wait().assert_exit_code(0);
}

#[test]
fn table_fits_terminal_and_escapes_values() {
    let env = TestEnv::new();
    let long_value = "v".repeat(300);
    env.run_sh(&format!("$titan map false ::: {long_value} \"$(printf 'a\\033[2J\\nb')\"")).assert_exit_code(1);
    assert!(env.run_titan("tasks").stdout_text().contains(&long_value), "a pipe gets whole values");

    let terminal = PseudoTerminal::open();
    TestProcess::spawn_with_stdout(&mut env.titan_command("tasks"), terminal.slave_stdio()).wait().assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "the table is shown", || terminal.raw_output().matches("exit 1").count() == 2);
    let table = terminal.raw_output();
    assert!(table.lines().count() == 3 && !table.contains('\x1b'), "{table}");
    assert!(table.lines().all(|line| line.chars().count() <= TERMINAL_SIZE.0.into()), "{table}");
}

#[test]
fn logs_show_whole_output_or_mark_gap() {
    let env = TestEnv::new();
    let script = "echo start; head -c {} /dev/zero | tr '\\0' x; echo; echo end; echo cause >&2; exit 1";
    env.write("task.sh", script.replace("{}", "$1"));
    env.run_sh("$titan map -q sh task.sh ::: 3000000 20000000 >/dev/null").assert_exit_code(1);

    let whole = env.run_titan("logs 1").assert_exit_code(0);
    assert!(whole.stdout_text() == format!("start\n{}\nend\n", "x".repeat(3_000_000)));
    let shortened = env.run_titan("logs 2").assert_exit_code(0);
    shortened.assert_stderr_contains("cause");
    let text = shortened.stdout_text();
    let ["start", head, marker, tail, "end"] = text.lines().collect::<Vec<_>>()[..] else { panic!("no single gap") };
    assert_eq!(marker, format!("[titan: {} bytes omitted]", 20_000_000 - head.len() - tail.len()));
}

#[test]
fn retries_keep_output_of_earlier_attempts() {
    let env = TestEnv::new();
    let block = env.blocking_script();
    env.write("task.sh", format!("test $1 = block && {{ {block}; exit; }}; echo $1 >>begun; wc -l <begun; exit 1"));
    let map = spawn_titan(&env, "$titan map -j2 sh task.sh ::: fail block");
    let wait_for_failure = |start_count| {
        wait_for_status(&env, "the task has failed", |status| {
            task_start_counts(&env).get("fail") == Some(&start_count) && status["tasks"]["failed"] == 1
        })
    };
    wait_for_failure(1);
    env.run_titan(&format!("retry {} 1", latest_batch_id(&env))).assert_exit_code(0);
    wait_for_failure(2);
    env.unblock_tasks();
    map.wait().assert_exit_code(1);
    env.run_titan("resume --retry-failed").assert_exit_code(1);

    assert_eq!(env.run_titan("logs 1").stdout_text(), "3\n");
    let all_attempts = env.run_titan("logs 1 --all-attempts");
    assert_eq!(all_attempts.assert_stderr_count(3, "output of attempt").stdout_text(), "1\n2\n3\n");
}

#[test]
fn retry_failed_picks_latest_batch_with_something_to_retry() {
    let env = TestEnv::new();
    env.run_titan("map test -e ::: fixed").assert_exit_code(1);
    let failed_batch = latest_batch_id(&env);
    env.run_titan("map touch ::: fixed").assert_exit_code(0);
    env.run_titan("resume --retry-failed").assert_exit_code(0).assert_stderr_contains("map test -e ::: fixed");
    assert_eq!(listed_ids(&env, &format!("{failed_batch} --state completed")), "1");
}

#[test]
fn csv_is_rectangular_and_neutralizes_only_formulas() {
    let env = TestEnv::new();
    env.run_sh("$titan map --results out true ::: =1+1 -2.5 ::: --lr=0.1").assert_exit_code(0);
    let neutralized = [["'=1+1", "--lr=0.1"], ["-2.5", "--lr=0.1"]];
    assert_eq!(value_cells(&env.run_titan("export").stdout), neutralized);
    let mut results = value_cells(&env.read("out/results.csv"));
    results.sort();
    assert_eq!(results, neutralized);
    assert_eq!(value_cells(&env.run_titan("export --raw").stdout)[0], ["=1+1", "--lr=0.1"]);
    assert_eq!(env.run_titan("export --json").json_lines()[0]["values"][0], "=1+1");

    // The last task has fewer values than the others.
    env.run_titan("map -n2 --results groups true ::: a b c").assert_exit_code(0);
    assert_eq!(value_cells(&env.run_titan("export").stdout), [["a", "b"], ["c", ""]]);
    assert_eq!(value_cells(&env.read("groups/results.csv")).len(), 2);
}

#[test]
fn task_of_each_host_is_selected_by_host_and_has_results() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
    env.run_titan("map --cluster c.toml --each-host --results out printenv HOST_NAME").assert_exit_code(0);
    assert_eq!(env.run_titan("logs beta").assert_exit_code(0).stdout_text(), "beta\n");
    assert_eq!([env.read_text("out/1/stdout"), env.read_text("out/2/stdout")], ["alpha\n", "beta\n"]);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn long_lists_have_every_task_in_order() {
    const TASK_COUNT: usize = 20_000;
    let env = TestEnv::new();
    env.run_titan(&format!("run noop -q --tasks {TASK_COUNT}")).assert_exit_code(0);
    for script in [
        "$titan tasks | awk 'NR > 1 { print $1 }'",
        "$titan tasks --json | cut -d'\"' -f10",
        "$titan export | awk -F, 'NR > 1 { print $NF }'",
    ] {
        let ids = env.run_sh(script).assert_exit_code(0).stdout_text();
        assert!(ids.lines().eq((1..=TASK_COUNT).map(|id| id.to_string())), "{script}");
    }
}

#[test]
fn logs_reports_that_task_printed_nothing() {
    let env = TestEnv::new();
    env.run_titan("map test 1 = ::: 1 2").assert_exit_code(1);
    for task in ["1", "2"] {
        env.run_titan(&format!("logs {task}")).assert_exit_code(0).assert_stderr_contains("printed nothing");
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn total_is_known_before_all_values_are_read() {
    for sources in [":::: many", "::: a :::: many"] {
        let env = TestEnv::new();
        env.write("many", (1..=25_000).map(|value| format!("{value}\n")).collect::<String>());
        let script = format!("test {{#}} -le 5 || {{ {}; }}", env.blocking_script());
        let mut map = TestProcess::spawn(&mut exec_command(&env, &format!("$titan map -j1 -s '{script}' {sources}")));
        let mut text = String::new();
        wait_until(WAIT_TIMEOUT, "the status has the total", || {
            text = env.run_titan("status").stdout_text();
            text.contains("5 of 25000 done, 1 running")
        });
        assert!(text.contains(" left"), "no ETA in: {text}");
        let assert_totals = || {
            assert!(env.run_titan("status").stdout_text().contains("5 of 25000 done"));
            assert!(env.run_titan("batches").stdout_text().contains(" 5/25000 "));
            assert!(env.run_titan("report -o -").stdout_text().contains("5 of 25000 tasks COMPLETED"));
            let [status, list] =
                ["status --json", "batches --json"].map(|args| env.run_titan(args).single_json_object());
            assert_eq!([&status["tasks"]["final_total"], &list["batches"][0]["tasks"]["final_total"]], [25_000; 2]);
            env.run_titan("logs 24000").assert_exit_code(2).assert_stderr_contains("have not been read yet");
        };
        assert_totals();
        map.send_signal(Signal::INT);
        map.wait();
        assert_totals();
        env.run_titan("cancel map").assert_exit_code(0).assert_stderr_contains("5 of 25000 tasks COMPLETED");
        assert_totals();
    }
}

#[test]
fn status_separates_tasks_that_resume_runs_from_other_cancelled_ones() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'sim'\nshell = 'false'\n[[job]]\nname = 'plot'\nafter = ['sim']\nshell = 'true'\n\
             [[job]]\nname = 'long'\nshell = '''{}'''\n",
            env.blocking_script()
        ),
    );
    let mut batch = TestProcess::spawn(&mut env.titan_command("batch -j2 b.toml"));
    wait_for_status(&env, "the dependent task is cancelled", |status| status["tasks"]["cancelled"] == 1);
    batch.send_signal(Signal::INT);
    batch.wait();
    let text = env.run_titan("status").stdout_text();
    assert!(text.contains("1 failed, 1 cancelled, 1 cancelled until resumed"), "{text}");
}

#[test]
fn status_names_invalid_input_that_stopped_batch() {
    let env = TestEnv::new();
    env.write("values", "a\nb\0c\n");
    env.run_titan("map echo :::: values").assert_exit_code(2).assert_stderr_contains("line 2");
    let status = env.run_titan("status").stdout_text();
    assert!(status.contains("INTERRUPTED") && status.contains("cannot create more tasks"), "{status}");
    assert!(status.contains("line 2"), "{status}");

    env.write("values", "a\nb\n");
    env.run_titan("resume").assert_exit_code(0);
    assert_eq!(env.run_titan("status --json").single_json_object()["waits"], serde_json::json!([]));
}
