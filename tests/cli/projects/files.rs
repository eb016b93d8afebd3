//! Tests for task input and output files on the local machine: `titan map` with `-i`, `-o`, `--trc` and `--base`.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use titan_tests::test_env::TestEnv;
#[cfg(target_os = "linux")]
use titan_tests::test_env::shell_hosts::write_shell_cluster;

fn env_with_input_files() -> TestEnv {
    let env = TestEnv::new();
    for name in ["one", "two", "three"] {
        env.write(&format!("in/{name}.txt"), name);
    }
    env
}

#[test]
fn task_receives_inputs_and_returns_only_declared_outputs() {
    let env = env_with_input_files();
    let output = env.run_sh(
        "$titan map -i {} -o up/{/} -s 'tr a-z A-Z < {} > up/{/}; ls -A; echo x > extra' ::: in/one.txt in/two.txt",
    );
    assert_eq!(output.assert_exit_code(0).stdout_text(), "in\nup\nin\nup\n");
    assert_eq!((env.read_text("up/one.txt"), env.read_text("up/two.txt")), ("ONE".into(), "TWO".into()));
    assert!(!env.path("extra").exists());
    env.wait_for_cleanup();
}

#[test]
#[cfg(target_os = "linux")] // Needs a shell host.
fn single_slot_preserves_task_order_regardless_of_input_size() {
    let env = env_with_input_files();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env.write("large", vec![b'x'; 16 << 20]);
    env.write("empty", "");
    // The first input is the slowest to hash and upload, and the second needs no upload.
    let task_script = format!("echo {{}} >> {}", env.path("order").display());
    env.run_sh(&format!("$titan map --cluster c.toml -i {{}} -s '{task_script}' ::: large empty in/one.txt"))
        .assert_exit_code(0);
    assert_eq!(env.read_text("order"), "large\nempty\nin/one.txt\n");
}

#[test]
fn glob_in_the_current_directory_is_found_before_the_tasks_start() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = 'box'\ncommand = ['sh']\n");
    env.write("top.txt", "t");
    for glob in ["*.txt", "{//}/./*.txt"] {
        let map =
            |options: &str| env.run_sh(&format!("$titan map --cluster c.toml {options} -i '{glob}' cat ::: top.txt"));
        assert_eq!(map("").assert_exit_code(0).stdout_text(), "t");
        map("--dry-run").assert_exit_code(0).assert_stderr_contains("task 1: 1 file");
    }
}

#[test]
fn glob_may_have_wildcards_and_special_characters_before_its_anchor() {
    let env = TestEnv::new();
    env.write("a,b/x.txt", "");
    env.write("runs/first/y.txt", "");
    let output = env.run_sh("$titan map -i '{}/./*.txt' -i 'runs/*/./*.txt' -s ': {}; ls -A' ::: a,b");
    assert_eq!(output.assert_exit_code(0).stdout_text(), "x.txt\ny.txt\n");
}

#[test]
fn output_glob_may_have_a_character_class() {
    let env = TestEnv::new();
    env.run_sh("$titan map -o '[[:digit:]]' -s 'touch {} x' ::: 1").assert_exit_code(0);
    assert!(env.path("1").exists() && !env.path("x").exists());
}

#[test]
fn single_slot_preserves_job_order_regardless_of_inputs() {
    let env = env_with_input_files();
    let order_path = env.path("order");
    let job_table = |name: &str, keys: &str| {
        format!("[[job]]\nname = '{name}'\nshell = 'echo {name} >> {}'\n{keys}\n", order_path.display())
    };
    env.write("jobs.toml", job_table("first", "inputs = ['in/*']") + &job_table("second", ""));
    env.run_titan("batch -j1 jobs.toml").assert_exit_code(0);
    assert_eq!(env.read_text("order"), "first\nsecond\n");
}

