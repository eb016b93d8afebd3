//! Tests jobs with `temporary = true`.

use rustix::process::Signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::{ALL_MODES, DETACHED, predictions, printed, project, run, sh, sorted_lines, try_run, with_host};

const MAKE: &str =
    "name = 'make' | inputs = ['in'] | shell = 'echo make; cp in tmp/t' | outputs = ['tmp/t'] | temporary = true";

/// Returns a project in which `use` copies the temporary file `tmp/t` to `out`, once the script `~/hook` succeeds.
fn pair() -> TestEnv {
    let env = project(
        "",
        &[
            MAKE,
            "name = 'use' | inputs = [{ job = 'make' }] | shell = 'sh HOOK && echo use && cp tmp/t out' | outputs = ['out'] | retries = 0",
        ],
    );
    // The indirection keeps the hook out of the task's signature.
    let call = env.write("call", format!(". {}", env.home().join("hook").display()));
    env.write("b.toml", env.read_text("b.toml").replace("HOOK", call.to_str().unwrap()));
    env.write("in", "1\n");
    set_hook(&env, "true");
    with_host(env)
}

fn set_hook(env: &TestEnv, script: &str) {
    std::fs::write(env.home().join("hook"), script).unwrap();
}

#[test]
fn every_kind_of_consumer_gets_the_files_and_none_remains() {
    for mode in ALL_MODES {
        for keys in [
            "inputs = [{ job = 'make' }] | shell = 'cat tmp/t > out'",
            "after = ['make'] | inputs = ['tmp/t'] | shell = 'cat tmp/t > out'",
            "after = ['make'] | stdin = 'tmp/t' | shell = 'cat > out'",
            "after = ['make'] | sync = true | shell = 'cat tmp/t > out'",
            "array = { n = { lines = 'tmp/t', from = 'make' } } | shell = 'echo {n} > out'",
            "array = { f = { glob = 'tmp/*', from = 'make' } } | inputs = ['{f}'] | shell = 'cat {f} > out'",
        ] {
            let env = with_host(project("", &[MAKE, &format!("name = 'use' | outputs = ['out'] | {keys}")]));
            let run_and_read = |input: &str| {
                env.write("in", input);
                let output = run(&env, &format!("{mode} --reuse"));
                output.assert_stderr_excludes("warning");
                assert!(!env.path("tmp/t").exists(), "{mode} {keys}");
                output.stdout_text() + &env.read_text("out")
            };
            assert_eq!(["1\n", "1\n", "2\n"].map(run_and_read), ["make\n1\n", "1\n", "make\n2\n"], "{mode} {keys}");
        }
    }
}

#[test]
fn consumer_gets_the_matches_of_a_glob_through_their_directory() {
    let make = "name = 'make' | inputs = ['in'] | shell = 'cp in tmp/t' | outputs = ['tmp/*'] | temporary = true";
    for mode in ALL_MODES {
        for key in ["inputs", "shared_inputs"] {
            let consumer = format!("name = 'use' | after = ['make'] | {key} = ['tmp'] | shell = 'cat tmp/t'");
            let env = with_host(project("", &[make, &consumer]));
            for input in ["1", "2"] {
                env.write("in", input);
                assert_eq!(printed(&env, &format!("{mode} --reuse")), input, "{mode} {key}");
                assert!(!env.path("tmp/t").exists(), "{mode} {key}");
            }
        }
    }
}

#[test]
fn producer_runs_again_only_for_a_consumer_that_runs() {
    for mode in ALL_MODES {
        let env = pair();
        run(&env, mode);
        assert_eq!(predictions(&env, mode), ["make: reused", "use: reused"]);
        // An old file of the same name does not pass for the output.
        sh(&env, "rm out; mkdir -p tmp; echo old > tmp/t");
        assert_eq!(predictions(&env, mode)[0], "make: will run: 'use' needs its temporary outputs");
        assert_eq!(printed(&env, &format!("{mode} --reuse")), "make,use");
        assert_eq!(env.read_text("out"), "1\n");
    }
}

#[test]
fn files_are_kept_until_every_consumer_in_the_file_has_completed() {
    for mode in ALL_MODES {
        let env = pair();
        assert_eq!(printed(&env, &format!("{mode} --until make")), "make");
        assert_eq!(env.read_text("tmp/t"), "1\n");
        assert_eq!(printed(&env, &format!("{mode} --reuse")), "use");
        assert!(!env.path("tmp/t").exists(), "{mode}");

        set_hook(&env, "false");
        try_run(&env, mode).assert_exit_code(1);
        assert_eq!(env.read_text("tmp/t"), "1\n", "{mode}");
        set_hook(&env, "true");
        assert_eq!(sorted_lines(&sh(&env, "$titan resume --retry-failed")), "use", "{mode}");
        assert!(!env.path("tmp/t").exists(), "{mode}");
    }
}

