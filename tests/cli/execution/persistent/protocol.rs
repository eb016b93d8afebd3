//! What a worker reads, what it must write back, and which task its output belongs to.

use std::collections::BTreeSet;

use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::TestEnv;

use super::{env_with_host, map, map_command, words, worker};

#[test]
fn one_process_runs_all_tasks_and_reports_each_status() {
    let env = TestEnv::new();
    let output =
        map(&env, "-j1 --json", &worker("n=0", "n=$((n + 1)); echo $n; (exit $v)"), "::: 0 7 0").assert_exit_code(1);
    let tasks = output.json_lines();
    let results: Vec<_> =
        tasks[..3].iter().map(|task| (task["stdout"].as_str().unwrap(), task["exit"].as_i64().unwrap())).collect();
    assert_eq!(results, [("1\n", 0), ("2\n", 7), ("3\n", 0)]);
    env.wait_for_cleanup();
}

#[test]
fn output_of_ten_thousand_tasks_reaches_the_right_task() {
    const TASK_COUNT: usize = 10_000;
    const LONG_OUTPUT_LINES: usize = 20_000;
    let _permit = BudgetPermit::acquire(2);
    let env = env_with_host(4);
    // Every 1,000th task writes more to each pipe than the pipe holds.
    let task = format!(
        "case $v in *000) yes $v | head -n {LONG_OUTPUT_LINES}; yes $v | head -n {LONG_OUTPUT_LINES} >&2;; \
         *) echo $v; echo $v >&2;; esac"
    );
    let output = map(&env, "--cluster c.toml --tag", &worker("", &task), &format!("::: $(seq {TASK_COUNT})"))
        .assert_exit_code(0);
    let line_count = |number: usize| if number.is_multiple_of(1_000) { LONG_OUTPUT_LINES } else { 1 };
    let expected: Vec<String> =
        (1..=TASK_COUNT).map(|number| format!("{number}\t{number}\n").repeat(line_count(number))).collect();
    assert!(output.stdout_text() == expected.concat(), "stdout differs");
    let task_stderr: String = output.stderr.split_inclusive('\n').filter(|line| line.contains('\t')).collect();
    assert!(task_stderr == expected.concat(), "stderr differs");
}

