//! Threads for attempts, one for each slot. Each runs one attempt at a time and then takes the next that waits. Making a thread takes
//! longer than everything else that the agent does for a short task; being handed the next attempt by another thread takes half as long.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use titan_collections::SortedSet;
use titan_platform::machine;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_proto::message::Outcome;

use crate::room::{self, Shortage};

/// Time after which a thread that may not begin anything looks again.
const LOOK_SPAN: Duration = Duration::from_millis(100);

/// Longest wait for room while nothing is at work that could make some.
const ROOM_SPAN: Duration = Duration::from_secs(30);

/// Function that a thread runs for an attempt.
type Work = Box<dyn FnOnce(&Turn<'_>) + Send>;

/// One attempt, as its thread sees it.
pub(crate) struct Turn<'a> {
    /// Number of its slot, from 1. No two attempts that work at once have the same.
    pub(crate) slot: u32,
    shared: &'a Shared,
    ends_thread: Cell<bool>,
    /// The attempt found no room, so its end doesn't make any.
    is_in_vain: Cell<bool>,
}

/// Threads for attempts. Waiting threads end when this is dropped.
pub(crate) struct Crew {
    shared: Arc<Shared>,
}

/// Handle on a crew that tells whether work waits for its threads.
#[derive(Clone)]
pub(crate) struct Backlog(Arc<Shared>);

struct Shared {
    /// Makes a thread's name from its number.
    name: fn(u32) -> String,
    stack_bytes: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Work that no thread has begun, in order.
    given: VecDeque<(AttemptId, Work)>,
    /// Number of waiting threads, including woken ones that haven't taken anything yet.
    waiting: usize,
    /// The numbers of all threads, from 1.
    numbers: SortedSet<u32>,
    max_threads: usize,
    /// Time, counted from the machine's boot, after which nothing begins. None: no such time.
    until: Option<Duration>,
    /// Shortage that kept something from beginning. It is cleared when an attempt ends.
    short: Option<Short>,
    is_over: bool,
}

/// The latest shortage.
struct Short {
    shortage: Shortage,
    /// Time since which nothing is at work.
    since: Option<Instant>,
    is_told: bool,
}

impl Short {
    /// Returns true if nothing has been at work for so long that nothing more is waited for.
    fn is_over(&self) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= ROOM_SPAN)
    }
}

impl Crew {
    /// Makes a crew of at most `max_threads` threads with these names and stacks. Each thread is made when it is needed.
    pub(crate) fn new(max_threads: u32, name: fn(u32) -> String, stack_bytes: usize) -> Self {
        let state = State { max_threads: max_threads as usize, ..State::default() };
        let state = Mutex::new(state);
        let changed = Condvar::new();
        Self { shared: Arc::new(Shared { name, stack_bytes, state, changed }) }
    }

