//! Tests that titan's JSON output conforms to the schema in `docs/reference/json.md`, which [`JsonContract`] loads.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::program::write_executable;
use titan_tests::test_env::contract::JsonContract;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

const SMALL_RENDER: &str = "run mandelbrot --size 64x64 --tiles 4x4 --json";
/// Number of tiles, and therefore tasks, in [`SMALL_RENDER`].
const TILE_COUNT: u64 = 16;

/// Returns the single JSON object on stdout, after validating it against the schema. If the object reports an exit
/// code, it must be the actual one.
#[track_caller]
fn parse_validated(output: &ProcessOutput) -> Value {
    let object = output.single_json_object();
    JsonContract::load().assert_conforms(&object);
    assert_eq!(
        object["exit_code"].as_i64().unwrap_or(output.exit_code.into()),
        i64::from(output.exit_code),
        "{object}"
    );
    object
}

/// Asserts that the phase durations add up to the total duration, and the task counts to the number of tiles.
#[track_caller]
fn assert_totals_consistent(summary: &Value) {
    let phase_seconds = |phase: &str| summary["phases"][phase].as_f64().unwrap();
    let total_seconds: f64 = ["start_up", "compute", "transfer", "encoding"].into_iter().map(phase_seconds).sum();
    assert!((total_seconds - summary["seconds"].as_f64().unwrap()).abs() < 1e-3, "{summary}");
    let task_count: u64 = summary["tasks"].as_object().unwrap().values().map(|count| count.as_u64().unwrap()).sum();
    assert_eq!(task_count, TILE_COUNT, "{summary}");
}

#[test]
fn summary_of_successful_batch_matches_schema() {
    let env = TestEnv::new();
    let args = format!("{SMALL_RENDER} --local 2 -o out.png --counts out.npy --tiles-dir tiles");
    let summary = parse_validated(&env.run_titan(&args).assert_exit_code(0));
    assert_totals_consistent(&summary);
    assert_eq!((summary["state"].as_str(), summary["name"].as_str()), (Some("COMPLETED"), Some("mandelbrot")));
    // The outputs are the image, the escape counts and one file for each of the 16 tiles.
    assert_eq!(summary["outputs"].as_array().unwrap().len(), 18);
    assert_eq!(summary["totals"]["pixels"], 64 * 64);
    assert!(summary["totals"]["iterations"].as_u64().unwrap() > 64 * 64);
    let completed_counts = summary["hosts"].as_array().unwrap().iter().map(|host| host["completed"].as_u64().unwrap());
    assert_eq!(completed_counts.sum::<u64>(), TILE_COUNT);
}

#[test]
fn summary_spells_the_output_of_a_kernel_as_the_user_did() {
    let output = TestEnv::new().run_titan("run mandelbrot --size 16x16 -o ./x.png --json");
    assert_eq!(parse_validated(&output.assert_exit_code(0))["outputs"], json!(["./x.png"]));
}

#[test]
fn summary_of_failed_batch_matches_schema() {
    let env = TestEnv::new();
    // Tasks 3 and 9 panic on every attempt, so each is retried once and then fails.
    let summary = parse_validated(
        &env.run_titan_with_faults("panic:3,panic:9", &format!("{SMALL_RENDER} --retries 1")).assert_exit_code(1),
    );
    assert_totals_consistent(&summary);
    assert_eq!(summary["state"], "FAILED");
    assert_eq!(summary["retries"], 2);
    let failures = summary["failures"].as_array().unwrap();
    assert_eq!(failures.len(), 2, "{summary}");
    assert_eq!(summary["outputs"], json!(["mandelbrot.png"]));
}

#[test]
fn summary_of_interrupted_batch_matches_schema() {
    let env = TestEnv::new();
    let mut process = env.spawn_titan_with_faults("block:0..", &format!("{SMALL_RENDER} -v"));
    process.send_signal(Signal::TERM);
    let summary = parse_validated(&process.wait().assert_exit_code(143));
    assert_totals_consistent(&summary);
    assert_eq!(
        (summary["state"].as_str(), summary["tasks"]["cancelled"].as_u64()),
        (Some("CANCELLED"), Some(TILE_COUNT))
    );
}

#[test]
fn time_before_interruption_is_not_counted_as_encoding() {
    let env = TestEnv::new();
    // Task 1 takes at least 400 ms, and task 2 blocks until the interruption.
    let mut process = env.spawn_titan_with_faults("block:1..,slow:400", &format!("{SMALL_RENDER} -v -j 1"));
    process.wait_for_stderr("task 2 started");
    process.send_signal(Signal::INT);
    let summary = parse_validated(&process.wait().assert_exit_code(130));
    let non_encoding_seconds = summary["seconds"].as_f64().unwrap() - summary["phases"]["encoding"].as_f64().unwrap();
    assert!(non_encoding_seconds >= 0.4, "{summary}");
}

