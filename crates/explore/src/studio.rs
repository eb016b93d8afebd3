//! Has hosts compute the tiles that pages wait for, and wakes those who wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use titan::{Cluster, Error, HostState, Kernel, Parts};
use titan_collections::SortedMap;
use titan_platform::sync::lock;

use super::atlas::{Atlas, TileError, Want};

/// Points that each slot has before it, so that none waits for the network: some tiles.
const POINTS_AHEAD: u64 = 8 * 128 * 128;
/// Longest wait before somebody who waits looks whether its page is still there.
const LOOK_SPAN: Duration = Duration::from_millis(250);

/// The atlas, and those who draw it.
pub(super) struct Studio {
    inner: Mutex<Inner>,
    changed: Condvar,
    parts: Parts,
    /// Number of the newest view.
    views: AtomicU64,
}

#[derive(Default)]
pub(super) struct Inner {
    pub(super) atlas: Atlas,
    /// The newest view of each page, with the page's own count of its views.
    newest: SortedMap<u64, (u64, u64)>,
    failure: Option<Error>,
}

/// Something that a page looks at. Dropping it takes back what it waits for.
pub(super) struct Seat<'s> {
    studio: &'s Studio,
    page: u64,
    number: u64,
}

impl Studio {
    /// Starts the hosts.
    pub(super) fn start(cluster: &Cluster) -> Result<Self, Error> {
        titan::init();
        let parts = Kernel::new("mandelbrot").start(cluster)?;
        Ok(Self { inner: Mutex::default(), changed: Condvar::new(), parts, views: AtomicU64::new(0) })
    }

    /// Takes the tiles that hosts send, until the batch is over.
    fn take_tiles(&self) {
        loop {
            let next = self.parts.next();
            let mut inner = self.lock();
            match next {
                Ok(Some(part)) => {
                    let result = part.result.map_err(|reason| TileError::Task { reason });
                    inner.atlas.ended(part.number, result, part.host.as_deref().unwrap_or_default());
                }
                Ok(None) => return,
                Err(error) => {
                    inner.failure = Some(error);
                    return;
                }
            }
            self.hand_out(&mut inner);
            drop(inner);
            self.changed.notify_all();
        }
    }

    /// Starts the thread that takes them.
    pub(super) fn begin(self: &Arc<Self>) -> std::io::Result<JoinHandle<()>> {
        let studio = Arc::clone(self);
        thread::Builder::new().name("tiles".to_owned()).spawn(move || studio.take_tiles())
    }

    /// Ends everything. The thread that takes tiles ends when all hosts are told.
    pub(super) fn end(&self) {
        self.parts.end();
    }

    /// Returns the reason why nothing is computed any more.
    pub(super) fn failure(&self) -> Option<Error> {
        self.lock().failure.clone()
    }

    /// Returns the hosts as they are at the moment.
    pub(super) fn hosts(&self) -> Vec<HostState> {
        self.parts.hosts()
    }

    /// Begins a view, which is the `turn`-th of its page. Earlier ones of the same page are over, also if they arrive later.
    pub(super) fn sit_down(&self, page: u64, turn: u64) -> Seat<'_> {
        let number = self.views.fetch_add(1, Ordering::Relaxed) + 1;
        let mut inner = self.lock();
        let is_newest = inner.newest.get(&page).is_none_or(|(newest, _)| *newest <= turn);
        if is_newest && let Some((_, before)) = inner.newest.insert(page, (turn, number)) {
            inner.atlas.leave(before);
        }
        drop(inner);
        self.changed.notify_all();
        Seat { studio: self, page, number }
    }

    /// Takes back what nobody waits for any more, and gives hosts what is wanted next.
    fn hand_out(&self, inner: &mut Inner) {
        inner.atlas.unwanted().into_iter().for_each(|number| self.parts.cancel(number));
        let slots: u32 = self.parts.hosts().iter().map(|host| host.slots).sum();
        let most = u64::from(slots.max(1)) * POINTS_AHEAD;
        while let Some(want) = inner.atlas.next(most) {
            let number = self.parts.add(&want.params, want.part());
            inner.atlas.begun(number, want);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }
}

impl Seat<'_> {
    /// Asks for tiles, in this order, in place of those that were asked for before.
    pub(super) fn want(&self, wants: impl IntoIterator<Item = Want>) {
        let mut inner = self.studio.lock();
        if self.is_newest(&inner) {
            inner.atlas.want(self.number, wants);
            self.studio.hand_out(&mut inner);
        }
    }

    /// Looks at the atlas until `look` finds something there. None: it is time to see whether the page is still there. An error ends the view.
    pub(super) fn wait<T>(&self, mut look: impl FnMut(&mut Atlas) -> Option<T>) -> Result<Option<T>, TileError> {
        let mut inner = self.studio.lock();
        loop {
            if !self.is_newest(&inner) {
                return Err(TileError::Superseded);
            }
            if let Some(problem) = inner.atlas.problem(self.number) {
                return Err(problem.clone());
            }
            if let Some(found) = look(&mut inner.atlas) {
                return Ok(Some(found));
            }
            let (after, waited) =
                self.studio.changed.wait_timeout(inner, LOOK_SPAN).unwrap_or_else(PoisonError::into_inner);
            if waited.timed_out() {
                return Ok(None);
            }
            inner = after;
        }
    }

    fn is_newest(&self, inner: &Inner) -> bool {
        inner.newest.get(&self.page).is_some_and(|(_, newest)| *newest == self.number)
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let mut inner = self.studio.lock();
        inner.atlas.leave(self.number);
        if self.is_newest(&inner) {
            inner.newest.remove(&self.page);
        }
        self.studio.hand_out(&mut inner);
    }
}
