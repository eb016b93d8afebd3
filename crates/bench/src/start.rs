//! Measures how long it takes until something runs, and until a batch of one task is over. The bound is what the system takes for the steps
//! that can't be left out.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use titan_launch::child::is_program;

use crate::Bench;
use crate::figure::{Subject, Target};
use crate::hyperqueue::{self, HyperQueue};
use crate::runner::Runner;

/// Number of syncs and spawns that are measured for one sample. Their mean counts.
const PARTS: u32 = 20;

/// Syncs of a small file, and processes, that a batch of one task may take.
const SYNCS: f64 = 6.0;
const SPAWNS: f64 = 10.0;

pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let first = Subject::new("time to first task, local", "ms", "titan --version", Target::AtMost(5.0, 3.0));
    bench.add(first, |runner| {
        let version = runner.titan(&["--version"], "")?.seconds;
        let begun = wall_clock();
        let ran = runner.map(&["date", ":::", "+%s.%N"], "")?;
        let said: f64 = String::from_utf8_lossy(&ran.stdout).trim().parse().map_err(io::Error::other)?;
        Ok(((said - begun) * 1e3, version * 1e3))
    })?;
    let whole = Subject::new(ONE, "ms", "titan --version + 6 fsyncs + 10 spawns", Target::AtMost(1.0, 0.8));
    bench.add(whole, |runner| {
        let version = runner.titan(&["--version"], "")?.seconds;
        let bound = version + SYNCS * sync_seconds(runner.folder())? + SPAWNS * spawn_seconds(runner)?;
        Ok((runner.map(&["true", ":::", "1"], "")?.seconds * 1e3, bound * 1e3))
    })?;
    if bench.options.peers && is_program("parallel") {
        bench.add(Subject::new(ONE, "ms", "parallel true ::: 1", Target::AtMost(1.0, 0.5)), |runner| {
            let theirs = runner.program(&["parallel", "true", ":::", "1"], "")?.seconds;
            Ok((runner.map(&["true", ":::", "1"], "")?.seconds * 1e3, theirs * 1e3))
        })?;
    }
    if bench.options.peers && hyperqueue::is_installed() {
        bench.add(
            Subject::new(ONE, "ms", "hq submit --wait true (server running)", Target::AtMost(1.0, 0.5)),
            |runner| {
                let hyperqueue = HyperQueue::start(runner)?;
                // The worker's first task may take longer, so it isn't measured.
                hyperqueue.submit_one(&["true"])?;
                let theirs = hyperqueue.submit_one(&["true"])?.seconds;
                // HyperQueue ends here, so that titan has the machine to itself.
                drop(hyperqueue);
                Ok((runner.map(&["true", ":::", "1"], "")?.seconds * 1e3, theirs * 1e3))
            },
        )?;
    }
    Ok(())
}

const ONE: &str = "titan map -- true ::: 1";

/// Returns the seconds since 1970, as `date` prints them.
#[expect(clippy::disallowed_methods, reason = "compared with what another process says; nothing is decided by it")]
fn wall_clock() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Measures the time to write a little and sync it.
fn sync_seconds(folder: &Path) -> io::Result<f64> {
    let path = folder.join("synced");
    let mut file = File::create(&path)?;
    let start = Instant::now();
    for _ in 0..PARTS {
        file.write_all(&[0; 100])?;
        titan_platform::fs::sync_data(&file)?;
    }
    let seconds = start.elapsed().as_secs_f64() / f64::from(PARTS);
    std::fs::remove_file(&path).map(|()| seconds)
}

/// Measures the time that a process with two captured pipes takes.
fn spawn_seconds(runner: &Runner) -> io::Result<f64> {
    let start = Instant::now();
    for _ in 0..PARTS {
        runner.program(&["true"], "")?;
    }
    Ok(start.elapsed().as_secs_f64() / f64::from(PARTS))
}
