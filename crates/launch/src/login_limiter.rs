//! Limits concurrent logins to each sshd or jump host. By default, sshd starts dropping connections at ten pending
//! logins (`MaxStartups 10:30:100`).

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_platform::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::deadline::DeadlinePause;

/// Scales `delay` by a random factor between 0.5 and 1.5, so that logins that were rejected together are not retried
/// together.
pub fn with_jitter(delay: Duration) -> Duration {
    let random = RandomState::new().hash_one(0);
    delay.mul_f64(0.5 + (random % 1_000) as f64 / 1_000.0)
}

/// Holds one semaphore for each sshd or jump host.
#[derive(Debug, Default)]
pub struct LoginLimiter {
    semaphores: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// Permission for one login. Dropping it lets the next login proceed.
pub type LoginPermit = OwnedSemaphorePermit;

impl LoginLimiter {
    /// Waits until fewer than `max_logins` logins are in progress to the sshd that `sshd_key` identifies. The wait
    /// does not count toward the caller's deadline.
    pub(crate) async fn acquire(&self, sshd_key: &str, max_logins: u32) -> LoginPermit {
        let new_semaphore = || Arc::new(Semaphore::new(max_logins.max(1) as usize));
        let semaphore = Arc::clone(lock(&self.semaphores).entry(sshd_key.to_owned()).or_insert_with(new_semaphore));
        let _pause = DeadlinePause::current();
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::deadline::LaunchDeadline;

    #[tokio::test(start_paused = true)]
    async fn login_times_out_but_wait_for_permit_does_not() {
        let limiter = LoginLimiter::default();
        let log_in = async |duration_secs| {
            let login = async {
                let _permit = limiter.acquire("jump", 1).await;
                sleep(Duration::from_secs(duration_secs)).await;
            };
            LaunchDeadline::after(Duration::from_secs(60)).run(login).await.is_ok()
        };
        assert_eq!(tokio::join!(log_in(50), log_in(1_000), log_in(50)), (true, false, true));
    }
}
