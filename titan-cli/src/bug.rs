//! Notices bugs of titan. A panic of any thread ends titan with an exit code of its own; hosts are told, and the batch can be
//! resumed. Titan can't go on, since nobody does the work of that thread: others would wait for it for ever.

use std::panic;
use std::process;
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use crate::exit;

/// Longest time that titan may take to part from its hosts after a panic.
const LAST_SPAN: Duration = Duration::from_secs(10);

static NOTICED: LazyLock<watch::Sender<bool>> = LazyLock::new(|| watch::channel(false).0);

/// Makes sure that every panic from now on is noticed.
pub(crate) fn watch() {
    let tell = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        tell(panic);
        crate::tell::copy_message(&panic.to_string());
        if !NOTICED.send_replace(true) {
            end_soon();
        }
    }));
}

/// True if there was a panic.
pub(crate) fn is_noticed() -> bool {
    *NOTICED.borrow()
}

/// Waits for a panic.
pub(crate) async fn noticed() {
    let _ = NOTICED.subscribe().wait_for(|is_noticed| *is_noticed).await;
}

/// Ends titan when it hasn't ended by itself after [`LAST_SPAN`]: after a bug nobody knows which parts still work.
fn end_soon() {
    let end = || {
        thread::sleep(LAST_SPAN);
        process::exit(exit::BUG.into())
    };
    if thread::Builder::new().name("end".to_owned()).spawn(end).is_err() {
        process::exit(exit::BUG.into());
    }
}
