//! Compares `titan map --pipe` and `--pipepart` with GNU parallel on this machine, and with plain ssh to a host in a
//! network namespace. The ssh rows need root.
//!
//! `cargo bench --workspace --bench split [-- GIGABYTES…]` measures inputs of the given sizes, or of 1 and 10 GB by
//! default.
//!
//! The target speedups over the baseline are 1.5 for `--pipe`, 1 for `--pipepart` and 0.85 over ssh. Unlike the
//! baselines, Titan stores each result so that a batch can be resumed. Plain ssh does not write its input to the
//! host's disk, so it wins if the link is faster than the CPUs.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::Command;
use std::{env, iter};

use titan_tests::benchmark::{GNU_TIME, ScriptCost, run_timed};
use titan_tests::program::titan_path;
use titan_tests::testbed::{self, Testbed};

const COMMANDS: [&str; 2] = ["wc -l", "gzip -1"];

fn main() -> io::Result<()> {
    let sizes_gb: Vec<u64> = env::args().filter_map(|arg| arg.parse().ok()).collect();
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let input = directory.path().join("input");
    println!("| Input | Mode | Command | Titan | Baseline | Speed ratio | Titan's memory |");
    for &gigabytes in if sizes_gb.is_empty() { &[1, 10][..] } else { &sizes_gb } {
        create_input(&input, gigabytes * 1_000_000_000)?;
        let run_count = if gigabytes > 1 { 1 } else { 3 };
        // `MAP` is replaced with `titan map` or `parallel`. Titan is `$0`, and the input is `$1`.
        for (mode, template) in [("`--pipe`", "cat \"$1\" | MAP --pipe"), ("`--pipepart`", "MAP --pipepart -a \"$1\"")]
        {
            for command in COMMANDS {
                let time_map = |map_command: &str| {
                    let mut gnu_time = Command::new(GNU_TIME);
                    gnu_time.env("XDG_STATE_HOME", directory.path()).env("PARALLEL_HOME", directory.path());
                    run_timed(
                        gnu_time,
                        &format!("{} {command}", template.replace("MAP", map_command)),
                        &[titan_path(), &input],
                    )
                };
                let measure_pair = || Ok([time_map("\"$0\" map -q --local")?, time_map("parallel --will-cite")?]);
                print_row(
                    &format!("{gigabytes} GB | {mode} | `{command}`"),
                    iter::repeat_with(measure_pair).take(run_count),
                )?;
            }
        }
        if gigabytes == 1 && !testbed::should_skip() {
            bench_over_ssh(&input, run_count)?;
        }
    }
    Ok(())
}

fn bench_over_ssh(input: &Path, run_count: usize) -> io::Result<()> {
    let testbed = Testbed::new(1);
    let host = &testbed.hosts()[0];
    let input_copy = testbed.client().work_dir().join("input");
    fs::copy(input, &input_copy)?;
    let time_script = |script: String| run_timed(testbed.command(GNU_TIME), &script, &[titan_path(), &input_copy]);
    for command in COMMANDS {
        let measure_pair = || {
            // Clear the host's cache of uploaded chunks. Then run a trivial batch, so that the upload of the agent is
            // excluded from the measurement.
            host.exec_as_worker("rm -rf .cache; sync");
            time_script(format!("\"$0\" map -q -S {} true ::: 1", host.name()))?;
            let titan_cost = time_script(format!("\"$0\" map -q -S {} --pipepart -a \"$1\" {command}", host.name()))?;
            Ok([titan_cost, time_script(format!("ssh {} {command} < \"$1\"", host.name()))?])
        };
        print_row(
            &format!("1 GB | `--pipepart` over ssh | `{command}`"),
            iter::repeat_with(measure_pair).take(run_count),
        )?;
    }
    Ok(())
}

/// Writes CSV rows that compress to about half their size.
fn create_input(path: &Path, min_size_bytes: u64) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut rng = titan_random::SeededRng::new(1);
    let mut written_bytes = 0;
    while written_bytes < min_size_bytes {
        let random = rng.next_u64();
        let row = format!(
            "{written_bytes},customer {},2026-01-{:02},{}\n",
            random >> 44,
            (random >> 20) % 28 + 1,
            random >> 32
        );
        file.write_all(row.as_bytes())?;
        written_bytes += row.len() as u64;
    }
    file.into_inner()?.sync_all()
}

/// Prints a table row for the run with the median speed ratio. Each run holds the costs of Titan and of the baseline.
fn print_row(label: &str, runs: impl Iterator<Item = io::Result<[ScriptCost; 2]>>) -> io::Result<()> {
    let ratio = |[titan, baseline]: &[ScriptCost; 2]| baseline.seconds / titan.seconds;
    let mut runs = runs.collect::<io::Result<Vec<_>>>()?;
    runs.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
    let median @ [titan, baseline] = &runs[runs.len() / 2];
    let ratio = ratio(median);
    let peak_megabytes = titan.peak_megabytes;
    println!("| {label} | {:.2} s | {:.2} s | {ratio:.2} | {peak_megabytes:.0} MB |", titan.seconds, baseline.seconds);
    Ok(())
}
