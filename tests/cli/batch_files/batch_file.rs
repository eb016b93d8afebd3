//! Tests for `titan batch` on the local machine: job dependencies, arrays, kernels, files and failure reports.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Exit code if all tasks completed.
const EXIT_SUCCESS: i32 = 0;
/// Exit code if any task failed or was cancelled.
const EXIT_TASK_FAILED: i32 = 1;

fn env_with_batch_file(batch_file: &str) -> TestEnv {
    let env = TestEnv::new();
    env.write("b.toml", batch_file);
    env
}

/// Runs `batch_file` in a new environment and asserts the exit code.
#[track_caller]
fn run_batch_file(batch_file: &str, args: &str, expected_code: i32) -> (TestEnv, ProcessOutput) {
    let env = env_with_batch_file(batch_file);
    let output = env.run_titan(&format!("batch b.toml {args}")).assert_exit_code(expected_code);
    (env, output)
}

/// Renders four frames, passes each through `stamp.sh`, and converts two sound files at two sample rates. The last job
/// prints the total size of the results and the length of their directory listing.
const VIDEO_PIPELINE: &str = r#"
[[job]]
name = "frame"
kernel = "mandelbrot"
array = { n = { range = [1, 4] }, w = { geometric = [3.0, 0.004], count = 4 } }
link = true
params = { center = "-0.746,0.102", width = "{w}", size = "64x36", iterations = 100 }
outputs = ["frames/{n:04}.png"]
[[job]]
name = "stamp"
command = ["./stamp.sh", "frames/{n:04}.png", "stamped/{n:04}.png"]
array = { n = { range = [1, 4] } }
after = [{ job = "frame", each = true }]
inputs = ["stamp.sh", "frames/{n:04}.png"]
outputs = ["stamped/{n:04}.png"]
[[job]]
name = "sound"
shell = "cat {wav} > snd/{wav/.}-{rate}.flac"
array = { wav = { glob = "sound/*.wav" }, rate = [44100, 48000] }
inputs = ["{wav}"]
outputs = ["snd/{wav/.}-{rate}.flac"]
[[job]]
name = "join"
shell = "cat stamped/*.png snd/*.flac | wc -c; ls stamped snd | wc -l"
inputs = [{ job = "stamp" }, { job = "sound" }]
"#;

/// Creates an environment with [`VIDEO_PIPELINE`] and its input files. `stamp.sh` only copies its input.
fn video_pipeline_env() -> TestEnv {
    let env = env_with_batch_file(VIDEO_PIPELINE);
    let script_path = env.write("stamp.sh", "#!/bin/sh\ncp \"$1\" \"$2\"\n");
    fs::set_permissions(script_path, fs::Permissions::from_mode(0o755)).unwrap();
    env.write("sound/a.wav", "aa");
    env.write("sound/b b.wav", "bb");
    env
}

#[test]
fn pipeline_combines_kernel_and_command_jobs() {
    let env = video_pipeline_env();
    let output = env.run_titan("batch b.toml").assert_exit_code(0);
    let frame_bytes: usize = (1..=4).map(|n| env.read(&format!("frames/{n:04}.png")).len()).sum();
    // The four converted sound files add 2 bytes each. `ls` prints eight files, two headings and a blank line.
    assert_eq!(output.stdout_text().replace(' ', ""), format!("{}\n11\n", frame_bytes + 8));
    assert_eq!(env.read("stamped/0003.png"), env.read("frames/0003.png"));
    assert_eq!(env.read("snd/b b-48000.flac"), b"bb");
    // A frame is identical to a standalone render with the same parameters.
    env.run_titan("run mandelbrot --center -0.746,0.102 --width 0.004 --size 64x36 --iterations 100 -o 4.png")
        .assert_exit_code(0);
    assert_eq!(env.read("4.png"), env.read("frames/0004.png"));
    env.wait_for_cleanup();
}

