//! Tests the rule that `titan clean` and retention share: the only copy of something goes only by force.

use std::fs;

use serde_json::{Value, json};
use titan_tests::test_env::batches::{kill_titan, latest_batch_id, spawn_titan};
use titan_tests::test_env::shell_hosts::{wait_for_status, wait_for_task_counts, write_shell_cluster};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

/// The arguments of a map whose two tasks each leave a file on the host.
const LEAVES_MODELS: &str = "--cluster c.toml -S alpha -s 'echo {} >model' ::: a b";
/// The arguments of a map that leaves a file beside its declared output.
const LEAVES_EXTRA_FILE: &str = "--cluster c.toml -S alpha -o out touch out ::: extra";

fn env_with_hosts() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 2);
    env
}

/// Runs a successful map until its processes have exited, and returns its ID.
#[track_caller]
fn run_map(env: &TestEnv, args: &str) -> String {
    env.run_sh(&format!("$titan map {args}")).assert_exit_code(0);
    env.wait_for_cleanup();
    latest_batch_id(env)
}

#[track_caller]
fn clean(env: &TestEnv, args: &str) -> Value {
    env.run_titan(&format!("clean --json {args}")).assert_exit_code(0).single_json_object()
}

fn exists(env: &TestEnv, id: &str) -> bool {
    env.batches_dir().join(id).exists()
}

fn count_cached(env: &TestEnv, name_pattern: &str) -> usize {
    env.run_sh(&format!("find ~/.cache/titan -name '{name_pattern}'")).stdout_text().lines().count()
}

#[track_caller]
fn assert_kept(env: &TestEnv, id: &str, reason: &str) {
    let report = clean(env, id);
    assert_eq!((&report["batches"], &report["kept"][0]["reasons"]), (&json!([]), &json!([reason])), "{report}");
    assert!(exists(env, id));
}

#[track_caller]
fn assert_removed(env: &TestEnv, id: &str) {
    let report = clean(env, id);
    assert!(report["batches"][0]["batch"] == id && !exists(env, id), "{report}");
}

/// Runs the command that `titan clean` suggests for a batch that it keeps, and returns that command's stdout.
#[track_caller]
fn follow_hint(env: &TestEnv, id: &str) -> String {
    let stdout = env.run_hint(&env.run_titan(&format!("clean {id}")).hint("titan ")).stdout_text();
    env.wait_for_cleanup();
    stdout
}

/// Copies a stored batch, which is faster than running it again. The copies are named `ID1`, `ID2` and so on.
fn copy_batch(env: &TestEnv, id: &str, count: usize) {
    let dir = env.batches_dir().join(id);
    env.run_sh(&format!("for n in $(seq {count}); do cp -r {0} {0}$n; done", dir.display())).assert_exit_code(0);
}

fn set_age(env: &TestEnv, id_pattern: &str, days: u32) {
    env.run_sh(&format!("touch -d '{days} days ago' {}/{id_pattern}/*", env.batches_dir().display()))
        .assert_exit_code(0);
}

/// Starts a batch, which applies retention.
fn apply_retention(env: &TestEnv) {
    env.run_titan("map true ::: 1").assert_exit_code(0);
}

#[test]
fn clean_keeps_files_and_their_batch_until_all_are_fetched() {
    let env = env_with_hosts();
    let id = run_map(&env, LEAVES_MODELS);
    env.run_titan("fetch map 1").assert_exit_code(0);
    // A directory that titan did not create is skipped, so it has none of the task's files.
    fs::create_dir(env.path(&format!("{id}-2"))).unwrap();
    env.run_titan("fetch map").assert_exit_code(0);
    fs::remove_dir(env.path(&format!("{id}-2"))).unwrap();
    env.write("down.toml", "[[host]]\nname = 'alpha'\ncommand = ['false']\n");
    env.run_titan("fetch map --cluster down.toml").assert_exit_code(1);
    assert_kept(&env, &id, "unfetched_files");

    let report = clean(&env, "--cluster c.toml -S alpha");
    assert!(report["hosts"][0]["kept"][0]["bytes"].as_u64() > Some(0), "{report}");
    assert_eq!((count_cached(&env, "agent-*"), count_cached(&env, "model")), (0, 2));
    follow_hint(&env, &id);
    assert_eq!(env.read_text(&format!("{id}-2/model")), "b\n");
    assert_eq!(clean(&env, "--cluster c.toml -S alpha")["batches"][0]["batch"], id);
    assert!(!env.home().join(".cache/titan").exists());
}

