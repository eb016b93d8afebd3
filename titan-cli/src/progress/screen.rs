//! The thread that writes to stderr. A terminal that is stopped (Ctrl-S) or a reader that doesn't read stops this thread and nobody else.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use kernels::Piece;
use titan_manager::Counts;

use crate::tell::to_stderr;
use titan_engine::tally::HostTally;

/// Longest time that the end waits for lines that are still to be written.
const LAST_SPAN: Duration = Duration::from_secs(2);

/// Time without other output after which the user is reminded of a prompt that has scrolled away.
const REMINDER_DELAY: Duration = Duration::from_millis(500);
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

/// A way of showing progress. By itself it shows lines, and no progress.
pub(super) trait Screen: Send {
    /// Shows a line that stays.
    fn say(&mut self, line: &str) {
        to_stderr(line);
    }
    /// Shows the present state, from time to time.
    fn tick(&mut self, _view: &View) {}
    /// Shows a part of a small picture.
    fn show(&mut self, _piece: &Piece) {}
    /// Called when the terminal has written ^C on its own.
    fn interrupted(&mut self) {}
    /// Takes away what would be in the way of others who write to the terminal. The next tick may show it again.
    fn make_room(&mut self) {}
    /// Stops or restarts drawing.
    fn set_hidden(&mut self, _is_hidden: bool) {}
    /// Ends the show: removes everything that isn't to stay.
    fn clear(&mut self) {}
}

/// State of a batch that is to be shown.
#[derive(Debug, Clone)]
pub(super) struct View {
    /// Progress of the batch, in a few words.
    pub(super) whereabouts: String,
    pub(super) counts: Counts,
    pub(super) hosts: Vec<HostTally>,
}

/// A screen, and the prompt for which it is paused. Lines and the output of tasks still pass, so that a prompt never blocks a task.
struct Pausable {
    screen: Box<dyn Screen>,
    prompt: Option<Prompt>,
}

struct Prompt {
    reminder: String,
    /// When something was last written after the prompt or its reminder.
    covered_at: Option<Instant>,
    reminded_at: Option<Instant>,
}

impl Pausable {
    fn note_output(&mut self) {
        self.prompt.iter_mut().for_each(|prompt| prompt.covered_at = Some(Instant::now()));
    }
}

impl Screen for Pausable {
    fn say(&mut self, line: &str) {
        self.note_output();
        self.screen.say(line);
    }

    fn tick(&mut self, view: &View) {
        let Some(prompt) = &mut self.prompt else { return self.screen.tick(view) };
        let is_due = prompt.reminded_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL);
        if prompt.covered_at.take_if(|at| is_due && at.elapsed() >= REMINDER_DELAY).is_some() {
            prompt.reminded_at = Some(Instant::now());
            self.screen.say(&prompt.reminder);
        }
    }

    fn show(&mut self, piece: &Piece) {
        self.screen.show(piece);
    }

    fn interrupted(&mut self) {
        if self.prompt.is_none() {
            self.screen.interrupted();
        }
    }

    fn make_room(&mut self) {
        self.note_output();
        self.screen.make_room();
    }

    fn clear(&mut self) {
        self.screen.clear();
    }
}

type Act = Box<dyn FnOnce(&mut Pausable) + Send>;

/// Handle to the thread, on which everything that concerns the screen happens in turn.
#[derive(Clone)]
pub(crate) struct Stage {
    acts: Sender<Act>,
    /// True while a view waits to be shown. Another one isn't sent before.
    is_behind: Arc<AtomicBool>,
}

impl Stage {
    pub(super) fn open(screen: Box<dyn Screen>) -> Self {
        let mut screen = Pausable { screen, prompt: None };
        let (acts, received) = mpsc::channel::<Act>();
        let show = move || received.into_iter().for_each(|act| act(&mut screen));
        // Without the thread there is nothing to see, but the batch runs.
        let _ = thread::Builder::new().name("screen".to_owned()).spawn(show);
        let stage = Self { acts, is_behind: Arc::default() };
        super::prompts::register(&stage);
        stage
    }

    /// Hides the progress and shows a line, before ssh prompts.
    pub(super) fn pause(&self, announcement: String, reminder: String) {
        let _ = self.acts.send(Box::new(move |pausable| {
            pausable.screen.set_hidden(true);
            pausable.screen.say(&announcement);
            pausable.prompt = Some(Prompt { reminder, covered_at: None, reminded_at: None });
        }));
    }

    pub(super) fn resume(&self) {
        let _ = self.acts.send(Box::new(|pausable| {
            pausable.prompt = None;
            pausable.screen.set_hidden(false);
        }));
    }

    /// Does something with the screen, after all that was asked for before.
    pub(super) fn act(&self, act: impl FnOnce(&mut dyn Screen) + Send + 'static) {
        let _ = self.acts.send(Box::new(|pausable| act(pausable)));
    }

    /// Shows a line that stays.
    pub(crate) fn say(&self, line: &'static str) {
        self.act(|screen| screen.say(line));
    }

    /// Shows a part of a small picture.
    pub(crate) fn show(&self, piece: Piece) {
        self.act(move |screen| screen.show(&piece));
    }

    /// Shows a view, unless the last one is still to be shown.
    pub(super) fn tick(&self, view: impl FnOnce() -> View) {
        if !self.is_behind.swap(true, Ordering::Relaxed) {
            let view = view();
            let is_behind = Arc::clone(&self.is_behind);
            self.act(move |screen| {
                screen.tick(&view);
                is_behind.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Runs something that writes to the terminal itself, with nothing in its way, and waits for its result.
    pub(crate) fn write<T: Send + 'static>(&self, write: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (result, written) = mpsc::channel();
        self.act(move |screen| {
            screen.make_room();
            let _ = result.send(write());
        });
        written.recv().ok()
    }

    /// Waits until all is written and the screen is as it was. Lines that are shown afterwards stand below.
    pub(super) fn clear(&self) {
        let (done, cleared) = mpsc::channel();
        self.act(move |screen| {
            screen.clear();
            let _ = done.send(());
        });
        let _ = cleared.recv_timeout(LAST_SPAN);
    }
}
