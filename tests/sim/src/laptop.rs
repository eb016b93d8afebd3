//! Suspends the user's processes on the local machine.

use std::sync::Mutex;
use std::task::Waker;
use std::time::Duration;

use titan_platform::sync::lock;

#[derive(Default)]
pub(crate) struct Laptop(Mutex<SleepState>);

#[derive(Default)]
struct SleepState {
    /// Number of sleeps in progress, which may overlap.
    sleep_count: u32,
    /// The threads that would have run during the sleep.
    wakers: Vec<Waker>,
}

impl Laptop {
    /// Returns true if a thread must not run now. It is woken when the sleep ends.
    pub(crate) fn is_asleep(&self, waker: &Waker) -> bool {
        let mut state = lock(&self.0);
        let is_asleep = state.sleep_count > 0;
        state.wakers.extend(is_asleep.then(|| waker.clone()));
        is_asleep
    }

    pub(crate) async fn sleep_for(&self, duration: Duration) {
        lock(&self.0).sleep_count += 1;
        tokio::time::sleep(duration).await;
        let mut state = lock(&self.0);
        state.sleep_count -= 1;
        for waker in state.wakers.drain(..) {
            waker.wake();
        }
    }
}
