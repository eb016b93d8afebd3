//! The deadline for connecting to a host, and the pauses that do not count toward it.
//!
//! Whatever pauses a deadline must have a timeout of its own, or wait for something that has one.

use std::pin::pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use titan_platform::sync::lock;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// Minimum interval between checks of a [`LaunchDeadline`] while a pause keeps postponing it.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Measures the pauses that apply to all deadlines.
static GLOBAL_CLOCK: LazyLock<SharedClock> = LazyLock::new(SharedClock::default);

tokio::task_local! {
    /// Measures the pauses of the innermost [`LaunchDeadline::run`] call.
    static CURRENT_CLOCK: SharedClock;
}

type SharedClock = Arc<Mutex<PauseClock>>;

/// Measures the time during which at least one [`DeadlinePause`] exists.
#[derive(Debug, Default)]
struct PauseClock {
    pause_count: usize,
    /// `None` while `pause_count` is 0.
    paused_at: Option<Instant>,
    /// The paused time before `paused_at`.
    earlier_time: Duration,
}

impl PauseClock {
    fn paused_time(&self) -> Duration {
        self.earlier_time + self.paused_at.map(|paused_at| paused_at.elapsed()).unwrap_or_default()
    }
}

/// Postpones deadlines until it is dropped.
pub(crate) struct DeadlinePause(SharedClock);

impl DeadlinePause {
    /// Pauses all deadlines, during the use of something that all launches share: the terminal or the uplink.
    pub(crate) fn all() -> Self {
        Self::start(Arc::clone(&GLOBAL_CLOCK))
    }

    /// Pauses the deadline under which the caller runs, if any.
    pub(crate) fn current() -> Self {
        Self::start(CURRENT_CLOCK.try_with(Arc::clone).unwrap_or_default())
    }

    fn start(clock: SharedClock) -> Self {
        let mut state = lock(&clock);
        state.pause_count += 1;
        state.paused_at.get_or_insert_with(Instant::now);
        drop(state);
        Self(clock)
    }
}

impl Drop for DeadlinePause {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.pause_count -= 1;
        if state.pause_count == 0 {
            state.earlier_time = state.paused_time();
            state.paused_at = None;
        }
    }
}

/// A deadline for connecting to a host. Prompts, uploads of executables and the wait for a turn to connect do not count.
#[derive(Debug, Clone)]
pub struct LaunchDeadline {
    expires_at: Instant,
    /// The paused time of [`GLOBAL_CLOCK`] when the deadline was created. `None` if the deadline ignores that clock.
    initial_global_pause: Option<Duration>,
    own_clock: SharedClock,
}

impl LaunchDeadline {
    /// Returns a deadline that expires after `duration`, plus any pauses.
    pub fn after(duration: Duration) -> Self {
        Self { initial_global_pause: Some(lock(&GLOBAL_CLOCK).paused_time()), ..Self::fixed(duration) }
    }

    /// Returns a deadline that prompts and uploads do not extend.
    pub fn fixed(duration: Duration) -> Self {
        Self { expires_at: Instant::now() + duration, initial_global_pause: None, own_clock: SharedClock::default() }
    }

    /// Returns the earlier deadline.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        std::cmp::min_by_key(self, other, Self::effective_expiry)
    }

    /// Runs a future until the deadline.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, Elapsed> {
        let mut future = pin!(CURRENT_CLOCK.scope(Arc::clone(&self.own_clock), future));
        let mut wake_at = self.effective_expiry();
        loop {
            let previous_expiry = self.effective_expiry();
            let result = timeout_at(wake_at, &mut future).await;
            // A timeout is final only if no pause has postponed the deadline meanwhile.
            if result.is_ok() || self.effective_expiry() == previous_expiry {
                return result;
            }
            wake_at = self.effective_expiry().max(Instant::now() + MIN_CHECK_INTERVAL);
        }
    }

    /// Returns the deadline, extended by the pauses since it was created.
    fn effective_expiry(&self) -> Instant {
        let global_pause =
            self.initial_global_pause.map(|initial| lock(&GLOBAL_CLOCK).paused_time().saturating_sub(initial));
        self.expires_at + global_pause.unwrap_or_default() + lock(&self.own_clock).paused_time()
    }
}
