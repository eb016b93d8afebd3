//! Tests each rule of the file model in `docs/reference/projects.md` in isolation. The `file_oracle` module tests random
//! combinations, and the unit tests of `titan-project` have more cases for permissions and conflicts.
//!
//! - The *project* is the local working directory. Each task runs in its own *task directory*, from which titan
//!   downloads its outputs.
//! - A task's *predecessors* are the tasks that it waits for, and its *successors* are the tasks that wait for it.
//! - A *conflict* arises if the user or an independent task has also changed an output. Titan then saves the task's
//!   version under another name.
//! - Files that titan does not download are *retained* on the host for `titan fetch`, which puts them in a directory
//!   per task, such as `BATCH_ID-1`.
//! - A *cache* is a directory such as `node_modules`, or one with a `CACHEDIR.TAG` file. Successors receive it, but the
//!   project does not.
//! - A *WAL* is the write-ahead log of a database: `a.db-wal` for `a.db`.
//!
//! Tasks simulate a user's concurrent edit by writing directly to the project, whose path they get in `$P`. The local
//! umask is assumed to be 022.

use std::fs;

use titan_prerequisites::{require, require_programs, sample};
use titan_tests::test_env::batches::{self, latest_batch_id};
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, kill_leader, wait_for_status, write_shell_cluster};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Options that run tasks on the local machine and on the hosts in `c.toml`, respectively.
const HOST_OPTIONS: [&str; 2] = ["--local", "--cluster c.toml"];
const PYTHON: &str = "/usr/bin/python3";
/// A file size above 32 MiB, the limit up to which titan stores copies of project files and outputs.
const LARGE_FILE_BYTES: usize = 33 << 20;

/// Creates an environment whose cluster file `c.toml` has one host, a local shell with one slot.
fn env_with_host() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env
}

/// Like [`env_with_host`], but the host's shell has the given umask.
fn env_with_host_umask(umask: &str) -> TestEnv {
    let env = env_with_host();
    let login_args = format!("'sh', '-c', 'umask {umask}; exec sh \"$@\"', 'sh']");
    env.write("c.toml", env.read_text("c.toml").replace("'sh']", &login_args));
    env
}

/// Runs `script` on the hosts in `c.toml`, once per value. In the script, `$P` is the project directory.
///
/// The no-op `: {}` keeps titan from appending the value to the script.
fn run_map(env: &TestEnv, options: &str, script: &str, values: &str) -> ProcessOutput {
    env.run_sh(&format!("$titan map --cluster c.toml --env P=$PWD {options} -s ': {{}}; {script}' ::: {values}"))
}

/// Writes `b.toml`. Each job is specified as `(name, extra TOML keys, script)`. In the scripts, `$P` is the local
/// project directory.
fn write_batch_file(env: &TestEnv, defaults: &str, jobs: &[(&str, &str, &str)]) {
    let tables =
        jobs.iter().map(|(name, keys, script)| format!("[[job]]\nname = '{name}'\n{keys}\nshell = '{script}'"));
    let project_dir = env.path("").display().to_string();
    env.write(
        "b.toml",
        format!("[defaults]\nenv = {{ P = '{project_dir}' }}\n{defaults}\n{}", tables.collect::<Vec<_>>().join("\n")),
    );
}

/// Creates the cache directory `target`, which contains the executable `target/a`.
const BUILD_CACHE_SCRIPT: &str =
    "mkdir -p target/empty; touch target/CACHEDIR.TAG target/old; echo echo built > target/a; chmod +x target/a";

/// Three jobs that create, modify and copy the file `data`, in the format of [`write_batch_file`].
const PIPELINE: [(&str, &str, &str); 3] = [
    ("load", "", "echo raw > data"),
    ("clean", "after = ['load']", "sed -i s/raw/clean/ data"),
    ("report", "after = ['clean']", "cp data report"),
];

#[test]
fn modifying_predecessor_output_is_not_conflict() {
    // The same scripts, with declared inputs and outputs instead of `sync`.
    let declared_pipeline = [
        ("load", "outputs = ['data']", PIPELINE[0].2),
        ("clean", "after = ['load']\ninputs = ['data']\noutputs = ['data']", PIPELINE[1].2),
        ("report", "after = ['clean']\nshared_inputs = ['data']\noutputs = ['report']", PIPELINE[2].2),
    ];
    for (defaults, jobs) in [("sync = true", PIPELINE), ("", declared_pipeline)] {
        let env = env_with_host();
        env.write("data", "last week");
        write_batch_file(&env, defaults, &jobs);
        env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0).assert_stderr_excludes("saved as");
        assert_eq!(env.read_text("data") + &env.read_text("report"), "clean\nclean\n");
    }
}

#[test]
fn per_task_dependency_passes_files_of_matching_predecessor() {
    let env = env_with_host();
    env.write("model", "last week");
    // The two `train` tasks conflict on `model`, but each `score` task must see only the version of its own
    // predecessor.
    let score_keys = "array = { n = [1, 2] }\nafter = [{ job = 'train', each = true }]";
    write_batch_file(
        &env,
        "sync = true",
        &[("train", "array = { n = [1, 2] }", "echo {n} > model"), ("score", score_keys, "cat model* > score{n}")],
    );
    env.run_titan("batch b.toml --cluster c.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("model was written by task train:1");
    assert_eq!(env.read_text("score1") + &env.read_text("score2"), "1\n2\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn replaced_large_files_stay_available_to_other_tasks() {
    for host_option in HOST_OPTIONS {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 2);
        env.write("data", vec![b'x'; LARGE_FILE_BYTES]);
        // `wait` holds back `late` and `later` until `two` has replaced `data` in the project. `late` must still get
        // the version of `one`, and `later` the original.
        let wait_script = "until test -e $P/done; do sleep 0.05; done";
        write_batch_file(
            &env,
            "sync = true",
            &[
                ("one", "", "echo 1 >> data"),
                ("two", "after = ['one']", "echo 2 >> data; touch done"),
                ("wait", "sync = false", wait_script),
                ("late", "after = ['one', 'wait']", "tail -c3 data > late"),
                ("later", "after = ['wait']", "tail -c3 data > later"),
            ],
        );
        env.run_titan(&format!("batch b.toml -j2 {host_option}")).assert_exit_code(0);
        assert_eq!(env.run_sh("cat late later; tail -c5 data").stdout_text(), "x1\nxxxx1\n2\n");
        // Titan deletes the replaced versions when the batch finishes.
        assert!(env.run_sh("find ~/.local/state -size +16M").stdout_text().is_empty());
    }
}

#[test]
fn file_versions_survive_handover_and_failover() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.write("old", "");
    // Creates `../NAME.started`, then blocks until the test creates `../NAME`.
    let wait_script = |gate_name: &str| {
        format!("touch $P/../{gate_name}.started; until test -e $P/../{gate_name}; do sleep 0.05; done")
    };
    // `other` replaces `data` in the project, but the other successors of `load` must still get the version of `load`.
    // `clean` finishes after `titan detach` has handed the batch over to the hosts. `report` and `late` start after the
    // failover.
    write_batch_file(
        &env,
        "sync = true",
        &[
            ("load", "", &format!("echo raw > data; ln -s data link; rm old; {BUILD_CACHE_SCRIPT}")),
            ("other", "after = ['load']", "echo other > data"),
            ("clean", "after = ['load']", &format!("{}; mv data clean", wait_script("a"))),
            ("check", "after = ['load']", &wait_script("b")),
            ("hold", "after = ['clean']", &wait_script("c")),
            ("report", "after = ['hold']", "{ ls -d clean data link old || true; } | xargs > report"),
            ("late", "after = ['check']", "target/a && cat link > late"),
        ],
    );
    let process = TestProcess::spawn(&mut env.titan_command("batch b.toml --cluster c.toml"));
    wait_until(WAIT_TIMEOUT, "the file 'data' is replaced", || {
        fs::read(env.path("data")).is_ok_and(|contents| contents == b"other\n")
    });
    env.run_titan("detach").assert_exit_code(0);
    process.wait();
    env.write("../a", "");
    wait_until(WAIT_TIMEOUT, "the job 'clean' has completed", || env.path("../c.started").exists());
    kill_leader(&env);
    env.run_sh("touch ../b ../c; $titan attach").assert_exit_code(0);
    assert_eq!(
        ["data", "clean", "report", "late"].map(|name| env.read_text(name)),
        ["other\n", "raw\n", "clean link\n", "raw\n"]
    );
}

#[test]
fn retry_receives_locally_edited_predecessor_output() {
    let env = env_with_host();
    write_batch_file(
        &env,
        "sync = true",
        &[PIPELINE[0], ("clean", "after = ['load']", "grep fixed data && echo more >> data")],
    );
    env.run_titan("batch b.toml").assert_exit_code(1);
    // `clean` succeeds only if it gets this edit, which takes `--inputs new`.
    env.write("data", "fixed\n");
    env.run_titan("resume --retry-failed")
        .assert_exit_code(1)
        .assert_stderr_contains("edited since tasks wrote them: data");
    env.run_titan("resume --retry-failed --inputs new").assert_exit_code(0);
    assert_eq!(env.read_text("data"), "fixed\nmore\n");
}

#[test]
fn retry_receives_local_changes_without_affecting_identical_files() {
    // Job `a` writes four identical files. Job `b` fails until `x` is executable.
    let build_job = ("a", "", "echo echo old | tee x y > z; mkdir node_modules; cp x node_modules");
    let env = env_with_host();
    write_batch_file(&env, "sync = true", &[build_job, ("b", "after = ['a']", "./x && cat y z node_modules/x > out")]);
    env.run_titan("batch b.toml").assert_exit_code(1);
    // These changes to `x` and `y` must not affect `z` and `node_modules/x`, which had the same contents.
    env.run_sh("chmod +x x; echo new > y").assert_exit_code(0);
    env.run_titan("resume --retry-failed --inputs old")
        .assert_exit_code(1)
        .assert_stderr_contains("edited since tasks wrote them: x, y");
    env.run_titan("resume --retry-failed --inputs new").assert_exit_code(0);
    assert_eq!(env.read_text("out"), "new\necho old\necho old\n");
}

