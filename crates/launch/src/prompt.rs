//! Lends the terminal to ssh, for a password, a second factor, a passphrase or a new host key. ssh reads the answer from the terminal
//! itself, so Titan never sees it.
//!
//! A process has one terminal, so this state is global. Nothing prompts unless the program calls [`enable`].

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

/// Minimum interval at which an extended deadline is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Called with the host's name before a prompt, and with `None` after it. It must not block.
pub type Listener = fn(Option<&str>);

struct State {
    listener: Option<Listener>,
    /// The start of the current prompt.
    active_since: Option<Instant>,
    /// The total duration of the finished prompts.
    spent: Duration,
    /// The number of prompts that nobody has answered.
    timeouts: u32,
}

static STATE: Mutex<State> =
    Mutex::new(State { listener: None, active_since: None, spent: Duration::ZERO, timeouts: 0 });
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Allows prompts.
pub fn enable(listener: Listener) {
    lock(&STATE).listener = Some(listener);
}

/// Forbids prompts. A program that reads the terminal itself must call this, or it could receive the secret.
pub fn disable() {
    lock(&STATE).listener = None;
}

/// Returns true if prompts are allowed.
pub fn is_enabled() -> bool {
    lock(&STATE).listener.is_some()
}

/// Exclusive use of the terminal. Dropping it restores the terminal's settings.
pub(super) struct Prompt {
    terminal: File,
    settings: Termios,
    listener: Listener,
    is_finished: bool,
    _turn: tokio::sync::MutexGuard<'static, ()>,
}

/// A place in the queue for the terminal.
pub(super) struct Turn(tokio::sync::MutexGuard<'static, ()>);

impl Turn {
    /// Waits until no other host is prompting. Returns `None` if a prompt has timed out meanwhile, since nobody is there to answer.
    pub(super) async fn wait() -> Option<Self> {
        let timeouts = lock(&STATE).timeouts;
        let turn = TURN.lock().await;
        (lock(&STATE).timeouts == timeouts).then_some(Self(turn))
    }

    /// Starts a prompt, if that is allowed and this process is in the foreground of a terminal.
    pub(super) fn begin(self, host: &str) -> Option<Prompt> {
        let listener = lock(&STATE).listener.filter(|_| io::stderr().is_terminal())?;
        let terminal = File::options().read(true).write(true).open("/dev/tty").ok().filter(is_foreground)?;
        let settings = tcgetattr(&terminal).ok()?;
        lock(&STATE).active_since = Some(Instant::now());
        listener(Some(host));
        Some(Prompt { terminal, settings, listener, is_finished: false, _turn: self.0 })
    }
}

impl Prompt {
    /// Records that ssh has exited by itself, and so has left the terminal as it was.
    pub(super) fn finish(&mut self) {
        self.is_finished = true;
    }

    /// Fails the hosts that are waiting for their turn.
    pub(super) fn time_out(&self) {
        lock(&STATE).timeouts += 1;
    }
}

impl Drop for Prompt {
    fn drop(&mut self) {
        if !self.is_finished && is_foreground(&self.terminal) {
            // A partly typed secret must not reach the shell.
            let _ = tcflush(&self.terminal, QueueSelector::IFlush);
            let _ = tcsetattr(&self.terminal, OptionalActions::Now, &self.settings);
            let _ = self.terminal.write_all(b"\n");
        }
        let mut state = lock(&STATE);
        let duration = state.active_since.take().map(|since| since.elapsed()).unwrap_or_default();
        state.spent += duration;
        drop(state);
        (self.listener)(None);
    }
}

fn is_foreground(terminal: &File) -> bool {
    tcgetpgrp(terminal) == Ok(getpgrp())
}

fn time_at_prompts() -> Duration {
    let state = lock(&STATE);
    state.spent + state.active_since.map(|since| since.elapsed()).unwrap_or_default()
}

/// A deadline for reaching a host. The time that the user spends at prompts does not count, since prompts have their own timeout.
#[derive(Debug, Clone, Copy)]
pub struct Deadline {
    at: Instant,
    /// The time at prompts when the deadline was set. `None` if prompts do not extend it.
    baseline: Option<Duration>,
}

impl Deadline {
    pub fn after(duration: Duration) -> Self {
        Self { at: Instant::now() + duration, baseline: Some(time_at_prompts()) }
    }

    /// Returns a deadline that prompts do not extend.
    pub fn fixed(duration: Duration) -> Self {
        Self { at: Instant::now() + duration, baseline: None }
    }

    /// Returns the earlier deadline.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        std::cmp::min_by_key(self, other, Self::extended)
    }

    /// Runs a future until the deadline.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, Elapsed> {
        let mut future = pin!(future);
        let mut until = self.extended();
        loop {
            let before = self.extended();
            let result = timeout_at(until, &mut future).await;
            if result.is_ok() || self.extended() == before {
                return result;
            }
            until = self.extended().max(Instant::now() + CHECK_INTERVAL);
        }
    }

    fn extended(&self) -> Instant {
        self.at + self.baseline.map(|baseline| time_at_prompts().saturating_sub(baseline)).unwrap_or_default()
    }
}