    /// Gives work to the next free thread, or to a new one.
    pub(crate) fn give(&self, attempt: AttemptId, work: impl FnOnce(&Turn<'_>) + Send + 'static) {
        self.give_quietly(attempt, work);
        self.shared.changed.notify_one();
    }

    /// Gives one of many pieces of work. Waiting threads hear of them when [`Crew::rouse`] is called.
    pub(crate) fn give_quietly(&self, attempt: AttemptId, work: impl FnOnce(&Turn<'_>) + Send + 'static) {
        let mut state = lock(&self.shared.state);
        state.given.push_back((attempt, Box::new(work)));
        if state.waiting < state.given.len() {
            self.shared.add_thread(&mut state);
        }
    }

    /// Wakes waiting threads for work that was given quietly.
    pub(crate) fn rouse(&self) {
        self.shared.changed.notify_all();
    }

    /// Withdraws an attempt. True: it hadn't begun, and never will.
    pub(crate) fn withdraw(&self, attempt: AttemptId) -> bool {
        let mut state = lock(&self.shared.state);
        let place = state.given.iter().position(|(given, _)| *given == attempt);
        place.is_some_and(|place| state.given.remove(place).is_some())
    }

    /// Replaces a thread that has ended, if work waits for it and a thread can be made now.
    pub(crate) fn replace_ended(&self) {
        let mut state = lock(&self.shared.state);
        if state.given.len() > state.waiting {
            self.shared.add_thread(&mut state);
        } else if state.short.is_some() {
            // No thread was told of work that was put back.
            self.shared.changed.notify_all();
        }
    }

    /// Returns the shortage, if anything has found no room since the last call. It is told only once: there may be room again while
    /// everything that was at work then still is.
    pub(crate) fn short(&self) -> Option<Shortage> {
        let mut state = lock(&self.shared.state);
        let short = state.short.as_mut()?;
        let is_told = std::mem::replace(&mut short.is_told, true);
        (!is_told).then(|| short.shortage.clone())
    }

    /// Gives up attempts that have waited for too long on that host for something that nobody gives back, and returns their
    /// outcomes. None of them had begun.
    pub(crate) fn give_up(&self, host: &str) -> Vec<(AttemptId, Outcome)> {
        let mut state = lock(&self.shared.state);
        let is_at_work = state.numbers.len() > state.waiting;
        let short = state.short.as_ref().filter(|short| !is_at_work && short.is_over());
        let Some(outcome) = short.map(|short| room::none(host, &short.shortage.reason)) else { return Vec::new() };
        let never_begun = std::mem::take(&mut state.given);
        drop(state);
        never_begun.into_iter().map(|(attempt, _)| (attempt, outcome.clone())).collect()
    }

    /// Changes the largest number of threads. More are made when they are needed, and surplus ones end when they are free.
    pub(crate) fn set_max_threads(&self, max_threads: u32) {
        lock(&self.shared.state).max_threads = max_threads as usize;
        self.shared.changed.notify_all();
    }

    /// Sets the time, counted from the machine's boot, after which nothing begins.
    pub(crate) fn set_until(&self, until: Option<Duration>) {
        lock(&self.shared.state).until = until;
    }

    pub(crate) fn backlog(&self) -> Backlog {
        Backlog(Arc::clone(&self.shared))
    }
}

impl Drop for Crew {
    fn drop(&mut self) {
        let mut state = lock(&self.shared.state);
        state.is_over = true;
        let never_begun = std::mem::take(&mut state.given);
        drop(state);
        self.shared.changed.notify_all();
        drop(never_begun);
    }
}

impl Turn<'_> {
    /// Makes this thread end with its attempt, which has left settings on it. Must be called before anybody hears of the attempt's end.
    /// The listener then makes another thread, since one made by this thread would inherit the settings.
    pub(crate) fn end_thread(&self) {
        if !self.ends_thread.replace(true) {
            let mut state = lock(&self.shared.state);
            state.numbers.remove(&self.slot);
            if !self.is_in_vain.get() {
                state.short = None;
            }
        }
    }

    /// Returns true if there is no room for this thread's work and nobody to wait for: nothing else is at work, and
    /// nothing has been for long.
    pub(crate) fn is_in_vain(&self) -> bool {
        let state = lock(&self.shared.state);
        let is_alone = state.numbers.len() <= state.waiting + 1;
        self.is_in_vain.set(is_alone && state.short.as_ref().is_some_and(Short::is_over));
        self.is_in_vain.get()
    }

    /// Puts back work for which there was no room. It comes first when another attempt has ended, or after a moment. This thread
    /// ends and frees what it takes.
    pub(crate) fn put_back(
        &self,
        attempt: AttemptId,
        reason: &io::Error,
        work: impl FnOnce(&Turn<'_>) + Send + 'static,
    ) {
        self.ends_thread.set(true);
        let mut state = lock(&self.shared.state);
        state.numbers.remove(&self.slot);
        state.given.push_front((attempt, Box::new(work)));
        state.note_short(reason);
    }
}

impl Backlog {
    /// Returns true if work waits for the next free thread.
    pub(crate) fn has_more(&self) -> bool {
        let state = lock(&self.0.state);
        state.given.len() > state.waiting
    }
}

impl State {
    fn note_short(&mut self, reason: &io::Error) {
        let running = self.numbers.len().saturating_sub(self.waiting) as u32;
        let before = self.short.take().and_then(|short| short.since);
        let since = (running == 0).then(|| before.unwrap_or_else(Instant::now));
        self.short = Some(Short { shortage: Shortage { running, reason: reason.to_string() }, since, is_told: false });
    }
}

impl Shared {
    /// Adds a thread, if there may be more. If none can be made, the existing threads take the waiting work, or a later one does.
    fn add_thread(self: &Arc<Self>, state: &mut State) {
        if state.numbers.len() >= state.max_threads {
            return;
        }
        let number = (1..).find(|number| !state.numbers.contains(number)).expect("there are more numbers than slots");
        let shared = Arc::clone(self);
        let body = move || shared.work(number);
        match thread::Builder::new().name((self.name)(number)).stack_size(self.stack_bytes).spawn(body) {
            Ok(_) => drop(state.numbers.insert(number)),
            Err(error) => state.note_short(&error),
        }
    }

    /// Takes and does work until nothing is left for this thread.
    fn work(self: &Arc<Self>, number: u32) {
        let mut has_worked = false;
        while let Some(work) = self.next(number, has_worked) {
            let turn = Turn { slot: number, shared: self, ends_thread: Cell::new(false), is_in_vain: Cell::new(false) };
            work(&turn);
            if turn.ends_thread.get() {
                return;
            }
            has_worked = !turn.is_in_vain.get();
        }
        lock(&self.state).numbers.remove(&number);
    }

    /// Returns the next work for this thread. None: the thread ends.
    fn next(&self, number: u32, has_worked: bool) -> Option<Work> {
        let mut state = lock(&self.state);
        if has_worked {
            state.short = None;
        }
        loop {
            if state.is_over || number as usize > state.max_threads {
                return None;
            }
            let may_begin = state.until.is_none_or(|until| machine::since_boot() < until);
            if may_begin && let Some((_, work)) = state.given.pop_front() {
                return Some(work);
            }
            state.waiting += 1;
            state = match may_begin {
                true => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                false => self.changed.wait_timeout(state, LOOK_SPAN).unwrap_or_else(PoisonError::into_inner).0,
            };
            state.waiting -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::ThreadId;

    use titan_proto::id::Epoch;

    use super::*;

    fn crew(max_threads: u32) -> Crew {
        Crew::new(max_threads, |number| format!("crew-{number}"), 64 << 10)
    }

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    /// Gives work to a thread and returns the thread's ID and number.
    fn done_by(crew: &Crew, ends_thread: bool) -> (ThreadId, u32) {
        let (sender, receiver) = mpsc::channel();
        let work = move |turn: &Turn<'_>| {
            if ends_thread {
                turn.end_thread();
            }
            sender.send((thread::current().id(), turn.slot)).unwrap();
        };
        crew.give(attempt(1), work);
        receiver.recv().unwrap()
    }

    /// Gives work that lasts until something is sent or the sender is dropped. The receiver gets the number of its slot.
    fn lasting(crew: &Crew, number: u32) -> (mpsc::Sender<()>, mpsc::Receiver<u32>) {
        let (end, ended) = mpsc::channel::<()>();
        let (sender, receiver) = mpsc::channel();
        let work = move |turn: &Turn<'_>| {
            sender.send(turn.slot).unwrap();
            let _ = ended.recv();
        };
        crew.give(attempt(number), work);
        (end, receiver)
    }

    #[test]
    fn a_thread_does_one_after_the_other_unless_it_may_not() {
        let crew = crew(1);
        let first = done_by(&crew, false);
        assert_eq!(done_by(&crew, true), first);
        let second = done_by(&crew, false);
        assert!(second.0 != first.0 && second.1 == 1, "{second:?}");
    }

    #[test]
    fn what_waited_for_a_thread_that_has_ended_gets_another_one() {
        let crew = crew(1);
        let (end, ended) = mpsc::channel::<()>();
        let (over, is_over) = mpsc::channel::<()>();
        let work = move |turn: &Turn<'_>| {
            let _ = ended.recv();
            turn.end_thread();
            drop(over);
        };
        crew.give(attempt(1), work);
        let (_end, begun) = lasting(&crew, 2);
        drop(end);
        assert!(is_over.recv().is_err());
        crew.replace_ended();
        assert_eq!(begun.recv().unwrap(), 1);
    }

    #[test]
    fn those_that_run_at_once_have_threads_and_numbers_of_their_own_and_more_wait_for_them() {
        let crew = crew(2);
        let running = [1, 2].map(|number| lasting(&crew, number));
        let mut numbers = running.each_ref().map(|(_, begun)| begun.recv().unwrap());
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2]);
        let waiting = [3, 4].map(|number| lasting(&crew, number));
        assert!(crew.backlog().has_more());
        assert!(crew.withdraw(attempt(3)) && !crew.withdraw(attempt(3)) && !crew.withdraw(attempt(1)));
        drop(running);
        waiting[1].1.recv().unwrap();
        assert!(waiting[0].1.recv().is_err(), "it was withdrawn");
        assert!(!crew.backlog().has_more());
    }

    #[test]
    fn threads_beyond_the_most_end_when_they_are_free() {
        let crew = crew(2);
        let running = [1, 2].map(|number| lasting(&crew, number));
        running.iter().for_each(|(_, begun)| assert!(begun.recv().unwrap() > 0));
        crew.set_max_threads(1);
        drop(running);
        for _ in 0..10 {
            assert_eq!(done_by(&crew, false).1, 1);
        }
        crew.set_max_threads(2);
        let more = [3, 4].map(|number| lasting(&crew, number));
        more.iter().for_each(|(_, begun)| assert!(begun.recv().unwrap() > 0));
    }

    #[test]
    fn what_finds_no_room_is_done_when_another_has_ended_and_before_what_came_later() {
        let crew = crew(2);
        let (end, begun) = lasting(&crew, 1);
        begun.recv().unwrap();
        let (done, order) = mpsc::channel();
        let later = done.clone();
        let none = io::Error::from_raw_os_error(11);
        crew.give(attempt(2), move |turn| turn.put_back(attempt(2), &none, move |_| done.send(2).unwrap()));
        let short = std::iter::repeat_with(|| {
            thread::yield_now();
            crew.short()
        });
        assert_eq!(short.flatten().next().unwrap().running, 1);
        assert!(crew.short().is_none(), "it is told once: there may be room again before anything ends");
        crew.set_max_threads(1);
        crew.give(attempt(3), move |_| later.send(3).unwrap());
        assert!(order.try_recv().is_err() && crew.give_up("h").is_empty(), "somebody is at work");
        drop(end);
        assert_eq!([order.recv().unwrap(), order.recv().unwrap()], [2, 3]);
    }

    #[test]
    fn what_has_not_begun_never_does_when_the_crew_is_over() {
        let crew = crew(1);
        let (end, begun) = lasting(&crew, 1);
        begun.recv().unwrap();
        let (_end, never) = lasting(&crew, 2);
        drop(crew);
        drop(end);
        assert!(never.recv().is_err());
    }

    #[test]
    fn nothing_begins_too_late() {
        let crew = crew(1);
        let now = machine::since_boot();
        crew.set_until(Some(now));
        let (_end, begun) = lasting(&crew, 1);
        assert!(begun.recv_timeout(LOOK_SPAN * 2).is_err());
        crew.set_until(Some(now + Duration::from_secs(3_600)));
        begun.recv().unwrap();
    }
}