/// `--trc` is GNU parallel's shorthand for "transfer, return and clean up".
#[test]
fn trc_option_uploads_input_and_downloads_result() {
    let env = env_with_input_files();
    env.run_sh("$titan map --trc {}.gz gzip {} ::: in/*.txt").assert_exit_code(0);
    // The local input files remain, because titan never deletes them.
    let stdout = env.run_sh("ls in; gzip -dc in/two.txt.gz").assert_exit_code(0).stdout_text();
    assert_eq!(stdout, "one.txt\none.txt.gz\nthree.txt\nthree.txt.gz\ntwo.txt\ntwo.txt.gz\ntwo");
}

#[test]
fn transfers_preserve_modes_mtimes_dirs_and_symlinks() {
    let env = env_with_input_files();
    env.run_sh("mkdir -p d/e; echo x > d/e/x; chmod 751 d/e/x; touch -d 2001-02-03T04:05:06Z d/e/x; ln -s e/x d/link; : > d/empty").assert_exit_code(0);
    let script = "test -x d/e/x && test -L d/link && test ! -s d/empty && cp -a d out && chmod 640 out/empty";
    env.run_sh(&format!("$titan map -n0 -i d -o out -s '{script}' ::: 1")).assert_exit_code(0);
    let metadata = fs::metadata(env.path("out/e/x")).unwrap();
    // The timestamp is 2001-02-03T04:05:06Z.
    assert_eq!((metadata.mode() & 0o7777, metadata.mtime()), (0o751, 981_173_106));
    assert_eq!(fs::read_link(env.path("out/link")).unwrap().to_str(), Some("e/x"));
    assert_eq!(fs::metadata(env.path("out/empty")).unwrap().mode() & 0o7777, 0o640);
}

#[test]
#[cfg(target_os = "linux")] // APFS refuses names that are not UTF-8.
fn file_names_may_contain_special_characters() {
    let env = TestEnv::new();
    let script = "printf a > 'a b'; printf b > \"n
l\"; printf c > '*'; printf d > '-x'; name=$(printf 'q\\377'); printf e > \"$name\"; printf f > \"it's\"
        printf '%s\\0' 'a b' 'n\nl' '*' \"$name\" \"it's\" ./-x | $titan map -0 -k -i {} -o {}.out -s 'cat {} > {}.out; cat {}'";
    assert_eq!(env.run_sh(script).assert_exit_code(0).stdout_text(), "abcefd");
    let output = env.run_sh("cat 'a b.out' \"n\nl.out\" '*.out' ./-x.out \"it's.out\"; ls | wc -l").assert_exit_code(0);
    // `ls` prints 14 lines: six inputs and six outputs, of which two have a newline in their name.
    assert_eq!(output.stdout_text(), "abcdf14\n");
}

#[test]
fn globs_match_multiple_inputs_and_outputs() {
    let env = env_with_input_files();
    let script = "$titan map -n0 -i 'in/*.txt' -o 'out/*.up' -s 'ls in; for f in one two; do cat in/$f.txt > out/$f.up; done' ::: 1";
    assert_eq!(env.run_sh(script).assert_exit_code(0).stdout_text(), "one.txt\nthree.txt\ntwo.txt\n");
    assert_eq!(env.read_text("out/one.up") + &env.read_text("out/two.up"), "onetwo");
}

/// In a declared path, `/./` separates a local prefix from the path that the file has in the task directory.
#[test]
fn dot_separator_sets_path_in_task_dir() {
    let env = env_with_input_files();
    let input_dir = env.path("in").canonicalize().unwrap();
    let input_dir = input_dir.to_str().unwrap();
    let output = env.run_sh(&format!(
        "$titan map -n0 -i {input_dir}/./one.txt -o {input_dir}/../back/./x/y -s 'cat one.txt > x/y; ls' ::: 1"
    ));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "one.txt\nx\n");
    assert_eq!(env.read_text("back/x/y"), "one");
}

#[test]
fn every_task_receives_base_files() {
    let env = env_with_input_files();
    env.run_sh("printf '#!/bin/sh\\ncat lib/x\\n' > run.sh; chmod +x run.sh; mkdir lib; echo lib > lib/x")
        .assert_exit_code(0);
    let output = env.run_sh("$titan map -n0 --base ./run.sh --base lib ./run.sh ::: 1 2");
    assert_eq!(output.assert_exit_code(0).stdout_text(), "lib\nlib\n");
}

