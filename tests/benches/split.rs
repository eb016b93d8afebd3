//! Compares `titan map --pipe` and `--pipepart` with GNU parallel on this machine, and with plain ssh to a host in a network
//! namespace. The ssh rows need root.
//!
//! `cargo bench --workspace --bench split [-- GIGABYTES…]` measures inputs of the given sizes, or of 1 and 10 GB.
//!
//! Targets, as the baseline's time over Titan's: 1.5 for `--pipe`, 1 for `--pipepart`, 0.85 over ssh. Titan stores each result so that a
//! batch can resume. Plain ssh neither hashes nor caches, so it wins if the link is faster than the CPUs.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, iter};

use titan_tests::program::titan;
use titan_tests::testbed::{self, Rig};

const COMMANDS: [&str; 2] = ["wc -l", "gzip -1"];

/// The duration of a shell command, and the peak memory of its largest process.
#[derive(Clone, Copy)]
struct Cost {
    seconds: f64,
    megabytes: f64,
}

fn main() -> io::Result<()> {
    let chosen: Vec<u64> = env::args().filter_map(|word| word.parse().ok()).collect();
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let input = directory.path().join("input");
    println!("| Input | Mode | Command | Titan | Baseline | Speed ratio | Titan's memory |");
    for &gigabytes in if chosen.is_empty() { &[1, 10][..] } else { &chosen } {
        create(&input, gigabytes * 1_000_000_000)?;
        let runs = if gigabytes > 1 { 1 } else { 3 };
        for (mode, template) in [("`--pipe`", "cat \"$1\" | MAP --pipe"), ("`--pipepart`", "MAP --pipepart -a \"$1\"")]
        {
            for command in COMMANDS {
                let time = |map: &str| {
                    let mut shell = Command::new("/usr/bin/time");
                    shell.env("XDG_STATE_HOME", directory.path()).env("PARALLEL_HOME", directory.path());
                    run(shell, &format!("{} {command}", template.replace("MAP", map)), &input)
                };
                let pair = || Ok([time("\"$0\" map -q --local")?, time("parallel --will-cite")?]);
                print_row(&format!("{gigabytes} GB | {mode} | `{command}`"), iter::repeat_with(pair).take(runs))?;
            }
        }
        if gigabytes == 1 && !testbed::skipped() {
            over_ssh(&input, runs)?;
        }
    }
    Ok(())
}

fn over_ssh(input: &Path, runs: usize) -> io::Result<()> {
    let rig = Rig::new(1);
    let host = &rig.hosts()[0];
    let copy = rig.laptop().work_dir().join("input");
    fs::copy(input, &copy)?;
    let time = |script: String| run(rig.command("/usr/bin/time"), &script, &copy);
    for command in COMMANDS {
        let pair = || {
            // No chunk may be cached, and the upload of the agent is not measured.
            host.exec_as_worker("rm -rf .cache; sync");
            time(format!("\"$0\" map -q -S {} true ::: 1", host.name()))?;
            let map = time(format!("\"$0\" map -q -S {} --pipepart -a \"$1\" {command}", host.name()))?;
            Ok([map, time(format!("ssh {} {command} < \"$1\"", host.name()))?])
        };
        print_row(&format!("1 GB | `--pipepart` over ssh | `{command}`"), iter::repeat_with(pair).take(runs))?;
    }
    Ok(())
}

/// Writes CSV rows that compress to about half their size.
fn create(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut generator = titan_random::Random::new(1);
    let mut written = 0;
    while written < bytes {
        let random = generator.draw();
        let row =
            format!("{written},customer {},2026-01-{:02},{}\n", random >> 44, (random >> 20) % 28 + 1, random >> 32);
        file.write_all(row.as_bytes())?;
        written += row.len() as u64;
    }
    file.into_inner()?.sync_all()
}

/// Runs a script under GNU time. Its `$0` is Titan, and `$1` the input.
fn run(mut time: Command, script: &str, input: &Path) -> io::Result<Cost> {
    time.args(["-f", "%M", "sh", "-c", script]).arg(titan()).arg(input).stdin(Stdio::null()).stdout(Stdio::null());
    let started = Instant::now();
    let output = time.output()?;
    let seconds = started.elapsed().as_secs_f64();
    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.lines().last().and_then(|line| line.parse::<f64>().ok()).filter(|_| output.status.success()) {
        Some(kibibytes) => Ok(Cost { seconds, megabytes: kibibytes * 1024.0 / 1e6 }),
        None => Err(io::Error::other(format!("{script}: {stderr}"))),
    }
}

/// Prints the run with the median ratio.
fn print_row(label: &str, runs: impl Iterator<Item = io::Result<[Cost; 2]>>) -> io::Result<()> {
    let ratio = |[titan, baseline]: &[Cost; 2]| baseline.seconds / titan.seconds;
    let mut runs = runs.collect::<io::Result<Vec<_>>>()?;
    runs.sort_by(|one, other| ratio(one).total_cmp(&ratio(other)));
    let median @ [titan, baseline] = &runs[runs.len() / 2];
    let ratio = ratio(median);
    let megabytes = titan.megabytes;
    println!("| {label} | {:.2} s | {:.2} s | {ratio:.2} | {megabytes:.0} MB |", titan.seconds, baseline.seconds);
    Ok(())
}
