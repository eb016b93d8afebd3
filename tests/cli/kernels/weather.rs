//! Tests of `titan run weather`, which writes the mean and spread (standard deviation) of an ensemble simulation to
//! four files.
//!
//! Each *member* of the ensemble is one simulation with a perturbed initial state, and runs as one task.

use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

const WEATHER_ARGS: &str = "run weather --members 5 --grid 40x24 --steps 60";
const OUTPUT_FILES: [&str; 4] = ["mean.npy", "mean.png", "spread.npy", "spread.png"];

/// Reads the four output files from `dir`.
#[track_caller]
fn read_outputs(env: &TestEnv, dir: &str) -> [Vec<u8>; 4] {
    OUTPUT_FILES.map(|name| env.read(&format!("{dir}/{name}")))
}

/// Reads a NumPy file that holds a matrix of little-endian `f64`, and returns its shape and values.
fn read_npy(env: &TestEnv, name: &str) -> (String, Vec<f64>) {
    let bytes = env.read(name);
    // The file starts with an 8-byte magic number and version, and the 2-byte length of the text header.
    assert_eq!(bytes[..8], *b"\x93NUMPY\x01\x00");
    let data_start = 10 + usize::from(u16::from_le_bytes([bytes[8], bytes[9]]));
    assert_eq!(data_start % 64, 0, "data is aligned");
    let header = String::from_utf8_lossy(&bytes[10..data_start]).into_owned();
    assert!(header.starts_with("{'descr': '<f8', 'fortran_order': False, 'shape': ("), "{header}");
    let (_, shape) = header.split_once("'shape': ").expect("the header contains a shape");
    let (shape, _) = shape.split_once(", }").expect("the shape is the last header entry");
    (shape.to_owned(), bytes[data_start..].as_chunks().0.iter().map(|value| f64::from_le_bytes(*value)).collect())
}

/// Asserts that `titan run weather ARGS` fails with a usage error that contains all `expected_texts`, and creates no
/// files.
#[track_caller]
fn assert_rejected(args: &str, expected_texts: &[&str]) -> ProcessOutput {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("run weather {args}")).assert_exit_code(2);
    assert!(output.stderr.starts_with("error: "), "{}", output.stderr);
    for text in expected_texts {
        assert!(output.stderr.contains(text), "no '{text}' in: {}", output.stderr);
    }
    assert!(output.stdout.is_empty() && env.work_files().is_empty() && env.home_files().is_empty());
    output
}

#[test]
fn output_is_independent_of_scheduling_and_simd() {
    let env = TestEnv::new();
    env.run_titan(&format!("{WEATHER_ARGS} -q -o one --local 1")).assert_exit_code(0);
    let expected = read_outputs(&env, "one");
    for host_options in ["--local 2", "--local 3", "--local 2 -j 1 --policy round-robin", "--hosts 3/:"] {
        env.run_titan(&format!("{WEATHER_ARGS} -q -o other {host_options}")).assert_exit_code(0);
        assert!(read_outputs(&env, "other") == expected, "{host_options}");
    }
    // Block the first member so that it finishes last.
    let member_count =
        env.run_titan(&format!("{WEATHER_ARGS} --dry-run")).assert_exit_code(0).stdout_text().lines().count();
    let mut titan =
        env.spawn_titan_with_faults(&env.blocking_fault("0"), &format!("{WEATHER_ARGS} -v -o other --local 2 -j 2"));
    titan.wait_for_stderr_count(member_count - 1, ": done in ");
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert!(read_outputs(&env, "other") == expected);
    // `portable` simulates a CPU without SIMD extensions.
    let mut command = env.titan_command(&format!("{WEATHER_ARGS} -q -o other"));
    TestProcess::spawn(command.env("TITAN_SIMD", "portable")).wait().assert_exit_code(0);
    assert!(read_outputs(&env, "other") == expected);
}

