//! Tests of `titan batch --reuse`, and of the warnings about other runs of the same batch file.

use std::fs;

use rustix::process::Signal;
use titan_tests::test_env::batches::{latest_batch_id, spawn_titan, task_start_counts};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

/// A batch of 8 tasks: one `part` for each of three input files, two frames of two tiles each, and `all`.
///
/// The four shell tasks log their starts in the file `begun`. `FOLDER` stands for the working directory.
const BATCH_FILE_TEMPLATE: &str = r#"
[[job]]
name = "part"
array = { f = { glob = "in/*" } }
shell = "echo {f/} >> FOLDER/begun; cat {f} > parts/{f/}"
inputs = ["{f}"]
outputs = ["parts/{f/}"]
[[job]]
name = "frame"
kernel = "mandelbrot"
array = { n = { range = [1, 2] } }
params = { width = "{n}", size = "32x16", iterations = 50, tiles = "2x1" }
outputs = ["frames/{n}.png"]
[[job]]
name = "all"
shell = "echo all >> FOLDER/begun; cat parts/* > all; ls frames | wc -l >> all"
inputs = [{ job = "part" }, { job = "frame" }]
outputs = ["all"]
"#;

#[test]
fn unchanged_tasks_are_reused_only_on_request() {
    let env = TestEnv::new();
    let batch_file = BATCH_FILE_TEMPLATE.replace("FOLDER", &env.path("").display().to_string());
    env.write("b.toml", &batch_file);
    for name in ["a", "b", "c"] {
        env.write(&format!("in/{name}"), format!("{name}\n"));
    }
    env.run_titan("batch --dry-run b.toml").assert_exit_code(0).assert_stderr_contains("frame: 4 tasks for 2 outputs");
    env.run_sh("$titan batch b.toml").assert_exit_code(0);
    assert_eq!(task_start_counts(&env).into_values().sum::<usize>(), 4);
    // Nothing has changed, so all tasks are reused, even though the file is specified by a different path.
    let output = env.run_sh("mkdir sub; cd sub; $titan batch --reuse ../b.toml").assert_exit_code(0);
    output
        .assert_stderr_contains("8 tasks in ")
        .assert_stderr_contains(", 8 reused")
        .assert_stderr_excludes("localhost      8 tasks");
    assert_eq!(task_start_counts(&env).into_values().sum::<usize>(), 4);
    // Modify one input, remove one output, and edit the batch file (a new comment and a changed parameter).
    env.write("in/b", "other\n");
    fs::remove_file(env.path("parts/c")).unwrap();
    env.write("b.toml", format!("# edited\n{}", batch_file.replace("width = \"{n}\"", "width = \"{n}.5\"")));
    env.run_sh("$titan batch --check b.toml").assert_exit_code(0).assert_stderr_contains("--reuse");
    // Only the task for `in/a` is unaffected.
    env.run_sh("$titan batch --reuse b.toml").assert_exit_code(0).assert_stderr_contains(", 1 reused");
    let start_counts = task_start_counts(&env);
    assert_eq!((start_counts["a"], start_counts["b"], start_counts["c"], start_counts["all"]), (1, 2, 2, 2));
    assert_eq!(env.read_text("all").replace(' ', ""), "a\nother\nc\n2\n");
    // Without `--reuse`, all tasks run, and titan points out the earlier run. `--fresh` suppresses that notice.
    env.write("b.toml", format!("# edited again\n{batch_file}"));
    env.run_sh("$titan batch b.toml")
        .assert_exit_code(0)
        .assert_stderr_contains("an earlier run of b.toml completed 8 tasks (batch ");
    env.run_sh("$titan batch --fresh b.toml").assert_exit_code(0).assert_stderr_excludes("an earlier run of");
    assert_eq!(task_start_counts(&env)["a"], 3);
    env.wait_for_cleanup();
}

#[test]
fn reuse_reruns_tasks_that_depend_on_changed_side_effects() {
    let env = TestEnv::new();
    let work_dir = env.path("").display().to_string();
    // Three jobs depend on something other than their input files: `ask` on the service, `dump` on the side effect of
    // `load`, and `look` on the completion of `draw`. Changing `model` changes both the service and `draw`.
    let batch_file = |model: u32| {
        format!(
            "[[service]]\nname = 'model'\nshell = ': {model}; exec sleep 100'\nready = {{ shell = 'true' }}\n\
             [[job]]\nname = 'ask'\nshell = 'echo {{service.model}} > asked; echo ask >> {work_dir}/begun'\noutputs = ['asked']\n\
             [[job]]\nname = 'load'\nshell = 'cat in > {work_dir}/db; echo load >> {work_dir}/begun'\ninputs = ['in']\n\
             [[job]]\nname = 'dump'\nshell = 'cat {work_dir}/db > dump; echo dump >> {work_dir}/begun'\nafter = ['load']\noutputs = ['dump']\n\
             [[job]]\nname = 'draw'\nkernel = 'mandelbrot'\narray = {{ n = [{model}] }}\n\
             params = {{ size = '16x16', iterations = '{{n}}', tiles = '1x1' }}\noutputs = ['drawn.png']\n\
             [[job]]\nname = 'look'\nshell = 'echo look >> {work_dir}/begun; echo seen > seen'\nafter = ['draw']\noutputs = ['seen']\n"
        )
    };
    // Runs the batch, and returns the names of the shell jobs that ran and the contents of the file `dump`.
    let run_batch = |input: &str, model| {
        env.write("in", input);
        env.write("b.toml", batch_file(model));
        fs::write(env.path("begun"), "").unwrap();
        env.run_titan("batch --reuse b.toml").assert_exit_code(0);
        let mut started_jobs: Vec<String> = env.read_text("begun").lines().map(str::to_owned).collect();
        started_jobs.sort();
        (started_jobs.join(" "), env.read_text("dump"))
    };
    let expected = |started_jobs: &str, dump: &str| (started_jobs.to_owned(), dump.to_owned());
    assert_eq!(run_batch("old", 1), expected("ask dump load look", "old"));
    assert_eq!(run_batch("old", 1), expected("", "old"));
    let table = env.run_titan("tasks --job model").assert_exit_code(0).stdout_text();
    assert!(table.ends_with("not started: no task needed the service\n"), "{table}");
    assert_eq!(run_batch("new", 1), expected("dump load", "new"));
    assert_eq!(run_batch("old", 1), expected("dump load", "old"), "the previous batch loaded different data");
    assert_eq!(run_batch("old", 2), expected("ask look", "old"), "the service and the image have changed");
    env.wait_for_cleanup();
}

#[test]
fn resume_warns_about_a_newer_run_of_the_same_file() {
    let env = TestEnv::new();
    let script = format!("echo 1 >> {}; {}; touch out", env.path("begun").display(), env.blocking_script());
    env.write("b.toml", format!("[[job]]\nname = 'one'\nshell = '{script}'\noutputs = ['out']\n"));
    let mut titan = spawn_titan(&env, "$titan batch b.toml");
    wait_until(WAIT_TIMEOUT, "the task has started", || task_start_counts(&env).len() == 1);
    let interrupted_batch = latest_batch_id(&env);
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.unblock_tasks();
    env.run_titan("batch b.toml").assert_exit_code(0);
    let newer_batch = latest_batch_id(&env);
    env.run_titan(&format!("resume {interrupted_batch}"))
        .assert_exit_code(0)
        .assert_stderr_contains(&format!("batch {newer_batch} is a newer run of b.toml"));
    env.wait_for_cleanup();
}
