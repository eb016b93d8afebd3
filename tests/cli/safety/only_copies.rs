//! Tests that no limit, age or rerun destroys data of which there is no other copy.

use std::fs;

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::batches::{latest_batch_dir, latest_batch_id};

use super::{env_with_hosts, write_batch_file};

/// Makes everything that Titan stores older than any limit, and starts a batch on the host, which applies the limits.
fn let_a_year_pass(env: &TestEnv) {
    env.wait_for_cleanup();
    let script =
        format!("find {} ~/.cache/titan/kept -exec touch -h -d 'last year' {{}} +", env.batches_dir().display());
    env.run_sh(&script);
    env.run_titan("map --cluster c.toml -n0 -o out touch out extra ::: 1").assert_exit_code(0);
    env.wait_for_cleanup();
}

fn kept_names(env: &TestEnv) -> String {
    env.run_sh("find ~/.cache/titan/kept -name '*.bin' -printf '%f\\n' | sort").stdout_text()
}

#[test]
fn undeclared_results_are_kept_whatever_their_size_and_age() {
    let env = env_with_hosts(&["alpha"]);
    // The files are sparse, so they need no space.
    for args in ["truncate -s 11G first.bin", "truncate -s 6G second.bin", "-o out touch out beside.bin"] {
        env.run_titan(&format!("map --cluster c.toml -n0 {args} ::: 1")).assert_exit_code(0);
    }
    env.run_sh("$titan map --cluster c.toml -n0 -s 'touch failed.bin; false' ::: 1").assert_exit_code(1);
    assert_eq!(kept_names(&env), "beside.bin\nfailed.bin\nfirst.bin\nsecond.bin\n");
    let_a_year_pass(&env);
    assert_eq!(kept_names(&env), "first.bin\nsecond.bin\n");
    let listing = env.run_titan("batches").stdout_text();
    assert!(listing.contains("WAITING") && listing.contains("11.0 GiB") && listing.contains("6.0 GiB"), "{listing}");
}

#[test]
fn undeclared_results_wait_until_they_are_fetched() {
    let env = env_with_hosts(&["alpha"]);
    env.run_sh("$titan map --cluster c.toml -s 'seq {} > model.bin' ::: 9999").assert_exit_code(0);
    let id = latest_batch_id(&env);
    let_a_year_pass(&env);
    let host_listing = || env.run_titan("hosts --cluster c.toml").assert_exit_code(0).stdout_text();
    assert!(host_listing().contains("Waiting for 'titan fetch'"), "{}", host_listing());
    env.run_titan(&format!("fetch {id}")).assert_exit_code(0);
    assert_eq!(env.read_text(&format!("{id}-1/model.bin")).lines().count(), 9999);
    let_a_year_pass(&env);
    assert!(!host_listing().contains("Waiting"), "{}", host_listing());
    assert_eq!(kept_names(&env), "");
}

#[test]
fn backup_of_a_replaced_file_does_not_expire() {
    let env = env_with_hosts(&["alpha"]);
    env.write("results/all.csv", "a year of rows\n");
    env.write(".gitignore", "results/\n");
    env.run_sh("$titan map --cluster c.toml --sync -s 'echo {} >> results/all.csv' ::: new").assert_exit_code(0);
    let backup_path = latest_batch_dir(&env).join("replaced/results/all.csv");
    let_a_year_pass(&env);
    assert_eq!(fs::read_to_string(backup_path).unwrap(), "a year of rows\n");
}

#[test]
fn output_that_json_mode_does_not_print_is_stored_in_full() {
    for job_keys in ["", "outputs = ['out']"] {
        let env = TestEnv::new();
        write_batch_file(&env, &format!("[[job]]\nname = 'list'\nshell = 'seq 2000000; touch out'\n{job_keys}\n"));
        env.run_titan("batch --json b.toml").assert_exit_code(0);
        env.run_sh("$titan logs list > printed; seq 2000000 | cmp - printed").assert_exit_code(0);
    }
}

#[test]
fn appending_to_a_declared_output_keeps_its_rows() {
    let env = env_with_hosts(&["alpha"]);
    env.write("rows.csv", "old\n");
    write_batch_file(&env, "[[job]]\nname = 'add'\nshell = 'echo job >> rows.csv'\noutputs = ['rows.csv']\n");
    for command in [
        "map --cluster c.toml -o rows.csv -s 'echo {} >> rows.csv' ::: remote",
        "map --local -o rows.csv -s 'echo {} >>./rows.csv' ::: local",
        "map -o rows.csv -s 'test -e rows.csv || echo head > rows.csv; echo {} | tee -a rows.csv' ::: tee",
        "batch --cluster c.toml b.toml",
    ] {
        env.run_sh(&format!("$titan {command}")).assert_exit_code(0);
    }
    assert_eq!(env.read_text("rows.csv"), "old\nremote\nlocal\ntee\njob\n");
    env.run_sh("$titan map -o rows.csv -s 'echo head > rows.csv; echo {} >> rows.csv' ::: a").assert_exit_code(0);
    assert_eq!(env.read_text("rows.csv"), "head\na\n");
    env.run_sh("$titan map -o new.csv -s 'echo {} >> new.csv' ::: a").assert_exit_code(0);
    assert_eq!(env.read_text("new.csv"), "a\n");
}