#[test]
fn tiled_frames_are_identical_and_json_lists_all_outputs() {
    let env = video_pipeline_env();
    env.run_titan("batch b.toml").assert_exit_code(0);
    let frame = env.read("frames/0002.png");
    // Render the frames again, this time split into tiles.
    env.write("b.toml", VIDEO_PIPELINE.replace("iterations = 100", "iterations = 100, tiles = \"3x2\""));
    let summary = env.run_titan("batch b.toml --local=3 --json").assert_exit_code(0).single_json_object();
    assert_eq!(env.read("frames/0002.png"), frame);
    let output_paths: Vec<&str> =
        summary["outputs"].as_array().unwrap().iter().map(|path| path.as_str().unwrap()).collect();
    // Each of the first three jobs has four outputs.
    assert_eq!(output_paths.len(), 12, "{output_paths:?}");
    assert!(
        output_paths.contains(&"frames/0001.png") && output_paths.contains(&"snd/b b-44100.flac"),
        "{output_paths:?}"
    );
}

#[test]
fn only_option_runs_job_without_its_dependencies() {
    let env = env_with_batch_file(
        "[[job]]\nname = 'part'\nshell = 'echo {n} > {n}.part'\narray = { n = [1, 2] }\noutputs = ['{n}.part']\n\
         [[job]]\nname = 'join'\nshell = 'cat *.part'\ninputs = [{ job = 'part' }]\n",
    );
    // `--only` does not run `part` first, so the inputs of `join` do not exist yet.
    env.run_titan("batch b.toml --only join")
        .assert_exit_code(1)
        .assert_stderr_contains("input '1.part' does not exist on the local machine");
    env.run_titan("batch b.toml --only part").assert_exit_code(0);
    assert_eq!(env.run_titan("batch b.toml --only join").assert_exit_code(0).stdout_text(), "1\n2\n");
    env.run_titan("batch b.toml --only jion").assert_exit_code(2).assert_stderr_contains("did you mean 'join'?");
}

/// Task 2 of job `a` fails. The other jobs depend on `a` directly or indirectly.
const FAILING_PIPELINE: &str = r#"
[[job]]
name = "a"
shell = "test {n} != 2 || { echo broken >&2; exit 3; }"
array = { n = [1, 2, 3] }
[[job]]
name = "b"
shell = "echo b {n}"
array = { n = [1, 2, 3] }
after = [{ job = "a", each = true }]
[[job]]
name = "c"
shell = "echo c"
after = ["b"]
[[job]]
name = "d"
shell = "echo d"
after = [{ job = "b", when = "finished" }]
"#;

#[test]
fn dependents_of_failed_task_are_cancelled_and_reported() {
    let (_, output) = run_batch_file(FAILING_PIPELINE, "", EXIT_TASK_FAILED);
    let mut lines: Vec<String> = output.stdout_text().lines().map(str::to_owned).collect();
    lines.sort();
    // Job `d` runs despite the failure, because `when = "finished"` only requires that its dependency has finished.
    assert_eq!(lines, ["b 1", "b 3", "d"]);
    for message in [
        "1 task FAILED on localhost: exit 3 (task a:2)",
        "stderr: broken",
        "reproduce with: titan batch --only a:2 b.toml",
        "1 task CANCELLED: task a:2 FAILED (task b:2)",
        "1 task CANCELLED: task b:2 CANCELLED (task c)",
    ] {
        assert!(output.stderr.contains(message), "no '{message}' in: {}", output.stderr);
    }
}

#[test]
fn jobs_run_in_base_dir_with_configured_env_vars() {
    let env = TestEnv::new();
    env.write("sub/data", "text");
    // The base directory defaults to the directory of the batch file. The job's `env` overrides `B` and inherits `A`.
    env.write(
        "sub/b.toml",
        "[defaults]\nenv = { A = 'one', B = 'two' }\n[[job]]\nname = 'a'\nshell = 'cat data; echo $A $B {n}'\n\
         array = { n = ['it''s'] }\nenv = { B = '{n}' }\nstdin = 'data'\n"
            .replace("it''s", "x y"),
    );
    assert_eq!(env.run_titan("batch sub/b.toml").assert_exit_code(0).stdout_text(), "textone x y x y\n");
    env.write("sub/b.toml", "base = '..'\n[[job]]\nname = 'a'\nshell = 'ls'\n");
    assert_eq!(env.run_titan("batch sub/b.toml").assert_exit_code(0).stdout_text(), "sub\n");
}

