//! Tests of outputs that are linked into the project instead of copied, and of their safety in a crash.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use titan_manager::ManagerRecord;
use titan_manager::journal::JournalEntry;
use titan_prerequisites::{require, require_programs, require_root};
use titan_tests::test_env::batches::{count_journal_entries, kill_titan, latest_batch_dir, task_start_counts};
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

const PLACES: [&str; 2] = ["--local", "--cluster c.toml"];
/// Prints about 600 kB.
const PRINT_LARGE: &str = "seq 100000";

fn project() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    env
}

fn large_content() -> String {
    (1..=100_000).map(|number| format!("{number}\n")).collect()
}

fn content_files(env: &TestEnv) -> Vec<PathBuf> {
    let children = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    children(latest_batch_dir(env).join("spool")).flat_map(children).collect()
}

#[test]
fn local_output_is_moved_unless_something_else_could_change_it() {
    let env = project();
    let script = format!("{PRINT_LARGE} > {{}}; test {{}} = single || ln {{}} $top/other; stat -c %i {{}}");
    for (name, is_moved) in [("single", true), ("linked", false)] {
        let output = env.run_sh(&format!("top=$PWD $titan map -o {{}} -s '{script}' ::: {name}")).assert_exit_code(0);
        let metadata = fs::metadata(env.path(name)).unwrap();
        assert_eq!((output.stdout_text().trim() == metadata.ino().to_string(), metadata.nlink()), (is_moved, 1));
        assert!(env.read_text(name) == large_content());
    }
}

#[test]
fn large_output_gets_the_mode_and_time_of_a_small_one() {
    let env = project();
    let script = "seq {} > new/{}; seq {} > old/{}; seq {} > own/{}; chmod 741 own/{}; touch -d @7 */{}";
    for place in PLACES {
        let setup = "rm -rf new old own; mkdir old; touch old/1 old/100000; chmod 604 old/*; umask 027";
        let map = format!("$titan map {place} -o new/{{}} -o old/{{}} -o own/{{}} -s '{script}' ::: 1 100000");
        env.run_sh(&format!("{setup}; {map}")).assert_exit_code(0);
        let describe = |name: &str| env.run_sh(&format!("stat -c '%a %h %Y %g' */{name}")).stdout_text();
        assert_eq!(describe("100000"), describe("1"));
        assert_eq!(describe("1").lines().count(), 3);
    }
}

#[test]
fn moved_output_gets_the_group_of_a_setgid_directory() {
    if require_root() {
        let env = project();
        let map = format!("$titan map -o out/{{}} -s '{PRINT_LARGE} > out/{{}}' ::: a");
        env.run_sh(&format!("mkdir out; chgrp 4321 out; chmod g+s out; {map}")).assert_exit_code(0);
        assert_eq!(fs::metadata(env.path("out/a")).unwrap().gid(), 4321);
    }
}

#[test]
fn large_output_that_conflicts_with_an_edit_is_saved_and_can_be_fetched() {
    for place in PLACES {
        let env = project();
        let script = format!("{PRINT_LARGE} > {{}}; echo edit > {}", env.path("out").display());
        env.run_sh(&format!("$titan map {place} -o {{}} -s '{script}' ::: out"));
        assert_eq!(env.read_text("out"), "edit\n");
        assert!(env.run_sh("cat out.*").stdout_text() == large_content());
        env.run_sh("mkdir fetched; cd fetched; $titan fetch").assert_exit_code(0);
        assert!(env.run_sh("find fetched -name out -exec cat {} +").stdout_text() == large_content());
    }
}

/// Runs three tasks, and kills Titan once it has accepted their results without committing them.
fn kill_before_commit(place: &str) -> TestEnv {
    let env = project();
    let script = format!("echo {{}} >> {}; {PRINT_LARGE} > out/{{}}", env.path("begun").display());
    let mut command = env.sh_command(&format!("exec $titan map {place} -j3 -o out/{{}} -s '{script}' ::: 1 2 3"));
    let fault = format!("block-thread:sink:{}", env.gate_path().display());
    let process = TestProcess::spawn(command.env(titan_faults::VARIABLE, fault));
    let is_accepted =
        |entry: &JournalEntry| matches!(entry, JournalEntry::Manager { record: ManagerRecord::ResultAccepted(_), .. });
    wait_until(WAIT_TIMEOUT, "all tasks have started", || task_start_counts(&env).len() == 3);
    wait_until(WAIT_TIMEOUT, "all results are accepted", || count_journal_entries(&env, is_accepted) == 3);
    kill_titan(process);
    assert!(!env.path("out").exists());
    env
}