#[test]
fn each_file_version_keeps_its_mode_and_mtime() {
    // `d` runs after all changes, but must see the files as `b` left them. The project gets the final versions.
    let jobs = [
        ("a", "", "echo true | tee x > y; touch -d @1 x y"),
        ("b", "after = ['a']", "chmod +x x; touch -d @2 y"),
        ("c", "after = ['b']", "echo other > x; chmod 600 y"),
        ("e", "after = ['c']", "chmod 700 x; touch -d @3 x"),
        ("wait", "accumulate = true", "until test -e $P/done; do sleep 0.05; done"),
        ("signal", "after = ['e']", "touch done"),
        ("d", "after = ['b', 'wait']", "stat -c %a:%Y x y > seen"),
    ];
    for host_option in HOST_OPTIONS {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
        write_batch_file(&env, "sync = true", &jobs);
        // Each iteration deletes `seen`, so that `d` runs again even with `--reuse`.
        for options in ["", "--reuse", "--reuse"] {
            env.run_titan(&format!("batch b.toml -j2 {host_option} {options}"))
                .assert_exit_code(0)
                .assert_stderr_excludes("several");
            assert_eq!(
                env.run_sh("cat seen; rm seen; stat -c %a:%Y x y").stdout_text(),
                "755:1\n644:2\n700:3\n600:2\n",
                "{options}"
            );
        }
    }
}

#[test]
fn touch_does_not_hide_concurrent_chmod_from_successor() {
    // Jobs `a` and `b` are independent. Job `c` fails unless `x` is executable.
    for [first_script, second_script] in [["touch x", "chmod +x x"], ["chmod +x x", "touch x"]] {
        let env = env_with_host();
        env.write("x", "true");
        write_batch_file(
            &env,
            "sync = true",
            &[("a", "", first_script), ("b", "", second_script), ("c", "after = ['a', 'b']", "./x")],
        );
        env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0);
    }
}

#[test]
fn file_keeps_local_mode_unless_task_changes_it() {
    for options in ["--sync", "-i d -o d"] {
        let env = env_with_host();
        env.run_sh("mkdir d; cd d; touch a b c e f g; chmod 664 a f g; chmod 600 b; chmod 777 c").assert_exit_code(0);
        // The task rewrites `a` and `e`, changes the modes of `b`, `c` and `g`, and leaves `f` alone. Meanwhile, the
        // user makes `e` executable.
        run_map(&env, options, "cd d; echo | tee a > e; chmod 644 b; chmod 755 c; chmod +x g $P/d/e", "1")
            .assert_exit_code(0);
        assert_eq!(env.run_sh("stat -c %a d/*").stdout_text(), "664\n644\n755\n755\n664\n775\n", "{options}");
    }
}

#[test]
fn rewritten_output_stays_executable() {
    let env = env_with_host();
    env.run_sh("mkdir d; touch a d/b d/c; chmod 755 a d/c; chmod 700 d/b").assert_exit_code(0);
    // The task does not receive the local files, so it creates them without execute permission. `a` and `d/b` keep
    // their local modes, `d/c` gets the task's explicit mode, and `d/e` is new.
    run_map(&env, "-o a -o d", "mkdir -p d; echo | tee a d/b d/c d/e; chmod 600 d/c", "1").assert_exit_code(0);
    assert_eq!(env.run_sh("stat -c %a a d/*").stdout_text(), "755\n700\n600\n644\n");
}

#[test]
fn private_output_parent_dir_stays_private() {
    // The task restricts every directory above the output except `b`. Only `old` already exists locally.
    let script = "mkdir -p old/a/b/c; chmod 700 old old/a; chmod 750 old/a/b/c; touch old/a/b/c/key old/a.key";
    for options in ["-o old/a/b/c/key", "-o '**/*key'", "--sync -o old/a/b/c/key", "--detach -o old/a/b/c/key"] {
        let env = env_with_host();
        env.run_sh("mkdir old").assert_exit_code(0);
        run_map(&env, options, script, "1").assert_exit_code(0);
        if options.starts_with("--detach") {
            env.run_titan("attach").assert_exit_code(0);
        }
        assert_eq!(
            env.run_sh("stat -c %a old old/a old/a/b old/a/b/c").stdout_text(),
            "700\n700\n755\n750\n",
            "{options}"
        );
    }
}