#[test]
fn higher_priority_jobs_run_first() {
    let job_table =
        |name: &str, priority: i32| format!("[[job]]\nname = '{name}'\nshell = 'echo {name}'\npriority = {priority}\n");
    let batch_file = ["low", "middle", "high"]
        .into_iter()
        .zip([-1, 0, 5])
        .map(|(name, priority)| job_table(name, priority))
        .collect::<String>();
    assert_eq!(run_batch_file(&batch_file, "-j1", EXIT_SUCCESS).1.stdout_text(), "high\nmiddle\nlow\n");
}

#[test]
fn inputs_can_be_renamed_and_outputs_can_be_globs() {
    let batch_file = "[[job]]\nname = 'a'\nshell = 'for n in 1 2 3; do cat in/x > o/$n.txt; done'\n\
                      inputs = [{ from = 'data', to = 'in/x' }]\noutputs = ['o/*.txt']\n\
                      [[job]]\nname = 'b'\nshell = 'cat o/*.txt'\ninputs = [{ job = 'a' }]\n";
    let env = env_with_batch_file(batch_file);
    env.write("data", "x");
    assert_eq!(env.run_titan("batch b.toml").assert_exit_code(0).stdout_text(), "xxx");
    assert_eq!(env.read("o/3.txt"), b"x");
}

#[test]
fn dry_run_lists_tasks_without_running_them() {
    let env = video_pipeline_env();
    let output = env.run_titan("batch b.toml --dry-run").assert_exit_code(0);
    let stdout = output.stdout_text();
    assert_eq!(stdout.lines().count(), 13, "{stdout}");
    assert!(
        stdout
            .contains("titan run mandelbrot --center -0.746,0.102 --iterations 100 --size 64x36 --tiles 1x1 --width 3")
    );
    assert!(stdout.contains("./stamp.sh frames/0002.png stamped/0002.png\n"), "{stdout}");
    output.assert_stderr_contains(
        "frame: 4 tasks for 4 outputs; if a task is slow or its host stops responding, Titan may also run the task on a \
         second host\n  stamp: 4 tasks, after frame; after a host failure, Titan reruns a task only when",
    );
    output.assert_stderr_contains("task 3: 1 file, 2 B");
    assert!(!env.path("frames").exists());
}

#[test]
fn check_validates_file_without_running_it() {
    let env = video_pipeline_env();
    let output = env.run_titan("batch b.toml --check").assert_exit_code(0);
    assert_eq!(
        (output.stdout_text(), output.last_stderr_line()),
        (String::new(), "b.toml: 4 jobs, 13 tasks, no errors")
    );
    assert!(!env.path("frames").exists());
    env.write("b.toml", VIDEO_PIPELINE.replace("kernel = \"mandelbrot\"", "kernel = \"mandelbrot\"\nretires = 3"));
    env.run_titan("batch b.toml --check").assert_exit_code(2).assert_stderr_contains("did you mean 'retries'?");
}

#[test]
fn json_output_is_single_summary_object() {
    let (_, output) = run_batch_file(FAILING_PIPELINE, "--json", EXIT_TASK_FAILED);
    let stdout = output.stdout_text();
    assert_eq!(stdout.lines().count(), 1, "{stdout}");
    assert!(stdout.contains("\"type\":\"summary\"") && stdout.contains("\"cancelled\":2"), "{stdout}");
}