#[test]
fn retry_count_includes_only_tasks_that_had_started() {
    let env = TestEnv::new();
    let process = env.spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -v -j 1"));
    let agent_pid = env.agent_pids()[0];
    titan_tests::test_env::process::send_signal(agent_pid, Signal::KILL);
    env.unblock_tasks();
    let summary = parse_validated(&process.wait().assert_exit_code(0));
    assert_eq!(summary["retries"], 1, "only one task was running when the agent was lost: {summary}");
}

#[test]
fn summary_without_workers_matches_schema() {
    let env = TestEnv::new();
    // The only host is unusable, because its connection command fails.
    env.write("c.toml", "[[host]]\ncommand = [\"false\"]\n");
    let summary = parse_validated(&env.run_titan(&format!("{SMALL_RENDER} --cluster c.toml")).assert_exit_code(3));
    assert_totals_consistent(&summary);
    assert_eq!(summary["hosts"][0]["state"], "down");
    assert!(summary["hosts"][0]["reason"].is_string(), "{summary}");
}

#[test]
fn hosts_output_matches_schema() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nlocal = true\n[[host]]\ncommand = [\"sh\"]\n[[host]]\ncommand = [\"false\"]\n");
    let hosts = parse_validated(&env.run_titan("hosts --cluster c.toml --json").assert_exit_code(1))["hosts"].clone();
    let names: Vec<&str> = hosts.as_array().unwrap().iter().map(|host| host["host"].as_str().unwrap()).collect();
    assert_eq!(names, ["localhost", "sh", "false"], "hosts should be in cluster file order");
    assert_eq!(hosts[1]["agent_cached"], false);
    assert!(hosts[0]["cores"].as_u64() >= Some(1) && hosts[0]["memory"].as_u64() > Some(1 << 20), "{hosts}");
    assert_eq!(hosts[2]["usable"], false);
    // Running a batch on the host `sh` uploads the agent to that host's cache.
    env.run_titan("run mandelbrot --size 8x8 --cluster c.toml --hosts sh").assert_exit_code(0);
    let hosts =
        parse_validated(&env.run_titan("hosts --cluster c.toml --json --hosts sh").assert_exit_code(0))["hosts"]
            .clone();
    assert_eq!(hosts[0]["agent_cached"], true);
    // The exit code is 3 if no host is usable, whereas it was 1 above, where only some hosts were unusable.
    parse_validated(&env.run_titan("hosts --cluster c.toml --json --hosts false").assert_exit_code(3));
    let output = env.run_titan("hosts --json --local").assert_exit_code(0);
    assert_eq!(output.stderr, "", "stderr should be empty, so that `2>&1` yields only JSON");
}

#[test]
fn bench_output_matches_schema() {
    let env = TestEnv::new();
    let measurements =
        parse_validated(&env.run_titan("bench start --runs 1 --json").assert_exit_code(0))["figures"].clone();
    let measurements = measurements.as_array().unwrap();
    assert_eq!(measurements.len(), 2, "{measurements:?}");
    assert!(
        measurements
            .iter()
            .all(|measurement| measurement["section"] == "start" && measurement["ratio"].as_f64() > Some(0.0))
    );
}

#[test]
fn bench_check_fails_if_tasks_start_slowly() {
    let env = TestEnv::new();
    // The benchmark's task runs `date` to report when it started. This one reports a delay of 1,000 s.
    write_executable(&env.path("date"), b"#!/bin/sh\necho $(($(/bin/date +%s) + 1000))\n");
    let output = env.run_sh("PATH=$PWD:$PATH $titan bench start --runs 1 --check").assert_exit_code(1);
    let table = output.assert_stderr_contains("missed their limit in every run").stdout_text();
    assert!(table.lines().any(|row| row.contains("time to first task") && row.contains("!!")), "{table}");
    env.run_sh("PATH=$PWD:$PATH $titan bench start --runs 1").assert_exit_code(0);
}

#[test]
fn bench_hosts_command_requires_explicit_ssh_hosts() {
    let env = TestEnv::new();
    env.run_titan("bench hosts").assert_exit_code(2).assert_stderr_contains("--hosts render1 or --cluster FILE");
    env.run_titan("bench hosts --hosts :")
        .assert_exit_code(1)
        .assert_stderr_contains("none of the selected hosts uses SSH");
}

