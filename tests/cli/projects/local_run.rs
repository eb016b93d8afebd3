//! Tests that `titan map` either gives the result of a local run, or fails and names the way out.

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

const LOCAL_AND_REMOTE: [&str; 2] = ["$titan map --local", "$titan map --cluster c.toml"];

fn project(setup_script: &str) -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    env.run_sh(setup_script).assert_exit_code(0);
    env
}

#[test]
fn declared_output_must_be_written_unless_it_is_an_input_too() {
    let env = project("mkdir out empty; echo old > out/f; touch empty/.gitkeep");
    for map in LOCAL_AND_REMOTE {
        for options in
            ["--sync -o out/f", "--sync -o out", "--sync -o 'out/*'", "-i out -o out/f", "--base out -o out/f"]
        {
            let run = |script: &str| env.run_sh(&format!("{map} {options} -n0 -s '{script}' ::: 1"));
            run("true").assert_exit_code(1).assert_stderr_contains("declare it as an input too");
            run("echo old > out/f").assert_exit_code(0);
        }
        for options in ["-i out/f -o out/f", "--sync -i out -o out", "--base out/f -o out/f", "--sync -o empty"] {
            env.run_sh(&format!("{map} {options} true ::: 1")).assert_exit_code(0);
        }
    }
}

#[test]
fn checkpoint_of_an_earlier_batch_is_sent_only_by_name() {
    let env = project("echo old > state");
    for map in LOCAL_AND_REMOTE {
        for (options, expected) in [("--sync", ""), ("--base .", ""), ("-i '*'", ""), ("--sync -i state", "old\n")] {
            let command = format!("{map} {options} --checkpoint state -n0 -s 'test ! -e state || cat state' ::: 1");
            assert_eq!(env.run_sh(&command).assert_exit_code(0).stdout_text(), expected, "{options}");
        }
    }
    env.run_sh("$titan map --sync --checkpoint state -s 'echo {} > state' ::: 1 2").assert_exit_code(0);
}

#[test]
fn deleted_files_move_into_the_backup() {
    for (options, remaining) in
        [("--sync", "edited\n"), ("--sync -o done", "a\nd\nedited\n"), ("-i in -o in -o done", "edited\n")]
    {
        for map in LOCAL_AND_REMOTE {
            let env = project("mkdir -p in/d; echo a > in/a; touch in/d/f in/edited");
            let edit = format!("echo mine > {}", env.path("in/edited").display());
            let script = format!("mkdir -p done; mv in/a done; rm -r in/d in/edited; {edit}");
            env.run_sh(&format!("{map} {options} -n0 -s '{script}' ::: 1")).assert_exit_code(0);
            assert_eq!(env.run_sh("ls in").stdout_text(), remaining, "{map} {options}");
            let backup = env.run_sh(&format!("cat in/a {}/*/replaced/in/a", env.batches_dir().display()));
            assert_eq!((backup.stdout_text().as_str(), env.read_text("done/a").as_str()), ("a\n", "a\n"));
        }
    }
}

#[test]
fn changes_of_several_tasks_to_one_file_fail_the_batch_unless_they_agree() {
    for (script, exit_code) in [
        ("echo {} >> rows", 1),
        ("echo row >> rows", 1),
        ("sh append.sh", 1),
        ("echo row >> new", 1),
        ("echo {} > new", 1),
        ("echo same > new", 0),
        ("sed -i s/head/longer/ rows", 0),
        ("mkdir node_modules; echo {} > node_modules/f", 0),
    ] {
        let env = project("echo head > rows; echo 'echo row >> rows' > append.sh");
        let output =
            env.run_sh(&format!("$titan map -q --sync -s ': {{}}; {script}' ::: 1 2")).assert_exit_code(exit_code);
        assert_eq!(output.stderr.contains("with -o"), exit_code == 1, "{script}: {}", output.stderr);
        env.run_titan("status --exit-code").assert_exit_code(exit_code);
    }
}

#[test]
fn task_fails_if_its_background_process_is_still_writing_an_output() {
    let env = project("");
    let run = |file: &str| {
        let script = format!("touch out; exec 3> {file}; sleep 600 & : {{}}");
        env.run_sh(&format!("$titan map -o out -s '{script}' ::: 1"))
    };
    run("out").assert_exit_code(1).assert_stderr_contains("end the script with 'wait'");
    assert!(!env.path("out").exists());
    run("log").assert_exit_code(0);
}

#[test]
fn persistent_task_fails_if_its_output_is_still_open() {
    let env = project("echo 'while read -r n; do exec 3> $n.txt; echo 0 >&0; done' > worker.sh");
    for options in ["--base worker.sh -o {}.txt", "--sync"] {
        let output = env.run_sh(&format!("$titan map --persistent {options} sh worker.sh ::: a"));
        output.assert_exit_code(1).assert_stderr_contains("a.txt was still open");
        assert!(!env.path("a.txt").exists());
    }
}