#[test]
fn parent_dir_chmod_follows_only_explicitly_named_symlinks() {
    // Locally, `p` is a symlink to `target`. The task's `chmod` applies to `target` only if the output names `p`
    // literally.
    for (output_pattern, exit_code, expected_mode) in [("p/f", 0, "700\n"), ("'*/f'", 1, "755\n")] {
        let env = env_with_host();
        env.run_sh("mkdir target; ln -s target p").assert_exit_code(0);
        run_map(&env, &format!("-o {output_pattern}"), "mkdir -p p; chmod 700 p; touch p/f", "1")
            .assert_exit_code(exit_code);
        assert_eq!(env.run_sh("stat -c %a target").stdout_text(), expected_mode);
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn successors_receive_private_mode_of_output_parent_dir() {
    for (defaults, inputs_key) in [("", "inputs = [{ job = 'a' }]"), ("", "inputs = ['p']"), ("sync = true", "")] {
        for detach_suffix in ["", "--detach && $titan attach"] {
            let env = env_with_host();
            let keys = format!("after = ['a']\noutputs = ['seen']\n{inputs_key}");
            env.run_sh("mkdir p").assert_exit_code(0);
            let jobs = [("a", "outputs = ['p/f']", "chmod 700 p; touch p/f"), ("b", &keys, "stat -c %a p > seen")];
            write_batch_file(&env, defaults, &jobs);
            // The first run changes the mode of the local directory, so the second run's `chmod` changes nothing.
            for run_label in ["changes the mode", "finds it changed"] {
                env.run_sh(&format!("rm -f seen; $titan batch b.toml --cluster c.toml {detach_suffix}"))
                    .assert_exit_code(0);
                assert_eq!(env.read_text("seen"), "700\n", "{defaults}{inputs_key} {detach_suffix}: {run_label}");
            }
        }
    }
}

#[test]
fn output_parent_dir_gains_permissions_only_from_local_chmod() {
    let env = env_with_host();
    env.run_sh("mkdir -m 700 p q").assert_exit_code(0);
    // The task adds permissions to its copy of `p`, while the user adds them to the local `q`.
    let output = run_map(&env, "--sync -o p/f -o q/f", "chmod 755 p $P/q; touch p/f q/f", "1");
    output
        .assert_exit_code(0)
        .assert_stderr_contains("added to directory p are not applied")
        .assert_stderr_excludes("directory q");
    assert_eq!(env.run_sh("stat -c %a p q").stdout_text(), "700\n755\n");
    run_map(&env, "-o q/f", "chmod g+w q; touch q/f", "1")
        .assert_exit_code(0)
        .assert_stderr_contains("added to directory q are not applied");
}

#[test]
fn host_umask_is_not_mistaken_for_dir_chmod() {
    for umask in ["002", "027"] {
        let env = env_with_host_umask(umask);
        run_map(&env, "-o p/f -o '*/g'", "umask > p/f; mkdir q; touch q/g", "1")
            .assert_exit_code(0)
            .assert_stderr_excludes("permissions");
        assert_eq!(env.run_sh("cat p/f; stat -c %a p q").stdout_text(), format!("0{umask}\n755\n755\n"));
    }
}

#[test]
fn chmod_of_output_parent_dir_matches_local_run() {
    // Each directory is named `MODE,CHANGE`, after its initial mode and the `chmod` argument that the task applies.
    let setup_script =
        "for m in 777 775 755 750 2770; do for c in o-rx go-w g-w go= u+w; do mkdir -m $m $m,$c; done; done";
    let script = "chmod ${d#*,} $d; touch $d/f";
    let list_modes = "stat -c '%n %a' *,*";
    let expected = TestEnv::new()
        .run_sh(&format!("{setup_script}; for d in *,*; do {script}; done; {list_modes}"))
        .assert_exit_code(0)
        .stdout_text();
    for (umask, options) in sample(4, [("022", ""), ("002", ""), ("022", "--sync"), ("022", "--detach")]) {
        let env = env_with_host_umask(umask);
        env.run_sh(setup_script).assert_exit_code(0);
        let mut output = run_map(&env, &format!("{options} -o {{}}/f"), &format!("d={{}}; {script}"), "*,*");
        if options == "--detach" {
            output = env.run_titan("attach");
        }
        output.assert_exit_code(0).assert_stderr_excludes("permissions");
        assert_eq!(env.run_sh(list_modes).stdout_text(), expected, "{umask} {options}");
    }
}

#[test]
fn dir_mode_that_may_differ_from_local_run_is_reported() {
    // The local directory `p` has mode 775. In each case, titan cannot determine the mode that a local run would
    // produce.
    for (options, script, expected_mode) in [
        // The task did not receive `p`, so it started from the host's default mode.
        ("-o p", "mkdir -p p; chmod o-rx p", "750\n"),
        // The output has an absolute path, so titan treats `p` as outside the project and leaves it unchanged.
        ("-o $PWD/./p/f", "chmod 700 p", "775\n"),
        // 755 is the host's default mode, so the task may just have recreated `p`.
        ("-o p/f", "chmod 755 p", "775\n"),
        // The user changed the local mode at the same time.
        ("-o p/f", "chmod o-rx p; chmod g-w $P/p", "750\n"),
    ] {
        let env = env_with_host_umask("022");
        let map_command =
            format!("$titan map --cluster c.toml --env P=$PWD -n0 {options} -s '{script}; touch p/f' ::: 1");
        env.run_sh(&format!("umask 002; mkdir p; touch p/old; {map_command}"))
            .assert_exit_code(0)
            .assert_stderr_contains("may differ from a local run");
        assert_eq!(env.run_sh("stat -c %a p").stdout_text(), expected_mode, "{options} {script}");
    }
}

#[test]
fn chmod_indistinguishable_from_host_umask_is_reported() {
    let env = env_with_host_umask("022");
    let map_command = "umask 002; $titan map --cluster c.toml --sync";
    env.run_sh("umask 002; touch f").assert_exit_code(0);
    // The `chmod` turns 664 into 644, which is also the mode of any new file on the host.
    env.run_sh(&format!("{map_command} -- chmod g-w ::: f"))
        .assert_exit_code(0)
        .assert_stderr_contains("may differ from a local run: f");
    // A task that replaces the file causes no warning, and the file keeps the local default mode.
    env.run_sh(&format!("{map_command} -s 'echo > new; mv new {{}}' ::: f"))
        .assert_exit_code(0)
        .assert_stderr_excludes("permissions");
    assert_eq!(env.run_sh("stat -c %a f").stdout_text(), "664\n");
}

#[test]
fn new_dir_under_setgid_parent_gets_default_mode() {
    let env = env_with_host_umask("077");
    // `d` inherits the setgid bit on the host, which titan must not mistake for an explicit mode.
    run_map(&env, "-o d", "chmod g+s .; mkdir d", "1").assert_exit_code(0);
    assert_eq!(env.run_sh("stat -c %a d").stdout_text(), "755\n");
}

#[test]
fn detached_batch_supports_paths_outside_project_and_through_symlinks() {
    let env = env_with_host();
    env.run_sh(
        "mkdir -p project/d/real/e data/in out/p; chmod 750 data/in; echo x > data/in/x; ln -s real project/d/link",
    )
    .assert_exit_code(0);
    let map_command = "cd project; $titan map --cluster ../c.toml --detach -n0";
    // In a declared path, `/./` separates a local prefix from the path in the task directory.
    let file_options = "-i ../data/./in/x -o ../out/./p/y -i d -o d/link/e/z";
    let script = "(cat in/x; stat -c %a in) | tee p/y > d/link/e/z";
    env.run_sh(&format!("{map_command} {file_options} -s '{script}' ::: 1 && $titan attach")).assert_exit_code(0);
    assert_eq!([env.read_text("out/p/y"), env.read_text("project/d/real/e/z")], ["x\n750\n"; 2]);

    // `link/..` could mean the project or the parent of the symlink's target, and both contain a file `f`.
    env.run_sh("ln -s ../data project/link; touch f project/f").assert_exit_code(0);
    env.run_sh(&format!("{map_command} -i link/.././f -- cat f ::: 1"))
        .assert_stderr_contains("'..' after a symlink is ambiguous");
}

#[test]
fn every_task_sees_local_modes_of_shared_input_parents() {
    let env = env_with_host();
    // The first task's `chmod` must not affect the second task.
    let script = "stat -c %a d d/e; chmod 500 d";
    env.run_sh("mkdir -m 750 d; mkdir -m 775 d/e; touch d/e/f").assert_exit_code(0);
    for options in ["--base d/e/f", "--base 'd/**/f'", "--base d/e", "--base d/e/f --detach"] {
        let mut output = run_map(&env, options, script, "1 2");
        if options.ends_with("--detach") {
            output = env.run_titan("attach");
        }
        assert_eq!(output.assert_exit_code(0).stdout_text(), "750\n775\n".repeat(2), "{options}");
    }
    // If `d` is also an output, the task's `chmod` applies to the local mode.
    run_map(&env, "--base d/e/f -o d", "chmod g-r d; touch d/g", "1")
        .assert_exit_code(0)
        .assert_stderr_excludes("permissions");
    assert_eq!(env.run_sh("stat -c %a d d/e").stdout_text(), "710\n775\n");
}

#[test]
fn mode_of_shared_input_parent_does_not_affect_reuse() {
    let env = env_with_host();
    let command = format!("cp d/f g; echo ran >> {}", env.path("runs").display());
    write_batch_file(&env, "", &[("a", "shared_inputs = ['d/f']\noutputs = ['g']", &command)]);
    let batch_command = "$titan batch b.toml --cluster c.toml --reuse";
    env.run_sh(&format!("mkdir d; touch d/f; {batch_command} && chmod 700 d && {batch_command}")).assert_exit_code(0);
    assert_eq!(env.read_text("runs"), "ran\n");
}

#[test]
fn warns_exactly_when_modes_differ_from_local_run() {
    let setup_script = "mkdir -p p/d p/shared; touch p/d/f p/shared/f p/open; chmod -R g+w p/shared; chmod 666 p/open";
    let scripts = [
        "mv shared moved",
        "mv d moved",
        "cp -p open copy",
        "cp open copy",
        "echo >> open; echo >> shared/f; touch shared/g; ln -s open link",
        "chmod a-w d",
        "chmod a-w d/f",
        "chmod g+w d",
        "chmod g+w d/f",
        "chmod 777 d/f",
        "mkdir -m 777 new",
        "mkdir -m 555 new",
        "mkdir -m 750 new",
    ];
    for script in sample(4, scripts) {
        let script = format!("(cd p; {script})");
        let list_modes = "find p -exec stat -c '%n %a' {} +";
        let expected = TestEnv::new()
            .run_sh(&format!("{setup_script}; {script}; {list_modes}; chmod -R u+w p"))
            .assert_exit_code(0)
            .stdout_text();
        for options in ["--sync", "-i p -o p"] {
            let env = env_with_host();
            env.run_sh(setup_script).assert_exit_code(0);
            let output = run_map(&env, options, &script, "1");
            let warning = "may differ from a local run";
            let actual = env.run_sh(list_modes).stdout_text();
            // Titan does not delete local files, so paths that exist only in `actual` do not count as a difference.
            if expected.lines().all(|expected_line| actual.lines().any(|actual_line| actual_line == expected_line)) {
                output.assert_exit_code(0).assert_stderr_excludes(warning);
            } else {
                output.assert_exit_code(0).assert_stderr_contains(warning);
            }
        }
    }
}

#[test]
fn output_losing_execute_permission_is_reported() {
    let env = env_with_host();
    let warning = "without the execute permission of the local files: x";
    env.run_sh("touch x; chmod 755 x").assert_exit_code(0);
    // Job `a` recreates `x` without execute permission. Titan keeps the local file executable, but in a detached batch,
    // job `b` gets the version from the host.
    let reader_job = ("b", "after = ['a']\ninputs = [{ job = 'a' }]", "cat x");
    write_batch_file(&env, "", &[("a", "outputs = ['x']", "echo > x"), reader_job]);
    env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0).assert_stderr_excludes(warning);
    env.run_sh("$titan batch b.toml --cluster c.toml --detach && $titan attach")
        .assert_exit_code(0)
        .assert_stderr_contains(warning);
    // A task that receives `x` keeps its mode. A task that creates `x` from scratch with this umask loses the
    // permission.
    run_map(&env, "-i x -o x", "umask 077; echo > x", "1").assert_exit_code(0).assert_stderr_excludes(warning);
    run_map(&env, "-o x", "umask 077; echo > x", "1").assert_exit_code(0).assert_stderr_contains(warning);
}

#[test]
fn unchanged_input_is_neither_conflict_nor_stale_output() {
    let env = env_with_host();
    env.run_sh("echo old > x; mkdir out; cp -p x out").assert_exit_code(0);
    // The task rewrites `out/x` with the same contents and mtime, which still counts as writing the output.
    run_map(&env, "--sync -o out", "cp -p x out", "1").assert_exit_code(0).assert_stderr_excludes("not write");
    // The task's `chmod` changes nothing, so it does not conflict with the user's edit.
    run_map(&env, "--sync", "chmod 644 x; echo mine > $P/x", "1")
        .assert_exit_code(0)
        .assert_stderr_excludes("saved as");
    assert_eq!(env.read_text("x"), "mine\n");
}

#[test]
fn dir_mode_changes_reach_only_successors() {
    let print_modes = "stat -c %a w/closed w/open w/new";
    for defaults in ["sync = true", ""] {
        let env = env_with_host();
        env.run_sh("mkdir -p w/open w/closed; touch w/open/f w/closed/f; chmod 700 w/closed").assert_exit_code(0);
        let keys = if defaults.is_empty() { "shared_inputs = ['w']\noutputs = ['w']" } else { "" };
        // `b` is a successor of `a`, and `c` is independent.
        let jobs = [
            ("a", keys, "cd w; chmod 700 open; chmod 755 closed; mkdir -m 750 new; touch new/f open/g"),
            ("b", "after = ['a']\nshared_inputs = ['w']", &format!("{print_modes} > $P/../b")),
            ("c", "shared_inputs = ['w']", &format!("{print_modes} > $P/../c || true")),
        ];
        write_batch_file(&env, defaults, &jobs);
        env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0).assert_stderr_excludes("deleted");
        // The project and `b` have the modes that `a` set. `c` saw the original modes, and no directory `new`.
        assert_eq!(
            env.run_sh(&format!("{print_modes}; cat ../b ../c")).stdout_text(),
            "755\n700\n750\n".repeat(2) + "700\n755\n"
        );
    }
}

#[test]
fn unchanged_output_dir_does_not_revert_other_tasks_changes() {
    for host_option in HOST_OPTIONS {
        let env = env_with_host();
        env.run_sh("mkdir -p w/empty; mkdir -m 700 w/private").assert_exit_code(0);
        let check_script = "test ! -e w/empty && ls -ld w/private | grep -q ^drwxr-x---";
        // `independent` gets the original `w`, and returns it unchanged after the outputs of `change` have been
        // downloaded.
        write_batch_file(
            &env,
            "shared_inputs = ['w']",
            &[
                ("change", "outputs = ['w/*']", "rmdir w/empty; chmod 750 w/private"),
                ("wait", "", "until ls -ld $P/w/private | grep -q ^drwxr-x---; do sleep 0.05; done"),
                ("independent", "after = ['wait']\noutputs = ['w/*']", "true"),
                ("last", "after = ['change', 'independent']", check_script),
            ],
        );
        let output = env.run_titan(&format!("batch b.toml {host_option}"));
        output.assert_exit_code(0).assert_stderr_excludes("permissions");
        assert!(!env.path("w/empty").exists());
        assert_eq!(env.run_sh("ls -ld w/private | cut -c-10").stdout_text(), "drwxr-x---\n");
    }
}