#[test]
fn progress_events_match_schema() {
    let schema = JsonContract::load();
    let env = TestEnv::new();
    let mut seen_types_and_states = BTreeSet::new();
    let mut validate_events = |output: &ProcessOutput| {
        for line in output.stderr.lines().filter(|line| line.starts_with('{')) {
            let event: Value = serde_json::from_str(line).expect(line);
            schema.assert_conforms(&event);
            seen_types_and_states.insert((event["type"].to_string(), event["state"].to_string()));
        }
    };
    let args = "run mandelbrot --size 64x64 --tiles 2x2 --progress json";
    // Trigger each kind of event with a failing task, a crashing agent, an unusable host and an interruption.
    validate_events(&env.run_titan_with_faults("panic:1", args).assert_exit_code(1));
    validate_events(&env.run_titan_with_faults("abort:1", &format!("{args} -v")).assert_exit_code(1));
    env.write("c.toml", "[[host]]\ncommand = [\"false\"]\n");
    validate_events(&env.run_titan(&format!("{args} --cluster c.toml")).assert_exit_code(3));
    let mut process = env.spawn_titan_with_faults("block:0..", &format!("{args} -v"));
    process.send_signal(Signal::INT);
    validate_events(&process.wait().assert_exit_code(130));
    for (event_type, state) in [
        ("host", "healthy"),
        ("host", "restarting"),
        ("host", "down"),
        ("task", "RUNNING"),
        ("task", "COMPLETED"),
        ("task", "PENDING"),
        ("task", "FAILED"),
    ] {
        assert!(
            seen_types_and_states.contains(&(format!("\"{event_type}\""), format!("\"{state}\""))),
            "no {event_type} {state} in {seen_types_and_states:?}"
        );
    }
    assert!(
        seen_types_and_states.iter().any(|(event_type, _)| event_type == "\"message\""),
        "{seen_types_and_states:?}"
    );
}

#[test]
fn schema_defines_exactly_the_expected_objects() {
    let schema = JsonContract::load();
    let names: Vec<&str> = schema.object_names().collect();
    assert_eq!(
        names,
        [
            "batches",
            "batches.batch",
            "batches.tasks",
            "bench",
            "bench.figure",
            "bytes",
            "cancel",
            "capacity",
            "chunk",
            "clean",
            "clean.batch",
            "clean.cache",
            "clean.host",
            "clean.kept",
            "clean.record",
            "control",
            "diagnostics",
            "event",
            "export.task",
            "fetch",
            "fetch.task",
            "host",
            "hosts",
            "hosts.detached",
            "hosts.gpu",
            "hosts.host",
            "hosts.reach",
            "job",
            "map.task",
            "message",
            "output",
            "service",
            "status",
            "status.failure",
            "status.running",
            "status.service",
            "status.tasks",
            "status.traffic",
            "status.worker",
            "summary",
            "summary.conflict",
            "summary.failure",
            "summary.host",
            "summary.kept_files",
            "summary.phases",
            "summary.tasks",
            "summary.transfer",
            "task",
            "transfer",
            "transfer.progress",
        ]
    );
}

