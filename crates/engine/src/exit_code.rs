//! The exit codes of Titan's commands, which are also stored with a finished batch.

use titan_config::ErrorKind;
use titan_store::ending::Ending;

/// All tasks completed, or there was nothing to do.
pub const SUCCESS: u8 = 0;
/// Some tasks failed or were cancelled. For `titan hosts`: only some hosts are usable.
pub const TASKS_FAILED: u8 = 1;
/// Invalid arguments, configuration or input.
pub const USAGE: u8 = 2;
/// No usable worker, or fewer than `min_workers`.
pub const NO_WORKERS: u8 = 3;
/// A local write failed.
pub const CANNOT_WRITE: u8 = 4;
/// A bug in Titan.
pub const BUG: u8 = 70;
/// Added to the number of the signal that stopped a command.
pub const SIGNAL: u8 = 128;
/// The reader of stdout has exited.
pub const BROKEN_PIPE: u8 = 141;

pub fn of_error(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::Usage => USAGE,
        ErrorKind::Local => CANNOT_WRITE,
        ErrorKind::Hosts => NO_WORKERS,
    }
}

pub fn of_ending(ending: Ending) -> u8 {
    match ending.signal() {
        Some(signal) => SIGNAL + signal.as_raw() as u8,
        None if ending == Ending::Bug => BUG,
        None => TASKS_FAILED,
    }
}