#[test]
fn dir_has_latest_mtime_set_by_any_predecessor() {
    let env = env_with_host();
    env.run_sh("mkdir added set same; touch -d @1 added set same; chmod 775 set").assert_exit_code(0);
    let print_metadata = "find added -prune -newer set; stat -c %a:%Y set same new";
    // `added` gets a new file, which updates its mtime. Both jobs set the mtime of `set`, and neither touches `same`.
    let jobs = [
        ("a", "", "mkdir new; touch added/f set/a new/f; touch -d @2 set new"),
        ("b", "", "touch set/b; touch -d @3 set"),
        ("c", "after = ['a', 'b']", &format!("({print_metadata}) > seen")),
    ];
    write_batch_file(&env, "sync = true", &jobs);
    env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0).assert_stderr_excludes("deleted");
    assert_eq!(env.read_text("seen"), "added\n775:3\n755:1\n755:2\n");
    assert_eq!(env.run_sh("stat -c %a set").stdout_text(), "775\n");
}

#[test]
fn file_in_place_of_a_local_directory_fails_the_batch() {
    let env = env_with_host();
    env.run_sh("mkdir x empty; touch x/f").assert_exit_code(0);
    // Job `b` must get the file, although the local directory is still in its way.
    write_batch_file(
        &env,
        "sync = true",
        &[("a", "", "rm -rf x empty; echo > x"), ("b", "after = ['a']", "test ! -x x")],
    );
    env.run_titan("batch b.toml")
        .assert_exit_code(1)
        .assert_stderr_count(1, "did not write x")
        .assert_stderr_contains("remove what is in their way");
    env.run_sh("rmdir x; $titan batch b.toml").assert_exit_code(0);
    assert!(env.path("x").is_file() && !env.path("empty").exists());
}

#[test]
fn detached_batch_inputs_keep_modes_and_mtimes() {
    let env = env_with_host();
    env.run_sh("mkdir -p d/e; touch d/e/f; chmod 750 d/e; chmod 444 d/e/f; touch -d @1 d d/e d/e/f")
        .assert_exit_code(0);
    let print_metadata = "stat -c %a:%Y d d/e d/e/f";
    run_map(&env, "--detach -i d -o d", print_metadata, "1").assert_exit_code(0);
    // The metadata is printed twice: by the task, and locally after the download.
    assert_eq!(
        env.run_sh(&format!("$titan attach && {print_metadata}")).stdout_text(),
        "755:1\n750:1\n444:1\n".repeat(2)
    );
}

#[test]
fn detached_successors_receive_modes_and_mtimes_from_predecessors() {
    let env = env_with_host();
    env.run_sh("mkdir d; touch d/f g; chmod 664 g").assert_exit_code(0);
    let jobs =
        [("a", "", "chmod 700 d; chmod +x g; touch -d @2 d g"), ("b", "after = ['a']", "stat -c %a:%Y d g > seen")];
    write_batch_file(&env, "sync = true", &jobs);
    env.run_sh("$titan batch b.toml --cluster c.toml --detach && $titan attach").assert_exit_code(0);
    assert_eq!(env.read_text("seen"), "700:2\n775:2\n");
}

#[test]
fn fetched_files_are_readable_and_their_dirs_stay_private() {
    let env = env_with_host();
    // The task fails, so its files are retained instead of downloaded.
    run_map(&env, "--sync", "mkdir -m 700 d; echo > d/f; chmod 0 d/f; false", "1").assert_exit_code(1);
    assert_eq!(env.run_sh("$titan fetch map >&2; stat -c %a *-1/d *-1/d/f").stdout_text(), "700\n400\n");
}

#[test]
fn retry_receives_every_kind_of_local_fix() {
    // In each case, `check_script` fails until the user has run `fix_script` in the project.
    for (predecessor_script, fix_script, check_script) in [
        ("rm f", "echo new > f", "grep new f"),
        ("mkdir a; touch a/f", "cp -r a b", "test -e b/f"),
        ("touch a", "rm a; mkdir a", "touch a/f"),
        ("mkdir a", "rmdir a; touch a", "cat a"),
        ("ln -s missing link", "ln -sf f link", "cat link"),
        ("true", "chmod 700 d", "stat -c %a d | grep 700"),
        ("true", "mkdir out", "touch out/f"),
    ] {
        let env = env_with_host();
        env.run_sh("mkdir d; touch f").assert_exit_code(0);
        write_batch_file(&env, "sync = true", &[("a", "", predecessor_script), ("b", "after = ['a']", check_script)]);
        env.run_titan("batch b.toml").assert_exit_code(1);
        env.run_titan("resume --retry-failed").assert_exit_code(1).assert_stderr_excludes(" since ");
        env.run_sh(&format!("{fix_script}; $titan resume --retry-failed --inputs old"))
            .assert_exit_code(1)
            .assert_stderr_contains(" since ");
        env.run_titan("resume --retry-failed --inputs new").assert_exit_code(0).assert_stderr_excludes("not sent");
    }
}

#[test]
fn fetch_returns_all_task_files_after_conflict() {
    let env = env_with_host();
    // The two tasks conflict on `run/settings`.
    run_map(&env, "--sync", "mkdir run; echo {} | tee run/settings > run/best{}", "1 2")
        .assert_exit_code(1)
        .assert_stderr_contains("titan fetch");
    env.run_titan("fetch map 2").assert_exit_code(0);
    assert_eq!(
        env.run_sh(&format!("cd {}-2/run; grep . *", latest_batch_id(&env))).stdout_text(),
        "best2:2\nsettings:2\n"
    );
    assert_eq!(env.read_text("run/best2"), "2\n");
}

#[test]
fn conflicting_build_artifacts_produce_working_hint() {
    // Both tasks write different versions of six object files, which is one conflict more than titan lists by name.
    let build_script = "for n in 1 2 3 4 5 6; do echo {} > $n.o; done; touch out{}";
    let hint = "name the files that you need with -o";
    run_map(&env_with_host(), "--sync", build_script, "1 2")
        .assert_exit_code(1)
        .assert_stderr_contains("1 more file saved under another name")
        .assert_stderr_contains(hint);
    run_map(&env_with_host(), "--sync -o out{}", build_script, "1 2")
        .assert_exit_code(0)
        .assert_stderr_excludes("saved");
}

/// A sidecar file, such as a WAL or an index, is valid only next to the version of the file that it was written for.
#[test]
fn sidecar_file_stays_with_matching_database_version() {
    // Each value lists the files to which one task writes its task number. `expected` has an entry `FILE:CONTENTS` for
    // each local file, with the batch ID replaced by `ID`.
    let cases = [
        ("a.db \"a.db a.db-wal\"", "a.ID-2.db:2 a.ID-2.db-wal:2 a.db:1"),
        ("a.db a.db-wal", "a.ID-2.db-wal:2 a.db:1"),
        ("a.db-wal a.db", "a.ID-2.db:2 a.db-wal:1"),
        ("a.bam \"a.bam a.bam.bai\"", "a.ID-2.bam:2 a.ID-2.bam.bai:2 a.bam:1"),
    ];
    for (values, expected) in sample(4, cases) {
        let env = env_with_host();
        run_map(&env, "--sync", "f={}; echo {#} | tee $f", values)
            .assert_exit_code(1)
            .assert_stderr_contains("belongs with");
        let listing =
            env.run_sh(&format!("grep . a.* | sed s/{}/ID/ | LC_ALL=C sort -t: -k1,1 | xargs", latest_batch_id(&env)));
        assert_eq!(listing.stdout_text().trim(), expected);
    }
}

#[test]
fn wal_is_not_written_beside_locally_edited_database() {
    for (options, database_command) in [("-i d -o d", ":"), ("--sync", "chmod u+w d/a.db")] {
        let env = env_with_host();
        env.run_sh("mkdir d; printf 'SQLite format 3\\0' > d/a.db").assert_exit_code(0);
        // The task creates a WAL without changing the contents of the database, while the user edits the local
        // database.
        let output = run_map(&env, options, &format!("{database_command}; echo > d/a.db-wal; echo >> $P/d/a.db"), "1");
        output.assert_exit_code(1).assert_stderr_contains("d/a.db-wal belongs with d/a.db");
        assert!(!env.path("d/a.db-wal").exists(), "{options}");
    }
}

/// Creates an environment with the empty SQLite database `a.db`, and two scripts:
///
/// - `./add ROW` commits a row. If the row starts with `wal`, it stays in the WAL, and `a.db` does not change.
/// - `./rows DATABASE...` prints one line with the rows of each database.
fn env_with_database() -> Option<TestEnv> {
    let env = require_programs(&[PYTHON]).then(env_with_host)?;
    let header = format!("#!{PYTHON}\nimport os, sqlite3, sys");
    let add_code = "db = sqlite3.connect('a.db', isolation_level=None)
db.executescript('pragma journal_mode=wal; create table if not exists t(x)')
for row in sys.argv[1:]:
    db.execute('insert into t values (?)', [row])
    if row.startswith('wal'): os._exit(0)
db.close()";
    let rows_code = "for path in sys.argv[1:]: print(*(x for x, in sqlite3.connect(path).execute('select x from t')))";
    env.write("add", format!("{header}\n{add_code}"));
    env.write("rows", format!("{header}\n{rows_code}"));
    env.run_sh("chmod +x add rows && ./add").assert_exit_code(0);
    Some(env)
}

