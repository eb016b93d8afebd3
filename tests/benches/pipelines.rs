//! Measures how the cost of a pipeline grows with its rows, and compares a no-op rerun with Snakemake's.
//!
//! `cargo bench --workspace --bench pipelines [-- [WORKLOAD…] [ROWS]]` measures the named workloads, or all of them:
//! the entries of [`GROWTH_WORKLOADS`] with `ROWS` and ten times as many rows, and `rerun` with `ROWS` tasks. It needs
//! GNU time, and `rerun` needs `snakemake` in `PATH`. `.ci/pipeline-tools` installs both.
//!
//! Targets: time and memory grow linearly, and the rerun is 10 times as fast as Snakemake's.

use std::{env, io};

use titan_prerequisites::{find_program, require};
use titan_tests::benchmark::{GNU_TIME, ScriptCost, median, run_timed};
use titan_tests::test_env::TestEnv;

const DEFAULT_ROW_COUNT: usize = 10_000;
const GROWTH_FACTOR: usize = 10;
const ROWS_PER_SAMPLE: usize = 10;
const GROUP_COUNT: usize = 10;
const RERUN_WORKLOAD: &str = "rerun";
const RERUN_COUNT: usize = 3;

/// The name and the batch file of each workload.
const GROWTH_WORKLOADS: [(&str, &str); 3] = [("gather", GATHER), ("many-to-many", MANY_TO_MANY), ("fan-out", FAN_OUT)];

/// Each row writes a file, and each sample gathers the files of its rows.
const GATHER: &str = r#"
[[job]]
name = "write"
array = { row = { table = "rows.csv" } }
shell = "echo {id} > rows/{id}"
outputs = ["rows/{id}"]
[[job]]
name = "gather"
array = { sample = { job = "write" } }
inputs = [{ job = "write", by = ["sample"] }]
shell = "cat rows/* > samples/{sample}"
outputs = ["samples/{sample}"]
"#;

/// The number of groups is fixed, so the number of dependent pairs of tasks grows quadratically.
const MANY_TO_MANY: &str = r#"
[[job]]
name = "first"
array = { row = { table = "rows.csv" } }
command = ["true", "{id}"]
[[job]]
name = "second"
array = { row = { table = "rows.csv" } }
after = [{ job = "first", by = ["group"] }]
command = ["true", "{id}"]
"#;

/// The rows are read at run time, from the output of a job.
const FAN_OUT: &str = r#"
[[job]]
name = "list"
inputs = ["rows.csv"]
command = ["cp", "rows.csv", "listed.csv"]
outputs = ["listed.csv"]
[[job]]
name = "process"
array = { row = { table = "listed.csv", from = "list" } }
command = ["true", "{id}"]
[[job]]
name = "finish"
after = ["process"]
command = ["true"]
"#;

const RERUN_BATCH_FILE: &str = r#"
[[job]]
name = "copy"
array = { row = { table = "rows.csv" } }
inputs = ["in/{id}"]
shell = "cp in/{id} out/{id}"
outputs = ["out/{id}"]
"#;

const RERUN_SNAKEFILE: &str = r#"
import csv
rule all:
    input: ["out/" + row["id"] for row in csv.DictReader(open("rows.csv"))]
rule copy:
    input: "in/{id}"
    output: "out/{id}"
    shell: "cp {input} {output}"
"#;

