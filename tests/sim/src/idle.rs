//! Lets a tokio task wait until no other task can run at the current virtual time.

use std::cell::RefCell;
use std::collections::VecDeque;

use tokio::sync::oneshot;

thread_local! {
    static WAITERS: RefCell<VecDeque<oneshot::Sender<()>>> = const { RefCell::new(VecDeque::new()) };
}

/// Returns once all other tasks are blocked. Virtual time does not advance in the meantime.
pub(crate) async fn wait_until_idle() {
    let (sender, receiver) = oneshot::channel();
    WAITERS.with_borrow_mut(|waiters| waiters.push_back(sender));
    let _ = receiver.await;
}

/// Wakes the oldest waiter that has not been dropped. The runtime calls this when all tasks are blocked, before it
/// advances the clock.
pub(crate) fn on_park() {
    while let Some(waiter) = WAITERS.with_borrow_mut(VecDeque::pop_front)
        && waiter.send(()).is_err()
    {}
}