#[test]
fn conflicting_wal_is_saved_with_its_unchanged_database() {
    for (first, second) in [("closed", "wal"), ("wal", "closed"), ("wal1", "wal2")] {
        let Some(env) = env_with_database() else { return };
        run_map(&env, "--sync", "./add {}", &format!("{first} {second}")).assert_exit_code(1);
        let rows = env.run_sh("$titan fetch >&2 && ./rows a.db a.*-2.db *-2/a.db").assert_exit_code(0).stdout_text();
        assert_eq!(rows, format!("{first}\n{second}\n{second}\n"));
    }
}

#[test]
fn wal_of_failed_task_is_retained_with_its_unchanged_database() {
    let Some(env) = env_with_database() else { return };
    run_map(&env, "--sync", "test -s a.db && ./add {}; false", "wal1 wal2").assert_exit_code(1);
    assert_eq!(env.run_sh("$titan fetch >&2 && ./rows a.db *-[12]/a.db").stdout_text(), "\nwal1\nwal2\n");
}

#[test]
fn declared_database_is_downloaded_with_its_wal() {
    for options in ["--sync -o a.db", "--base add -i a.db -o a.db", "--base add -o '*.db'"] {
        let Some(env) = env_with_database() else { return };
        run_map(&env, options, "./add {}", "wal").assert_exit_code(0);
        assert_eq!(env.run_sh("./rows a.db").stdout_text(), "wal\n", "{options}");
    }
}

#[test]
fn wal_is_not_written_beside_symlink_to_its_database() {
    let Some(env) = env_with_database() else { return };
    env.run_sh("mv a.db real.db; ln -s real.db a.db").assert_exit_code(0);
    run_map(&env, "--base add -o a.db", "./add {}", "wal").assert_stderr_contains("did not write a.db-wal");
    assert_eq!(env.run_sh("$titan fetch >&2 && ./rows *-1/a.db").stdout_text(), "wal\n");
}

#[test]
fn wal_is_not_written_beside_identical_database_that_is_in_use() {
    let Some(env) = env_with_database() else { return };
    let file = fs::File::options().append(true).open(env.path("a.db")).unwrap();
    rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    run_map(&env, "--sync", "./add {}", "wal").assert_exit_code(1);
    drop(file);
    assert_eq!(env.run_sh("./rows a.db a.*-1.db").stdout_text(), "\nwal\n");
}

#[test]
fn successor_does_not_run_on_one_of_two_databases() {
    for (first, second) in [("closed", "wal"), ("wal", "closed")] {
        let Some(env) = env_with_database() else { return };
        let [first_script, second_script] = [first, second].map(|row| format!("./add {row}"));
        let read_job = ("c", "after = ['a', 'b']\noutputs = ['seen']", "./rows a.db a.*.db | sort > seen");
        write_batch_file(&env, "sync = true", &[("a", "", &first_script), ("b", "", &second_script), read_job]);
        env.run_titan("batch b.toml --local -j1").assert_exit_code(1).assert_stderr_contains("independently");
        assert!(!env.path("seen").exists());
        assert_eq!(env.run_sh("./rows a.db a.*.db | sort").stdout_text(), "closed\nwal\n", "{first} first");
    }
}

#[test]
fn ignored_wal_is_sent_with_its_database() {
    let Some(env) = env_with_database() else { return };
    env.run_sh("./add wal0; echo '*-wal' > .titanignore").assert_exit_code(0);
    run_map(&env, "--sync", "./add {}", "wal1").assert_exit_code(0);
    assert_eq!(env.run_sh("./rows a.db").stdout_text(), "wal0 wal1\n");
}

#[test]
fn ignored_database_is_backed_up_with_its_wal() {
    // After `rm`, the task's `a.db` has the same bytes as the local one.
    for (prepare, row) in [("rm a.db", "wal1"), (":", "wal1"), (":", "closed")] {
        let Some(env) = env_with_database() else { return };
        env.run_sh(&format!("{prepare}; ./add wal0; echo '*.db' > .gitignore")).assert_exit_code(0);
        run_map(&env, "--sync", "./add {}", row).assert_exit_code(0);
        let rows = env.run_sh(&format!("./rows a.db '{}'/*/replaced/a.db", env.batches_dir().display()));
        assert_eq!(rows.stdout_text(), format!("{row}\nwal0\n"), "{prepare}");
    }
}

#[test]
fn reading_database_does_not_count_as_writing_it() {
    let Some(env) = env_with_database() else { return };
    // A read-only connection leaves these two files behind.
    run_map(&env, "--sync", "touch a.db-wal; echo index > a.db-shm; false", "1").assert_exit_code(1);
    assert_eq!(env.run_sh("$titan fetch >&2 && ls *-1").stdout_text(), "a.db-shm\na.db-wal\n");
}

#[test]
fn stale_wal_of_replaced_database_is_moved_to_backup() {
    let env = env_with_host();
    env.run_sh("echo old | tee a.db > a.db-wal").assert_exit_code(0);
    run_map(&env, "--sync", "echo new > a.db; rm a.db-wal", "1").assert_exit_code(0).assert_stderr_contains("a.db-wal");
    assert!(!env.path("a.db-wal").exists() && batches::latest_batch_dir(&env).join("replaced/a.db-wal").exists());
}

#[test]
fn identical_appends_fail_the_batch() {
    let env = env_with_host();
    env.write("input", "");
    // Both tasks append the same row, so their versions are identical although a local run would produce two rows. The
    // identical empty file `done` is no conflict.
    let output = run_map(&env, "--sync", "echo row >> all.csv; touch done; rm input", "1 2").assert_exit_code(1);
    output.assert_stderr_contains("several tasks wrote all.csv, and");
    assert!(!env.path("input").exists());
}

#[test]
fn local_edit_survives_with_every_file_option() {
    for options in ["-i f -o f", "-o f", "--base f -o f", "--sync -o f", "--sync --checkpoint f"] {
        let env = env_with_host();
        env.write("f", "draft\n");
        run_map(&env, options, "echo mine >> $P/f; echo final > f", "1")
            .assert_exit_code(1)
            .assert_stderr_contains("f was edited locally");
        // The local file keeps the user's edit, and the task's version is saved next to it.
        assert_eq!(
            env.read_text("f") + &env.read_text(&format!("f.{}-1", latest_batch_id(&env))),
            "draft\nmine\nfinal\n",
            "{options}"
        );
    }
}

#[test]
fn local_edit_seen_by_task_is_not_conflict() {
    for host_option in HOST_OPTIONS {
        let env = env_with_host();
        env.write("f", "broken\n");
        env.run_sh(&format!(
            "$titan map {host_option} -i {{}} -o {{}} -s 'grep fixed {{}} && echo more >> {{}}' ::: f"
        ))
        .assert_exit_code(1);
        // The retry receives this edit as its input, so its output may replace the file.
        env.write("f", "fixed\n");
        env.run_titan("resume --retry-failed").assert_exit_code(0);
        assert_eq!(env.read_text("f"), "fixed\nmore\n");
    }
}

#[test]
fn render_does_not_overwrite_concurrently_edited_image() {
    let env = TestEnv::new();
    let process = env.spawn_titan_with_faults(&env.blocking_fault("0.."), "run mandelbrot -v --size 32x32 -o a.png");
    env.write("a.png", "mine");
    env.unblock_tasks();
    process.wait().assert_exit_code(1).assert_stderr_contains("a.png was edited locally");
    assert_eq!(env.read_text("a.png"), "mine");
    assert!(env.read(&format!("a.{}-1.png", latest_batch_id(&env))).starts_with(b"\x89PNG"));
}

#[test]
fn local_symlinks_are_not_overwritten() {
    let env = env_with_host();
    env.run_sh("mkdir d; echo old > real; ln -s real named; ln -s ../real d/inner; ln -s real latest")
        .assert_exit_code(0);
    // A symlink that `-o` names directly is written through.
    run_map(&env, "-i named -o named", "echo new >> named", "1").assert_exit_code(0);
    // A symlink inside an output directory causes a conflict.
    run_map(&env, "-o d", "mkdir d; echo other > d/inner", "1")
        .assert_exit_code(1)
        .assert_stderr_contains("is saved as d/inner.");
    // So does a symlink that both the user and the task have changed.
    run_map(&env, "--sync", "ln -sfn mine $P/latest; ln -sfn theirs latest", "1")
        .assert_exit_code(1)
        .assert_stderr_contains("is saved as latest.");
    assert_eq!(env.run_sh("readlink named d/inner latest; cat real").stdout_text(), "real\n../real\nmine\nold\nnew\n");
}

#[test]
fn inputs_and_outputs_work_through_project_symlinks() {
    let env = env_with_host();
    env.run_sh("mkdir data; echo data > .gitignore; echo in > data/a; ln -s data alias").assert_exit_code(0);
    // Titan only describes what it syncs, so there are no warnings.
    run_map(&env, "--sync -i alias/a -o alias/b", "cp alias/a alias/b", "1")
        .assert_exit_code(0)
        .assert_stderr_contains("arrive empty")
        .assert_stderr_count(2, "titan:");
    assert_eq!(env.read_text("data/b"), "in\n");
}

#[test]
fn ignored_file_passed_as_input_is_not_reported_as_unsent() {
    let env = env_with_host();
    env.write(".gitignore", "data");
    env.write("data/a", "x\n");
    run_map(&env, "--sync -i data/{}", "echo y >> data/{}", "a").assert_exit_code(0).assert_stderr_excludes("not sent");
    assert_eq!(env.read_text("data/a"), "x\ny\n");
    // This task fails to find the file because it looks in the wrong directory. A hint to upload the file would
    // mislead.
    run_map(&env, "--sync -i data/{}", "cd /; cat data/{}", "a").assert_exit_code(1).assert_stderr_excludes("not sent");
}

