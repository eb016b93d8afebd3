//! Runs the batch files and programs in `examples/`, and the batch files in the documentation.

use std::path::Path;

use rustix::process::Signal;
use titan_tests::program::example_path;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

/// Creates an environment whose working directory contains a copy of `examples/`.
fn env_with_examples() -> TestEnv {
    let env = TestEnv::new();
    let examples_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/.");
    TestProcess::spawn(env.command("cp").args(["-R", examples_dir, "."])).wait().assert_exit_code(0);
    env
}

fn check_and_run_batch(env: &TestEnv, file_name: &str) -> ProcessOutput {
    env.run_titan(&format!("batch --check {file_name}")).assert_exit_code(0);
    env.run_titan(&format!("batch --dry-run {file_name}")).assert_exit_code(0);
    env.run_titan(&format!("batch {file_name}")).assert_exit_code(0)
}

fn read_lines(env: &TestEnv, file_name: &str) -> Vec<String> {
    env.read_text(file_name).lines().map(str::to_owned).collect()
}

#[test]
fn etl_report_covers_every_day() {
    let env = env_with_examples();
    check_and_run_batch(&env, "etl.toml");
    let report = read_lines(&env, "report.csv");
    assert_eq!(report[0], "day,product,sales,amount");
    let field_at = |line: &String, index: usize| line.split(',').nth(index).unwrap().to_owned();
    let mut days: Vec<String> = report[1..].iter().map(|line| field_at(line, 0)).collect();
    days.dedup();
    assert_eq!(days, ["1", "2", "3", "4", "5", "6", "7"]);
    let total_sales: u32 = report[1..].iter().map(|line| field_at(line, 2).parse::<u32>().unwrap()).sum();
    assert_eq!(total_sales, 15_000, "the report should include every sale");
}

#[test]
fn sweep_collects_every_result() {
    let env = env_with_examples();
    let output = check_and_run_batch(&env, "sweep.toml");
    // A header, and a row for each combination of three rates, two step counts and ten seeds.
    assert_eq!(read_lines(&env, "sweep.csv").len(), 1 + 3 * 2 * 10);
    // The batch prints the mean for each combination of rate and step count.
    assert_eq!(output.stdout_text().lines().count(), 6, "{}", output.stdout_text());
    assert!(read_lines(&env, "means.csv")[0].starts_with("0,100,"));
}

#[test]
fn samples_report_has_one_row_per_sample() {
    let env = env_with_examples();
    check_and_run_batch(&env, "samples/samples.toml");
    assert_eq!(read_lines(&env, "samples/report.csv")[1..], ["liver,7,31", "heart,5,29.6", "brain,4,31"]);
}

#[test]
fn video_renders_all_frames_and_reports_encoding_result() {
    let env = env_with_examples();
    let output = check_and_run_batch(&env, "video.toml");
    for frame in 1..=24 {
        assert!(env.read(&format!("frames/{frame:04}.png")).starts_with(b"\x89PNG"));
    }
    let stdout = output.stdout_text();
    assert!(stdout.contains("ffmpeg is not installed") || stdout.contains("video.mp4"), "{stdout}");
}

#[test]
fn weather_spread_grows_with_initial_perturbation() {
    let env = env_with_examples();
    check_and_run_batch(&env, "weather.toml");
    let rows = read_lines(&env, "spread.csv");
    let spreads: Vec<f64> = rows[1..].iter().map(|line| line.split(',').nth(1).unwrap().parse().unwrap()).collect();
    assert_eq!(spreads.len(), 3, "{rows:?}");
    assert!(0.0 < spreads[0] && spreads[0] < spreads[1] && spreads[1] < spreads[2], "{rows:?}");
    for name in ["mean.png", "spread.png", "mean.npy", "spread.npy"] {
        assert!(!env.read(&format!("ensembles/0.01/{name}")).is_empty());
    }
}

#[test]
fn threshold_finds_smallest_passing_value() {
    let env = TestEnv::new();
    for threshold in ["0", "3141", "10000"] {
        let mut command = env.command(example_path("threshold"));
        command.args([&format!("test {{}} -ge {threshold}"), "0", "10000"]);
        assert_eq!(TestProcess::spawn(&mut command).wait().assert_exit_code(0).stdout_text().trim(), threshold);
    }
    env.wait_for_cleanup();
}

#[test]
fn cli_resumes_batch_of_killed_library_program() {
    let env = TestEnv::new();
    let mut command = env.command(example_path("threshold"));
    // The example uses the `titan` library to test the values 0 to 7 in one batch. The first three fail.
    command.args(["echo {} >>begun; while [ ! -e go ]; do sleep 0.01; done; test {} -ge 3", "0", "8"]);
    let mut process = TestProcess::spawn(&mut command);
    wait_until(WAIT_TIMEOUT, "a task runs", || env.path("begun").exists());
    process.send_signal(Signal::KILL);
    process.wait();
    env.write("go", "");
    env.run_titan("resume").assert_exit_code(1).assert_stderr_contains("5 of 8 tasks");
    env.wait_for_cleanup();
}

#[test]
fn minimize_example_converges_to_minimum() {
    let env = TestEnv::new();
    let mut command = env.command(example_path("minimize"));
    command.args([r#"awk "BEGIN { print ({1} - 3)^2 + ({2} + 1.5)^2 }""#, "0", "0"]);
    assert_eq!(TestProcess::spawn(&mut command).wait().assert_exit_code(0).stdout_text().trim(), "0 at [3.0, -1.5]");
    env.wait_for_cleanup();
}

#[test]
fn service_examples_are_valid() {
    let env = env_with_examples();
    // Create the input files that the batch files refer to.
    for name in ["README.md", "LICENSE-MIT"] {
        env.write(name, "a page\n");
    }
    // Only validate the files here. The SSH tests run the examples if the required servers are installed.
    for name in ["database.toml", "queue.toml"] {
        env.run_titan(&format!("batch --check {name}")).assert_exit_code(0);
    }
}

#[test]
fn batch_file_reference_examples_run() {
    let reference_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/batch-file.md");
    let reference = std::fs::read_to_string(reference_path).unwrap();
    let toml_blocks: Vec<&str> =
        reference.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert_eq!(toml_blocks.len(), 3);
    let env = TestEnv::new();
    // Create the input files that the examples refer to.
    env.write("raw/one.txt", "word ".repeat(40));
    env.write("raw/two.txt", "other ".repeat(40));
    env.write("locations/valley.kfr", "Re: -0.746\r\nIm: -0.102\r\nZoom: 1E3\r\nIterations: 500\r\n");
    env.write("maps/blues.map", "0 0 90\n90 90 255\n");
    for (index, block) in toml_blocks.into_iter().enumerate() {
        let name = format!("{index}.toml");
        // Shrink the images to keep the test fast.
        env.write(&name, block.replace("640x360", "64x36").replace("1920x1080", "64x36"));
        check_and_run_batch(&env, &name);
    }
    let text: Vec<u8> = env.read("all.txt").into_iter().filter(|byte| *byte != b'\n').collect();
    assert_eq!(
        text.len(),
        2 * (40 * "word ".len() + 40 * "other ".len()),
        "all.txt should contain both texts at both widths"
    );
    for image_path in ["stamped/0048.png", "images/valley.png"] {
        assert!(env.read(image_path).starts_with(b"\x89PNG"), "{image_path}");
    }
}