fn main() -> io::Result<()> {
    let mut row_count = DEFAULT_ROW_COUNT;
    let mut names = Vec::new();
    for arg in env::args().skip(1).filter(|arg| arg != "--bench") {
        if let Ok(count) = arg.parse() {
            row_count = count;
        } else if arg == RERUN_WORKLOAD || GROWTH_WORKLOADS.iter().any(|(name, _)| *name == arg) {
            names.push(arg);
        } else {
            return Err(io::Error::other(format!("unknown workload '{arg}'")));
        }
    }
    let is_selected = |workload: &str| names.is_empty() || names.iter().any(|name| name == workload);
    let growth_workloads: Vec<_> = GROWTH_WORKLOADS.into_iter().filter(|(name, _)| is_selected(name)).collect();
    if !growth_workloads.is_empty() {
        println!("| Workload | {row_count} rows | {} rows | Time ratio | Memory ratio |", row_count * GROWTH_FACTOR);
    }
    for (name, batch_file) in growth_workloads {
        let measure =
            |row_count| run_script(&create_pipeline(batch_file, row_count), r#""$titan" batch -q batch.toml"#);
        print_row(name, measure(row_count)?, measure(row_count * GROWTH_FACTOR)?);
    }
    if is_selected(RERUN_WORKLOAD) && require(find_program("snakemake").is_some(), "snakemake in PATH") {
        compare_reruns(row_count)?;
    }
    Ok(())
}

/// Writes a batch file and its table. The rows of a sample or a group are not adjacent.
fn create_pipeline(batch_file: &str, row_count: usize) -> TestEnv {
    let env = TestEnv::new();
    let sample_count = row_count.div_ceil(ROWS_PER_SAMPLE);
    let rows: String = (0..row_count).map(|id| format!("{id},{},{}\n", id % sample_count, id % GROUP_COUNT)).collect();
    env.write("rows.csv", format!("id,sample,group\n{rows}"));
    env.write("batch.toml", batch_file);
    env
}

/// Alternates between the no-op reruns of Titan and Snakemake, and prints their median costs.
///
/// Titan creates the outputs for both, because Snakemake would take minutes. That favors Snakemake, which has no records
/// of an earlier run to check, and compares only modification times.
fn compare_reruns(task_count: usize) -> io::Result<()> {
    let env = create_pipeline(RERUN_BATCH_FILE, task_count);
    env.write("Snakefile", RERUN_SNAKEFILE);
    for id in 0..task_count {
        env.write(&format!("in/{id}"), id.to_string());
    }
    run_script(&env, r#""$titan" batch -q batch.toml"#)?;
    let (mut titan_costs, mut snakemake_costs) = (Vec::new(), Vec::new());
    for _ in 0..RERUN_COUNT {
        titan_costs.push(run_script(&env, r#""$titan" batch -q --reuse --json batch.toml >summary.json"#)?);
        let summary: serde_json::Value = serde_json::from_slice(&env.read("summary.json"))?;
        assert_eq!(summary["reused"], task_count, "Titan should reuse every task");
        snakemake_costs.push(run_script(&env, "snakemake --cores all >snakemake.log 2>&1")?);
        assert!(env.read_text("snakemake.log").contains("Nothing to be done"), "Snakemake should run no job");
    }
    println!("| No-op rerun | Titan | Snakemake | Time ratio | Memory ratio |");
    print_row(&format!("{task_count} tasks"), median_cost(&titan_costs), median_cost(&snakemake_costs));
    Ok(())
}

/// Measures a script after flushing the disk, so that earlier writes do not slow it.
fn run_script(env: &TestEnv, script: &str) -> io::Result<ScriptCost> {
    rustix::fs::sync();
    run_timed(env.command(GNU_TIME), script, &[])
}

fn median_cost(costs: &[ScriptCost]) -> ScriptCost {
    ScriptCost {
        seconds: median(costs.iter().map(|cost| cost.seconds).collect()),
        peak_megabytes: median(costs.iter().map(|cost| cost.peak_megabytes).collect()),
    }
}

/// Prints two costs, and the ratios of the second to the first.
fn print_row(name: &str, first: ScriptCost, second: ScriptCost) {
    let cells = [first, second].map(|cost| format!("{:.2} s, {:.0} MB", cost.seconds, cost.peak_megabytes));
    let (time_ratio, memory_ratio) = (second.seconds / first.seconds, second.peak_megabytes / first.peak_megabytes);
    println!("| {name} | {} | {time_ratio:.1} | {memory_ratio:.1} |", cells.join(" | "));
}
