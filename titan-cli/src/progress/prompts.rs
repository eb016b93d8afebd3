//! Keeps the terminal free while ssh prompts.

use std::sync::Mutex;

use titan_config::text::printable;
use titan_platform::sync::lock;

use super::screen::Stage;
use crate::tell::to_stderr;

/// The latest progress display.
static STAGE: Mutex<Option<Stage>> = Mutex::new(None);

pub(super) fn register(stage: &Stage) {
    *lock(&STAGE) = Some(stage.clone());
}

/// Announces a prompt for a host and pauses the progress display, or resumes it.
pub(crate) fn on_prompt(host: Option<&str>) {
    let host = host.map(printable);
    match (&*lock(&STAGE), host) {
        (Some(stage), Some(host)) => {
            stage.pause(
                announcement(&host),
                format!("titan: the ssh prompt for {host} above is still waiting for your answer"),
            );
        }
        (Some(stage), None) => stage.resume(),
        (None, Some(host)) => to_stderr(&announcement(&host)),
        (None, None) => {}
    }
}

fn announcement(host: &str) -> String {
    format!("titan: logging in to {host}")
}