#[test]
fn files_are_kept_for_a_failed_task_that_does_not_declare_them() {
    for keys in ["after = ['use'] | shell = 'cat tmp/t go'", "after = ['make'] | shell = 'sh read.sh'"] {
        let consumer = "name = 'use' | inputs = [{ job = 'make' }] | shell = 'true'";
        let env = project("", &[MAKE, consumer, &format!("name = 'other' | retries = 0 | {keys}")]);
        env.write("in", "1\n");
        env.write("read.sh", "cat tmp/t go");
        try_run(&env, "").assert_exit_code(1);
        assert_eq!(env.read_text("tmp/t"), "1\n", "{keys}");
        env.write("go", "");
        assert_eq!(sorted_lines(&sh(&env, "$titan resume --retry-failed")), "1", "{keys}");
        assert!(!env.path("tmp/t").exists(), "{keys}");
    }
}

#[test]
fn consumer_may_spell_the_path_differently() {
    for mode in ALL_MODES {
        for (output, input) in [("./tmp/./t", "tmp/t"), ("tmp//./t", "./tmp/./[[:lower:]]")] {
            let make = format!("name = 'make' | shell = 'echo 1 > t' | outputs = ['{output}'] | temporary = true");
            let consumer =
                format!("name = 'use' | after = ['make'] | inputs = ['{input}'] | shell = 'cat $(find * -type f)'");
            let env = with_host(project("", &[&make, &consumer]));
            assert_eq!(printed(&env, &format!("{mode} --reuse")), "1", "{mode} {input}");
            assert_eq!(predictions(&env, mode), ["make: reused", "use: reused"], "{mode} {input}");
        }
    }
}

#[test]
fn interrupted_batch_keeps_the_files_for_its_resume() {
    let env = pair();
    set_hook(&env, &format!("touch {}; sleep 600", env.path("begun").display()));
    let mut titan = TestProcess::spawn(&mut env.titan_command("batch b.toml"));
    wait_until(WAIT_TIMEOUT, "the consumer runs", || env.path("begun").exists());
    titan.send_signal(Signal::TERM);
    titan.wait();
    set_hook(&env, "true");
    assert_eq!(sorted_lines(&sh(&env, "$titan resume")), "use");
    assert!(!env.path("tmp/t").exists());
}

#[test]
fn only_unchanged_files_of_the_task_are_removed() {
    let env = pair();
    env.write("tmp/mine", "");
    run(&env, "");
    assert!(env.path("tmp/mine").exists() && !env.path("tmp/t").exists());
    set_hook(&env, &format!("echo edited > {}", env.path("tmp/t").display()));
    run(&env, "");
    assert_eq!(env.read_text("tmp/t"), "edited\n");
}

#[test]
fn detached_batch_leaves_a_local_file_of_the_same_name_alone() {
    let env = pair();
    env.write("tmp/t", "old\n");
    run(&env, DETACHED);
    assert_eq!(["tmp/t", "out"].map(|path| env.read_text(path)), ["old\n", "1\n"]);
}

#[test]
fn only_a_consumer_without_the_files_suggests_until() {
    let env = pair();
    run(&env, "");
    for script in ["true", "mkdir -p tmp; echo old > tmp/t"] {
        sh(&env, script);
        try_run(&env, "--only use").assert_exit_code(2).assert_stderr_contains("--until use");
    }
}

#[test]
fn only_refuses_every_task_that_would_miss_a_file() {
    let make =
        "name = 'make' | array = { n = [1, 2] } | shell = 'echo {n} > m/{n}' | outputs = ['m/{n}'] | temporary = true";
    let gather = "name = 'gather' | after = ['make'] | inputs = ['m/*'] | shell = 'cat m/*'";
    let named = "name = 'named' | after = ['gather'] | shell = 'cat m/2'";
    let script = "name = 'script' | after = ['make'] | shell = 'sh s.sh'";
    let notify = "name = 'notify' | after = ['gather'] | shell = 'echo done'";
    let env = project("", &[make, gather, named, script, notify]);
    env.write("s.sh", "cat m/1");
    run(&env, "");
    for options in ["--only make:1 --only gather", "--only named", "--only script"] {
        try_run(&env, options).assert_exit_code(2).assert_stderr_contains("needs the temporary outputs of 'make'");
    }
    assert_eq!(["--only notify", "--only make --only gather"].map(|options| printed(&env, options)), ["done", "1,2"]);
}

