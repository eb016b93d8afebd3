//! Tests of `--sync` and `--base`: which files are uploaded and downloaded, and that a batch uses a single snapshot of
//! the project.
//!
//! `--sync` sends the whole project to every task, except for ignored files. `--base PATH` sends the given path to
//! every task.

use titan_prerequisites::require_programs;
use titan_tests::test_env::batches::{self, latest_batch_id};
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, wait_for_task_counts, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess};
use titan_tests::testbed::Signal;

const LIST_FILES_SCRIPT: &str = "find . -type f | sort | xargs";

/// Creates a test environment with one shell host and a small project, which includes ignored files and caches.
///
/// The contents of most files are their own paths.
fn env_with_project() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], 2);
    env.write(".gitignore", ".env\nresults/\nc.toml\n");
    env.write("run.sh", "echo old $1");
    for name in [".env", ".git/HEAD", "results/old", "pkg/code.py", "pkg/__pycache__/code.pyc", ".venv/pyvenv.cfg"] {
        env.write(name, name);
    }
    env
}

#[test]
fn ignored_files_are_uploaded_only_if_listed_explicitly() {
    let env = env_with_project();
    let list_synced_files = |options: &str| {
        env.run_sh(&format!("$titan map --cluster c.toml -n0 --sync {options} -s '{LIST_FILES_SCRIPT}' ::: 1"))
            .assert_exit_code(0)
    };
    let output = list_synced_files("");
    assert_eq!(output.stdout_text(), "./.gitignore ./pkg/code.py ./run.sh\n");
    assert_eq!(
        output.stderr,
        "titan: syncing 3 files (43 B); leaving out .env, .git/, .venv/, c.toml, results/, pkg/__pycache__/\n\
         titan: apart from declared inputs, these directories arrive empty (exclude them to omit them): results/\n"
    );
    assert_eq!(
        list_synced_files("--exclude '*.py' --base .env -i results/old").stdout_text(),
        "./.env ./.gitignore ./results/old ./run.sh\n"
    );
    // `.titanignore` takes precedence over `.gitignore`.
    env.write(".titanignore", "pkg\n.*\n!results/\n");
    assert_eq!(list_synced_files("").stdout_text(), "./results/old ./run.sh\n");
    env.run_titan("map --sync --dry-run echo ::: 1")
        .assert_exit_code(0)
        .assert_stderr_contains("  send      run.sh\n")
        .assert_stderr_contains("  leave out pkg/\n");
}

#[test]
fn emptied_directories_are_omitted_or_reported() {
    let env = TestEnv::new();
    env.write(".gitignore", "a.egg-info/\nb.dist-info/**/*.txt\n/conda\nout/\nunused/\n*.csv\n");
    env.write("runs/.gitignore", "*");
    for name in ["a.egg-info/PKG-INFO", "b.dist-info/sub/a.txt", "conda/conda-meta/history", "out/old", "data/x/a.csv"]
    {
        env.write(name, "");
    }
    let list_directories = |options: &str| {
        env.run_sh(&format!("mkdir -p unused; $titan map -n0 --sync {options} -s 'echo */' ::: 1")).assert_exit_code(0)
    };
    // `unused` is not reported, because it is empty in a local run too.
    let output = list_directories("");
    output.assert_stderr_contains("omit them): data/, out/, runs/\n");
    assert_eq!(output.stdout_text(), "data/ out/ runs/ unused/\n");
    list_directories("--dry-run").assert_stderr_contains("  empty     out/\n");
    let output = list_directories("--base a.egg-info --base data --exclude out --exclude runs");
    assert_eq!(output.assert_stderr_excludes("arrive empty").stdout_text(), "a.egg-info/ data/ unused/\n");
}

