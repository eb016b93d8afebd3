//! Fault injection for tests. Debug builds read a comma-separated list of faults from [`VARIABLE`]; release builds ignore it.
//! CONTRIBUTING.md has the syntax.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kernels::{Cancel, ComputeError};

/// The environment variable that lists the faults.
pub const VARIABLE: &str = "TITAN_TEST_FAULTS";
/// Interval at which a blocked task or thread checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static FAULTS: LazyLock<Vec<Fault>> = LazyLock::new(|| {
    let text = std::env::var(VARIABLE).unwrap_or_default();
    let faults = text.split(',').filter(|fault| !fault.is_empty());
    faults.map(|fault| parse(fault).unwrap_or_else(|| panic!("{VARIABLE}: invalid fault '{fault}'"))).collect()
});

/// A fault that blocks does so until the file `until` exists.
enum Fault {
    Block { tasks: RangeInclusive<u32>, until: PathBuf },
    BlockAfter { count: u32, started: AtomicU32, until: PathBuf },
    Slow { delay: Duration },
    Panic { task: u32 },
    PanicBeside { task: u32 },
    Abort { task: u32 },
    BlockThread { name: String, until: PathBuf },
    PanicThread { name: String, trigger: PathBuf },
}

fn active() -> &'static [Fault] {
    if cfg!(debug_assertions) { &FAULTS } else { &[] }
}

/// Injects the faults of a kernel task that is about to be computed. Fails if the task is cancelled meanwhile.
pub(crate) fn before_task(index: u32, cancel: &Cancel) -> Result<(), ComputeError> {
    for fault in active() {
        match fault {
            Fault::Block { tasks, until } if tasks.contains(&index) => wait(cancel, || until.exists())?,
            Fault::BlockAfter { count, started, until } if started.fetch_add(1, Ordering::Relaxed) >= *count => {
                wait(cancel, || until.exists())?;
            }
            Fault::Slow { delay } => sleep(cancel, *delay)?,
            Fault::Panic { task } if *task == index => panic!("told to panic at task {index}"),
            Fault::PanicBeside { task } if *task == index => {
                let other = thread::Builder::new().name("beside".to_owned());
                let panicked = other.spawn(move || panic!("told to panic beside task {index}"));
                let _ = panicked.map(thread::JoinHandle::join);
            }
            Fault::Abort { task } if *task == index => process::abort(),
            _ => {}
        }
    }
    Ok(())
}

/// Injects the faults of the calling thread. Long-lived threads call this in their loops.
pub fn checkpoint() {
    let is_current = |name: &str| thread::current().name() == Some(name);
    for fault in active() {
        match fault {
            Fault::BlockThread { name, until } if is_current(name) => drop(wait(&Cancel::default(), || until.exists())),
            Fault::PanicThread { name, trigger } if is_current(name) && trigger.exists() => {
                panic!("told to panic in thread {name}")
            }
            _ => {}
        }
    }
}

fn parse(text: &str) -> Option<Fault> {
    let mut fields = text.splitn(3, ':');
    let kind = fields.next()?;
    let subject = fields.next()?;
    // The empty path never exists.
    let file = PathBuf::from(fields.next().unwrap_or_default());
    Some(match kind {
        "block" => Fault::Block { tasks: parse_tasks(subject)?, until: file },
        "block-after" => Fault::BlockAfter { count: subject.parse().ok()?, started: AtomicU32::new(0), until: file },
        "slow" => Fault::Slow { delay: Duration::from_millis(subject.parse().ok()?) },
        "panic" => Fault::Panic { task: subject.parse().ok()? },
        "beside" => Fault::PanicBeside { task: subject.parse().ok()? },
        "abort" => Fault::Abort { task: subject.parse().ok()? },
        "block-thread" => Fault::BlockThread { name: subject.to_owned(), until: file },
        "panic-thread" => Fault::PanicThread { name: subject.to_owned(), trigger: file },
        _ => return None,
    })
}

/// Parses `N` (one task) or `N..` (that task and all later ones).
fn parse_tasks(text: &str) -> Option<RangeInclusive<u32>> {
    match text.strip_suffix("..") {
        Some(first) => Some(first.parse().ok()?..=u32::MAX),
        None => text.parse().ok().map(|task| task..=task),
    }
}

fn sleep(cancel: &Cancel, delay: Duration) -> Result<(), ComputeError> {
    let start = Instant::now();
    wait(cancel, || start.elapsed() >= delay)
}

fn wait(cancel: &Cancel, is_over: impl Fn() -> bool) -> Result<(), ComputeError> {
    while !is_over() {
        if cancel.is_set() {
            return Err(ComputeError::Cancelled);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