#[test]
fn missing_input_or_output_fails_only_its_task() {
    let env = env_with_input_files();
    let output = env.run_sh("$titan map -k -i {} cat ::: in/one.txt no in/two.txt").assert_exit_code(1);
    assert_eq!(output.stdout_text(), "onetwo");
    output.assert_stderr_contains("task 2 on localhost: input 'no' does not exist on the local machine");
    let output =
        env.run_sh("$titan map -k -o {}.out -s 'test {} = b || echo {} > {}.out' ::: a b c").assert_exit_code(1);
    output.assert_stderr_contains("the task did not create output b.out");
    assert_eq!(env.read_text("a.out") + &env.read_text("c.out"), "a\nc\n");
}

#[test]
fn failed_task_leaves_local_files_unchanged() {
    let env = env_with_input_files();
    env.write("out", "before");
    env.run_sh("$titan map -n0 -o out -s 'echo new > out; exit 3' ::: 1").assert_exit_code(1);
    assert_eq!(env.read_text("out"), "before");
    env.run_sh("$titan map -n0 -o out -s 'echo new > out' ::: 1").assert_exit_code(0);
    assert_eq!(env.read_text("out"), "new\n");
    assert_eq!(env.run_sh("ls -A").assert_exit_code(0).stdout_text(), "in\nout\n");
}

#[test]
fn duplicate_output_path_fails_second_task_but_keeps_stdout() {
    let env = TestEnv::new();
    let output = env.run_sh("$titan map -k -j1 -o same -s 'echo {}; echo {} > same' ::: a b").assert_exit_code(1);
    output.assert_stderr_contains("output same was already written by task 1");
    assert_eq!((output.stdout_text(), env.read_text("same")), ("a\nb\n".to_owned(), "a\n".to_owned()));
    assert!(env.run_titan("status --json").single_json_object()["resume_command"].is_null(), "a retry cannot succeed");
}

#[test]
fn output_symlinks_escaping_task_dir_are_rejected() {
    let env = TestEnv::new();
    let output = env.run_sh("$titan map -n0 -o out -s 'ln -s /etc/passwd out' ::: 1").assert_exit_code(1);
    output.assert_stderr_contains("skipped output out: it is a symlink to /etc/passwd, outside the task directory");
    let output = env.run_sh("$titan map -n0 -o l/passwd -s 'rmdir l; ln -s /etc l' ::: 1").assert_exit_code(1);
    output.assert_stderr_contains("the directory is a symlink that points outside the task directory");
    assert_eq!(env.run_sh("ls -A").assert_exit_code(0).stdout_text(), "");
}

#[test]
fn modifying_input_does_not_affect_original() {
    let env = env_with_input_files();
    env.run_sh("$titan map -i {} -s 'echo more >> {}; chmod 000 {}' ::: in/one.txt").assert_exit_code(0);
    assert_eq!(env.read_text("in/one.txt"), "one");
    assert_ne!(fs::metadata(env.path("in/one.txt")).unwrap().permissions().mode() & 0o777, 0);
}

#[test]
fn input_dir_with_escaping_symlink_is_rejected_unless_it_dangles() {
    let env = env_with_input_files();
    symlink("../../secret", env.path("in/out")).unwrap();
    env.run_sh("$titan map -i in test -L ::: in/out").assert_exit_code(0);
    env.write("../secret", "");
    let output = env.run_sh("$titan map -n0 -i in ls ::: 1").assert_exit_code(1);
    output.assert_stderr_contains("input 'in/out' is a symlink to '../../secret'");
}

#[test]
fn stdin_can_be_read_from_input_file() {
    let env = env_with_input_files();
    assert_eq!(
        env.run_sh("$titan map -n0 -i in/one.txt --stdin in/one.txt cat ::: 1").assert_exit_code(0).stdout_text(),
        "one"
    );
}

