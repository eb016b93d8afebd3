//! Gives ssh access to the terminal to prompt for a password, second factor, passphrase or unknown host key. ssh reads
//! the input directly from the terminal, so Titan never sees it.
//!
//! A process has only one terminal, so this state is global. Prompts are disabled until the program calls [`enable`].

use std::fs::File;
use std::io::Write;
use std::sync::Mutex;

use rustix::termios::{OptionalActions, QueueSelector, Termios, tcflush, tcgetattr, tcgetpgrp, tcsetattr};
use titan_platform::process_ids::own_group;
use titan_platform::sync::lock;

use crate::deadline::DeadlinePause;

/// A callback that receives the host's name before a prompt, and `None` after it. It must not block.
pub type PromptListener = fn(Option<&str>);

struct PromptState {
    /// `None` while prompts are disabled.
    listener: Option<PromptListener>,
    /// The number of prompts that have timed out.
    timeout_count: u32,
}

static STATE: Mutex<PromptState> = Mutex::new(PromptState { listener: None, timeout_count: 0 });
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
    _pause: DeadlinePause,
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
        let listener = lock(&STATE).listener?;
        let terminal = File::options().read(true).write(true).open("/dev/tty").ok().filter(is_foreground)?;
        let saved_settings = tcgetattr(&terminal).ok()?;
        let pause = DeadlinePause::all();
        listener(Some(host));
        Some(TerminalPrompt { terminal, saved_settings, listener, is_finished: false, _pause: pause, _lock: self.0 })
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
        (self.listener)(None);
    }
}

fn is_foreground(terminal: &File) -> bool {
    // Both groups are unknown if Titan was started from outside its PID namespace.
    tcgetpgrp(terminal).ok() == own_group()
}