#[test]
fn retry_after_fetch_protects_the_batch_again() {
    let env = env_with_hosts();
    env.run_sh("$titan map --cluster c.toml -S alpha -s 'echo {} >model; false' ::: a").assert_exit_code(1);
    env.run_titan("fetch").assert_exit_code(0);
    env.run_titan("resume --retry-failed").assert_exit_code(1);
    assert_kept(&env, &latest_batch_id(&env), "unfetched_files");
}

#[test]
fn clean_keeps_files_that_no_manager_has_heard_of() {
    let env = env_with_hosts();
    let script = format!("echo {{}} >model; touch {}; {}", env.path("written").display(), env.blocking_script());
    let map = spawn_titan(&env, &format!("$titan map --cluster c.toml -S alpha -s '{script}' ::: a"));
    wait_for_task_counts(&env, 0, 1);
    wait_until(WAIT_TIMEOUT, "the task has written its file", || env.path("written").exists());
    kill_titan(map);
    env.run_titan("cancel map").assert_exit_code(0);
    env.wait_for_cleanup();
    let id = latest_batch_id(&env);
    assert_kept(&env, &id, "unfetched_files");
    follow_hint(&env, &id);
    assert_eq!(env.read_text(&format!("{id}-1/model")), "a\n");
    assert_removed(&env, &id);
}

#[test]
fn clean_keeps_detached_output_until_all_of_it_is_read() {
    let env = TestEnv::new();
    let id = run_map(&env, "--detach -s 'echo {}; test -e fixed' ::: a");
    env.run_sh("$titan attach >/dev/full");
    assert_kept(&env, &id, "unread_output");
    assert_eq!(follow_hint(&env, &id), "a\n");
    env.write("fixed", "");
    env.run_titan("resume --detach --retry-failed").assert_exit_code(0);
    env.wait_for_cleanup();
    assert_kept(&env, &id, "unread_output");
    assert_eq!(follow_hint(&env, &id), "a\na\n");
    assert_removed(&env, &id);
}

#[test]
fn clean_keeps_unfinished_batch_and_its_unprinted_output() {
    let env = TestEnv::new();
    let script = format!("test {{}} = 2 || {{ {}; }}; echo {{}}", env.blocking_script());
    let mut map = spawn_titan(&env, &format!("$titan map -k -j2 -s '{script}' ::: 1 2"));
    wait_for_task_counts(&env, 1, 1);
    let id = latest_batch_id(&env);
    assert_kept(&env, &id, "running");
    map.send_signal(Signal::INT);
    map.wait();
    assert_eq!(clean(&env, &format!("--force {id}"))["kept"][0]["reasons"], json!(["interrupted"]));
    env.run_titan("cancel map").assert_exit_code(0);
    assert_kept(&env, &id, "unprinted_output");
    env.run_sh("$titan resume map >/dev/full").assert_exit_code(4);
    assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
    assert_kept(&env, &id, "unprinted_output");
    assert_eq!(follow_hint(&env, &id), "2\n");
    assert_removed(&env, &id);
}

