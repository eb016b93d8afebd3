//! A bounded multi-producer queue that feeds the event loop.
//!
//! Waking the event loop costs more than handling an event. Senders can therefore mark items as delayable, which lets
//! the receiver collect them in batches.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use titan_platform::sync::lock;

/// The receiving half of the queue. Dropping it closes the queue.
pub(super) struct Inbox<T>(Arc<InboxShared<T>>);

/// The sending half of an [`Inbox`].
pub(super) struct InboxSender<T>(Arc<InboxShared<T>>);

struct InboxShared<T> {
    state: Mutex<InboxState<T>>,
    /// Wakes the receiver.
    item_available: Condvar,
    /// Wakes senders that are blocked on a full queue.
    space_available: Condvar,
    capacity: usize,
}

struct InboxState<T> {
    items: VecDeque<T>,
    /// Whether the receiver must be woken without delay, because an item is not delayable or the time for batching has
    /// passed.
    is_urgent: bool,
    /// Whether the receiver is asleep and has not been notified yet.
    receiver_needs_wakeup: bool,
    blocked_sender_count: usize,
    is_closed: bool,
}

impl<T> Inbox<T> {
    /// Creates an inbox that holds at most `capacity` items.
    pub(super) fn new(capacity: usize) -> Self {
        let state = InboxState {
            items: VecDeque::new(),
            is_urgent: false,
            receiver_needs_wakeup: false,
            blocked_sender_count: 0,
            is_closed: false,
        };
        Self(Arc::new(InboxShared {
            state: Mutex::new(state),
            item_available: Condvar::new(),
            space_available: Condvar::new(),
            capacity,
        }))
    }

    pub(super) fn sender(&self) -> InboxSender<T> {
        InboxSender(Arc::clone(&self.0))
    }

    /// Waits up to `timeout` for items, and returns all that are queued.
    ///
    /// For the first `max_delay` of the wait, delayable items accumulate without waking the receiver, unless they fill
    /// half of the queue.
    pub(super) fn recv_batch(&self, timeout: Duration, max_delay: Duration) -> VecDeque<T> {
        let mut state = lock(&self.0.state);
        let batching_window = max_delay.min(timeout);
        if !batching_window.is_zero() {
            state = self.0.wait_while(state, batching_window, |state| {
                !state.is_urgent && state.items.len() < self.0.capacity / 2
            });
        }
        if state.items.is_empty() {
            // The batching window has passed, so any item must now wake the receiver.
            state.is_urgent = true;
            state = self.0.wait_while(state, timeout - batching_window, |state| state.items.is_empty());
        }
        state.is_urgent = false;
        if state.blocked_sender_count > 0 {
            self.0.space_available.notify_all();
        }
        std::mem::take(&mut state.items)
    }

    /// Closes the queue, which makes all pending and future sends fail.
    pub(super) fn close(&self) {
        lock(&self.0.state).is_closed = true;
        self.0.space_available.notify_all();
    }
}

impl<T> Drop for Inbox<T> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<T> Clone for InboxSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> InboxSender<T> {
    /// Sends an item and wakes the receiver. Blocks while the queue is full, and returns false if it is closed.
    pub(super) fn send(&self, item: T) -> bool {
        self.send_batched(item, false)
    }

    /// Like [`InboxSender::send`], but if `can_delay` is set, the item may be batched with later ones.
    pub(super) fn send_batched(&self, item: T, can_delay: bool) -> bool {
        let mut state = lock(&self.0.state);
        while state.items.len() >= self.0.capacity && !state.is_closed {
            state.blocked_sender_count += 1;
            state = self.0.space_available.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.blocked_sender_count -= 1;
        }
        if state.is_closed {
            return false;
        }
        state.items.push_back(item);
        state.is_urgent |= !can_delay;
        let should_wake = state.receiver_needs_wakeup && (state.is_urgent || state.items.len() >= self.0.capacity / 2);
        if should_wake {
            // Avoid redundant notifications from later sends.
            state.receiver_needs_wakeup = false;
            self.0.item_available.notify_one();
        }
        true
    }
}

impl<T> InboxShared<T> {
    /// Blocks the receiver while `condition` holds, for at most `timeout`.
    fn wait_while<'s>(
        &self,
        mut state: MutexGuard<'s, InboxState<T>>,
        timeout: Duration,
        condition: impl Fn(&InboxState<T>) -> bool,
    ) -> MutexGuard<'s, InboxState<T>> {
        let keep_waiting = |state: &mut InboxState<T>| {
            state.receiver_needs_wakeup = condition(state);
            state.receiver_needs_wakeup
        };
        state = self
            .item_available
            .wait_timeout_while(state, timeout, keep_waiting)
            .unwrap_or_else(PoisonError::into_inner)
            .0;
        state.receiver_needs_wakeup = false;
        state
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Instant;

    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);
    const SHORT_DELAY: Duration = Duration::from_millis(30);
    const CAN_DELAY: bool = true;

    #[test]
    fn delayable_items_are_batched_for_max_delay() {
        let inbox = Inbox::new(100);
        let started = Instant::now();
        assert!(inbox.sender().send_batched(1, CAN_DELAY) && inbox.sender().send_batched(2, CAN_DELAY));
        assert_eq!(inbox.recv_batch(LONG_TIMEOUT, SHORT_DELAY), [1, 2]);
        assert!(started.elapsed() >= SHORT_DELAY);
    }

    #[test]
    fn urgent_item_flushes_batch_in_order() {
        let inbox = Inbox::new(100);
        let sender = inbox.sender();
        let producer = thread::spawn(move || sender.send_batched(1, CAN_DELAY) && sender.send(2));
        let mut received = Vec::new();
        while received.len() < 2 {
            received.extend(inbox.recv_batch(LONG_TIMEOUT, LONG_TIMEOUT));
        }
        assert_eq!(received, [1, 2]);
        assert!(producer.join().unwrap());
    }

    #[test]
    fn delayable_item_wakes_receiver_after_batching_window() {
        let inbox = Inbox::new(100);
        let sender = inbox.sender();
        let started = Instant::now();
        let producer = thread::spawn(move || {
            thread::sleep(SHORT_DELAY);
            sender.send_batched(1, CAN_DELAY)
        });
        assert_eq!(inbox.recv_batch(LONG_TIMEOUT, Duration::from_millis(1)), [1]);
        assert!(started.elapsed() < LONG_TIMEOUT / 2);
        assert!(producer.join().unwrap());
    }

    #[test]
    fn blocked_sender_wakes_when_inbox_is_dropped() {
        let inbox = Inbox::new(2);
        let sender = inbox.sender();
        let producer = thread::spawn(move || (0..4).map(|number| sender.send(number)).collect::<Vec<_>>());
        let mut received_count = 0;
        while received_count < 2 {
            received_count += inbox.recv_batch(LONG_TIMEOUT, Duration::ZERO).len();
        }
        drop(inbox);
        let send_results = producer.join().unwrap();
        assert!(send_results[0] && send_results[1], "{send_results:?}");
    }
}
