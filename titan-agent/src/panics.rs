//! Panic handling for the agent's threads.
//!
//! A panic inside [`catch`] only fails the thread's current work. Any other panic exits the process, because other
//! threads could wait forever for the one that died. The agent's parent process then kills the remaining tasks, and
//! Titan starts a new agent.

use std::any::Any;
use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::process;

/// Exit code for an internal error (`EX_SOFTWARE`).
const BUG_EXIT_CODE: i32 = 70;

thread_local! {
    /// Whether the current thread is inside [`catch`].
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// The payload of a caught panic.
#[derive(Debug, thiserror::Error)]
#[error("{}", panic_message(self.0.as_ref()))]
pub(crate) struct CaughtPanic(Box<dyn Any + Send>);

/// Runs `work`, and converts a panic into an error.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, CaughtPanic> {
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    result.map_err(CaughtPanic)
}

/// Installs a panic hook that exits the process on any panic outside [`catch`].
///
/// Caught panics print nothing, because a message on stderr could be mistaken for the reason why the agent exited.
pub(crate) fn install_exit_hook() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if !IS_CATCHING.get() {
            previous_hook(info);
            // Titan shows the end of an agent's stderr to the user, so finish with a one-line summary.
            let location = info.location().map(|location| format!(" at {location}")).unwrap_or_default();
            eprintln!("titan-agent: internal error (a bug in Titan): {}{location}", panic_message(info.payload()));
            process::exit(BUG_EXIT_CODE);
        }
    }));
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let message = payload.downcast_ref::<String>().map(String::as_str);
    message.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_returns_panic_message_and_supports_nesting() {
        assert_eq!(catch(|| 7).unwrap(), 7);
        assert_eq!(catch::<()>(|| panic!("no {}", "way")).unwrap_err().to_string(), "no way");
        assert!(catch(|| catch(|| panic!("inside")).is_err() && IS_CATCHING.get()).unwrap());
        assert!(!IS_CATCHING.get());
    }
}
