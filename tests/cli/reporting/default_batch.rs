//! Tests that commands show the directory of a batch where the user could mistake it for another batch.

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::batches::latest_batch_id;

#[test]
fn default_batch_from_another_directory_is_announced_once() {
    let env = TestEnv::new();
    env.run_sh("mkdir survey; ln -s survey link; cd survey; $titan map --detach false ::: a; $titan attach")
        .assert_exit_code(1);
    let id = latest_batch_id(&env);
    let notice = format!("titan: using batch {id} (map) from another directory: {}\n", env.path("survey").display());
    for args in ["status", "tasks", "export", "logs", "logs 1", "fetch", "report"] {
        env.run_titan(args).assert_stderr_count(1, &notice);
        env.run_sh(&format!("cd link; $titan {args}")).assert_stderr_excludes("another directory");
    }
    for args in ["status map", "logs map 1", "logs mistyped", &format!("logs {}", &id[..3])] {
        env.run_titan(args).assert_stderr_excludes("another directory");
    }
    for args in ["attach", "detach", "retry 1", "resume"] {
        env.run_sh(&format!("cd link; $titan {args}")).assert_stderr_excludes("another directory");
    }
}

#[test]
fn batch_list_shows_working_directories() {
    let env = TestEnv::new();
    env.run_sh("mkdir ~/survey; cd ~/survey; $titan map true ::: a").assert_exit_code(0);
    let table = env.run_titan("batches").assert_exit_code(0).stdout_text();
    assert!(table.contains("DIRECTORY  COMMAND") && table.contains("~/survey   titan map"), "{table}");
    let listing = env.run_titan("batches --json").assert_exit_code(0).single_json_object();
    assert_eq!(listing["batches"][0]["working_directory"].as_str(), env.home().join("survey").to_str());
}
