//! Gives ssh access to the terminal to prompt for a password, second factor, passphrase or unknown host key. ssh reads
//! the input directly from the terminal, so Titan never sees it.
//!
//! A process has only one terminal, so this state is global. Prompts are disabled until the program calls [`enable`].

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::getpgrp;
use rustix::termios::{OptionalActions, QueueSelector, Termios, tcflush, tcgetattr, tcgetpgrp, tcsetattr};
use titan_platform::sync::lock;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// Minimum interval between checks of a [`LaunchDeadline`] while an active prompt keeps postponing it.
const MIN_DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A callback that receives the host's name before a prompt, and `None` after it. It must not block.
pub type PromptListener = fn(Option<&str>);

struct PromptState {
    /// `None` while prompts are disabled.
    listener: Option<PromptListener>,
    /// When the active prompt started. `None` if no prompt is active.
    prompt_started_at: Option<Instant>,
    /// The total duration of the finished prompts.
    total_duration: Duration,
    /// The number of prompts that have timed out.
    timeout_count: u32,
}

static STATE: Mutex<PromptState> = Mutex::new(PromptState {
    listener: None,
    prompt_started_at: None,
    total_duration: Duration::ZERO,
    timeout_count: 0,
});
static TERMINAL_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Enables prompts.
pub fn enable(listener: PromptListener) {
    lock(&STATE).listener = Some(listener);
}

/// Disables prompts. A program that reads from the terminal must call this, or it could read the user's password.
pub fn disable() {
    lock(&STATE).listener = None;
}

/// Returns `true` if prompts are enabled.
pub fn is_enabled() -> bool {
    lock(&STATE).listener.is_some()
}

/// An active prompt, with exclusive use of the terminal. Dropping it restores the terminal's settings, unless
/// [`Self::mark_finished`] was called.
pub(super) struct TerminalPrompt {
    terminal: File,
    saved_settings: Termios,
    listener: PromptListener,
    is_finished: bool,
    _lock: tokio::sync::MutexGuard<'static, ()>,
}

/// The exclusive right to start a prompt.
pub(super) struct TerminalLock(tokio::sync::MutexGuard<'static, ()>);

impl TerminalLock {
    /// Waits until no other host is prompting.
    ///
    /// Returns `None` if another prompt times out in the meantime, because the user is then presumably away.
    pub(super) async fn acquire() -> Option<Self> {
        let initial_timeout_count = lock(&STATE).timeout_count;
        let guard = TERMINAL_LOCK.lock().await;
        (lock(&STATE).timeout_count == initial_timeout_count).then_some(Self(guard))
    }

    /// Starts a prompt. Returns `None` if prompts are disabled or this process is not in the foreground of a terminal.
    pub(super) fn start_prompt(self, host: &str) -> Option<TerminalPrompt> {
        let listener = lock(&STATE).listener.filter(|_| io::stderr().is_terminal())?;
        let terminal = File::options().read(true).write(true).open("/dev/tty").ok().filter(is_foreground)?;
        let saved_settings = tcgetattr(&terminal).ok()?;
        lock(&STATE).prompt_started_at = Some(Instant::now());
        listener(Some(host));
        Some(TerminalPrompt { terminal, saved_settings, listener, is_finished: false, _lock: self.0 })
    }
}

impl TerminalPrompt {
    /// Records that ssh has exited on its own, and has therefore restored the terminal.
    pub(super) fn mark_finished(&mut self) {
        self.is_finished = true;
    }

    /// Records that the prompt has timed out, which fails all pending [`TerminalLock::acquire`] calls.
    pub(super) fn record_timeout(&self) {
        lock(&STATE).timeout_count += 1;
    }
}

impl Drop for TerminalPrompt {
    fn drop(&mut self) {
        if !self.is_finished && is_foreground(&self.terminal) {
            // Discard pending input, so that the user's shell does not read a partially typed password.
            let _ = tcflush(&self.terminal, QueueSelector::IFlush);
            let _ = tcsetattr(&self.terminal, OptionalActions::Now, &self.saved_settings);
            let _ = self.terminal.write_all(b"\n");
        }
        let mut state = lock(&STATE);
        let duration = state.prompt_started_at.take().map(|started_at| started_at.elapsed()).unwrap_or_default();
        state.total_duration += duration;
        drop(state);
        (self.listener)(None);
    }
}

fn is_foreground(terminal: &File) -> bool {
    tcgetpgrp(terminal) == Ok(getpgrp())
}

fn total_prompt_time() -> Duration {
    let state = lock(&STATE);
    state.total_duration + state.prompt_started_at.map(|started_at| started_at.elapsed()).unwrap_or_default()
}

/// A deadline for connecting to a host. Time spent at prompts does not count, because prompts have their own timeout.
#[derive(Debug, Clone, Copy)]
pub struct LaunchDeadline {
    expires_at: Instant,
    /// The value of [`total_prompt_time`] when the deadline was created. `None` if prompts do not extend the deadline.
    initial_prompt_time: Option<Duration>,
}

impl LaunchDeadline {
    /// Returns a deadline that expires after `duration`, plus any time spent at prompts.
    pub fn after(duration: Duration) -> Self {
        Self { expires_at: Instant::now() + duration, initial_prompt_time: Some(total_prompt_time()) }
    }

    /// Returns a deadline that prompts do not extend.
    pub fn fixed(duration: Duration) -> Self {
        Self { expires_at: Instant::now() + duration, initial_prompt_time: None }
    }

    /// Returns the earlier deadline.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        std::cmp::min_by_key(self, other, Self::effective_expiry)
    }

    /// Runs a future until the deadline.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, Elapsed> {
        let mut future = pin!(future);
        let mut wake_at = self.effective_expiry();
        loop {
            let previous_expiry = self.effective_expiry();
            let result = timeout_at(wake_at, &mut future).await;
            // A timeout is final only if no prompt has postponed the deadline meanwhile.
            if result.is_ok() || self.effective_expiry() == previous_expiry {
                return result;
            }
            wake_at = self.effective_expiry().max(Instant::now() + MIN_DEADLINE_CHECK_INTERVAL);
        }
    }

    /// Returns the deadline, extended by the time spent at prompts since it was created.
    fn effective_expiry(&self) -> Instant {
        self.expires_at
            + self.initial_prompt_time.map(|initial| total_prompt_time().saturating_sub(initial)).unwrap_or_default()
    }
}
