//! Measures an array of a million tasks: how soon it begins, how much memory and journal each task takes, and how soon a half-done array
//! resumes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::Bench;
use crate::figure::{Subject, Target};
use crate::hyperqueue::{self, HyperQueue};
use crate::runner::{Runner, Stopped};

const MANY: u32 = 1_000_000;
/// An array of that many tasks.
const ARRAY: &[&str] = &["run", "noop", "--local", "--tasks", "1000000"];
/// A batch that shows how much memory titan itself takes.
const ONE: &[&str] = &["run", "noop", "--local", "--tasks", "1"];
/// Length of the journal at which about half of the tasks are done, in bytes.
const HALF_JOURNAL_BYTES: u64 = 22_500_000;
/// Budget for memory per task, in bytes.
const MEMORY_BYTES: f64 = 300.0;
/// Promised length of the journal per task, in bytes.
const JOURNAL_BYTES: f64 = 100.0;
/// Part of the `--progress json` event for a task that starts.
const STARTS: &str = r#""state":"RUNNING""#;

pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let first = "time to first task of a million";
    bench.add(Subject::new(first, "s", "a batch of one task", Target::AtMost(3.0, 1.5)), |runner| {
        Ok((time_to_first_task(runner, ARRAY)?, time_to_first_task(runner, ONE)?))
    })?;
    let memory = "memory per task";
    bench.add(Subject::new(memory, "bytes", "budget", Target::AtMost(1.0, 0.5)), |runner| {
        Ok((bytes_each(runner)?, MEMORY_BYTES))
    })?;
    if bench.options.peers && hyperqueue::is_installed() {
        bench.add(Subject::new(first, "s", "hq submit", Target::AtMost(1.0, 0.3)), |runner| {
            let theirs = HyperQueue::start(runner)?.submit(&[], MANY, &["true"])?.seconds;
            Ok((time_to_first_task(runner, ARRAY)?, theirs))
        })?;
        let bound = "HyperQueue server after submission";
        bench.add(Subject::new(memory, "bytes", bound, Target::AtMost(0.875, 0.44)), |runner| {
            let hyperqueue = HyperQueue::start(runner)?;
            let base = hyperqueue.server_bytes()?;
            hyperqueue.submit(&[], MANY, &["true"])?;
            let theirs = hyperqueue.server_bytes()?.saturating_sub(base);
            drop(hyperqueue);
            Ok((bytes_each(runner)?, theirs as f64 / f64::from(MANY)))
        })?;
    }
    bench.add(Subject::new("journal size per task", "bytes", "budget", Target::AtMost(1.0, 0.8)), |runner| {
        let (many, journal) = half(runner)?;
        Ok((fs::metadata(journal)?.len() as f64 / many.completed.max(1) as f64, JOURNAL_BYTES))
    })?;
    let bound = "1 s + 3 reads of the journal";
    bench.add(Subject::new("time to resume at 50% complete", "s", bound, Target::AtMost(1.0, 0.5)), |runner| {
        let (_, journal) = half(runner)?;
        let batch = journal.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
        let begun = Instant::now();
        fs::read(&journal)?;
        let bound = 1.0 + 3.0 * begun.elapsed().as_secs_f64();
        Ok((time_to_first_task(runner, &["resume", &batch])?, bound))
    })
}

/// Measures titan's memory per task when half of the array is done, in bytes.
fn bytes_each(runner: &Runner) -> io::Result<f64> {
    let (many, _) = half(runner)?;
    let base = runner.until(ONE, || false)?;
    Ok(many.peak_bytes.saturating_sub(base.peak_bytes) as f64 / f64::from(MANY))
}

/// Measures the time until the first task of a titan command starts, in seconds.
fn time_to_first_task(runner: &Runner, args: &[&str]) -> io::Result<f64> {
    runner.until_said(&[args, &["--progress", "json"]].concat(), STARTS)
}

/// Runs the array, and stops it when half of it is done. Returns what it has come to, and its journal.
fn half(runner: &Runner) -> io::Result<(Stopped, PathBuf)> {
    runner.forget_batches()?;
    let stopped = runner.until(ARRAY, || {
        let journal = runner.journal();
        journal.and_then(|journal| fs::metadata(journal).ok()).is_some_and(|about| about.len() >= HALF_JOURNAL_BYTES)
    })?;
    let journal = runner.journal().ok_or_else(|| io::Error::other("the interrupted batch has no journal"))?;
    Ok((stopped, journal))
}