#[test]
fn workdir_conflicts_with_file_options() {
    let env = env_with_input_files();
    let output = env.run_sh("$titan map --workdir . -i {} cat ::: in/one.txt").assert_exit_code(2);
    output.assert_stderr_contains("cannot be used with -i, -o, --base, --sync or --checkpoint, because those options run tasks in scratch directories");
    // The special working directory `...` gives each task an empty scratch directory.
    assert_eq!(
        env.run_sh("$titan map -n0 --wd ... -s 'ls -A | wc -l' ::: 1").assert_exit_code(0).stdout_text().trim_start(),
        "0\n"
    );
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn ten_thousand_files_round_trip() {
    let env = TestEnv::new();
    env.run_sh("mkdir many; cd many; seq -f f%g 10000 | xargs touch").assert_exit_code(0);
    env.run_sh("$titan map -n0 -i many -o back -s 'cp -r many back' ::: 1").assert_exit_code(0);
    assert_eq!(env.run_sh("ls back | wc -l").assert_exit_code(0).stdout_text().trim_start(), "10000\n");
}

#[test]
fn occupied_output_path_does_not_block_other_tasks() {
    let env = TestEnv::new();
    // A directory occupies the path of the first task's output.
    env.write("full/inside", "x");
    let output = env.run_sh("$titan map -j1 -o {} -s 'echo new > {}' ::: full other").assert_exit_code(4);
    output.assert_stderr_contains("cannot write output full: a directory with that name already exists");
    assert_eq!((env.read_text("other"), env.read_text("full/inside")), ("new\n".to_owned(), "x".to_owned()));
    assert_eq!(env.run_sh("ls -A").assert_exit_code(0).stdout_text(), "full\nother\n");
}

#[test]
fn full_local_disk_receives_outputs_that_fit() {
    let env = TestEnv::new();
    // The outputs have 700, 800 and 100 kB. The disk holds 1 MiB, so only the second does not fit.
    let script = "cd small; $titan map -j1 -o {}.out -s 'head -c {}00000 /dev/zero > {}.out' ::: 7 8 1; code=$?
        ls -A; exit $code";
    let Some(output) = env.run_sh_with_small_disk("small", 1 << 20, script) else { return };
    let output = output.assert_exit_code(4);
    output.assert_stderr_contains("cannot write output 8.out: No space left");
    assert_eq!(output.stdout_text(), "1.out\n7.out\n");
}

#[test]
fn task_outputs_are_committed_all_or_nothing() {
    let env = TestEnv::new();
    env.write("a", "old\n");
    env.write("d", "old\n");
    // The task's directory `d` cannot replace the local file `d`, so neither `a` nor `n/m/f` may be written.
    let output = env
        .run_sh("$titan map -n0 -o a -o n/m/f -o d -s 'echo new > a; echo x > n/m/f; mkdir d' ::: 1")
        .assert_exit_code(4);
    output.assert_stderr_contains("cannot write output d: a file or symlink with that name already exists");
    assert_eq!((env.read_text("a"), env.read_text("d")), ("old\n".to_owned(), "old\n".to_owned()));
    assert_eq!(env.run_sh("ls -A").assert_exit_code(0).stdout_text(), "a\nd\n");
}

/// A symlinked directory gives one file two paths, as a case-insensitive file system does.
#[test]
#[cfg(target_os = "linux")] // Needs a case-sensitive file system.
fn aliased_output_paths_do_not_overwrite_each_other() {
    let env = TestEnv::new();
    // Two tasks write the same file through different paths. Both versions must survive.
    let output =
        env.run_sh("mkdir out && ln -s out OUT && $titan map -j1 -o {}/f -s 'mkdir -p {}; echo {} > {}/f' ::: out OUT");
    assert!(format!("{output:?}").contains("was already written by task 1"), "{output:?}");
    assert_eq!(env.run_sh("cat out/* | LC_ALL=C sort").assert_exit_code(0).stdout_text(), "OUT\nout\n");

    // The same applies if a single task declares both paths.
    env.run_sh(
        "rm out/*; $titan map -o out/f -o OUT/f -s 'mkdir -p out OUT; echo a > out/f; echo b > OUT/f; : {}' ::: 1",
    );
    assert_eq!(env.run_sh("cat out/* | sort").assert_exit_code(0).stdout_text(), "a\nb\n");
}