#[test]
fn task_that_declares_no_files_gets_those_of_the_tasks_that_it_waits_for() {
    let make =
        "name = 'make' | array = { n = [1, 2] } | shell = 'echo {n} > m/{n}' | outputs = ['m/{n}'] | temporary = true";
    let gather = "name = 'gather' | inputs = [{ job = 'make' }] | shell = 'cp m/1 all' | outputs = ['all']";
    let count = "name = 'count' | after = ['make'] | shell = 'sh s.sh' | reuse = true";
    let notify = "name = 'notify' | after = ['gather'] | shell = 'echo done' | reuse = false";
    let env = project("", &[make, gather, count, notify]);
    env.write("s.sh", "cat m/* | wc -l");
    assert_eq!(printed(&env, ""), "2,done");
    assert_eq!(predictions(&env, "")[..2], ["make:1: reused", "make:2: reused"]);
    env.write("s.sh", "cat m/* | wc -c");
    assert_eq!(printed(&env, "--reuse"), "4,done");
    assert!(!env.path("m/1").exists());
}

#[test]
fn fan_out_that_declares_no_files_gets_the_files_that_it_names() {
    let list = "name = 'list' | inputs = [{ job = 'make' }, 'rows'] | shell = 'cp rows l' | outputs = ['l']";
    let more = "name = 'more' | inputs = [{ job = 'list' }, 'extra'] | shell = 'cat l extra > m' | outputs = ['m']";
    let show = "name = 'show' | array = { f = { lines = 'm', from = 'more' } } | shell = 'grep -c . {f}'";
    let env = project("", &[MAKE, list, more, show]);
    sh(&env, "seq 3 > in; echo rows > rows; touch extra");
    run(&env, "");
    env.write("extra", "tmp/t\n");
    assert_eq!(printed(&env, "--reuse"), "1,3,make");
}

#[test]
fn plan_of_a_chain_names_the_change_at_its_end() {
    let copy =
        "name = 'copy' | inputs = [{ job = 'make' }] | shell = 'cp tmp/t u' | outputs = ['u'] | temporary = true";
    let env = project("", &[MAKE, copy, "name = 'use' | inputs = [{ job = 'copy' }, 'script'] | shell = 'cat u'"]);
    sh(&env, "touch in script");
    run(&env, "");
    run(&env, "--force make").assert_stderr_contains("running copy: its temporary output u may be needed");
    env.write("script", "edited");
    let expected = [
        "make: will run: 'copy' needs its temporary outputs",
        "copy: depends on make",
        "use: will run: script has changed",
    ];
    assert_eq!(predictions(&env, ""), expected);
}

#[test]
fn job_needs_outputs_and_a_consumer() {
    let order_only = "name = 'use' | after = ['make'] | inputs = ['b.toml'] | shell = 'true'";
    for (jobs, message) in [
        ([MAKE, order_only], "no job reads"),
        (["name = 'make' | shell = 'true' | temporary = true", order_only], "outputs"),
    ] {
        let env = project("", &jobs);
        env.write("in", "");
        try_run(&env, "--check").assert_exit_code(2).assert_stderr_contains(message);
    }
}

#[test]
fn source_that_the_job_has_only_modified_is_never_removed() {
    let consumer = "name = 'use' | inputs = [{ job = 'make' }] | shell = 'true'";
    for keys in [
        "inputs = ['d'] | shell = 'cp d/raw d/x; chmod +x d/raw'",
        "shared_inputs = ['d'] | shell = 'cp d/raw d/x; chmod +x d/raw'",
        "sync = true | shell = 'cp d/raw d/x; echo more >> d/raw'",
        "inputs = [{ from = 'd/raw', to = 'g' }] | shell = 'mkdir -p d; cp g d/x; cat g g > d/raw'",
    ] {
        let env = project("", &[&format!("name = 'make' | outputs = ['d'] | temporary = true | {keys}"), consumer]);
        env.write("d/raw", "1\n");
        for options in ["", "--reuse", "--force use", ""] {
            run(&env, options);
            assert_eq!(["d/raw", "d/x"].map(|path| env.path(path).exists()), [true, false], "{keys} {options}");
        }
    }
}

#[test]
fn kept_output_is_removed_later_although_a_synced_producer_gets_it() {
    let make = "name = 'make' | sync = true | shell = 'echo 1 > t' | outputs = ['t'] | temporary = true";
    let env = project("", &[make, "name = 'use' | inputs = [{ job = 'make' }] | shell = 'cat t'"]);
    for options in ["", "--reuse"] {
        run(&env, "--until make");
        assert!(env.path("t").exists());
        run(&env, options);
        assert!(!env.path("t").exists(), "{options}");
    }
}

#[test]
fn files_stay_if_a_result_is_a_symlink_to_one() {
    for mode in ALL_MODES {
        let link = "name = 'use' | inputs = [{ job = 'make' }] | shell = 'ln -s tmp/t out' | outputs = ['out']";
        let env = with_host(project("", &[MAKE, link]));
        env.write("in", "1\n");
        for _ in 0..2 {
            run(&env, &format!("{mode} --reuse")).assert_stderr_excludes("through the symlink");
            assert_eq!(env.read_text("out"), "1\n", "{mode}");
        }
    }
}

