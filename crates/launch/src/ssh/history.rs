//! Remembers the outcome of logins to each ssh destination: a refusal, or a *master* (a shared ssh connection) that the
//! user has authenticated at the terminal, or that a recent call to a host daemon has opened.
//!
//! This state is global, because one command may connect to a host in several phases, each with its own launchers. A
//! later phase must not ask for the same password again. Nor may it repeat a refused login, because sshd
//! (`PerSourcePenalties`) or fail2ban could lock the user out. And it should not spend another ten round trips on a login.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use titan_config::cluster::SshOptions;
use titan_fs::create_private_dir_all;
use titan_platform::sync::lock;
use titan_proto::hash::sha256_hex;
use tokio::sync::OwnedMutexGuard;

use super::keys;
use super::master::{self, SshMaster};
use super::options::SshDestination;
use crate::LaunchError;

/// Exponential backoff after refused logins. By default, fail2ban allows four failures in ten minutes.
const INITIAL_BACKOFF: Duration = Duration::from_secs(60);
const BACKOFF_FACTOR: u32 = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(3_600);

/// Prefixes of the environment variables that pass a destination's control sockets to a child process.
const AUTHENTICATED_VAR_PREFIX: &str = "TITAN_SSH_SOCKET_";
const RECENT_VAR_PREFIX: &str = "TITAN_SSH_RECENT_SOCKET_";

static DESTINATIONS: Mutex<BTreeMap<String, DestinationState>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct DestinationState {
    refusal: Option<(LoginRefusal, LoginBackoff)>,
    authenticated_master: Option<Arc<SshMaster>>,
    /// A master that needed no prompt. It exits when it has been idle for a few seconds.
    recent_master: Option<Arc<SshMaster>>,
    /// Held while such a master logs in.
    login_lock: Arc<tokio::sync::Mutex<()>>,
}

/// A login that failed because of the user's credentials or the host's key.
#[derive(Debug, Clone)]
pub(super) struct LoginRefusal {
    pub(super) error: LaunchError,
    /// Whether an interactive login could succeed.
    pub(super) prompt_may_help: bool,
    /// The output of `ssh-add -l` at the time of the refusal.
    pub(super) ssh_agent_keys: String,
}

/// The period after a refusal during which no login is attempted.
#[derive(Debug, Clone, Copy)]
struct LoginBackoff {
    expires_at: Instant,
    duration: Duration,
}

impl LoginBackoff {
    fn after_refusal(previous: Option<Self>, now: Instant) -> Self {
        let duration = match previous {
            // Concurrent logins count as a single refusal.
            Some(previous) if now < previous.expires_at => return previous,
            Some(previous) => (previous.duration * BACKOFF_FACTOR).min(MAX_BACKOFF),
            None => INITIAL_BACKOFF,
        };
        Self { expires_at: now + duration, duration }
    }
}

/// A handle to the state of one destination, keyed by a hash of its ssh arguments.
#[derive(Debug, Clone)]
pub(super) struct LoginHistory(String);

impl LoginHistory {
    pub(super) fn for_destination(destination: &SshDestination, options: &SshOptions) -> Self {
        Self(sha256_hex(destination.non_interactive_arguments(options).join(" ".as_ref()).as_encoded_bytes()))
    }

    fn with_state<T>(&self, f: impl FnOnce(&mut DestinationState) -> T) -> T {
        f(lock(&DESTINATIONS).entry(self.0.clone()).or_default())
    }

    /// Returns the last refusal, unless a new login is worth trying: the backoff has expired, or the ssh-agent now
    /// lists a different, non-empty set of keys.
    pub(super) async fn recent_refusal(&self) -> Option<LoginRefusal> {
        let (refusal, _) = self
            .with_state(|state| state.refusal.clone())
            .filter(|(_, backoff)| Instant::now() < backoff.expires_at)?;
        let ssh_agent_keys = keys::list_ssh_agent_keys().await;
        (ssh_agent_keys.is_empty() || ssh_agent_keys == refusal.ssh_agent_keys).then_some(refusal)
    }

    pub(super) fn record_refusal(&self, refusal: LoginRefusal) {
        self.with_state(|state| {
            let previous = state.refusal.take().map(|(_, backoff)| backoff);
            state.refusal = Some((refusal, LoginBackoff::after_refusal(previous, Instant::now())));
        });
    }

    pub(super) fn record_success(&self) {
        self.with_state(|state| state.refusal = None);
    }