#[test]
fn invalid_kernel_params_are_rejected_with_source_location() {
    // The width of the last frame becomes 0, which is invalid.
    let batch_file = VIDEO_PIPELINE.replace("geometric = [3.0, 0.004]", "linear = [3.0, 0.0]");
    let env = video_pipeline_env();
    env.write("b.toml", batch_file);
    let output = env.run_titan("batch b.toml").assert_exit_code(2);
    output.assert_stderr_contains("job 'frame', run 4: --width");
    output.assert_stderr_contains("| params = {");
}

#[test]
fn kernel_param_paths_are_relative_to_batch_file() {
    let env = TestEnv::new();
    env.write("sub/a.kfr", "Re: -1\nIm: 0\nZoom: 2\nIterations: 90\n");
    env.write("sub/b.toml", "location.real = '-1.75'\nlocation.zoom = '40'\n");
    env.write("sub/maps/own.map", "9 9 99\n250 99 9\n");
    let batch_file = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\narray = { f = ['a.kfr', 'b.toml'], p = ['fire', 'maps/own.map'] }\n\
                      params = { location = '{f}', palette = '{p}', size = '30x20' }\noutputs = ['{f}-{p/}.png']\n\
                      [[job]]\nname = 'b'\nkernel = 'mandelbrot'\nparams = { location = 'a.kfr', size = '30x20' }\noutputs = ['b.png']\n";
    env.write("sub/batch.toml", batch_file);
    env.run_titan("batch sub/batch.toml").assert_exit_code(0);
    // Each image must match a standalone render whose paths are relative to the working directory.
    for (options, image_path) in [
        ("--location sub/a.kfr --palette fire", "sub/a.kfr-fire.png"),
        ("--location sub/b.toml --palette sub/maps/own.map", "sub/b.toml-own.map.png"),
        ("--location sub/a.kfr", "sub/b.png"),
    ] {
        env.run_titan(&format!("run mandelbrot {options} --size 30x20 --tiles 1x1 -o typed.png")).assert_exit_code(0);
        assert!(env.read("typed.png") == env.read(image_path), "{image_path}");
    }
    // Paths to files that do not exist are rejected.
    env.write("sub/batch.toml", batch_file.replace("own.map", "other.map").replace("'a.kfr', size", "'c.kfr', size"));
    let output = env.run_titan("batch sub/batch.toml").assert_exit_code(2);
    output
        .assert_stderr_contains("palette: not a built-in name or an existing file")
        .assert_stderr_contains("location: cannot read c.kfr: No such file");
}

