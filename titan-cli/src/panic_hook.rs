//! Turns a panic on any thread into an orderly shutdown.
//!
//! Titan cannot continue after a panic, because other threads could wait forever for the one that died. Instead, it
//! notifies the hosts and exits with [`exit::BUG`]. The batch can then be resumed.

use std::panic;
use std::process;
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use crate::exit;

/// Maximum time to disconnect from the hosts after a panic.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

static HAS_PANICKED: LazyLock<watch::Sender<bool>> = LazyLock::new(|| watch::channel(false).0);

/// Installs a hook that records every panic, after running the previous hook.
pub(crate) fn install() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        previous_hook(info);
        crate::stdio::copy_to_message_pipe(&info.to_string());
        if !HAS_PANICKED.send_replace(true) {
            spawn_exit_watchdog();
        }
    }));
}

/// Returns `true` if any thread has panicked.
pub(crate) fn has_panicked() -> bool {
    *HAS_PANICKED.borrow()
}

/// Waits until any thread panics.
pub(crate) async fn wait_for_panic() {
    let _ = HAS_PANICKED.subscribe().wait_for(|has_panicked| *has_panicked).await;
}

/// Forces the process to exit after [`SHUTDOWN_TIMEOUT`], because the panic may have broken the normal shutdown.
fn spawn_exit_watchdog() {
    let watchdog = || {
        thread::sleep(SHUTDOWN_TIMEOUT);
        process::exit(exit::BUG.into())
    };
    if thread::Builder::new().name("end".to_owned()).spawn(watchdog).is_err() {
        process::exit(exit::BUG.into());
    }
}