    /// Stores a connection that the user has authenticated, so that it stays open until this process exits.
    pub(super) fn store_authenticated_master(&self, master: Arc<SshMaster>) {
        self.with_state(|state| (state.refusal, state.authenticated_master) = (None, Some(master)));
    }

    /// Returns the connection that the user has authenticated, if it is still open.
    pub(super) async fn authenticated_master(&self) -> Option<Arc<SshMaster>> {
        let master = self
            .with_state(|state| state.authenticated_master.clone())
            .or_else(|| self.inherited_master(AUTHENTICATED_VAR_PREFIX))?;
        master.is_open().await.then_some(master)
    }

    /// Waits until no other caller is logging in to this destination, so that its master can be used.
    pub(super) async fn lock_login(&self) -> OwnedMutexGuard<()> {
        self.with_state(|state| Arc::clone(&state.login_lock)).lock_owned().await
    }

    /// Replaces the recent master. The previous one stays open for as long as it has channels.
    pub(super) fn store_recent_master(&self, master: Arc<SshMaster>) {
        self.with_state(|state| state.recent_master = Some(master));
    }

    /// Returns the recent master, unless it has exited. Its connection may still have broken.
    pub(super) fn recent_master(&self) -> Option<Arc<SshMaster>> {
        let master = self.with_state(|state| state.recent_master.clone());
        master.or_else(|| self.inherited_master(RECENT_VAR_PREFIX)).filter(|master| master.socket().exists())
    }

    /// Removes this process's recent master, so that no later launch shares it.
    pub(super) fn take_recent_master(&self) -> Option<Arc<SshMaster>> {
        self.with_state(|state| state.recent_master.take()).filter(|master| master.socket().exists())
    }

    /// Returns a master that the parent process passed on with [`share_logins`].
    fn inherited_master(&self, var_prefix: &str) -> Option<Arc<SshMaster>> {
        let socket = std::env::var_os(format!("{var_prefix}{}", self.0))?;
        Some(Arc::new(SshMaster::inherited(socket.into())))
    }

    /// Returns the pid of the user's ControlMaster that an earlier command fell back to after a refused login.
    pub(super) fn fallback_master_pid(&self) -> Option<u32> {
        fs::read_to_string(self.pid_file_path()?).ok()?.parse().ok()
    }

    /// Records the pid of the user's ControlMaster on disk, so that later commands skip the refused login while that
    /// master is open. Errors are ignored, because they only cost another login attempt.
    pub(super) fn record_fallback_master_pid(&self, pid: u32) {
        if let Some(path) = self.pid_file_path() {
            let _ =
                path.parent().map_or(Ok(()), create_private_dir_all).and_then(|()| fs::write(&path, pid.to_string()));
        }
    }

    fn pid_file_path(&self) -> Option<PathBuf> {
        Some(titan_platform::directories::state()?.join("titan/control-masters").join(&self.0))
    }
}

/// Lets a Titan child process, which cannot prompt, use this process's connections.
pub fn share_logins(command: &mut Command) {
    for (key, state) in lock(&DESTINATIONS).iter() {
        let masters =
            [(AUTHENTICATED_VAR_PREFIX, &state.authenticated_master), (RECENT_VAR_PREFIX, &state.recent_master)];
        for (var_prefix, master) in masters {
            if let Some(master) = master {
                command.env(format!("{var_prefix}{key}"), master.socket());
            }
        }
    }
}

/// Closes the connections that were kept for later use. Otherwise they close shortly after this process has exited.
pub fn close_logins() {
    lock(&DESTINATIONS).clear();
    master::remove_global_control_dir();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_exponentially_up_to_limit() {
        let start = Instant::now();
        let backoffs = std::iter::successors(Some(LoginBackoff::after_refusal(None, start)), |backoff| {
            Some(LoginBackoff::after_refusal(Some(*backoff), backoff.expires_at))
        });
        let expiry_minutes: Vec<u64> =
            backoffs.take(5).map(|backoff| (backoff.expires_at - start).as_secs() / 60).collect();
        assert_eq!(expiry_minutes, [1, 5, 21, 81, 141]);
    }

    #[test]
    fn concurrent_refusals_count_once() {
        let now = Instant::now();
        let first = LoginBackoff::after_refusal(None, now);
        assert_eq!(LoginBackoff::after_refusal(Some(first), now + INITIAL_BACKOFF / 2).expires_at, first.expires_at);
    }
}