#[test]
fn documented_examples_match_schema() {
    let schema = JsonContract::load();
    let reference_doc = include_str!("../../../docs/reference/json.md");
    let examples = reference_doc.split("```json\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let mut object_count = 0;
    for example in examples {
        for object in serde_json::Deserializer::from_str(example).into_iter::<Value>() {
            schema.assert_conforms(&object.unwrap_or_else(|error| panic!("{error} in: {example}")));
            object_count += 1;
        }
    }
    assert_eq!(object_count, 7, "unexpected number of examples in the reference");
}

#[test]
fn map_task_results_match_schema() {
    let env = TestEnv::new();
    // Each task prints the byte 0xFF. It is not valid UTF-8, so the result contains it in base64.
    let objects = env
        .run_sh("$titan map -k --json -s 'printf \"\\377\"; echo e{} >&2; exit {}' ::: 0 1")
        .assert_exit_code(1)
        .json_lines();
    let [first, second, summary] = &objects[..] else { panic!("{objects:?}") };
    assert_eq!(
        (&first["state"], &first["exit"], &first["stdout"]),
        (&"COMPLETED".into(), &0.into(), &json!({"base64": "/w=="}))
    );
    assert_eq!((&second["state"], &second["exit"], &second["seq"]), (&"FAILED".into(), &1.into(), &2.into()));
    assert_eq!((&second["stderr"], &summary["type"]), (&"e1\n".into(), &"summary".into()));
    let missing_program_objects = env.run_titan("map --json no-such-program ::: a").assert_exit_code(1).json_lines();
    for object in objects.iter().chain(&missing_program_objects) {
        JsonContract::load().assert_conforms(object);
    }
}

#[test]
fn output_of_batch_management_commands_matches_schema() {
    let schema = JsonContract::load();
    let env = TestEnv::new();
    let run_and_validate = |args: &str| {
        let objects = env.run_titan(args).assert_exit_code(0).json_lines();
        for object in &objects {
            schema.assert_conforms(object);
        }
        objects
    };
    // Start a batch in which task 1 completes, task 2 fails, and task 3 runs until it is interrupted. The commands
    // below refer to the batch by its name, `map`.
    let mut command = env.titan_command("map -v -j2 --no-stage-check");
    command.args([
        "-s",
        "echo out; echo err >&2; test {} != 2 || exit 3; test {} = 1 || sleep 1000",
        ":::",
        "1",
        "2",
        "3",
    ]);
    let mut process = TestProcess::spawn(&mut command);
    process.wait_for_stderr("task 3 started");
    let is_task_3_running = || run_and_validate("status --json map")[0]["workers"][0]["running"][0]["label"] == "3";
    wait_until(WAIT_TIMEOUT, "the status lists task 3 as running", is_task_3_running);
    assert_eq!(run_and_validate("batches --json")[0]["batches"][0]["state"], "RUNNING");
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
    let status = &run_and_validate("status --json")[0];
    assert_eq!(
        status["failures"],
        json!([{"reason": "exit 3", "state": "FAILED", "count": 1, "ids": ["2"], "values": [["2"]], "tasks": ["2"]}])
    );
    assert!(status["resume_command"].as_str().unwrap().starts_with("titan resume "), "{status}");
    let events = run_and_validate("logs --json map");
    let distinct_values = |key: &str| events.iter().map(|event| event[key].as_str().unwrap()).collect::<BTreeSet<_>>();
    let expected = ["ASSIGNED", "ATTEMPT_FAILED", "CANCELLED", "COMPLETED", "FAILED", "REVERTED", "STARTED", "STOPPED"];
    assert_eq!(distinct_values("kind"), BTreeSet::from(expected));
    assert_eq!(
        run_and_validate("logs --json map 2").iter().map(|chunk| chunk["text"].clone()).collect::<Vec<_>>(),
        ["out\n", "err\n"]
    );
    assert_eq!(run_and_validate("clean --json map")[0]["kept"][0]["reasons"], json!(["interrupted"]));
    let states: Vec<Value> = run_and_validate("export --json map").iter().map(|task| task["state"].clone()).collect();
    assert_eq!(states, ["COMPLETED", "FAILED", "CANCELLED"]);
    assert_eq!(run_and_validate("cancel --json map")[0]["state"], "CANCELLED");
    run_and_validate("status --json map");
    // Run a second batch on another host, so that `titan clean` has two batches and a cached agent to report.
    env.write("c.toml", "[[host]]\ncommand = [\"sh\"]\n[[host]]\nlocal = true\n");
    env.run_titan("run mandelbrot --size 8x8 --cluster c.toml --hosts sh").assert_exit_code(0);
    let clean_report = &run_and_validate("clean --dry-run --json --cluster c.toml")[0];
    assert_eq!(clean_report["batches"].as_array().unwrap().len(), 2, "{clean_report}");
    assert!(clean_report["hosts"][0]["caches"][0]["bytes"].as_u64() > Some(1 << 20), "{clean_report}");
    run_and_validate("clean --json --cluster c.toml");
    assert_eq!(run_and_validate("batches --json")[0]["batches"], json!([]));
}

#[test]
fn service_output_matches_schema() {
    let schema = JsonContract::load();
    let env = TestEnv::new();
    env.write("b.toml", "[[service]]\nname = \"db\"\nshell = \"echo up; exec sleep 1000\"\nports = [\"sql\"]\nready = { shell = \"true\" }\n");
    let mut process = TestProcess::spawn(&mut env.titan_command("batch b.toml --progress json"));
    process.wait_for_stderr("\"type\":\"service\"");
    let run_json = |args: &str| env.run_titan(args).assert_exit_code(0).json_lines()[0].clone();
    let is_ready = || run_json("status --json")["services"][0]["state"] == "ready";
    wait_until(WAIT_TIMEOUT, "the service is ready", is_ready);
    schema.assert_conforms(&run_json("status --json"));
    let log_chunk = run_json("logs --json b db");
    schema.assert_conforms(&log_chunk);
    assert_eq!((&log_chunk["stream"], &log_chunk["text"]), (&"log".into(), &"up\n".into()));
    process.send_signal(Signal::INT);
    let output = process.wait().assert_exit_code(130);
    let events = output.stderr.lines().filter(|line| line.starts_with('{'));
    for line in events {
        schema.assert_conforms(&serde_json::from_str(line).expect(line));
    }
}

#[test]
fn usage_error_prints_no_json() {
    let env = TestEnv::new();
    for args in ["run mandelbrot --json --size 0x0", "hosts --json --hosts a,a", "run mandelbrot --json -o -"] {
        assert_eq!(env.run_titan(args).assert_exit_code(2).stdout_text(), "", "{args}");
    }
}