#[test]
fn invalid_array_value_fails_only_its_own_task() {
    let batch_file = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\narray = { w = { lines = 'w.txt' } }\nretries = 0\n\
                      params = { width = '{w}', size = '8x8', iterations = 5 }\noutputs = ['o/{#}.png']\n";
    let env = env_with_batch_file(batch_file);
    // Titan validates only the first lines of a list up front, so it detects the invalid width while the batch is
    // running.
    env.write("w.txt", "1\n".repeat(1_000) + "-1\n2\n");
    env.run_titan("batch b.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("1 task FAILED on localhost: --width: -1 is out of range: the width must be positive");
    assert!(env.path("o/1000.png").exists() && env.path("o/1002.png").exists() && !env.path("o/1001.png").exists());
}

#[test]
fn unwritable_image_is_reported_and_other_renders_continue() {
    let env = env_with_batch_file(
        "[[job]]\nname = 'frame'\nkernel = 'mandelbrot'\narray = { n = { range = [1, 4] } }\n\
         params = { size = '64x64', tiles = '2x1' }\noutputs = ['f/{n}.png']\n",
    );
    // A directory occupies the path of the third image.
    std::fs::create_dir_all(env.path("f/3.png")).unwrap();
    let output = env.run_titan("batch b.toml").assert_exit_code(4);
    output.assert_stderr_contains("cannot write output").assert_stderr_contains("f/3.png");
    for image_path in ["f/1.png", "f/2.png", "f/4.png"] {
        assert!(env.read(image_path).starts_with(b"\x89PNG"), "{image_path}");
    }
    let file_count = std::fs::read_dir(env.path("f")).unwrap().count();
    assert_eq!(file_count, 4, "temporary files were left behind");
    env.run_sh("rmdir f/3.png; $titan resume").assert_exit_code(0);
    assert!(env.read("f/3.png").starts_with(b"\x89PNG"));
    env.wait_for_cleanup();
}

#[test]
fn concurrent_setup_scripts_are_isolated() {
    let job_table = |name: &str| {
        format!(
            "[[job]]\nname = '{name}'\nsetup = 'export S={name}'\nshell = 'echo {name} $S {{n}}'\n\
             array = {{ n = {{ range = [1, 4] }} }}\n"
        )
    };
    // Repeat the batch to make a race between the setup scripts more likely.
    for _ in 0..5 {
        let (_, output) = run_batch_file(&["a", "b", "c"].map(job_table).concat(), "-j 6", EXIT_SUCCESS);
        // Each line starts with the job's name and the value of `$S`, which must be the same letter.
        assert!(
            output.stdout_text().lines().all(|line| line.as_bytes()[0] == line.as_bytes()[2]),
            "{}",
            output.stdout_text()
        );
    }
}

#[test]
fn setup_script_sees_job_env_vars() {
    let batch_file = "[[job]]\nname = 'a'\nenv = { PLACE = 'there' }\nsetup = 'export IN=$PLACE.$TITAN_JOB_ID'\nshell = 'echo $IN'\n";
    assert_eq!(run_batch_file(batch_file, "", EXIT_SUCCESS).1.stdout_text(), "there.a\n");
}

#[test]
fn workdir_can_vary_per_task() {
    let batch_file =
        "[[job]]\nname = 'a'\nshell = 'pwd; echo x > made'\nworkdir = 'in/{d}'\narray = { d = ['one', 'two'] }\n";
    let env = env_with_batch_file(batch_file);
    for dir in ["in/one", "in/two"] {
        std::fs::create_dir_all(env.path(dir)).unwrap();
    }
    let output = env.run_titan("batch b.toml").assert_exit_code(0);
    assert!(
        output.stdout_text().contains("in/one\n") && output.stdout_text().contains("in/two\n"),
        "{}",
        output.stdout_text()
    );
    assert!(env.path("in/one/made").exists() && env.path("in/two/made").exists());
}

#[test]
fn kernel_task_fails_on_timeout() {
    let batch_file = "[[job]]\nname = 'slow'\nkernel = 'mandelbrot'\ntimeout = '300ms'\nretries = 0\n\
                      params = { center = '-0.743643887037151,0.131825904205330', width = 5e-8, size = '4000x4000', iterations = 50000 }\n\
                      outputs = ['slow.png']\n";
    let (env, output) = run_batch_file(batch_file, "", EXIT_TASK_FAILED);
    output.assert_stderr_contains("1 task FAILED on localhost: timed out after 300ms");
    assert!(!env.path("slow.png").exists());
}

#[test]
fn only_option_runs_single_array_task() {
    let batch_file = "[[job]]\nname = 'a'\nshell = 'echo {x} {#} > {x}.txt'\narray = { x = ['p', 'q', 'r'] }\noutputs = ['{x}.txt']\n";
    let (env, _) = run_batch_file(batch_file, "--only a:2", EXIT_SUCCESS);
    assert_eq!(env.read("q.txt"), b"q 2\n");
    assert!(!env.path("p.txt").exists() && !env.path("r.txt").exists());
    env.run_titan("batch --only a:4 b.toml").assert_exit_code(2).assert_stderr_contains("job 'a' has no task 4");
}

#[test]
fn output_dirs_keep_mode_mtime_and_empty_subdirs() {
    let batch_file = "[[job]]\nname = 'a'\nshell = 'mkdir -p d/empty; echo x > d/f; chmod 700 d; touch -t 200102030000 d'\n\
                      outputs = ['d']\n[[job]]\nname = 'b'\nshell = 'ls d > seen'\ninputs = [{ job = 'a' }]\noutputs = ['seen']\n";
    let (env, _) = run_batch_file(batch_file, "", EXIT_SUCCESS);
    assert_eq!(env.read("seen"), b"empty\nf\n");
    let metadata = std::fs::metadata(env.path("d")).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&metadata) & 0o777, 0o700);
    let mtime = metadata.modified().unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
    // The task set the mtime to 2001, which is less than 40 years after the Unix epoch.
    assert!(mtime.as_secs() < 40 * 365 * 24 * 3_600, "{mtime:?}");
}

