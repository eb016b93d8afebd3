//! What this process knows about logging in to each destination: a refusal, or a connection that the user has authenticated.
//!
//! This state is global, because one command may reach a host in several phases, each with its own launchers. None of them may repeat a
//! refused login, for which sshd (`PerSourcePenalties`) and fail2ban lock the user out, or ask for the same password again.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use titan_collections::SortedMap;
use titan_config::cluster::SshOptions;
use titan_platform::sync::lock;
use titan_store::hash::sha256;
use titan_store::make_folders;

use super::keys;
use super::master::Master;
use super::options::Destination;
use crate::LaunchError;

/// The pause after a first refusal, its growth, and its maximum. fail2ban's default allows four failures in ten minutes.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(3_600);

static DESTINATIONS: Mutex<SortedMap<String, State>> = Mutex::new(SortedMap::new());

#[derive(Default)]
struct State {
    refusal: Option<(Refusal, Pause)>,
    authenticated: Option<Arc<Master>>,
}

/// A login that failed because of the user's credentials or the host's key.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    pub(super) error: LaunchError,
    /// Whether ssh could succeed by asking the user.
    pub(super) can_prompt: bool,
    /// The keys that the ssh-agent had.
    pub(super) agent_keys: String,
}

/// The time in which no login is attempted.
#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    duration: Duration,
}

impl Pause {
    fn after_refusal(previous: Option<Self>, now: Instant) -> Self {
        let duration = match previous {
            // Logins that were in progress together count once.
            Some(previous) if now < previous.until => return previous,
            Some(previous) => (previous.duration * PAUSE_FACTOR).min(MAX_PAUSE),
            None => FIRST_PAUSE,
        };
        Self { until: now + duration, duration }
    }
}

/// A handle to the state of one destination.
#[derive(Debug, Clone)]
pub(super) struct Access(String);

impl Access {
    pub(super) fn of(destination: &Destination, options: &SshOptions) -> Self {
        Self(sha256(destination.arguments(options).join(" ".as_ref()).as_encoded_bytes()))
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(lock(&DESTINATIONS).entry(self.0.clone()).or_default())
    }

    /// Returns the last refusal, unless its pause is over or the keys in the ssh-agent have changed.
    pub(super) async fn refusal(&self) -> Option<Refusal> {
        let (refusal, _) =
            self.with(|state| state.refusal.clone()).filter(|(_, pause)| Instant::now() < pause.until)?;
        let agent_keys = keys::in_agent().await;
        (agent_keys.is_empty() || agent_keys == refusal.agent_keys).then_some(refusal)
    }

    pub(super) fn record_refusal(&self, refusal: Refusal) {
        self.with(|state| {
            let previous = state.refusal.take().map(|(_, pause)| pause);
            state.refusal = Some((refusal, Pause::after_refusal(previous, Instant::now())));
        });
    }

    pub(super) fn record_success(&self) {
        self.with(|state| state.refusal = None);
    }

    /// Keeps a connection that the user has authenticated until this process exits.
    pub(super) fn keep(&self, master: Arc<Master>) {
        self.with(|state| *state = State { refusal: None, authenticated: Some(master) });
    }

    /// Returns the connection that the user has authenticated, if it is still open.
    pub(super) async fn authenticated(&self) -> Option<Arc<Master>> {
        let master = self.with(|state| state.authenticated.clone()).or_else(|| self.inherited())?;
        master.is_open().await.then_some(master)
    }

    fn inherited(&self) -> Option<Arc<Master>> {
        let socket = std::env::var_os(self.variable())?;
        Some(Arc::new(Master::of_parent(socket.into())))
    }

    /// Returns the name of the variable that passes this destination's socket to a child process.
    fn variable(&self) -> String {
        format!("TITAN_SSH_SOCKET_{}", self.0)
    }

    /// Returns the pid of the user's ControlMaster that an earlier command had to use.
    pub(super) fn needed_master(&self) -> Option<u32> {
        fs::read_to_string(self.marker()?).ok()?.parse().ok()
    }

    /// Spares later commands a refused login while this ControlMaster is open. Without the file, they only find out again.
    pub(super) fn record_needed_master(&self, pid: u32) {
        if let Some(marker) = self.marker() {
            let _ = marker.parent().map_or(Ok(()), make_folders).and_then(|()| fs::write(&marker, pid.to_string()));
        }
    }

    fn marker(&self) -> Option<PathBuf> {
        Some(titan_platform::directories::state()?.join("titan/control-masters").join(&self.0))
    }
}

/// Lets a Titan child process, which cannot prompt, use the connections that the user has authenticated.
pub fn share_logins(child: &mut Command) {
    for (key, state) in lock(&DESTINATIONS).iter() {
        child.envs(state.authenticated.iter().map(|master| (Access(key.clone()).variable(), master.socket())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_logins_are_repeated_after_growing_pauses() {
        let start = Instant::now();
        let pauses = std::iter::successors(Some(Pause::after_refusal(None, start)), |pause| {
            Some(Pause::after_refusal(Some(*pause), pause.until))
        });
        let minutes: Vec<u64> = pauses.take(5).map(|pause| (pause.until - start).as_secs() / 60).collect();
        assert_eq!(minutes, [1, 5, 21, 81, 141]);
    }

    #[test]
    fn concurrent_refusals_count_once() {
        let now = Instant::now();
        let first = Pause::after_refusal(None, now);
        assert_eq!(Pause::after_refusal(Some(first), now + FIRST_PAUSE / 2).until, first.until);
    }
}