#[test]
fn ignored_files_follow_settings_of_git_repository() {
    if !require_programs(&["git"]) {
        return;
    }
    let env = TestEnv::new();
    env.write(".gitignore", ".*\ndata/\n*.jpg\n");
    env.write("../home/excludes", "notes\n");
    for name in ["data/tracked", "data/private", "A.JPG", "notes", "main.py"] {
        env.write(name, "");
    }
    env.run_sh("git init -q && git add -f data/tracked && mv data Data").assert_exit_code(0);
    for (setting, expected) in [
        ("core.ignoreCase false", "./A.JPG ./Data/private ./Data/tracked ./main.py ./notes\n"),
        ("core.ignoreCase yes", "./Data/tracked ./main.py ./notes\n"),
        ("core.excludesFile '~/excludes'", "./Data/tracked ./main.py\n"),
    ] {
        let output = env.run_sh(&format!("git config {setting}; $titan map -n0 --sync -s '{LIST_FILES_SCRIPT}' ::: 1"));
        assert_eq!(output.assert_exit_code(0).stdout_text(), expected, "{setting}");
    }
}

#[test]
fn new_and_changed_files_are_downloaded_except_caches() {
    let env = env_with_project();
    let gitignore = env.read_text(".gitignore");
    // The tasks create files, write to a Python cache and delete `.gitignore`. Task b also modifies `run.sh`.
    let script =
        "echo {} > results/{}; echo x > pkg/new-{}; mkdir pkg/__pycache__; touch pkg/__pycache__/{}.pyc; rm .gitignore";
    env.run_sh(&format!(
        "$titan map --cluster c.toml --sync -s '{script}; test {{}} = a || echo new > run.sh' ::: a b"
    ))
    .assert_exit_code(0);
    assert_eq!(
        env.run_sh("find results pkg .gitignore -type f | sort | xargs; cat run.sh").stdout_text(),
        "pkg/__pycache__/code.pyc pkg/code.py pkg/new-a pkg/new-b results/a results/b results/old\nnew\n"
    );
    env.write(".gitignore", gitignore);
    // With `-o`, only the declared outputs are downloaded. `titan fetch` can retrieve the other files.
    env.run_sh("$titan map --cluster c.toml --sync -o results/{} -s 'touch results/{} other' ::: c")
        .assert_exit_code(0)
        .assert_stderr_contains("titan fetch");
    assert!(env.path("results/c").exists() && !env.path("other").exists());
    env.wait_for_cleanup();
}

#[test]
fn task_changes_do_not_affect_later_tasks_or_cache() {
    let env = env_with_project();
    // Each task prints what it sees and then damages its copy of the project. It fails, so that nothing is downloaded.
    // The second batch gets its files from the cache that the first one filled on the host.
    let script = "cat run.sh pkg/code.py; ls; echo {} >> run.sh; chmod 0 run.sh; rm -r pkg; touch litter; exit 1";
    for host_options in ["--cluster c.toml", "--cluster c.toml", "--local"] {
        let output =
            env.run_sh(&format!("$titan map {host_options} -j1 --sync -s '{script}' ::: 1 2 3")).assert_exit_code(1);
        assert_eq!(output.stdout_text(), "echo old $1pkg/code.pypkg\nresults\nrun.sh\n".repeat(3));
    }
}

#[test]
fn locally_edited_file_is_not_overwritten() {
    let env = env_with_project();
    let command_line =
        format!("$titan map -v --cluster c.toml --sync -s '{}; echo {{}} > run.sh' ::: task", env.blocking_script());
    let mut titan = TestProcess::spawn(&mut batches::exec_command(&env, &command_line));
    titan.wait_for_stderr("task 1 started");
    env.write("run.sh", "mine");
    env.unblock_tasks();
    titan.wait().assert_exit_code(1).assert_stderr_contains("run.sh was edited locally");
    // The task's version is saved beside the local file, under a name with the batch ID and the task number.
    assert_eq!(
        (env.read_text("run.sh"), env.read_text(&format!("run.{}-1.sh", latest_batch_id(&env)))),
        ("mine".into(), "task\n".into())
    );
}

