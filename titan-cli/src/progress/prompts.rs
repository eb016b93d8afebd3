//! Pauses the progress display while SSH prompts the user, and prints the banner of a login that is waiting.

use std::sync::Mutex;

use titan_config::text::printable;
use titan_platform::sync::lock;

use super::renderer::RendererHandle;
use crate::stdio::print_stderr;

/// The renderer to pause during a prompt, which is the most recently started one.
static ACTIVE_RENDERER: Mutex<Option<RendererHandle>> = Mutex::new(None);

pub(super) fn set_active_renderer(renderer: &RendererHandle) {
    *lock(&ACTIVE_RENDERER) = Some(renderer.clone());
}

/// Announces a prompt for `host` and pauses the progress display. Resumes the display if `host` is `None`.
pub(crate) fn on_prompt(host: Option<&str>) {
    let host = host.map(printable);
    match (&*lock(&ACTIVE_RENDERER), host) {
        (Some(renderer), Some(host)) => {
            renderer.pause(
                format_announcement(&host),
                format!("titan: the ssh prompt for {host} above is still waiting for your answer"),
            );
        }
        (Some(renderer), None) => renderer.resume(),
        (None, Some(host)) => print_stderr(&format_announcement(&host)),
        (None, None) => {}
    }
}

pub(crate) fn on_banner(mut message: String) {
    message.insert_str(0, "titan: ");
    match &*lock(&ACTIVE_RENDERER) {
        Some(renderer) => renderer.submit(move |renderer| renderer.print_line(&message)),
        None => print_stderr(&message),
    }
}

fn format_announcement(host: &str) -> String {
    format!("titan: logging in to {host}")
}
