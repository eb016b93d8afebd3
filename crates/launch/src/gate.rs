//! Limits how many logins to one sshd, or through one jump host, are under way at once. sshd drops logins beyond about
//! ten (MaxStartups 10:30:100).

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Returns a random span between half and one and a half of this one, so that hosts that were turned away together
/// don't come back together.
pub fn jittered(span: Duration) -> Duration {
    let random = RandomState::new().hash_one(0);
    span.mul_f64(0.5 + (random % 1_000) as f64 / 1_000.0)
}

/// One gate for each sshd or jump host.
#[derive(Debug, Default)]
pub struct Gates {
    gates: Mutex<SortedMap<String, Arc<Semaphore>>>,
}

/// A place at a gate. It is free again when this is dropped.
pub type LoginPermit = OwnedSemaphorePermit;

impl Gates {
    /// Waits for a place at the gate of that name, which lets `most` in at once.
    pub(crate) async fn enter(&self, name: &str, most: u32) -> LoginPermit {
        let new = || Arc::new(Semaphore::new(most.max(1) as usize));
        let gate = Arc::clone(lock(&self.gates).entry(name.to_owned()).or_insert_with(new));
        gate.acquire_owned().await.expect("no gate is ever closed")
    }
}
