//! Runs blocking reads on a limited number of threads. A thread takes the next read without being woken for it, which
//! would cost more than reading a small file.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use titan_platform::sync::lock;
use titan_system::System;
use tokio::sync::oneshot;

type Read = Box<dyn FnOnce() + Send>;

pub(super) struct ReadQueue {
    system: Arc<dyn System>,
    state: Arc<Mutex<QueueState>>,
}

struct QueueState {
    reads: VecDeque<Read>,
    unused_thread_count: u32,
}

impl ReadQueue {
    pub(super) fn new(system: Arc<dyn System>, max_threads: u32) -> Self {
        Self {
            system,
            state: Arc::new(Mutex::new(QueueState { reads: VecDeque::new(), unused_thread_count: max_threads })),
        }
    }

    /// Queues a read. The channel closes without a result if the read panics.
    pub(super) fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.push(Box::new(move || drop(sender.send(read()))));
        receiver
    }

    fn push(&self, read: Read) {
        let mut state = lock(&self.state);
        state.reads.push_back(read);
        let Some(unused_thread_count) = state.unused_thread_count.checked_sub(1) else { return };
        state.unused_thread_count = unused_thread_count;
        drop(state);
        let state = Arc::clone(&self.state);
        self.system.spawn_blocking(Box::new(move || {
            while let Some(read) = take_or_retire(&state) {
                // The panic hook has reported the cause.
                let _ = catch_unwind(AssertUnwindSafe(read));
            }
        }));
    }
}

/// Returns the next read. If there is none, the calling thread counts as unused.
fn take_or_retire(state: &Mutex<QueueState>) -> Option<Read> {
    let mut state = lock(state);
    state.unused_thread_count += u32::from(state.reads.is_empty());
    state.reads.pop_front()
}

impl Drop for ReadQueue {
    fn drop(&mut self) {
        lock(&self.state).reads.clear();
    }
}