#[test]
fn single_member_without_steps_yields_initial_state_and_no_spread() {
    let env = TestEnv::new();
    env.run_titan("run weather --members 1 --grid 8x9 --steps 0").assert_exit_code(0);
    assert_eq!(env.work_files(), ["weather"], "wrong default output directory");
    assert_eq!(std::fs::read_dir(env.path("weather")).unwrap().count(), OUTPUT_FILES.len());
    let (shape, mean) = read_npy(&env, "weather/mean.npy");
    assert_eq!(shape, "(9, 8)");
    // The values are water depths, which start in this range.
    assert!(mean.iter().all(|depth| (0.9..1.6).contains(depth)), "{mean:?}");
    assert!(read_npy(&env, "weather/spread.npy").1.iter().all(|spread| *spread == 0.0));
}

#[test]
fn failed_member_is_excluded_and_reported() {
    let env = TestEnv::new();
    // The injected fault makes the last member, number 4, panic. The output must equal that of a four-member ensemble.
    let output =
        env.run_titan_with_faults("panic:4", &format!("{WEATHER_ARGS} --json -o out --retries 0")).assert_exit_code(1);
    let summary = output.single_json_object();
    assert_eq!(summary["failures"][0]["tasks"], serde_json::json!([4]), "{summary}");
    assert_eq!(summary["totals"], serde_json::json!({ "members": 4, "updates": 4 * 60 * 40 * 24 }), "{summary}");
    env.run_titan("run weather --members 4 --grid 40x24 --steps 60 -q -o four").assert_exit_code(0);
    assert!(read_outputs(&env, "out") == read_outputs(&env, "four"));
}

#[test]
fn dry_run_lists_members_and_writes_nothing() {
    let env = TestEnv::new();
    let output = env.run_titan("run weather --members 3 --grid 512x256 --dry-run").assert_exit_code(0);
    let expected_lines: Vec<String> = (0..3).map(|i| format!("{i}\tmember {i}\t512x256 cells, 1000 steps")).collect();
    assert_eq!(output.stdout_text(), expected_lines.join("\n") + "\n");
    assert!(env.work_files().is_empty());
}

#[test]
fn rejects_out_of_range_options() {
    // Each hint mentions the option's default or maximum.
    for members in ["0", "10001", "-1", "2.5", "many"] {
        assert_rejected(&format!("--members {members}"), &["--members", members, "hint:", "20"]);
    }
    for grid in ["7x8", "8x7", "4097x8", "256", "x", "-8x8", "8x8x8"] {
        assert_rejected(&format!("--grid {grid}"), &["--grid", grid, "hint:", "256x256"]);
    }
    for steps in ["1000001", "-1", "all"] {
        assert_rejected(&format!("--steps {steps}"), &["--steps", steps, "hint:", "1000"]);
    }
    for seed in ["-1", "18446744073709551616", "x"] {
        assert_rejected(&format!("--seed {seed}"), &["--seed", seed, "18446744073709551615"]);
    }
    for perturbation in ["-0.1", "1.01", "nan", "inf", "little"] {
        assert_rejected(&format!("--perturb {perturbation}"), &["--perturb", "hint:", "0.01"]);
    }
    assert_rejected("--size 8x8", &["--size"]);
}

#[test]
fn rejects_invalid_output_directory() {
    assert_rejected("-o -", &["--output", "stdout", "hint:"]);
    assert_rejected("-o nowhere/out", &["--output", "mkdir -p nowhere"]);
    let env = TestEnv::new();
    env.write("file", "");
    env.run_titan("run weather -o file").assert_exit_code(2).assert_stderr_contains("file is not a directory");
    TestProcess::spawn(env.titan_command("run weather -o").arg(""))
        .wait()
        .assert_exit_code(2)
        .assert_stderr_contains("--output");
}

#[test]
fn rejects_grid_too_large_for_memory() {
    let env = TestEnv::new();
    env.write("cluster.toml", "[[host]]\nlocal = true\nslots = 1\nmemory = \"64MiB\"\n");
    env.run_titan("run weather --grid 2048x2048")
        .assert_exit_code(2)
        .assert_stderr_contains("memory")
        .assert_stderr_contains("smaller --grid");
}
