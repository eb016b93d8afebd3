//! The [`Renderer`] trait, and the thread on which a renderer writes to stderr.
//!
//! A paused terminal (Ctrl-S) or a slow reader blocks only that thread, not the scheduler.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use kernels::PreviewPatch;
use titan_manager::TaskCounts;
use titan_store::host_status::HostStatus;
use titan_store::job_progress::JobList;

use crate::stdio::print_stderr;

/// Maximum time to wait for queued lines to be written when the display finishes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long output must be idle before the user is reminded of an SSH prompt that has scrolled away.
const REMINDER_DELAY: Duration = Duration::from_millis(500);
/// Minimum time between two reminders of the same prompt.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

/// A style of progress display. The default methods print messages, but no progress.
pub(super) trait Renderer: Send {
    /// Prints a line that stays on the terminal, unlike the progress display.
    fn print_line(&mut self, line: &str) {
        print_stderr(line);
    }
    /// Updates the progress. Called periodically.
    fn tick(&mut self, _snapshot: &ProgressSnapshot) {}
    /// Adds a patch (a rectangular region) to the live preview image.
    fn show_preview(&mut self, _patch: &PreviewPatch) {}
    /// Erases the progress display, so that other output can be written. The next tick redraws it.
    fn erase(&mut self) {}
    /// Stops or restarts drawing.
    fn set_hidden(&mut self, _is_hidden: bool) {}
    /// Removes the progress display permanently.
    fn finish(&mut self) {}
}

/// The state of a batch at one tick.
#[derive(Debug, Clone)]
pub(super) struct ProgressSnapshot {
    /// A one-line summary, such as `12/64, 3.1/s, about 20 s left`.
    pub(super) status_line: String,
    pub(super) counts: TaskCounts,
    pub(super) jobs: JobList,
    pub(super) hosts: Vec<HostSnapshot>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct HostSnapshot {
    pub(super) name: String,
    pub(super) status: HostStatus,
    pub(super) running_count: u64,
    pub(super) completed_count: u64,
    /// Why the host is unavailable.
    pub(super) problem: Option<String>,
}

/// A wrapper that pauses a renderer during an SSH prompt.
///
/// Messages and task output are still printed, so that a prompt never blocks a task.
struct PausableRenderer {
    inner: Box<dyn Renderer>,
    prompt: Option<ActivePrompt>,
}

/// An SSH prompt that is waiting for the user's answer.
struct ActivePrompt {
    /// The message to print if other output has scrolled the prompt away.
    reminder: String,
    /// Time of the most recent output, or `None` if nothing was printed after the prompt or its latest reminder.
    last_output_at: Option<Instant>,
    reminded_at: Option<Instant>,
}

impl PausableRenderer {
    fn record_output(&mut self) {
        if let Some(prompt) = &mut self.prompt {
            prompt.last_output_at = Some(Instant::now());
        }
    }
}

impl Renderer for PausableRenderer {
    fn print_line(&mut self, line: &str) {
        self.record_output();
        self.inner.print_line(line);
    }

    fn tick(&mut self, snapshot: &ProgressSnapshot) {
        let Some(prompt) = &mut self.prompt else { return self.inner.tick(snapshot) };
        let is_reminder_allowed = prompt.reminded_at.is_none_or(|instant| instant.elapsed() >= REMINDER_INTERVAL);
        if prompt.last_output_at.take_if(|instant| is_reminder_allowed && instant.elapsed() >= REMINDER_DELAY).is_some()
        {
            prompt.reminded_at = Some(Instant::now());
            self.inner.print_line(&prompt.reminder);
        }
    }

    fn show_preview(&mut self, patch: &PreviewPatch) {
        self.inner.show_preview(patch);
    }

    fn erase(&mut self) {
        // The display is erased only to make room for other output.
        self.record_output();
        self.inner.erase();
    }

    fn finish(&mut self) {
        self.inner.finish();
    }
}

type RenderAction = Box<dyn FnOnce(&mut PausableRenderer) + Send>;

/// A handle to the renderer thread, which runs the submitted actions in order.
#[derive(Clone)]
pub(crate) struct RendererHandle {
    actions: Sender<RenderAction>,
    /// Whether a snapshot is queued. At most one is queued at a time.
    has_pending_tick: Arc<AtomicBool>,
}

impl RendererHandle {
    pub(super) fn spawn(renderer: Box<dyn Renderer>) -> Self {
        let mut renderer = PausableRenderer { inner: renderer, prompt: None };
        let (actions, receiver) = mpsc::channel::<RenderAction>();
        let run_actions = move || {
            for action in receiver {
                action(&mut renderer);
            }
        };
        // If the thread fails to start, nothing is displayed, but the batch still runs.
        let _ = thread::Builder::new().name("screen".to_owned()).spawn(run_actions);
        let handle = Self { actions, has_pending_tick: Arc::default() };
        super::prompts::set_active_renderer(&handle);
        handle
    }

    /// Hides the progress display and prints `announcement`, before an SSH prompt. `reminder` is printed later if other
    /// output follows the prompt.
    pub(super) fn pause(&self, announcement: String, reminder: String) {
        let _ = self.actions.send(Box::new(move |pausable| {
            pausable.inner.set_hidden(true);
            pausable.inner.print_line(&announcement);
            pausable.prompt = Some(ActivePrompt { reminder, last_output_at: None, reminded_at: None });
        }));
    }

    pub(super) fn resume(&self) {
        let _ = self.actions.send(Box::new(|pausable| {
            pausable.prompt = None;
            pausable.inner.set_hidden(false);
        }));
    }

    /// Queues an action to run on the renderer thread.
    pub(super) fn submit(&self, action: impl FnOnce(&mut dyn Renderer) + Send + 'static) {
        let _ = self.actions.send(Box::new(|pausable| action(pausable)));
    }

    /// Prints a line that stays on the terminal, unlike the progress display.
    pub(crate) fn print_line(&self, line: &'static str) {
        self.submit(|renderer| renderer.print_line(line));
    }

    /// Adds a patch to the live preview image.
    pub(crate) fn show_preview(&self, patch: PreviewPatch) {
        self.submit(move |renderer| renderer.show_preview(&patch));
    }

    /// Takes a snapshot and queues it for rendering, unless the previous snapshot is still queued.
    pub(super) fn tick(&self, take_snapshot: impl FnOnce() -> ProgressSnapshot) {
        if !self.has_pending_tick.swap(true, Ordering::Relaxed) {
            let snapshot = take_snapshot();
            let has_pending_tick = Arc::clone(&self.has_pending_tick);
            self.submit(move |renderer| {
                renderer.tick(&snapshot);
                has_pending_tick.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Erases the progress display, runs `write` on the renderer thread, and waits for its result.
    ///
    /// Returns `None` if the thread is not running.
    pub(crate) fn write_exclusive<T: Send + 'static>(&self, write: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, receiver) = mpsc::channel();
        self.submit(move |renderer| {
            renderer.erase();
            let _ = sender.send(write());
        });
        receiver.recv().ok()
    }

    /// Removes the progress display, and waits up to [`FLUSH_TIMEOUT`] for queued output. Lines can still be printed
    /// later.
    pub(super) fn finish(&self) {
        let (sender, receiver) = mpsc::channel();
        self.submit(move |renderer| {
            renderer.finish();
            let _ = sender.send(());
        });
        let _ = receiver.recv_timeout(FLUSH_TIMEOUT);
    }
}