#[test]
fn output_that_a_worker_prints_at_its_exit_fails_the_batch() {
    let env = project("");
    let worker = "--persistent -q -s 'while read -r n; do echo 0 >&0; done; echo buffered' ::: a";
    for command in
        [format!("$titan map {worker}"), format!("$titan map --cluster c.toml --detach {worker} && $titan attach")]
    {
        env.run_sh(&command).assert_exit_code(1).assert_stderr_contains("flush stdout");
    }
}

#[test]
fn directory_inputs_with_different_files_for_one_path_are_an_error() {
    let env = project("mkdir -p may/reads june/reads; echo same | tee may/reads/1 > june/reads/1");
    let run = |option: &str| env.run_sh(&format!("$titan map {option} may/./reads {option} june/./reads true ::: 1"));
    run("-i").assert_exit_code(0);
    env.write("june/reads/1", "other\n");
    run("-i").assert_exit_code(1).assert_stderr_contains("would both be 'reads/1'");
    run("--base").assert_exit_code(2).assert_stderr_contains("would both be 'reads/1'");
}

#[test]
fn symlink_in_an_input_needs_its_target_unless_it_dangles() {
    let env = project("mkdir reads; echo 1 > data; ln -s ../data reads/a; ln -s /nowhere reads/b");
    let run =
        |options: &str| env.run_sh(&format!("$titan map {options} -n0 -s 'test -L reads/b && cat reads/a' ::: 1"));
    for (options, exit_code) in [("-i reads", 1), ("--base reads", 2), ("--cluster c.toml --detach -i reads", 2)] {
        run(options).assert_exit_code(exit_code).assert_stderr_contains("'reads/a' is a symlink to '../data'");
    }
    for options in ["-i reads -i data", "-i reads --base data", "--base reads --base reads/a", "--sync"] {
        assert_eq!(run(options).assert_exit_code(0).stdout_text(), "1\n", "{options}");
    }
}

#[test]
fn shared_symlink_out_of_the_project_needs_its_target_on_the_host() {
    let env = project("mkdir reads; ln -s ~/store reads/a");
    // The snapshot is taken before the host starts.
    let hide_target = format!("rm {}/store; exec sh", env.home().display());
    env.write("other.toml", format!("[[host]]\nname = 'other'\ncommand = ['sh', '-c', '{hide_target}']\n"));
    let run =
        |options: &str| env.run_sh(&format!("echo 1 > ~/store; $titan map {options} -n0 -s 'cat reads/*; true' ::: 1"));
    for options in ["--sync", "--base reads"] {
        assert_eq!(run(&format!("--cluster c.toml {options}")).assert_exit_code(0).stdout_text(), "1\n");
        let output = run(&format!("--cluster other.toml {options}")).assert_exit_code(1);
        assert_eq!(output.assert_stderr_contains("--base reads/a").stderr.contains("--exclude"), options == "--sync");
    }
    assert_eq!(run("--cluster other.toml --sync --base reads/a").assert_exit_code(0).stdout_text(), "1\n");
    run("--cluster other.toml --sync --exclude reads/a").assert_exit_code(0);
}

#[test]
fn first_value_must_not_name_files_that_the_task_lacks() {
    let env = project("mkdir data; touch a.txt data/f; echo data/ > .gitignore");
    for (options, value) in [("--cluster c.toml", "a.txt"), ("--sync", "data"), ("--cluster c.toml --sync", "./data/")]
    {
        for command in [
            format!("$titan map {options} OPTION true ::: {value}"),
            format!("echo {value} | $titan map {options} OPTION true"),
        ] {
            env.run_sh(&command.replace("OPTION", "")).assert_exit_code(2).assert_stderr_contains("add -i {}");
            env.run_sh(&command.replace("OPTION", "-i {}")).assert_exit_code(0);
        }
    }
}

#[test]
fn synced_symlink_to_an_ignored_file_is_an_error() {
    let env = project("echo 1 > data; echo data > .gitignore; ln -s data link");
    let run = |options: &str| env.run_sh(&format!("$titan map --sync {options} -n0 -s 'cat link; true' ::: 1"));
    run("").assert_exit_code(2).assert_stderr_contains("'link' is a symlink to 'data', which --sync leaves out");
    for (options, expected) in [("--base link", "1\n"), ("--base data", "1\n"), ("--exclude link", "")] {
        assert_eq!(run(options).assert_exit_code(0).stdout_text(), expected, "{options}");
    }
}