#[test]
fn resume_reports_changed_inputs_and_uses_chosen_version() {
    for (file_options, resume_option, expected) in
        [("--sync", "", "old 2\n"), ("--base run.sh", "", "old 2\n"), ("--sync", "--inputs new", "new 2\n")]
    {
        let env = env_with_project();
        let command_line = format!(
            "$titan map -v --cluster c.toml -j1 {file_options} -s 'test {{}} = 1 || {}; sh run.sh {{}}' ::: 1 2",
            env.blocking_script()
        );
        let mut titan = TestProcess::spawn(&mut batches::exec_command(&env, &command_line));
        titan.wait_for_stderr("task 2 started");
        titan.send_signal(Signal::INT);
        assert_eq!(titan.wait().stdout_text(), "old 1\n");
        env.write("run.sh", "echo new $1");
        // Clear the host's file cache, so that the old version can come only from the batch's snapshot.
        std::fs::remove_dir_all(env.home().join(".cache/titan/blobs")).unwrap();
        env.unblock_tasks();
        let output = env.run_titan(&format!("resume {resume_option}")).assert_exit_code(0);
        output.assert_stderr_contains("changed since the batch started: run.sh;");
        assert_eq!(output.stdout_text(), expected);
    }
}

#[test]
fn retry_failed_uses_updated_files() {
    let env = env_with_project();
    env.write("run.sh", "exit 1");
    env.run_titan("map --cluster c.toml --sync sh run.sh ::: 1").assert_exit_code(1);
    env.write("run.sh", "echo fixed");
    assert_eq!(env.run_titan("resume --retry-failed").assert_exit_code(0).stdout_text(), "fixed\n");
}

#[test]
fn detached_batch_uses_snapshot_despite_later_edits() {
    let env = env_with_project();
    write_shell_cluster(&env, &THREE_HOSTS, 1);
    // Titan copies at most 32 MiB of a snapshot into the batch directory, so this file is not copied.
    env.write("data", vec![b'x'; 33 << 20]);
    let script = format!("{}; (sh run.sh {{}}; wc -c < data) > results/{{}}", env.blocking_script());
    env.run_sh(&format!("$titan map --cluster c.toml --sync --detach -s '{script}' ::: 1 2 3 4")).assert_exit_code(0);
    env.write("run.sh", "echo new");
    env.write("data", "new");
    // Three tasks are running, so task 4 starts only after the edits.
    wait_for_task_counts(&env, 0, 3);
    env.unblock_tasks();
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(env.read_text("results/4"), format!("old 4\n{}\n", 33 << 20));
    assert_eq!(env.read_text("run.sh"), "echo new");
}

#[test]
fn base_accepts_current_directory_as_writable_copy() {
    let env = env_with_project();
    std::os::unix::fs::symlink("/bin/sh", env.path(".venv/python")).unwrap();
    // Each task overwrites `run.sh`, which must affect neither the next task nor the local file.
    let output = env
        .run_sh("$titan map --cluster c.toml -j1 --base . -s '.venv/python run.sh {}; echo exit > run.sh' ::: a b")
        .assert_exit_code(0);
    assert_eq!(output.stdout_text(), "old a\nold b\n");
    assert_eq!(env.read_text("run.sh"), "echo old $1");
}

#[test]
fn task_waits_for_disk_space_for_base_files() {
    let env = env_with_project();
    env.write("data", vec![b'x'; 3 << 20]);
    // The 8 MiB disk cannot hold six copies of the 3 MiB file at once.
    let command_line = "TMPDIR=$PWD/small $titan map --cluster c.toml -j6 -n0 --base data -s 'sleep 0.2; wc -c < data' ::: 1 2 3 4 5 6";
    let Some(output) = env.run_sh_with_small_disk("small", 8 << 20, command_line) else { return };
    assert_eq!(output.assert_exit_code(0).stdout_text(), format!("{}\n", 3 << 20).repeat(6));
}

#[test]
fn missing_file_error_suggests_upload_option() {
    let env = env_with_project();
    env.run_titan("map --cluster c.toml sh run.sh ::: a")
        .assert_exit_code(1)
        .assert_stderr_contains("add --sync to send the current directory, or --base run.sh");
    env.run_titan("map --cluster c.toml -n0 --sync cat .env ::: a")
        .assert_exit_code(1)
        .assert_stderr_contains("not sent to the tasks: add --base .env");
    env.run_titan("map --cluster c.toml --sync cat ::: .env")
        .assert_exit_code(2)
        .assert_stderr_contains("'.env' is a local file that --sync leaves out");
    env.run_titan("map --sync --exclude {a echo ::: a")
        .assert_exit_code(2)
        .assert_stderr_contains("invalid exclude pattern");
}

