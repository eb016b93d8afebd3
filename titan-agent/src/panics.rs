//! Handles panics of the agent's threads. A panic that is caught is the failure of the thread's current work. After any other panic
//! somebody would wait for that thread for ever, so the whole agent ends: its watcher ends what it ran, and titan starts it afresh.

use std::any::Any;
use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::process;

/// Exit code that stands for a bug.
const BUG: i32 = 70;

thread_local! {
    /// True while this thread's panics are caught.
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// The payload of a caught panic.
#[derive(Debug, thiserror::Error)]
#[error("{}", text(self.0.as_ref()))]
pub(crate) struct Panic(Box<dyn Any + Send>);

/// Runs `work`, and catches its panic.
pub(crate) fn caught<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    let before = IS_CAUGHT.replace(true);
    let done = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CAUGHT.set(before);
    done.map_err(Panic)
}

/// Makes each panic that isn't caught end this process. A caught one prints nothing, since on stderr it would look
/// like the agent's last words.
pub(crate) fn end_process() {
    let others = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !IS_CAUGHT.get() {
            others(panic);
            // Titan reports the last words of an agent.
            let place = panic.location().map(|place| format!(" at {place}")).unwrap_or_default();
            eprintln!("titan-agent: internal error (a bug in Titan): {}{place}", text(panic.payload()));
            process::exit(BUG);
        }
    }));
}

fn text(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_comes_to_what_it_said() {
        assert_eq!(caught(|| 7).unwrap(), 7);
        assert_eq!(caught::<()>(|| panic!("no {}", "way")).unwrap_err().to_string(), "no way");
        assert!(caught(|| caught(|| panic!("inside")).is_err() && IS_CAUGHT.get()).unwrap());
        assert!(!IS_CAUGHT.get());
    }
}