#[track_caller]
fn assert_outputs_and_starts(env: &TestEnv, start_count: usize) {
    for name in ["out/1", "out/2", "out/3"] {
        assert!(env.read_text(name) == large_content(), "{name}");
        assert_eq!(fs::metadata(env.path(name)).unwrap().nlink(), 1);
    }
    assert_eq!(task_start_counts(env).values().sum::<usize>(), start_count);
}

#[test]
fn crash_before_the_commit_repeats_no_task() {
    for place in PLACES {
        let env = kill_before_commit(place);
        env.run_titan("resume").assert_exit_code(0);
        assert_outputs_and_starts(&env, 3);
    }
}

#[test]
fn crash_amid_the_commit_repeats_no_task() {
    let env = kill_before_commit("--local");
    // The commit has linked a file into place, but has not journaled that. All three have the same content.
    fs::create_dir(env.path("out")).unwrap();
    fs::hard_link(&content_files(&env)[0], env.path("out/1")).unwrap();
    env.run_titan("resume").assert_exit_code(0);
    assert_outputs_and_starts(&env, 3);
}

#[test]
fn uncommitted_outputs_survive_a_resume_on_the_hosts() {
    let env = kill_before_commit("--cluster c.toml");
    env.run_titan("resume --detach").assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(0);
    assert_outputs_and_starts(&env, 3);
}

#[test]
fn task_runs_again_if_its_uncommitted_output_is_damaged() {
    for place in PLACES {
        let env = kill_before_commit(place);
        let is_output = |path: &PathBuf| path.metadata().unwrap().len() > 1_000;
        let damaged_file = content_files(&env).into_iter().find(is_output).unwrap();
        fs::write(damaged_file, vec![0; large_content().len()]).unwrap();
        env.run_titan("resume").assert_exit_code(0);
        assert_outputs_and_starts(&env, 4);
    }
}

/// The project is on a loop device. A copy of its image lacks the writes that are only in the page cache, as after a power
/// failure. The last task takes the copy while the batch runs, once all other tasks are COMPLETED.
#[test]
fn completed_outputs_survive_the_loss_of_unsynced_writes() {
    let env = project();
    let mount =
        "truncate -s 200M image && mkfs.ext4 -q image && mkdir -p disk after && mount -o loop,commit=600 image disk";
    let run = |script: &str| {
        TestProcess::spawn(env.command("unshare").args([
            "-m",
            "sh",
            "-c",
            &format!("rm -f image; {mount} && {script}"),
        ]))
        .wait()
    };
    let has_tools = require_root() && require_programs(&["mkfs.ext4", "unshare"]);
    if !has_tools || !require(run("true").exit_code == 0, "loop devices") {
        return;
    }
    let top = env.path("").display().to_string();
    env.write(
        "b.toml",
        format!(
            "base = 'disk/p'\n[[job]]\nname = 'write'\narray = {{ n = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 5000, 100000] }}\n\
             shell = 'seq {{n}} > out/{{n}}/file'\noutputs = ['out/{{n}}/file']\n\
             [[job]]\nname = 'copy'\nafter = ['write']\nshell = 'cp --sparse=always {top}/image {top}/copy'\n"
        ),
    );
    // With the state and the task directories on the same disk, the outputs are linked. Otherwise they are copied.
    for variables in ["", "XDG_STATE_HOME=$PWD/disk/state TMPDIR=$PWD/disk/tmp"] {
        for place in PLACES {
            let check = "for n in $(seq 12) 5000 100000; do seq $n | cmp - after/p/out/$n/file || exit; done";
            let batch = format!("mkdir disk/p disk/tmp && sync -f disk && {variables} $titan batch b.toml {place}");
            run(&format!("{batch} && mount -o loop copy after && {check}")).assert_exit_code(0);
        }
    }
}