#[test]
fn append_is_found_after_cd_and_in_a_nested_shell() {
    let env = env_with_hosts(&["alpha"]);
    env.write("sub/log", "old\n");
    for script in ["cd sub; echo {} >> log", "sh -c \"echo {} >> sub/log\"", "echo {} | tee --append sub/log"] {
        env.run_sh(&format!("$titan map --cluster c.toml -o sub/log -s '{script}' ::: new")).assert_exit_code(0);
    }
    assert_eq!(env.read_text("sub/log"), "old\nnew\nnew\nnew\n");
}

#[test]
fn value_may_name_the_output_of_an_earlier_run_unless_the_command_reads_it() {
    let env = env_with_hosts(&["alpha"]);
    for _ in 0..2 {
        env.run_sh("$titan map --cluster c.toml -o {} -s 'echo row > {}' ::: out").assert_exit_code(0);
    }
    let output = env.run_sh("$titan map --cluster c.toml -o {} -s 'sort {} > t; mv t {}' ::: out");
    output.assert_exit_code(2).assert_stderr_contains("-i {}");
    assert_eq!(env.read_text("out"), "row\n");
}

#[test]
fn reuse_does_not_repeat_an_append() {
    let env = TestEnv::new();
    write_batch_file(&env, "[[job]]\nname = 'add'\nshell = 'echo row >> out/rows.csv'\noutputs = ['out/rows.csv']\n");
    for _ in 0..3 {
        env.run_titan("batch --reuse b.toml").assert_exit_code(0);
        assert_eq!(env.read_text("out/rows.csv"), "row\n");
    }
}

const LABEL_JOB: &str = "[[job]]\nname = 'label'\nshell = 'echo >> {here}/starts; echo draft > labels.txt'\n";

#[test]
fn edited_output_stops_the_batch_unless_its_job_is_forced() {
    let env = TestEnv::new();
    write_batch_file(&env, &format!("{LABEL_JOB}outputs = ['labels.txt']\n"));
    env.run_titan("batch b.toml").assert_exit_code(0);
    env.write("labels.txt", "a week of corrections\n");
    for options in ["", "--reuse", "--detach"] {
        let output = env.run_titan(&format!("batch b.toml {options}")).assert_exit_code(2);
        output.assert_stderr_contains("labels.txt").assert_stderr_contains("--force label");
    }
    env.run_titan("batch b.toml --reuse --dry-run").assert_exit_code(0).assert_stderr_contains("a real run would stop");
    assert_eq!([env.read_text("labels.txt"), env.read_text("starts")], ["a week of corrections\n", "\n"]);

    env.run_titan("batch b.toml --force label").assert_exit_code(0);
    assert_eq!(env.read_text("labels.txt"), "draft\n");
    assert_eq!(fs::read(latest_batch_dir(&env).join("replaced/labels.txt")).unwrap(), b"a week of corrections\n");
}

#[test]
fn edited_output_stops_a_copy_of_its_batch_file() {
    let env = TestEnv::new();
    write_batch_file(&env, &format!("{LABEL_JOB}outputs = ['labels.txt']\n"));
    env.run_sh("$titan batch b.toml && cp b.toml c.toml && cp b.toml d.toml && $titan batch c.toml")
        .assert_exit_code(0);
    env.write("labels.txt", "a week of corrections\n");
    for file in ["c.toml", "d.toml"] {
        env.run_titan(&format!("batch {file}")).assert_exit_code(2).assert_stderr_contains("--force label");
    }
    assert_eq!(env.read_text("labels.txt"), "a week of corrections\n");
}

#[test]
fn touching_restoring_or_deleting_an_output_is_not_an_edit() {
    let env = TestEnv::new();
    write_batch_file(&env, &format!("{LABEL_JOB}outputs = ['labels.txt']\n"));
    for change in ["true", "true", "touch labels.txt", "echo draft > labels.txt", "rm labels.txt"] {
        env.run_sh(&format!("{change}; $titan batch b.toml")).assert_exit_code(0);
        assert!(!latest_batch_dir(&env).join("replaced").exists(), "{change}");
    }
}

#[test]
fn change_by_a_later_task_is_not_an_edit() {
    let env = TestEnv::new();
    let fix_job = "[[job]]\nname = 'fix'\nafter = ['label']\nshell = 'sed -i s/draft/final/ labels.txt'\n";
    write_batch_file(&env, &format!("{LABEL_JOB}outputs = ['labels.txt']\n{fix_job}"));
    for _ in 0..3 {
        env.run_titan("batch b.toml").assert_exit_code(0);
        assert_eq!(env.read_text("labels.txt"), "final\n");
    }
}

#[test]
fn edited_undeclared_output_gets_a_backup() {
    let env = TestEnv::new();
    write_batch_file(&env, &format!("{}sync = true\n", LABEL_JOB.replace("echo >> {here}/starts; ", "")));
    env.run_titan("batch b.toml").assert_exit_code(0);
    env.write("labels.txt", "a week of corrections\n");
    env.run_titan("batch b.toml").assert_exit_code(0).assert_stderr_contains("labels.txt");
    assert_eq!(fs::read(latest_batch_dir(&env).join("replaced/labels.txt")).unwrap(), b"a week of corrections\n");
}
