//! Tests that the record of a batch file keeps its results for as long as their outputs are intact.

use titan_tests::test_env::batches::latest_batch_dir;
use titan_tests::test_env::{TestEnv, TestProcess};

use super::{predictions, printed, project, run, sh, sorted_lines};

const COSTLY: &str = "name = 'costly' | shell = 'echo costly; echo 1 > result' | outputs = ['result']";
const PLOT: &str =
    "name = 'plot' | inputs = [{ job = 'costly' }] | shell = 'echo plot; cat result > plot' | outputs = ['plot']";
const NOTIFY: &str = "name = 'notify' | inputs = [{ job = 'plot' }] | shell = 'echo notify'";
const RECORDS_DIR: &str = "~/.local/state/titan/records";

fn completed_project() -> TestEnv {
    let env = project("", &[COSTLY, PLOT, NOTIFY]);
    run(&env, "");
    env
}

#[test]
fn results_outlive_their_batches() {
    let env = completed_project();
    sh(&env, "$titan clean --force");
    assert_eq!(printed(&env, "--reuse"), "");
    env.write("short.toml", "[state]\nkeep = '1ms'\n[[host]]\nlocal = true\n");
    sh(&env, "$titan map --cluster short.toml true ::: unrelated");
    assert_eq!(
        std::fs::read_dir(env.batches_dir()).unwrap().flatten().filter(|entry| entry.path().is_dir()).count(),
        1
    );
    assert_eq!(printed(&env, "--reuse"), "");
}

#[test]
fn runs_of_one_job_keep_the_results_of_the_others() {
    let env = completed_project();
    sh(&env, "for n in $(seq 21); do $titan batch --only plot b.toml || exit; done");
    assert_eq!(printed(&env, "--reuse"), "");
}

#[test]
fn clean_removes_records_on_request() {
    let env = completed_project();
    let report = env.run_titan("clean --records --json").assert_exit_code(0).single_json_object();
    assert_eq!(report["records"][0]["file"], env.path("b.toml").to_str().unwrap());
    let output = run(&env, "--reuse");
    output.assert_stderr_contains("there is no record of an earlier run");
    assert_eq!(sorted_lines(&output), "costly,notify,plot");
}

#[test]
fn deleted_or_damaged_record_only_causes_a_rerun() {
    for damage in ["rm -r $dir", "for f in $(find $dir -type f); do truncate -s -1 $f; done"] {
        let env = completed_project();
        sh(&env, &format!("dir={RECORDS_DIR}; {damage}"));
        assert_eq!([printed(&env, "--reuse"), printed(&env, "--reuse")], ["costly,notify,plot", ""]);
    }
}

#[test]
fn moved_project_adopts_its_record_and_a_copy_reuses_no_task_without_outputs() {
    let env = project("", &[COSTLY, PLOT, NOTIFY]);
    sh(&env, "mkdir p; mv b.toml p; $titan batch p/b.toml");
    let printed_after = |script: &str| sorted_lines(&sh(&env, script));
    assert_eq!(printed_after("mv p moved; $titan batch --reuse moved/b.toml"), "");
    assert!(printed_after("cp -a moved copy; $titan batch --reuse copy/b.toml").contains("notify"));
    // This is what a move to another file system looks like.
    assert_eq!(printed_after("cp -a moved far; rm -r moved copy; $titan batch --reuse far/b.toml"), "notify");
}

#[test]
fn results_of_a_killed_run_are_reused() {
    let kill = "name = 'kill' | inputs = [{ job = 'costly' }] | shell = 'sh WORK/stop.sh'";
    let env = project("", &[COSTLY, kill]);
    env.write("b.toml", env.read_text("b.toml").replace("WORK/", &env.path("").display().to_string()));
    env.write("stop.sh", format!("kill -9 $(cat {})", env.path("pid").display()));
    env.run_sh("sh -c 'echo $$ > pid; exec $titan batch b.toml'; test $? = 137").assert_exit_code(0);
    assert_eq!(predictions(&env, "")[0], "costly: reused");
}

#[test]
fn concurrent_runs_both_record_their_results() {
    let job = |name: &str, other: &str| {
        format!(
            "name = '{name}' | shell = 'cd; echo {name}; touch {name}; until test -e {other}; do sleep 0.05; done' | reuse = true"
        )
    };
    let env = project("vars = { run = '' }", &[&job("a", "b"), &job("b", "a")]);
    let runs = ["a", "b"]
        .map(|job| TestProcess::spawn(&mut env.titan_command(&format!("batch b.toml --only {job} --set run={job}"))));
    assert_eq!(runs.map(|process| process.wait().assert_exit_code(0).stdout_text()), ["a\n", "b\n"]);
    assert_eq!(printed(&env, "--reuse"), "");
}

#[test]
fn logs_show_what_a_reused_task_printed_while_it_is_stored() {
    let env = completed_project();
    run(&env, "--reuse");
    run(&env, "--reuse");
    assert!(sh(&env, "$titan logs notify 2>&1").stdout_text().lines().any(|line| line == "notify"));
    sh(&env, "$titan clean --force");
    assert_eq!(printed(&env, "--reuse"), "");
    let text = sh(&env, "$titan logs notify 2>&1").stdout_text();
    assert!(text.contains("--force notify") && !text.contains("printed nothing"), "{text}");
}

#[test]
fn cached_hash_does_not_hide_an_edit_that_keeps_size_and_time() {
    let env = completed_project();
    assert_eq!([printed(&env, "--reuse"), printed(&env, "--reuse")], ["", ""]);
    sh(&env, "cp -p result saved; echo 2 > result; touch -r saved result");
    env.run_titan("batch b.toml --reuse").assert_exit_code(2).assert_stderr_contains("--force costly");
}

#[test]
fn batch_over_the_limit_empties_the_record_with_a_warning() {
    let env = completed_project();
    let journal = std::fs::File::options().write(true).open(latest_batch_dir(&env).join("journal")).unwrap();
    journal.set_len(257 << 20).unwrap();
    assert_eq!(sorted_lines(run(&env, "--reuse").assert_stderr_contains("too large to record")), "costly,notify,plot");
    assert_eq!(printed(&env, "--reuse"), "");
}