#[test]
fn reading_outputs_through_a_symlink_is_reported() {
    for (link, input) in [("ln -s tmp l", "l"), ("ln -s tmp l", "l/*"), ("ln -s tmp/t l", "l")] {
        let direct = "name = 'use' | inputs = [{ job = 'make' }] | shell = 'true'";
        let linked = format!("name = 'other' | after = ['use'] | inputs = ['{input}'] | shell = 'true'");
        let env = with_host(project("", &[MAKE, direct, &linked]));
        sh(&env, &format!("mkdir tmp; touch in tmp/t; {link}"));
        let cause = "'other' reads the outputs of 'make' through the symlink l";
        try_run(&env, "").assert_exit_code(2).assert_stderr_contains(cause);
        env.write("b.toml", env.read_text("b.toml").replace("temporary = true", ""));
        run(&env, "").assert_stderr_contains(cause);
        try_run(&env, DETACHED).assert_exit_code(2).assert_stderr_contains(cause);
    }
}

#[test]
fn running_batch_that_reads_outputs_through_a_symlink_is_not_detached() {
    let make = "name = 'make' | shell = 'touch BEGUN; sleep 600' | outputs = ['tmp/t']";
    let env = with_host(project("", &[make, "name = 'use' | after = ['make'] | inputs = ['l'] | shell = 'true'"]));
    env.write("b.toml", env.read_text("b.toml").replace("BEGUN", env.path("begun").to_str().unwrap()));
    sh(&env, "mkdir tmp; ln -s tmp l");
    let mut titan = TestProcess::spawn(&mut env.titan_command("batch b.toml --cluster c.toml"));
    wait_until(WAIT_TIMEOUT, "the producer runs", || env.path("begun").exists());
    env.run_titan("detach").assert_exit_code(2).assert_stderr_contains("cannot detach the batch: 'use' reads");
    titan.send_signal(Signal::TERM);
    titan.wait();
}

#[test]
fn resume_writes_a_missing_file_again() {
    let env = pair();
    run(&env, "");
    env.write("in", "2\n");
    set_hook(&env, "false");
    try_run(&env, "--reuse").assert_exit_code(1);
    set_hook(&env, "true");
    let resumed = sh(&env, "rm tmp/t; $titan resume --retry-failed");
    assert_eq!(sorted_lines(&resumed), "make,use");
    resumed.assert_stderr_contains("running make: the resumed batch needs its outputs again");
    resumed.assert_stderr_contains("running use: it did not complete last time");
    assert_eq!(env.read_text("out"), "2\n");
}

#[test]
fn retry_reruns_the_consumer_with_all_temporary_files() {
    let make = "name = 'make' | array = { n = [1, 2] } | inputs = ['ok'] | shell = 'grep {n} ok > m/{n}' | \
                outputs = ['m/{n}'] | temporary = true | retries = 0";
    let gather = "name = 'use' | after = [{ job = 'make', when = 'finished' }] | inputs = ['m/*'] | shell = 'cat m/*'";
    let env = project("", &[make, gather]);
    env.write("ok", "1\n");
    try_run(&env, "").assert_exit_code(1);
    assert_eq!(sh(&env, "echo 2 >> ok; $titan resume --retry-failed").stdout_text(), "1\n2\n");
}

#[test]
fn inputs_and_outputs_may_be_linked_into_the_same_directory() {
    let make = "name = 'make' | array = { n = [1] } | shell = 'echo 1 > work/{n}.t' | outputs = ['work/{n}.t'] | \
                temporary = true";
    let env = project("", &[make, "name = 'use' | inputs = [{ job = 'make' }, 'raw/a'] | shell = 'cat work/* raw/a'"]);
    sh(&env, "mkdir -p ~/data/raw; echo 2 > ~/data/raw/a; ln -s ~/data work; ln -s ~/data/raw raw");
    assert_eq!(printed(&env, ""), "1,2");
    assert!(!env.path("work/1.t").exists());
}

#[test]
fn rows_from_temporary_outputs_are_remembered_when_until_leaves_out_an_earlier_job() {
    let env = project(
        "",
        &[
            "name = 'other' | shell = 'true'",
            "name = 'cut' | shell = 'echo cut; echo a > list' | outputs = ['list'] | temporary = true",
            "name = 'use' | array = { v = { lines = 'list', from = 'cut' } } | shell = 'touch {v}' | outputs = ['{v}']",
        ],
    );
    assert_eq!(printed(&env, ""), "cut");
    assert_eq!(printed(&env, "--reuse --until use"), "");
}