#[test]
fn clean_keeps_backups_and_outputs_that_could_not_be_written() {
    let env = env_with_hosts();
    env.write("notes", "mine");
    env.write(".titanignore", "notes");
    let id = run_map(&env, "--cluster c.toml -S alpha --sync -s 'echo {} >>notes' ::: a");
    assert_kept(&env, &id, "backups");
    assert_eq!(fs::read(env.batches_dir().join(id).join("replaced/notes")).unwrap(), b"mine");

    env.run_sh("mkdir ~/elsewhere; ln -s ~/elsewhere out; echo out >.titanignore").assert_exit_code(0);
    env.run_sh("$titan map --cluster c.toml -S alpha --sync -s 'rm -rf out; mkdir out; echo {} >out/x' ::: a")
        .assert_exit_code(1);
    let id = titan_tests::test_env::batches::latest_batch_id(&env);
    assert!(env.batches_dir().join(&id).join("undelivered").exists());
    assert_kept(&env, &id, "unfetched_files");
    follow_hint(&env, &id);
    assert_eq!(env.read_text(&format!("{id}-1/out/x")), "a\n");
    assert_removed(&env, &id);
}

#[test]
fn clean_can_be_limited_to_batches_hosts_or_caches() {
    let env = env_with_hosts();
    let ids = [LEAVES_MODELS, LEAVES_MODELS, "--cluster c.toml -S beta true ::: 1", "true ::: 1"]
        .map(|args| run_map(&env, args));
    let remaining = || (ids.each_ref().map(|id| exists(&env, id)), count_cached(&env, "model"));
    env.run_titan(&format!("clean {} unknown", ids[3])).assert_exit_code(2);
    assert_eq!(clean(&env, "--force --dry-run --cluster c.toml")["batches"].as_array().unwrap().len(), 4);
    assert_eq!(remaining(), ([true; 4], 4));

    clean(&env, &format!("--force {}", ids[0]));
    assert_ne!(count_cached(&env, "agent-*"), 0);
    clean(&env, "--caches --cluster c.toml -S beta");
    assert_eq!(count_cached(&env, "agent-*"), 0);
    // For another store, the files on the host belong to an unknown batch.
    clean(&env, "--batch-dir . --cluster c.toml -S alpha");
    assert_eq!(remaining(), ([false, true, true, true], 2));
    clean(&env, "--cluster c.toml -S beta");
    assert_eq!(remaining(), ([false, true, false, true], 2));
    clean(&env, "--force --cluster c.toml");
    assert_eq!(remaining(), ([false; 4], 0));
}

#[test]
fn limit_of_100_batches_skips_unread_results() {
    let env = env_with_hosts();
    let ids = ["--detach echo ::: answer", LEAVES_MODELS, "true ::: 1"].map(|args| run_map(&env, args));
    let remaining = || ids.each_ref().map(|id| exists(&env, id));
    copy_batch(&env, &ids[2], 100);
    apply_retention(&env);
    assert_eq!(remaining(), [true, true, false]);
    assert_eq!(follow_hint(&env, &ids[0]), "answer\n");
    follow_hint(&env, &ids[1]);
    assert_eq!(env.read_text(&format!("{}-1/model", ids[1])), "a\n");
    apply_retention(&env);
    assert_eq!(remaining(), [false; 3]);
}

#[test]
fn unread_output_does_not_expire() {
    let env = TestEnv::new();
    let id = run_map(&env, "--detach echo ::: answer");
    set_age(&env, &id, 1_000);
    apply_retention(&env);
    assert_kept(&env, &id, "unread_output");
    assert_eq!(follow_hint(&env, &id), "answer\n");
}

#[test]
fn interrupted_batch_expires_unless_it_has_unprinted_output() {
    for (values, should_exist) in [("1", false), ("1 2", true)] {
        let env = TestEnv::new();
        let script = format!("test {{}} = 2 || {{ {}; }}; echo {{}}", env.blocking_script());
        let mut map = spawn_titan(&env, &format!("$titan map -k -j2 -s '{script}' ::: {values}"));
        wait_for_task_counts(&env, usize::from(should_exist), 1);
        map.send_signal(Signal::INT);
        map.wait();
        let id = latest_batch_id(&env);
        set_age(&env, &id, 91);
        apply_retention(&env);
        assert_eq!(exists(&env, &id), should_exist, "{values}");
    }
}

#[test]
fn batch_with_only_expiring_files_is_protected_for_14_days() {
    for command in ["map true ::: 1", "clean"] {
        let env = env_with_hosts();
        let id = run_map(&env, LEAVES_EXTRA_FILE);
        for (days, should_exist) in [(13, true), (15, false)] {
            set_age(&env, &id, days);
            env.run_titan(command).assert_exit_code(0);
            assert_eq!(exists(&env, &id), should_exist, "{command} after {days} days");
        }
    }
}

