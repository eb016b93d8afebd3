//! Compares a pipeline and its rerun with Snakemake, and measures how the cost of a pipeline grows with its size.

use std::io;

use titan_prerequisites::require_programs;
use titan_tests::test_env::TestEnv;

use crate::script::Shell;
use crate::suite::{MEMORY, Suite, TIME};

/// Number of rows that Snakemake runs. It is small because Snakemake is slow to start jobs.
const RUN_ROW_COUNT: u32 = 200;
const RERUN_ROW_COUNT: u32 = 10_000;
const GROWTH_ROW_COUNT: u32 = 3_000;
const GROWTH_FACTOR: u32 = 10;
const ROWS_PER_SAMPLE: u32 = 10;
const GROUP_COUNT: u32 = 10;

const RUN_TITAN: &str = "titan batch -q batch.toml";
/// The greedy scheduler is faster than the default one.
const RUN_SNAKEMAKE: &str = "snakemake --cores all --scheduler greedy >snakemake.log 2>&1";

/// A name, and a function from the number of rows to the batch file.
type GrowthWorkload = (&'static str, fn(u32) -> String);

const GROWTH_WORKLOADS: [GrowthWorkload; 4] = [
    ("gather", |_| GATHER.to_owned()),
    ("many-to-many", |_| MANY_TO_MANY.to_owned()),
    ("fan-out", |_| FAN_OUT.to_owned()),
    ("separate-jobs", separate_jobs),
];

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

const COPY_BATCH_FILE: &str = r#"
[[job]]
name = "copy"
array = { row = { table = "rows.csv" } }
inputs = ["in/{id}"]
shell = "cp in/{id} out/{id}"
outputs = ["out/{id}"]
"#;

const COPY_SNAKEFILE: &str = r#"
import csv
rule all:
    input: ["out/" + row["id"] for row in csv.DictReader(open("rows.csv"))]
rule copy:
    input: "in/{id}"
    output: "out/{id}"
    shell: "cp {input} {output}"
"#;

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    if suite.selects("snakemake") && require_programs(&["snakemake"]) {
        compare_runs(suite)?;
        compare_reruns(suite)?;
    }
    let row_count = suite.scaled(GROWTH_ROW_COUNT);
    let baseline_row_count = row_count.div_ceil(GROWTH_FACTOR);
    for (name, batch_file) in GROWTH_WORKLOADS {
        if suite.selects(name) {
            let measure = |row_count| create_pipeline(&batch_file(row_count), row_count).measure("", RUN_TITAN);
            let runs = suite.repeat(|| Ok((measure(row_count)?, measure(baseline_row_count)?)))?;
            let baseline_name = format!("{baseline_row_count} rows");
            suite.add_costs(&format!("`{name}`, {row_count} rows"), &baseline_name, &[TIME, MEMORY], &runs);
        }
    }
    Ok(())
}

/// Returns a batch file with one job for each row, in chains of three.
fn separate_jobs(row_count: u32) -> String {
    let format_job = |index: u32| {
        let after = if index.is_multiple_of(3) { String::new() } else { format!("'step{}'", index - 1) };
        format!("[[job]]\nname = 'step{index}'\ncommand = ['true']\nafter = [{after}]\n")
    };
    (0..row_count).map(format_job).collect()
}

/// Writes a batch file and its table. The rows of a sample or a group are not adjacent.
fn create_pipeline(batch_file: &str, row_count: u32) -> TestEnv {
    let env = TestEnv::new();
    let sample_count = row_count.div_ceil(ROWS_PER_SAMPLE);
    let rows: String = (0..row_count).map(|id| format!("{id},{},{}\n", id % sample_count, id % GROUP_COUNT)).collect();
    env.write("rows.csv", format!("id,sample,group\n{rows}"));
    env.write("batch.toml", batch_file);
    env
}

/// Writes the same pipeline for both tools. It copies one small file for each row.
fn create_copy_pipeline(row_count: u32) -> TestEnv {
    let env = create_pipeline(COPY_BATCH_FILE, row_count);
    env.write("Snakefile", COPY_SNAKEFILE);
    for id in 0..row_count {
        env.write(&format!("in/{id}"), id.to_string());
    }
    env
}

fn compare_runs(suite: &mut Suite<'_>) -> io::Result<()> {
    let row_count = suite.scaled(RUN_ROW_COUNT);
    let measure = |script| create_copy_pipeline(row_count).measure("", script);
    let runs = suite.repeat(|| Ok((measure(RUN_TITAN)?, measure(RUN_SNAKEMAKE)?)))?;
    suite.add_costs(&format!("First run of {row_count} tasks"), "Snakemake", &[TIME], &runs);
    Ok(())
}

/// Titan creates the outputs for both tools, because Snakemake would take minutes. That favors Snakemake, which has no
/// records of an earlier run to check, and compares only modification times.
fn compare_reruns(suite: &mut Suite<'_>) -> io::Result<()> {
    let row_count = suite.scaled(RERUN_ROW_COUNT);
    let env = create_copy_pipeline(row_count);
    env.run_script(RUN_TITAN)?;
    let runs = suite.repeat(|| {
        let titan_cost = env.measure("", &format!("{RUN_TITAN} --reuse --json >summary.json"))?;
        let summary: serde_json::Value = serde_json::from_slice(&env.read("summary.json"))?;
        assert_eq!(summary["reused"], row_count, "Titan should reuse every task");
        let snakemake_cost = env.measure("", RUN_SNAKEMAKE)?;
        assert!(env.read_text("snakemake.log").contains("Nothing to be done"), "Snakemake should run no job");
        Ok((titan_cost, snakemake_cost))
    })?;
    suite.add_costs(&format!("Rerun of {row_count} unchanged tasks"), "Snakemake", &[TIME, MEMORY], &runs);
    Ok(())
}