#[test]
fn missing_output_dir_produces_working_hint() {
    for (options, dir) in [("-o d", "d"), ("-o 'd/*/*'", "d/sub"), ("--sync", "d/sub")] {
        let env = env_with_host();
        env.write(".gitignore", "d/");
        fs::create_dir_all(env.path("d/sub")).unwrap();
        // `dir` exists locally but not in the task directory, so writing to it fails.
        let write_command = format!("echo new > {dir}/f");
        run_map(&env, options, &write_command, "1")
            .assert_exit_code(1)
            .assert_stderr_contains(&format!("first run: mkdir -p {dir};"));
        // Other missing paths must not trigger the hint.
        run_map(&env, options, "cat d/other/f || cat d/sub/../f || cat e/f", "1")
            .assert_exit_code(1)
            .assert_stderr_excludes("hint");
        // Following the hint fixes the task.
        run_map(&env, options, &format!("mkdir -p {dir}; {write_command}"), "1").assert_exit_code(0);
        assert_eq!(env.read_text(&format!("{dir}/f")), "new\n");
    }
    // There is no hint if the directory does exist in the task directory.
    let env = env_with_host();
    fs::create_dir(env.path("d")).unwrap();
    run_map(&env, "-o 'd/*'", "cat d/misspelled", "1").assert_exit_code(1).assert_stderr_excludes("hint");
}

#[test]
fn files_in_caches_and_git_dir_are_retained_for_fetch() {
    let env = env_with_host();
    env.write(".git/config", "mine");
    let script = "mkdir target node_modules; touch target/CACHEDIR.TAG; echo 42 | tee target/a node_modules/b .git/config > result";
    run_map(&env, "--sync --base .git", script, "1").assert_exit_code(0).assert_stderr_contains("kept 4 files");
    assert_eq!(env.read_text("result") + &env.read_text(".git/config"), "42\nmine");
    assert_eq!(
        env.run_sh("$titan fetch map >&2; cd *-1; cat target/a node_modules/b .git/config").stdout_text(),
        "42\n".repeat(3)
    );
}

#[test]
fn output_blocked_by_symlink_is_retained_and_reaches_successors() {
    let env = env_with_host();
    // Locally, `results` is an ignored symlink that leads out of the project, so titan must not write through it.
    env.run_sh("echo results > .gitignore; ln -s ../home results").assert_exit_code(0);
    write_batch_file(
        &env,
        "sync = true",
        &[("a", "", "mkdir results; echo 1 > results/x"), ("b", "after = ['a']", "cp results/x y")],
    );
    env.run_titan("batch b.toml --cluster c.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("did not write results/x of task a: results is a symlink");
    assert_eq!(env.run_sh("$titan fetch b >&2; cat y *-a-1/results/x").stdout_text(), "1\n1\n");
    assert!(!env.path("results/x").exists());
}

#[test]
fn files_of_earlier_checkpointed_attempt_are_reported_and_fetchable() {
    let env = env_with_host();
    // The second attempt succeeds. It gets `step` from the checkpoint, but starts a new `metrics` file.
    let script = "echo x >> step; wc -l < step >> metrics; grep -q 2 metrics";
    run_map(&env, "--sync --checkpoint step --retries 1", script, "1")
        .assert_exit_code(0)
        .assert_stderr_contains("continued from a checkpoint")
        .assert_stderr_contains("titan fetch");
    assert_eq!(env.run_sh("$titan fetch map >&2; cat *-1/metrics metrics").stdout_text(), "1\n2\n");
}

#[test]
fn database_checkpoint_includes_transactions_in_wal() {
    if !require_programs(&[PYTHON]) {
        return;
    }
    let env = env_with_host();
    // Each attempt inserts a row. The first two exit without closing the database, which leaves their rows only in the
    // WAL.
    let script_lines = [
        "import os, sqlite3",
        "db = sqlite3.connect('a.db', isolation_level=None)",
        "db.executescript('pragma journal_mode=wal; create table if not exists t(x); insert into t values (1)')",
        "rows = len(list(db.execute('select * from t')))",
        "print(rows) if rows >= 3 else os._exit(1)",
    ];
    env.write("task.py", script_lines.join("\n"));
    let output = run_map(&env, "--sync --checkpoint a.db --retries 2", &format!("{PYTHON} task.py"), "1");
    assert_eq!(output.assert_exit_code(0).stdout_text(), "3\n");
    assert_eq!(env.run_sh(&format!("{PYTHON} task.py")).assert_exit_code(0).stdout_text(), "4\n");
}

#[test]
fn restoring_checkpoint_removes_stale_wal_of_project() {
    let env = env_with_host();
    env.run_sh("echo old | tee a.db > a.db-wal").assert_exit_code(0);
    // The first attempt replaces the database, deletes the WAL and fails. The second attempt lists the files that it
    // got.
    let script = "grep -q new a.db && exec ls a.*; echo new > a.db; rm a.db-wal; false";
    assert_eq!(
        run_map(&env, "--sync --checkpoint a.db --retries 1", script, "1").assert_exit_code(0).stdout_text(),
        "a.db\n"
    );
}

#[test]
fn retry_command_warns_that_tasks_miss_local_edits() {
    for is_detached in [false, true] {
        let env = env_with_host();
        env.write(".titanignore", "*\n!task.sh\n");
        // Task 1 fails. Task 2 keeps the batch running until the file `go` exists.
        env.write("task.sh", "test $1 = 2 && until test -e $P/go; do sleep 0.05; done");
        let map_command = "$titan map --cluster c.toml --env P=$PWD --sync";
        let command_line = if is_detached {
            format!("{map_command} --detach sh task.sh ::: 1 2 && exec $titan attach")
        } else {
            format!("exec {map_command} sh task.sh ::: 1 2")
        };
        let process = TestProcess::spawn(&mut env.sh_command(&command_line));
        wait_for_status(&env, "task 1 has failed", |status| status["tasks"]["failed"] == 1);
        env.write("task.sh", "echo fixed $1");
        env.run_titan("retry map")
            .assert_exit_code(0)
            .assert_stderr_contains("started: task.sh; the retried tasks get the old version");
        env.write("go", "");
        process.wait().assert_exit_code(1);
        // Unlike `titan retry`, a resume with `--retry-failed` uses the edited file.
        assert_eq!(env.run_titan("resume map --retry-failed").assert_exit_code(0).stdout_text(), "fixed 1\n");
    }
}

#[test]
fn output_that_task_never_wrote_fails_it_unless_it_is_an_input() {
    for (options, exit_code) in
        [("--sync -o a.out", 1), ("--sync -o a.out\\*", 1), ("--base a.out -o a.out", 0), ("-i a.out -o a.out", 0)]
    {
        let env = env_with_host();
        env.write("a.out", "last week\n");
        let output = run_map(&env, options, "true", "1").assert_exit_code(exit_code);
        assert_eq!(output.stderr.contains("did not write output a.out"), exit_code == 1, "{options}");
        // Rewriting the file with the same contents counts as writing it.
        run_map(&env, options, "echo last week > a.out", "1").assert_exit_code(0);
    }
}

#[test]
fn map_leaves_the_files_of_an_earlier_batch_in_an_output_directory() {
    for options in ["-o table", "-o table/part\\*", "--sync -o table"] {
        let env = env_with_host();
        for values in ["1 2 3", "1 2"] {
            run_map(&env, options, "mkdir -p table; echo {} > table/part{}", values).assert_exit_code(0);
        }
        assert_eq!(env.read_text("table/part3"), "3\n");
    }
}

#[test]
fn jobs_outdated_by_predecessor_retry_run_again_or_fail_the_batch() {
    for is_detached in [false, true] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 2);
        let wait_script = if is_detached { "until test -e $P/retried; do sleep 0.05; done" } else { "true" };
        let array_key = "array = { n = [1, 2] }";
        // Task 2 of `make` fails until the file `fixed` exists, so `merge` and `report` first run without its output.
        // `wait` keeps a detached batch running until the test has retried that task.
        write_batch_file(
            &env,
            "sync = true",
            &[
                ("make", array_key, "test {n} = 1 -o -e $P/fixed && echo {n} > part{n}"),
                ("check", &format!("{array_key}\nafter = [{{ job = 'make', each = true }}]"), "true"),
                ("merge", "after = [{ job = 'make', when = 'finished' }]", "cat part* > all"),
                ("report", "after = ['merge']", "true"),
                ("wait", "", wait_script),
            ],
        );
        if is_detached {
            env.run_titan("batch b.toml --cluster c.toml --detach").assert_exit_code(0);
            wait_for_status(&env, "only 'wait' remains", |status| status["tasks"]["completed"] == 4);
            env.run_sh("touch fixed; $titan retry b").assert_exit_code(0);
            env.run_sh("touch retried; $titan attach")
                .assert_exit_code(1)
                .assert_stderr_contains("ran again: merge, report\n")
                .assert_stderr_contains("titan batch --cluster c.toml --force merge b.toml");
            env.run_titan("batch --cluster c.toml --force merge b.toml").assert_exit_code(0);
        } else {
            env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(1).assert_stderr_excludes("outdated");
            env.run_sh("touch fixed; $titan resume --retry-failed").assert_exit_code(0);
        }
        assert_eq!(env.read_text("all"), "1\n2\n");
    }
}

#[test]
fn glob_matching_only_local_files_produces_hint() {
    let env = env_with_host();
    let producer_job = ("make", "outputs = ['parts']", "mkdir parts; echo 1 > parts/a");
    // `merge` does not declare `parts/*` as an input, so it does not receive the files.
    write_batch_file(&env, "", &[producer_job, ("merge", "after = ['make']", "cat parts/*")]);
    env.run_titan("batch b.toml --cluster c.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("'parts/*' exists on this machine")
        .assert_stderr_contains("add it to 'inputs'");
    write_batch_file(&env, "", &[producer_job, ("merge", "after = ['make']\ninputs = ['parts/*']", "cat parts/*")]);
    assert_eq!(env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0).stdout_text(), "1\n");
}