#[test]
fn values_arrive_unchanged_and_separated_by_tabs() {
    let env = TestEnv::new();
    let script = worker("", r#"printf '%s\n' "$v""#);
    let long_value = "x".repeat(100_000);
    let values = [b"a\\nb \"c\" $(d) {}\n \ttab\n\n\xff\n", long_value.as_bytes(), b"\n"].concat();
    env.write("values", &values);
    assert_eq!(map(&env, "", &script, "-a values").assert_exit_code(0).stdout, values);
    assert_eq!(map(&env, "", &script, "::: 'a b' ::: '' ::: 1 2").stdout_text(), "a b\t\t1\na b\t\t2\n");
    assert_eq!(map(&env, "-n2", &script, "::: a b c").stdout_text(), "a\tb\nc\n");
    assert_eq!(map(&env, "--xargs", &script, "::: a b c").stdout_text(), "a\tb\tc\n");
}

#[test]
fn value_that_does_not_fit_on_a_line_fails_only_its_task() {
    let env = TestEnv::new();
    env.write("rows.csv", "\"a\nb\",1\n\"a\tb\",2\nc,3\n");
    let output = map(&env, "--csv", &worker("", "echo $v"), "-a rows.csv").assert_exit_code(1);
    output.assert_stderr_contains("a value contains a newline").assert_stderr_contains("a value contains a tab");
    output.assert_stderr_contains("hint: encode such values");
    assert_eq!(output.stdout_text(), "c 3\n");
}

#[test]
fn worker_has_no_variables_of_a_single_task() {
    let env = env_with_host(1);
    let script = worker("", "echo $TITAN_HOST $TITAN_JOB_ID $TITAN_WORKER $TITAN_TASK_ID $TITAN_ATTEMPT $TITAN_SLOT");
    assert_eq!(words(&map(&env, "--cluster c.toml", &script, "::: a b")), "alpha map 1 alpha map 1");
}

#[test]
fn bash_worker_does_not_read_bashrc() {
    let env = TestEnv::new();
    std::fs::write(env.home().join(".bashrc"), "echo bashrc").unwrap();
    let command = map_command(&env, "--interpreter bash", &worker("", "echo $v"), "::: a");
    assert_eq!(env.run_sh(&format!("unset SHLVL; {command}")).stdout_text(), "a\n");
}

#[test]
fn options_that_conflict_with_a_worker_are_refused() {
    let env = TestEnv::new();
    env.write("file", "a\n");
    for (args, message) in [
        ("cat {} ::: a", "cannot have placeholders"),
        ("-s 'echo {#}' ::: a", "cannot have placeholders"),
        ("cat {%} ::: a", "cannot have placeholders"),
        ("--stdin file cat ::: a", "reads its tasks from stdin"),
        ("--pipe cat < file", "reads its tasks from stdin"),
        ("--pipepart -a file cat", "reads its tasks from stdin"),
        ("::: a", "no command specified"),
    ] {
        env.run_sh(&format!("$titan map --persistent {args}")).assert_exit_code(2).assert_stderr_contains(message);
    }
    for (keys, message) in [
        ("shell = 'echo {n}'", "cannot have placeholders"),
        ("shell = 'cat'\nstdin = 'file'", "reads its tasks from stdin"),
        (
            "shell = 'cat'\nenv = { A = '{service.db}' }\n[[service]]\nname = 'db'\nshell = 'cat'\nports = ['sql']",
            "cannot use the slot number or a service",
        ),
        ("kernel = 'mandelbrot'\noutputs = ['{n}.png']", "a kernel cannot be"),
    ] {
        env.write("b.toml", format!("[[job]]\nname = 'a'\npersistent = true\narray = {{ n = [1] }}\n{keys}"));
        env.run_titan("batch b.toml")
            .assert_exit_code(2)
            .assert_stderr_contains(message)
            .assert_stderr_contains("b.toml:3");
    }
}

#[test]
fn violation_of_the_protocol_fails_the_task_and_replaces_the_worker() {
    for (mistake, message) in [
        ("exit 0", "exited without reporting the task's status"),
        ("exit 3", "exit 3"),
        ("kill -9 $$", "killed by signal 9"),
        ("echo done >&0", r#"the worker wrote "done\n"#),
    ] {
        let env = TestEnv::new();
        let script = worker("", &format!("test $v = b && {mistake}; test $v = b || echo $v$TITAN_WORKER"));
        let output = map(&env, "-j1", &script, "::: a b c").assert_exit_code(1);
        assert_eq!(words(output.assert_stderr_contains(message)), "a1 c2");
        env.wait_for_cleanup();
    }
}

#[test]
fn status_before_the_task_was_read_is_not_accepted() {
    for options in ["", "--workdir ..."] {
        map(&TestEnv::new(), options, "echo 0 >&0; sleep 600", "::: a")
            .assert_exit_code(1)
            .assert_stderr_contains("before it had read the task");
    }
}

#[test]
fn worker_may_exit_after_any_task_without_failing_the_next() {
    let env = TestEnv::new();
    let script = "for _ in 1 2; do read -r v; echo $v $TITAN_WORKER; echo 0 >&0; done; exit 1";
    let output = map(&env, "-j1 --workdir ...", script, "::: $(seq 20)").assert_exit_code(0);
    let expected: Vec<String> = (1..=20_u32).map(|value| format!("{value} {}", value.div_ceil(2))).collect();
    assert_eq!(words(&output), expected.join(" "));
}

#[test]
fn worker_that_omits_the_status_gets_a_warning() {
    let env = TestEnv::new();
    let mut titan = titan_tests::test_env::batches::spawn_titan(&env, "$titan map --persistent cat ::: a");
    titan.wait_for_stderr("reading stdin again without having reported its task's status");
    titan.send_signal(titan_tests::testbed::Signal::INT);
    titan.wait();
    env.wait_for_cleanup();
}

#[test]
fn output_after_the_last_task_fails_the_batch() {
    let env = env_with_host(1);
    let script = format!("{}; echo late", worker("", "true"));
    map(&env, "--cluster c.toml", &script, "::: a").assert_exit_code(1).assert_stderr_contains("that output is lost");
}

#[test]
fn each_task_gets_its_own_cpu_time() {
    let env = TestEnv::new();
    let script = worker("", "i=0; while [ $i -lt $v ]; do i=$((i + 1)); done");
    map(&env, "-j1", &script, "::: 200000 0").assert_exit_code(0);
    let tasks = env.run_titan("tasks --json").json_lines();
    let cpu_times: Vec<f64> = tasks.iter().map(|task| task["cpu_seconds"].as_f64().unwrap()).collect();
    assert!(cpu_times[0] > 0.0 && cpu_times[1] < cpu_times[0], "{tasks:?}");
}

#[test]
fn batch_file_passes_rows_and_reuses_only_unchanged_ones() {
    let env = TestEnv::new();
    let script = worker("", r#"set -- $v; echo $1 >> "$LOG"; echo $2 > $1.out"#);
    let log = env.path("log");
    let run = |words: &str| {
        env.write(
            "b.toml",
            format!(
                "[[job]]\nname = 'a'\npersistent = true\nshell = '''{script}'''\nenv = {{ LOG = '{}' }}\n\
                 array = {{ n = [1, 2], word = {words} }}\nlink = true\noutputs = ['{{n}}.out']",
                log.display()
            ),
        );
        env.run_titan("batch -j1 --reuse b.toml").assert_exit_code(0);
    };
    run("['a', 'b']");
    run("['a', 'c']");
    assert_eq!(["log", "1.out", "2.out"].map(|name| env.read_text(name)), ["1\n2\n2\n", "a\n", "c\n"]);
}

#[test]
fn tasks_share_a_worker_only_if_their_variables_are_equal() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        format!(
            "[[job]]\nname = 'a'\npersistent = true\nshell = '''{}'''\nenv = {{ MODEL = '{{model}}' }}\n\
             array = {{ model = ['x', 'y'], n = [1, 2] }}",
            worker("", "echo $v $MODEL $TITAN_WORKER >> log")
        ),
    );
    env.run_titan("batch -j1 b.toml").assert_exit_code(0);
    env.run_titan("batch --check b.toml").assert_exit_code(0).assert_stderr_excludes("set -e");
    let log = env.read_text("log");
    assert_eq!(log.lines().collect::<BTreeSet<_>>(), ["x 1 x 1", "x 2 x 1", "y 1 y 2", "y 2 y 2"].into());
}

#[test]
fn suggested_command_reproduces_a_failure() {
    let env = TestEnv::new();
    let output = map(&env, "", &worker("", r#"echo "$v"; (exit 3)"#), "::: 'a b' ::: -c").assert_exit_code(1);
    let command = output.stderr.lines().find_map(|line| line.split_once("reproduce with: ")).unwrap().1;
    let output = env.run_hint(command).assert_exit_code(1);
    assert_eq!(output.assert_stderr_contains("exit 3").stdout_text(), "a b\t-c\n");
}

#[test]
fn failure_after_the_last_task_gets_a_warning() {
    let script = format!("{}; exit 3", worker("", "true"));
    map(&TestEnv::new(), "", &script, "::: a").assert_exit_code(0).assert_stderr_contains("failed after its last task");
}
