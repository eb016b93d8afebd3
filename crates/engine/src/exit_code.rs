//! Exit codes of Titan's commands. A finished batch also stores its exit code.

use titan_config::ErrorKind;
use titan_store::shutdown::ShutdownReason;

/// All tasks completed, or there was nothing to do.
pub const SUCCESS: u8 = 0;
/// Some tasks failed or were cancelled. For `titan hosts`, some hosts are unusable.
pub const TASKS_FAILED: u8 = 1;
/// Invalid arguments, configuration or input.
pub const USAGE: u8 = 2;
/// No worker is usable, or there are fewer than `min_workers`.
pub const NO_WORKERS: u8 = 3;
/// A local write failed.
pub const CANNOT_WRITE: u8 = 4;
/// A bug in Titan.
pub const BUG: u8 = 70;
/// Base of the exit code after a signal. The signal number is added to it.
pub const SIGNAL_BASE: u8 = 128;
/// The process that read stdout has closed the pipe. Shells report the same code for death by SIGPIPE.
pub const BROKEN_PIPE: u8 = 141;

pub fn for_error(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Local => CANNOT_WRITE,
        ErrorKind::Hosts => NO_WORKERS,
        _ => USAGE,
    }
}

pub fn for_shutdown(reason: ShutdownReason) -> u8 {
    match reason.signal() {
        Some(signal) => SIGNAL_BASE + signal.as_raw() as u8,
        None if reason == ShutdownReason::Bug => BUG,
        None => TASKS_FAILED,
    }
}