#[test]
fn only_option_preserves_task_id_and_workdir() {
    let batch_file = "[[job]]\nname = 'a'\nshell = 'echo $TITAN_TASK_ID {#}; pwd'\narray = { x = ['p', 'q'] }\nworkdir = 'in'\n\
                      [[job]]\nname = 'b'\nshell = 'echo > out'\noutputs = ['out']\n";
    let env = env_with_batch_file(batch_file);
    std::fs::create_dir(env.path("in")).unwrap();
    let full_stdout = env.run_titan("batch b.toml").assert_exit_code(0).stdout_text();
    let single_task_stdout = env.run_titan("batch --only a:2 b.toml").assert_exit_code(0).stdout_text();
    assert!(single_task_stdout.starts_with("2 2\n") && single_task_stdout.ends_with("/in\n"), "{single_task_stdout}");
    assert!(full_stdout.contains(&single_task_stdout), "{full_stdout}");
}

/// In a declared path, `/./` separates a local prefix from the path that the file has in a task's directory.
#[test]
fn kernel_output_with_dot_separator_reaches_dependent_job() {
    let batch_file = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\nparams = { size = '16x16', iterations = 20 }\n\
                      outputs = ['../work/./f.png']\n[[job]]\nname = 'b'\nshell = 'ls > seen'\n\
                      inputs = [{ job = 'a' }]\noutputs = ['seen']\n";
    let (env, _) = run_batch_file(batch_file, "", EXIT_SUCCESS);
    assert_eq!(env.read("seen"), b"f.png\nseen\n");
}

#[test]
fn similar_failures_are_grouped_into_one_line() {
    // Every task of `a` fails because it does not create its output, which cancels the matching task of `b`.
    let batch_file = "[[job]]\nname = 'a'\nshell = 'true {n}'\narray = { n = { range = [1, 30] } }\noutputs = ['o/{n}']\n\
                      [[job]]\nname = 'b'\nshell = 'true {n}'\narray = { n = { range = [1, 30] } }\n\
                      after = [{ job = 'a', each = true }]\n";
    let (_, output) = run_batch_file(batch_file, "", EXIT_TASK_FAILED);
    output.assert_stderr_contains("30 tasks FAILED on localhost: the task did not create output o/");
    output.assert_stderr_contains("30 tasks CANCELLED: task ");
    output.assert_stderr_count(2, ", and similar errors");
}

#[test]
fn second_run_starts_longest_job_first() {
    let env = TestEnv::new();
    // The device makes the jobs run one at a time.
    env.write_cluster("[[host]]\nname = 'h'\ncommand = ['sh']\nslots = 2\nresources = { device = 1 }\n");
    let job = |name| format!("[[job]]\nname = '{name}'\nshell = 'echo {name}'\nresources = {{ device = 1 }}\n");
    env.write("b.toml", ["a", "b"].map(job).concat());
    let run = || env.run_titan("batch --cluster c.toml --batch-dir store b.toml").assert_exit_code(0).stdout_text();
    assert_eq!(run(), "a\nb\n");
    env.run_sh(r#"set store/*/durations; grep '"b":' "$1" && echo '{"a":1,"b":9000000}' > "$1""#).assert_exit_code(0);
    assert_eq!(run(), "b\na\n");
}