#[test]
fn batch_outputs_do_not_invalidate_reuse() {
    let env = env_with_host();
    write_batch_file(&env, "sync = true", &PIPELINE);
    // Runs `preparation_command` and then the batch, and returns the number of reused tasks.
    let count_reused = |preparation_command: &str| {
        let summary = env
            .run_sh(&format!("{preparation_command}; $titan batch --reuse --json b.toml"))
            .assert_exit_code(0)
            .json_lines()
            .pop()
            .unwrap();
        assert_eq!(env.read_text("data") + &env.read_text("report"), "clean\nclean\n", "{preparation_command}");
        summary["reused"].as_u64().unwrap()
    };
    // After the first run, all three tasks are reused. Deleting `report` reruns only its task. A new file or an edit of
    // `data` changes the project, which reruns all tasks.
    assert_eq!(
        ["true", "true", "true", "rm report", "touch source", "echo mine > data"].map(count_reused),
        [0, 3, 3, 2, 0, 0]
    );
}

#[test]
fn reuse_treats_outputs_of_other_runs_as_inputs() {
    let env = env_with_host();
    // The second run does not write `r2`, so the leftover file is an input of that run. Deleting it must rerun job `b`.
    for array_key in ["array = { n = [1, 2] }", "array = { n = [1] }"] {
        write_batch_file(
            &env,
            "sync = true",
            &[("a", array_key, "echo {n} > r{n}"), ("b", "after = ['a']", "cat r? > all")],
        );
        env.run_titan("batch --reuse b.toml").assert_exit_code(0);
    }
    assert_eq!(env.run_sh("rm r2; $titan batch --reuse b.toml; cat all").stdout_text(), "1\n");
}

#[test]
fn open_database_is_uploaded_with_wal_and_not_overwritten() {
    if !require_programs(&[PYTHON]) {
        return;
    }
    let connect_code = "import os, sqlite3, sys; db = sqlite3.connect('a.db', isolation_level=None)";
    let insert_code = "db.execute('insert into t values (1)')";
    for options in ["--sync", "--base task.py -i a.db -o a.db"] {
        let env = env_with_host();
        env.write(".gitignore", "*.db-*");
        // The task prints the number of rows. Closing the database merges the WAL into it, which modifies the file.
        env.write("task.py", format!("{connect_code}; print(len(list(db.execute('select * from t')))); db.close()"));
        let create_table_code = "db.executescript('pragma journal_mode=wal; create table t(x)')";
        // `user.py` keeps the database open while it runs titan, and inserts one row before and one after. The task
        // must see the first row, and the local database must end up with both.
        env.write(
            "user.py",
            format!("{connect_code}; {create_table_code}; {insert_code}; os.system(sys.argv[1]); {insert_code}"),
        );
        let command_line =
            format!("{PYTHON} user.py '$titan map --cluster c.toml {options} {PYTHON} ::: task.py'; {PYTHON} task.py");
        assert_eq!(
            env.run_sh(&command_line).assert_exit_code(0).assert_stderr_contains("is saved as").stdout_text(),
            "1\n2\n",
            "{options}"
        );
    }
}

#[test]
fn successor_does_not_overwrite_locally_open_output() {
    let env = env_with_host();
    let append_script = "until test -e $P/go; do sleep 0.05; done; echo more >> data";
    write_batch_file(&env, "sync = true", &[PIPELINE[0], ("b", "after = ['load']", append_script)]);
    let process = TestProcess::spawn(&mut env.titan_command("batch b.toml"));
    wait_until(WAIT_TIMEOUT, "the file 'data' is downloaded", || env.path("data").exists());
    let file = fs::File::options().append(true).open(env.path("data")).unwrap();
    // An open database holds a lock on its file. Titan relies on that lock on systems that cannot detect writers
    // otherwise.
    rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    env.write("go", "");
    process.wait().assert_exit_code(1).assert_stderr_contains("data was edited locally");
    assert_eq!(env.read_text("data"), "raw\n");
}

#[test]
fn successor_does_not_receive_stale_wal_with_new_database() {
    let env = env_with_host();
    env.write("a.db", "SQLite format 3\0");
    env.write("a.db-wal", "old");
    // Job `a` declares only the database as its output, so the project's WAL no longer matches it.
    write_batch_file(
        &env,
        "sync = true",
        &[("a", "outputs = ['a.db']", "echo >> a.db"), ("b", "after = ['a']", "ls a.* > seen")],
    );
    env.run_sh("$titan batch b.toml --cluster c.toml --detach && $titan attach")
        .assert_exit_code(0)
        .assert_stderr_contains("made obsolete: a.db-wal");
    assert_eq!(env.read_text("seen"), "a.db\n");
}

#[test]
fn files_outside_task_dir_are_retained_and_isolated() {
    for options in ["--sync --setup true", "-o out{}"] {
        let env = env_with_host();
        // The second task's `mkdir` would fail if it saw the directory of the first.
        let output =
            run_map(&env, options, "mkdir ../results && echo {} | tee out{} > ../results/x", "1 2").assert_exit_code(0);
        output.assert_stderr_contains("kept 2 files").assert_stderr_contains("outside/results/x");
        assert_eq!(env.run_sh("$titan fetch map >&2; cat */outside/results/x").stdout_text(), "1\n2\n");
        env.wait_for_cleanup();
    }
}

#[test]
fn caches_reach_successors_but_not_local_project() {
    for run_args in ["--local", "--cluster c.toml", "--cluster c.toml --detach && $titan attach"] {
        let env = env_with_host();
        // The project has its own `target`, which the tasks must neither receive nor change.
        env.run_sh("mkdir target; echo echo mine | tee target/CACHEDIR.TAG target/old > target/a").assert_exit_code(0);
        let install_script = "mkdir node_modules .git; ln -s ../target/a node_modules/a; echo main > .git/HEAD";
        write_batch_file(
            &env,
            "sync = true",
            &[
                ("build", "", &format!("{BUILD_CACHE_SCRIPT}; {install_script}")),
                ("patch", "after = ['build']", "echo echo patched >> target/a; mv target/old target/new"),
                (
                    "run",
                    "after = ['patch']",
                    "echo $(node_modules/a; cat .git/HEAD; LC_ALL=C ls target) > seen; cp seen target/b",
                ),
                ("other", "", "test ! -e target/a"),
            ],
        );
        env.run_sh(&format!("$titan batch b.toml {run_args}"))
            .assert_exit_code(0)
            .assert_stderr_excludes("did not write")
            .assert_stderr_excludes("deleted");
        assert_eq!(env.read_text("seen"), "built patched main CACHEDIR.TAG a empty new\n", "{run_args}");
        assert_eq!(
            env.run_sh("find . -path './*/*' | sort | xargs cat").stdout_text(),
            "echo mine\n".repeat(3),
            "{run_args}"
        );
        assert_eq!(
            env.run_sh("$titan fetch b >&2; cat *-run-1/target/b").stdout_text(),
            env.read_text("seen"),
            "{run_args}"
        );
    }
}

#[test]
fn inherited_cache_files_behave_like_regular_files() {
    // Job `a` builds the cache, and jobs `b` and `c` inherit it in turn. `keys` applies to job `b`, and
    // `local_check_script` runs in the project after the batch.
    for (keys, b_script, c_script, local_check_script) in [
        ("", "chmod -x target/a; touch -t 200001010000 target/old", "test ! -x target/a -a target/old -ot b.toml", ":"),
        ("outputs = ['target/a']", ":", "target/a", "target/a"),
        ("outputs = ['target']", "touch target/b", "target/a", "target/a && test -e target/b"),
        ("inputs = ['target/a']", "target/a", ":", "test ! -e target"),
        ("inputs = ['target/a*']\nsync = false", "target/a", ":", "test ! -e target"),
        ("", "rm -r target; mkdir target; touch target/b", "test $(ls target) = b", "test $(ls target) = b"),
    ] {
        for host_option in HOST_OPTIONS {
            let env = env_with_host();
            let keys = format!("after = ['a']\n{keys}");
            write_batch_file(
                &env,
                "sync = true",
                &[("a", "", BUILD_CACHE_SCRIPT), ("b", &keys, b_script), ("c", "after = ['b']", c_script)],
            );
            env.run_sh(&format!("$titan batch b.toml {host_option} && {local_check_script}"))
                .assert_exit_code(0)
                .assert_stderr_excludes("did not write");
        }
    }
}

#[test]
fn conflict_in_cache_fails_the_successor() {
    let detached_args = "--cluster c.toml --detach >&2 && $titan attach";
    // The two tasks of `a` write either separate files or the same file in the cache.
    for (file, run_args, expected_stdout, error_count) in
        [("log{n}", "", "1\n2\n", 0), ("log", "", "", 1), ("log", detached_args, "", 1)]
    {
        let env = env_with_host();
        let script = format!("mkdir target; touch target/CACHEDIR.TAG; echo {{n}} >> target/{file}");
        write_batch_file(
            &env,
            "sync = true",
            &[("a", "array = { n = [1, 2] }", &script), ("b", "after = ['a']", "cat target/log*")],
        );
        let output = env.run_sh(&format!("$titan batch b.toml {run_args}")).assert_exit_code(error_count);
        assert_eq!(output.stderr.contains("have changed 'target/log' independently"), error_count == 1);
        assert_eq!(output.stdout_text(), expected_stdout);
        assert_eq!(env.run_sh("$titan fetch b >&2; cat */target/log*").stdout_text(), "1\n2\n");
    }
}

#[test]
fn caches_survive_resume_and_are_rebuilt_with_reuse() {
    let env = env_with_host();
    // Job `run` needs the cache of job `build`, and fails until the file `../go` exists.
    let run_job = ("run", "after = ['build']", "test -e $P/../go && target/a > seen");
    write_batch_file(&env, "sync = true", &[("build", "", BUILD_CACHE_SCRIPT), run_job]);
    for rerun_args in ["resume --retry-failed", "batch --reuse b.toml"] {
        env.run_sh("rm -f seen ../go; $titan batch --reuse b.toml --cluster c.toml").assert_exit_code(1);
        env.run_sh(&format!("touch ../go; $titan {rerun_args}")).assert_exit_code(0);
        assert_eq!(env.read_text("seen"), "built\n", "{rerun_args}");
    }
}