#[test]
fn setup_can_read_shared_files_and_reports_errors() {
    let env = env_with_project();
    for file_options in ["--sync", "--base run.sh"] {
        // The first command does not exist. Titan must show its error, although the script as a whole succeeds.
        let setup = "no-such-activate env; export CODE=\"$(cat run.sh)\"";
        let output = env
            .run_sh(&format!("$titan map --cluster c.toml {file_options} --setup '{setup}' printenv ::: CODE"))
            .assert_exit_code(0);
        assert_eq!(output.assert_stderr_contains("no-such-activate").stdout_text(), "echo old $1\n");
    }
}

#[test]
fn batch_file_supports_and_validates_sync_keys() {
    let env = env_with_project();
    let batch_file = "[defaults]\nsync = true\nexclude = ['pkg']\n\
        [[job]]\nname = 'train'\narray = { n = [1, 2] }\nshared_inputs = ['.env']\nshell = 'test ! -e pkg && cat .env > results/{n}'\n\
        [[job]]\nname = 'sum'\nafter = ['train']\nshell = 'cat results/* > results/sum'\n";
    env.write("jobs.toml", batch_file);
    env.run_titan("batch jobs.toml --cluster c.toml").assert_exit_code(0).assert_stderr_contains("syncing");
    assert_eq!(env.read_text("results/sum"), ".env.env");

    env.write(
        "jobs.toml",
        "[[job]]\nname = 'a'\nshell = 'true'\nexclude = ['x']\ngpus = 1.5\ncheckpoint = '../x'\nshared_inputs = ['/x']",
    );
    let output = env.run_titan("batch jobs.toml --check").assert_exit_code(2);
    output
        .assert_stderr_contains("exclude has no effect without sync")
        .assert_stderr_contains("a whole number of GPUs")
        .assert_stderr_contains("checkpoint '../x' must be a relative path");
}

#[test]
fn unsynced_file_is_backed_up_before_replacement() {
    let env = env_with_project();
    // The task writes to `results/old`, which is ignored and was therefore not sent to it.
    let output = env
        .run_sh("$titan map --cluster c.toml --sync -s 'echo {} | tee run.sh >> results/old' ::: new")
        .assert_exit_code(0);
    output.assert_stderr_contains("tasks replaced local files that were not sent to them: results/old\n");
    assert_eq!(env.read_text("results/old"), "new\n");
    assert_eq!(std::fs::read(batches::latest_batch_dir(&env).join("replaced/results/old")).unwrap(), b"results/old");
}

#[test]
fn reports_checkpoint_venv_and_ignore_file_mistakes() {
    let env = env_with_project();
    env.run_titan("map --checkpoint typo false ::: a")
        .assert_exit_code(1)
        .assert_stderr_contains("cannot save checkpoint typo: the task has not created it");
    env.write(".venv/bin/python", "");
    env.run_titan("map --sync .venv/bin/python ::: a").assert_exit_code(2).assert_stderr_contains("add --venv");
    // A UTF-16 byte-order mark, followed by the line `s`.
    env.write(".titanignore", b"\xff\xfes\0\n\0");
    env.write("s", "");
    env.run_titan("map --sync test ! -e ::: s").assert_exit_code(0);
}

#[test]
fn project_with_many_files_is_uploaded_intact() {
    let env = env_with_project();
    for number in 0..600 {
        env.write(&format!("data/{}/{number}", number % 7), number.to_string());
    }
    let checksum_script = "cksum data/*/*";
    assert_eq!(
        env.run_sh(&format!("$titan map --cluster c.toml -n0 --sync -s '{checksum_script}' ::: 1"))
            .assert_exit_code(0)
            .stdout_text(),
        env.run_sh(checksum_script).stdout_text()
    );
}