#[test]
fn detached_batch_does_not_expire_while_its_hosts_have_it() {
    let env = env_with_hosts();
    env.run_titan("map --detach --cluster c.toml -S alpha echo ::: answer").assert_exit_code(0);
    let id = latest_batch_id(&env);
    wait_for_status(&env, "the batch has finished", |status| status["state"] == "COMPLETED");
    set_age(&env, &id, 100);
    apply_retention(&env);
    assert_kept(&env, &id, "detached");
    assert_eq!(follow_hint(&env, &id), "answer\n");
    assert_removed(&env, &id);
}

#[test]
fn discard_removes_only_named_finished_batch_from_its_hosts() {
    let env = env_with_hosts();
    let script = format!("echo {{}} >model; echo {{}} >out; {}", env.blocking_script());
    env.run_sh(&format!("$titan map --detach --cluster c.toml -o out -s '{script}' ::: a")).assert_exit_code(0);
    let id = latest_batch_id(&env);
    let refusal = env.run_titan(&format!("clean --discard {id}")).assert_exit_code(1);
    refusal.assert_stderr_contains("it has not finished").hint("titan cancel");
    env.unblock_tasks();
    wait_for_status(&env, "the batch has finished", |status| status["state"] == "COMPLETED");

    env.run_titan("clean --discard").assert_exit_code(2);
    assert_eq!(clean(&env, &format!("--force {id}"))["kept"][0]["reasons"], json!(["detached"]));
    assert_eq!(clean(&env, &format!("--discard --dry-run {id}"))["batches"][0]["state"], "COMPLETED");
    let hint = env.run_titan("status").hint("titan clean");
    assert_eq!(env.run_titan(&format!("clean {id}")).hint("titan clean"), hint);
    assert_eq!(count_cached(&env, "model"), 1);

    assert!(env.run_hint(&hint).assert_exit_code(0).stdout_text().contains("plus the discarded results on the hosts"));
    env.wait_for_cleanup();
    assert!(!exists(&env, &id) && !env.path("out").exists());
    assert_eq!(count_cached(&env, "model"), 0);
}

#[test]
fn discard_keeps_record_of_unreachable_host_until_clean_reaches_it() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let shell = format!(r#"'sh', '-c', 'test ! -e {} && exec sh "$@"', 'sh']"#, env.path("down").display());
    env.write("c.toml", env.read_text("c.toml").replace("'sh']", &shell));
    env.run_titan("map --detach --cluster c.toml echo ::: a").assert_exit_code(0);
    let id = latest_batch_id(&env);
    wait_for_status(&env, "the batch has finished", |status| status["state"] == "COMPLETED");
    let report = env.run_titan("clean --json --force --cluster c.toml").single_json_object();
    assert_eq!(report["kept"][0]["reasons"], json!(["detached"]));
    env.write("down", "");
    let report = env.run_titan(&format!("clean --json --discard {id}")).assert_exit_code(1).single_json_object();
    assert_eq!(report["kept"][0]["reasons"], json!(["remote_copy"]));
    fs::remove_file(env.path("down")).unwrap();
    assert_removed(&env, &id);
    env.wait_for_cleanup();
}

#[test]
fn starting_a_batch_examines_a_bounded_number_of_protected_batches() {
    let env = env_with_hosts();
    let id = run_map(&env, LEAVES_EXTRA_FILE);
    copy_batch(&env, &id, 49);
    let remaining_count =
        || env.run_sh(&format!("ls -d {}/{id}*", env.batches_dir().display())).stdout_text().lines().count();
    // Once all have expired, each batch that is examined is also removed.
    for (days, expected_count) in [(8, 50), (15, 50 - 32), (15, 0)] {
        set_age(&env, &format!("{id}*"), days);
        apply_retention(&env);
        assert_eq!(remaining_count(), expected_count);
    }
}