#[test]
fn untransferable_cache_is_reported_and_omitted_entirely() {
    // The cache `env` cannot be transferred because it has a symlink to the outside, or because it is too large.
    for (script, reason) in
        [("ln -s /bin/sh env/python", "symlink to /bin/sh"), ("dd of=env/a bs=1024 seek=3000000", "GiB")]
    {
        let env = env_with_host();
        let create_script = format!("{BUILD_CACHE_SCRIPT}; mkdir env; touch env/pyvenv.cfg; {script}");
        write_batch_file(
            &env,
            "sync = true",
            &[("a", "", &create_script), ("b", "after = ['a']", "target/a && test ! -e env")],
        );
        env.run_titan("batch b.toml")
            .assert_exit_code(0)
            .assert_stderr_contains("later tasks do not get the changes in env")
            .assert_stderr_contains(reason);
        if script.starts_with("ln") {
            assert_eq!(env.run_sh("$titan fetch b >&2; cat */env/python.symlink").stdout_text(), "/bin/sh");
        }
    }
}

#[test]
fn successor_does_not_receive_local_edit_of_output() {
    // Titan stores a copy of a small output for successors. It does not for a large one.
    for (size_kib, exit_code) in [(1, 0), (33 << 10, 1)] {
        let env = env_with_host();
        write_batch_file(
            &env,
            "sync = true",
            &[
                ("a", "", &format!("dd of=data bs=1024 seek={size_kib}")),
                ("user", "after = ['a']", "echo edit > $P/data"),
                ("b", "after = ['user']", "! grep edit data"),
            ],
        );
        let output = env.run_titan("batch b.toml").assert_exit_code(exit_code);
        assert_eq!(output.stderr.contains("--inputs new"), exit_code == 1);
        assert_eq!(output.stdout_text(), "");
    }
}

/// Returns a directory on tmpfs, and a command that modifies a file through `mmap`. Returns `None` if the test is
/// skipped.
///
/// The command prints the file's first two bytes, then sets the first byte to `X`. On tmpfs, this write does not update
/// the file's timestamps, so titan can detect it only by comparing contents.
fn tmpfs_dir_and_mmap_writer() -> Option<(tempfile::TempDir, String)> {
    let tmpfs_dir = tempfile::tempdir_in("/dev/shm");
    let tmpfs_dir = (require_programs(&[PYTHON]) && require(tmpfs_dir.is_ok(), "a writable /dev/shm"))
        .then(|| tmpfs_dir.unwrap())?;
    let script_path = tmpfs_dir.path().join("write.py");
    let python_code = "import mmap, sys; f = open(sys.argv[1], 'r+b'); m = mmap.mmap(f.fileno(), 0); print(m[:2].decode()); m[0] = 88";
    fs::write(&script_path, python_code).unwrap();
    Some((tmpfs_dir, format!("{PYTHON} {}", script_path.display())))
}

#[test]
fn tmpfs_mmap_write_is_downloaded_and_hidden_from_next_task() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    for (options, values) in [("--cluster c.toml --sync", "1 2"), ("--base t -o t", "1 2"), ("--sync -i t", "1")] {
        let env = env_with_host();
        // Use a large file, because titan compares the contents of small, recently copied files on every file system.
        env.write("t", "a".repeat(2 << 20));
        let command_line = format!(
            "TMPDIR={} $titan map -j1 {options} {mmap_write_command} t ::: {values}",
            tmpfs_dir.path().display()
        );
        assert_eq!(
            env.run_sh(&command_line).assert_exit_code(0).stdout_text(),
            "aa\n".repeat(values.split(' ').count()),
            "{options}"
        );
        assert_eq!(&env.read_text("t")[..2], "Xa", "{options}");
    }
}

#[test]
fn tmpfs_mmap_write_is_retained_if_agent_is_killed() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    let env = env_with_host();
    env.run_sh("echo aa | tee t > unchanged").assert_exit_code(0);
    // The first attempt modifies `t`, writes a file outside its directory, and kills the agent. The retry exits at
    // once.
    let script = format!("mkdir $PWD/../once || exit 0; {mmap_write_command} {{}}; echo up > ../x; kill -9 \\$PPID");
    let tmpdir = tmpfs_dir.path().display();
    env.run_sh(&format!("TMPDIR={tmpdir} $titan map --cluster c.toml --sync --retries 1 -s \"{script}\" ::: t"))
        .assert_exit_code(0);
    let fetch_output = env.run_sh("$titan fetch map 1 >&2; find *-1 -type f | sort | xargs cat");
    assert_eq!(fetch_output.stdout_text(), "up\nXa\n");
}

#[test]
fn local_mmap_edit_on_tmpfs_is_not_overwritten() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    let env = env_with_host();
    let project_dir = tmpfs_dir.path().display();
    for host_option in ["--local", "--cluster $OLDPWD/c.toml"] {
        for (options, task_command) in
            [("--sync", "echo"), ("--base t -o t", "echo"), ("-i t -o t", "echo"), ("-i t -o t", ":")]
        {
            fs::write(tmpfs_dir.path().join("t"), "a".repeat(2 << 20)).unwrap();
            // The task edits the local `t`. There is a conflict only if the task also appends to its own copy.
            let script = format!("{mmap_write_command} {project_dir}/t; {task_command} >> {{}}");
            let output = env.run_sh(&format!(
                "cd {project_dir}; rm -f t.*; $titan map {host_option} {options} -s '{script}' ::: t"
            ));
            output
                .assert_exit_code(i32::from(task_command == "echo"))
                .assert_stderr_count(usize::from(task_command == "echo"), "t was edited locally");
            assert_eq!(
                &fs::read(tmpfs_dir.path().join("t")).unwrap()[..2],
                b"Xa",
                "{host_option} {options} {task_command}"
            );
        }
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn mmap_edit_of_large_tmpfs_input_is_detected() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    let env = env_with_host();
    let project_dir = tmpfs_dir.path().display();
    fs::write(tmpfs_dir.path().join("t"), "a".repeat(LARGE_FILE_BYTES)).unwrap();
    // The file is too large for titan to store a copy. The first task deletes the host's copy and edits the local file,
    // so the second task must fail instead of getting different contents.
    let script = format!("head -c2 t; rm t; {mmap_write_command} {project_dir}/t {{}} >&2");
    let output = env.run_sh(&format!("cd {project_dir}; $titan map -j1 --sync -s '{script}' ::: 1 2"));
    assert_eq!(output.assert_exit_code(1).assert_stderr_contains("was modified").stdout_text(), "aa");
    let resume_output = env.run_sh(&format!("cd {project_dir}; $titan resume --retry-failed"));
    assert_eq!(
        resume_output.assert_exit_code(0).assert_stderr_contains("changed since the batch started: t").stdout_text(),
        "Xa"
    );
}

#[test]
fn tmpfs_output_is_backed_up_because_mmap_edits_are_undetectable() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    let env = env_with_host();
    let tmpfs_path = tmpfs_dir.path().display();
    // First the entire project is on tmpfs, and then only the output.
    for (project_root, output_path) in
        [(tmpfs_path.to_string(), "t".to_owned()), (".".to_owned(), format!("{tmpfs_path}/./t"))]
    {
        fs::write(tmpfs_dir.path().join("t"), "aa").unwrap();
        let run_with_edit = |edit_command: &str| {
            env.run_sh(&format!(
                "cd {project_root}; $titan map -o {output_path} -s '{edit_command}; echo > {{}}' ::: t"
            ))
        };
        let output = run_with_edit(&format!("{mmap_write_command} {tmpfs_path}/t")).assert_exit_code(0);
        output.assert_stderr_contains("tasks replaced local files");
        let backup_dir =
            output.stderr.lines().find_map(|line| line.split_once("the previous versions are in ")).unwrap().1;
        assert_eq!(env.run_sh(&format!("find {backup_dir} -type f | xargs cat")).stdout_text(), "Xa");
        // If the local file is still the previous batch's output, titan replaces it silently.
        run_with_edit(":").assert_exit_code(0).assert_stderr_excludes("replaced");
    }
}

#[test]
fn mmap_edit_of_tmpfs_input_reaches_later_tasks() {
    let Some((tmpfs_dir, mmap_write_command)) = tmpfs_dir_and_mmap_writer() else { return };
    let env = env_with_host();
    let tmpfs_path = tmpfs_dir.path().display();
    let inputs_key = format!("inputs = ['{tmpfs_path}/./t']");
    let edit_command = format!("{mmap_write_command} {tmpfs_path}/t");
    fs::write(tmpfs_dir.path().join("t"), "aa").unwrap();
    write_batch_file(
        &env,
        "",
        &[("a", &inputs_key, &edit_command), ("b", &format!("{inputs_key}\nafter = ['a']"), "cp t $P/seen")],
    );
    env.run_titan("batch b.toml --cluster c.toml").assert_exit_code(0);
    assert_eq!(env.read_text("seen"), "Xa");
}

#[test]
fn memory_mapped_input_is_rehashed_for_every_batch() {
    if !require_programs(&[PYTHON]) {
        return;
    }
    let env = env_with_host();
    env.write("t", "a".repeat(LARGE_FILE_BYTES));
    // Python keeps `t` mapped, and runs a batch after setting its first byte to each of `X`, `Y` and `Z`. Repeated
    // writes through one mapping may not update the file's timestamps.
    let python_code = "import mmap, subprocess, sys; f = open('t', 'r+b'); m = mmap.mmap(f.fileno(), 0)\n\
                for m[0] in b'XYZ': subprocess.run(sys.argv[1:], check=True)";
    let output =
        env.run_sh(&format!("{PYTHON} -c \"{python_code}\" $titan map --cluster c.toml --base t head -c1 ::: t"));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "XYZ");
}
