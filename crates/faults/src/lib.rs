//! Fault injection for tests.
//!
//! Debug builds read a comma-separated list of faults from [`VARIABLE`]; release builds ignore it. See CONTRIBUTING.md
//! for the syntax.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The environment variable that lists the faults.
pub const VARIABLE: &str = "TITAN_TEST_FAULTS";
/// Interval at which a blocked task or thread checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static FAULTS: LazyLock<Vec<FaultSpec>> = LazyLock::new(|| {
    let text = std::env::var(VARIABLE).unwrap_or_default();
    let faults = text.split(',').filter(|fault| !fault.is_empty());
    faults.map(|fault| parse_fault(fault).unwrap_or_else(|| panic!("{VARIABLE}: invalid fault '{fault}'"))).collect()
});

/// The task was cancelled while a fault blocked it.
#[derive(Debug)]
pub struct Cancelled;

/// A fault to inject. The blocking variants wait until `release_file` exists.
enum FaultSpec {
    /// Blocks the tasks in a range.
    Block {
        task_indexes: RangeInclusive<u32>,
        release_file: PathBuf,
    },
    /// Lets the first `unblocked_count` tasks run, and blocks all later ones.
    BlockAfter {
        unblocked_count: u32,
        started_count: AtomicU32,
        release_file: PathBuf,
    },
    /// Delays every task.
    Slow {
        delay: Duration,
    },
    Panic {
        task_index: u32,
    },
    /// Makes a separate thread panic while the task runs.
    PanicInOtherThread {
        task_index: u32,
    },
    /// Aborts the agent's process when the task starts.
    Abort {
        task_index: u32,
    },
    BlockThread {
        thread_name: String,
        release_file: PathBuf,
    },
    /// Makes the named thread panic once `trigger_file` exists.
    PanicThread {
        thread_name: String,
        trigger_file: PathBuf,
    },
}

fn active_faults() -> &'static [FaultSpec] {
    if cfg!(debug_assertions) { &FAULTS } else { &[] }
}

/// Injects the faults that apply to a kernel task, just before it runs. Returns an error if the task is cancelled while
/// blocked.
pub fn inject_before_task(current_index: u32, is_cancelled: &dyn Fn() -> bool) -> Result<(), Cancelled> {
    for fault in active_faults() {
        match fault {
            FaultSpec::Block { task_indexes, release_file } if task_indexes.contains(&current_index) => {
                wait_until(is_cancelled, || release_file.exists())?;
            }
            FaultSpec::BlockAfter { unblocked_count, started_count, release_file } => {
                let earlier_count = started_count.fetch_add(1, Ordering::Relaxed);
                if earlier_count >= *unblocked_count {
                    wait_until(is_cancelled, || release_file.exists())?;
                }
            }
            FaultSpec::Slow { delay } => sleep(is_cancelled, *delay)?,
            FaultSpec::Panic { task_index } if *task_index == current_index => {
                panic!("told to panic at task {current_index}")
            }
            FaultSpec::PanicInOtherThread { task_index } if *task_index == current_index => {
                let builder = thread::Builder::new().name("beside".to_owned());
                let handle = builder.spawn(move || panic!("told to panic beside task {current_index}"));
                let _ = handle.map(thread::JoinHandle::join);
            }
            FaultSpec::Abort { task_index } if *task_index == current_index => process::abort(),
            _ => {}
        }
    }
    Ok(())
}

/// Injects the faults that apply to the current thread. Long-lived threads call this on each iteration of their loop.
pub fn inject_in_thread() {
    let is_current = |name: &str| thread::current().name() == Some(name);
    for fault in active_faults() {
        match fault {
            FaultSpec::BlockThread { thread_name, release_file } if is_current(thread_name) => {
                while !release_file.exists() {
                    thread::sleep(POLL_INTERVAL);
                }
            }
            FaultSpec::PanicThread { thread_name, trigger_file }
                if is_current(thread_name) && trigger_file.exists() =>
            {
                panic!("told to panic in thread {thread_name}")
            }
            _ => {}
        }
    }
}

/// Parses a fault of the form `KIND:ARGUMENT[:FILE]`.
fn parse_fault(text: &str) -> Option<FaultSpec> {
    let mut fields = text.splitn(3, ':');
    let kind = fields.next()?;
    let argument = fields.next()?;
    // Without a file name, the path is empty and never exists, so a blocked task waits until it is cancelled.
    let file_path = PathBuf::from(fields.next().unwrap_or_default());
    Some(match kind {
        "block" => FaultSpec::Block { task_indexes: parse_tasks(argument)?, release_file: file_path },
        "block-after" => FaultSpec::BlockAfter {
            unblocked_count: argument.parse().ok()?,
            started_count: AtomicU32::new(0),
            release_file: file_path,
        },
        "slow" => FaultSpec::Slow { delay: Duration::from_millis(argument.parse().ok()?) },
        "panic" => FaultSpec::Panic { task_index: argument.parse().ok()? },
        "beside" => FaultSpec::PanicInOtherThread { task_index: argument.parse().ok()? },
        "abort" => FaultSpec::Abort { task_index: argument.parse().ok()? },
        "block-thread" => FaultSpec::BlockThread { thread_name: argument.to_owned(), release_file: file_path },
        "panic-thread" => FaultSpec::PanicThread { thread_name: argument.to_owned(), trigger_file: file_path },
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

fn sleep(is_cancelled: &dyn Fn() -> bool, delay: Duration) -> Result<(), Cancelled> {
    let start = Instant::now();
    wait_until(is_cancelled, || start.elapsed() >= delay)
}

fn wait_until(is_cancelled: &dyn Fn() -> bool, condition: impl Fn() -> bool) -> Result<(), Cancelled> {
    while !condition() {
        if is_cancelled() {
            return Err(Cancelled);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
