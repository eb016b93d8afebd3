//! Shows what a host has printed during a login that does not complete.
//!
//! A host may hold the login until the user follows an instruction in its *banner*, such as Tailscale's approval link.
//! The banners of all other logins are only noise, so they stay hidden.

use std::collections::BTreeSet;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use titan_config::text::{printable, truncate_chars};
use titan_platform::sync::lock;
use titan_system::boxed;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// A banner is shown if it has not changed for this long, and the login is still in progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of lines to show. The last ones are kept, because the instruction follows any legal notice.
const MAX_LINES: usize = 10;
const MAX_LINE_CHARS: usize = 1_000;
/// Maximum number of distinct banners that a process shows.
const MAX_BANNERS: usize = 1_000;

/// A callback that receives a message for the user. It must not block.
pub type BannerListener = fn(String);

static LISTENER: OnceLock<BannerListener> = OnceLock::new();
/// Many hosts may have the same banner, and a login may be retried, so each text is shown only once.
static SHOWN_BANNERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Passes banners to `listener` instead of logging them. Only the first call has an effect.
pub fn set_listener(listener: BannerListener) {
    LISTENER.get_or_init(|| listener);
}

/// Watches the stderr of one login. It must be dropped when the login completes.
pub struct BannerWatcher {
    _task: JoinSet<()>,
}

impl BannerWatcher {
    /// `read_stderr` returns what ssh has printed so far.
    pub(super) fn start(host: String, read_stderr: impl Fn() -> String + Send + 'static) -> Self {
        let mut task = JoinSet::new();
        task.spawn(boxed(async move {
            let mut previous_banner = String::new();
            loop {
                sleep(CHECK_INTERVAL).await;
                let banner = format_banner(&read_stderr());
                if !banner.is_empty() && banner == previous_banner {
                    show_once(&host, &banner);
                }
                previous_banner = banner;
            }
        }));
        Self { _task: task }
    }
}

fn show_once(host: &str, banner: &str) {
    let mut shown_banners = lock(&SHOWN_BANNERS);
    if shown_banners.len() < MAX_BANNERS && !shown_banners.contains(banner) {
        shown_banners.insert(banner.to_owned());
        let message = format!("the login to {} is still waiting; the host says:{banner}", printable(host));
        match LISTENER.get() {
            Some(listener) => listener(message),
            None => tracing::warn!("{message}"),
        }
    }
}

/// Returns the last lines of `stderr`, each escaped, indented and preceded by a newline.
fn format_banner(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let last_lines = &lines[lines.len().saturating_sub(MAX_LINES)..];
    last_lines.iter().flat_map(|line| ["\n  ".to_owned(), truncate_chars(&printable(line), MAX_LINE_CHARS)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn banner_is_shown_once_and_only_if_login_waits() {
        static MESSAGES: Mutex<Vec<String>> = Mutex::new(Vec::new());
        set_listener(|message| lock(&MESSAGES).push(message));
        let logins = [("a", "Welcome", 3), ("b", "", 60), ("c", "Visit\r\n\n\x1b[2J", 60), ("d", "Visit\n\x1b[2J", 60)];
        for (host, banner, login_secs) in logins {
            let _watcher = BannerWatcher::start(host.to_owned(), || banner.to_owned());
            sleep(Duration::from_secs(login_secs)).await;
        }
        assert_eq!(*lock(&MESSAGES), ["the login to c is still waiting; the host says:\n  Visit\n  \\u{1b}[2J"]);
    }
}
