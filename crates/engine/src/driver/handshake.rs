//! Opens and closes a session with an agent: derives the name of the agent's socket (its *rendezvous name*), exchanges
//! hello messages, and sends the goodbye message.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::Duration;

use super::result_writer::ContentFileSource;
use titan_launch::deadline::LaunchDeadline;
use titan_launch::error::install_hint;
use titan_launch::{AgentLink, LaunchError, LaunchErrorKind};
use titan_manager::WorkerCapacity;
use titan_proto::PROTOCOL_VERSION;
use titan_proto::command::{GPU_RESOURCE, HostResources};
use titan_proto::frame::FrameDecoder;
use titan_proto::handshake::{GOODBYE, HandshakeError, HandshakeMessage, Hello, HostEnvironment, PeerRole};
use titan_proto::hash::sha256_hex;
use titan_proto::id::{Epoch, SessionId};
use titan_proto::message::ManagerDirs;
use titan_proto::message::{SessionConfig, ToAgent};
use titan_store::journal::RecoveryScope;
use titan_store::retained_files::retention_key;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::supervisor::HostSupervisor;

/// Maximum time to wait for an incompatible agent to exit. It counts toward the start timeout.
const REJECTED_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time to wait for the agent to close the connection after the goodbye message.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of hash bytes in a rendezvous name.
const RENDEZVOUS_HASH_BYTES: usize = 12;

/// An agent whose hello message has been received.
pub(super) struct LaunchedAgent {
    pub link: AgentLink,
    pub hello: Hello,
    /// Holds any bytes that arrived after the hello message.
    pub decoder: FrameDecoder,
    /// Time from the start of the launch until the hello message arrived.
    pub connect_time: Duration,
}

/// Returns a random session ID.
pub(super) fn new_session_id() -> SessionId {
    SessionId(RandomState::new().hash_one(0))
}

/// Returns the rendezvous name that identifies the socket of a batch's agent on a host.
pub fn rendezvous_name(batch_secret: u64, host_name: &str) -> String {
    sha256_hex(&[&batch_secret.to_le_bytes(), host_name.as_bytes()].concat())[..2 * RENDEZVOUS_HASH_BYTES].to_owned()
}

/// Reads an agent's hello message. Fails if none arrives or if the agent is incompatible. An incompatible agent is shut
/// down.
pub async fn read_hello(link: &mut AgentLink) -> Result<(Hello, FrameDecoder), LaunchError> {
    let mut received = Vec::new();
    loop {
        let decoded = HandshakeMessage::decode(&received).map_err(|error| LaunchError::handshake_failed(&error))?;
        if let Some((HandshakeMessage::Hello(hello), hello_len)) = decoded {
            if let Err(error) = hello.check_compatibility(&titan_agent::build_id()) {
                // Agents of other protocol versions also understand the goodbye message.
                let _ = link.writer.write_all(GOODBYE).await;
                // Closing the connection immediately could lose the goodbye.
                let _ = timeout(REJECTED_EXIT_TIMEOUT, link.guard.wait_until_closed()).await;
                let launch_error = LaunchError::handshake_failed(&error);
                if hello.session.is_some() {
                    // The error is retryable: this agent is exiting, and the next launch starts the current build.
                    let reason = "stopped the running agent, which is from another build of Titan".to_owned();
                    return Err(LaunchError { kind: LaunchErrorKind::Busy, reason, ..launch_error });
                }
                // Titan uploads its own binary to hosts with the same target platform. An agent for another platform
                // was therefore preinstalled, so suggest installing the current version.
                let is_preinstalled = hello.target != titan_platform::machine::target();
                let installable_target = ["x86_64-linux", "aarch64-linux"]
                    .into_iter()
                    .find(|target| is_preinstalled && *target == hello.target);
                return Err(LaunchError { hint: installable_target.map(install_hint), ..launch_error });
            }
            let mut decoder = FrameDecoder::default();
            decoder.push(&received[hello_len..]);
            return Ok((hello, decoder));
        }
        if decoded.is_some() {
            return Err(LaunchError::handshake_failed(&HandshakeError::NotTitan));
        }
        let mut buffer = [0; 4 << 10];
        match link.reader.read(&mut buffer).await {
            Ok(length @ 1..) => received.extend_from_slice(&buffer[..length]),
            _ => return Err(LaunchError::agent_exited(&link.stderr.wait_for_text().await)),
        }
    }
}

/// Returns warnings about an agent's environment.
pub(crate) fn environment_warnings(environment: &HostEnvironment, lease: Duration, is_local: bool) -> Vec<String> {
    let locale_warning = environment.missing_locales().map(|(fallback, missing)| {
        format!("locale {missing} is not installed, so tasks use {fallback} (to choose another, set LC_ALL with --env)")
    });
    // No warning is needed for the local host, where the same logout also kills Titan.
    let logout_warning = environment.logout_kill_delay.filter(|delay| !is_local && *delay < lease).map(|delay| {
        let delay_text = if delay.is_zero() { "immediately".to_owned() } else { format!("{} s", delay.as_secs_f32()) };
        format!(
            "systemd kills your tasks {delay_text} after your last session on this host closes, even though the lease has \
             not expired (to prevent this, run 'loginctl enable-linger' on the host)"
        )
    });
    locale_warning.into_iter().chain(logout_warning).collect()
}

/// Shuts down an agent, whether or not it has a session.
pub async fn shut_down_agent(mut link: AgentLink, agent_hello: Hello, epoch: Epoch) {
    let message = match agent_hello.session {
        // An agent exits when a manager names a different session without adopting the agent's attempts.
        Some(_) => {
            Hello { role: PeerRole::Manager, session: Some(SessionId(0)), epoch, last_received: 0, ..agent_hello }
                .encode()
        }
        None => GOODBYE.to_vec(),
    };
    let _ = link.writer.write_all(&message).await;
    link.guard.wait_until_closed().await;
}

/// Sends the goodbye message and waits for the connection to close.
pub(super) async fn send_goodbye(link: &mut AgentLink) {
    let _ = link.writer.write_all(GOODBYE).await;
    let _ = timeout(CLOSE_TIMEOUT, link.guard.wait_until_closed()).await;
}

/// Returns the last line of the agent's stderr, formatted as a suffix for an error message.
pub(crate) async fn stderr_suffix(link: &mut AgentLink) -> String {
    match link.stderr.wait_for_text().await.trim() {
        "" => String::new(),
        stderr => format!("; stderr: {}", stderr.lines().next_back().unwrap_or_default()),
    }
}

impl HostSupervisor {
    /// Waits while the batch is paused for a handover to the next manager (`titan detach`). A paused manager must not
    /// connect, because it would displace the next manager's connection and could not configure the agent.
    pub(super) async fn wait_while_paused(&self) {
        // Journal position 0 is always committed, so only a pause can keep the gate closed.
        self.context.ack_gate.clone().wait_until_open(0).await;
    }

    /// Launches an agent, or connects to the running one, and reads its hello message.
    pub(super) async fn launch(&self, deadline: &LaunchDeadline) -> Result<LaunchedAgent, LaunchError> {
        let context = &self.context;
        let started_at = Instant::now();
        let launch = async {
            let mut link = self
                .launcher
                .launch(&context.launch_context, &rendezvous_name(context.batch_secret, &self.host.name))
                .await?;
            let (hello, decoder) = read_hello(&mut link).await?;
            Ok(LaunchedAgent { link, hello, decoder, connect_time: started_at.elapsed() })
        };
        deadline.run(launch).await.unwrap_or_else(|_| Err(LaunchError::timed_out(context.start_timeout)))
    }

    /// Encodes the `Configure` message, which is the first message of a new session.
    pub(super) fn encode_config(&self, capacity: &WorkerCapacity, compresses: bool) -> Vec<u8> {
        let to_millis = |duration: Duration| duration.as_millis() as u64;
        let absolute = |path: &Path| Some(std::path::absolute(path).ok()?.into_os_string().into_vec());
        let manager_dirs = match (absolute(&self.context.spool.dir), absolute(&self.context.project_dir)) {
            (Some(spool), Some(project)) if self.content_file_source() == ContentFileSource::Agent => {
                Some(ManagerDirs { spool, project })
            }
            _ => None,
        };
        let config = SessionConfig {
            batch: self.context.batch_id.to_string(),
            host: self.host.name.clone(),
            slots: capacity.slots,
            heartbeat_ms: to_millis(self.context.heartbeat_interval),
            lease_ms: to_millis(self.context.lease),
            exits_on_disconnect: self.lease().is_zero(),
            max_cache_bytes: self.context.max_cache_bytes,
            reports_load: self.context.reports_load,
            retention_key: retention_key(self.context.batch_secret),
            remaining_time_ms: capacity
                .allocation
                .as_ref()
                .and_then(|allocation| allocation.remaining_time)
                .map(to_millis),
            declared_gpus: capacity.resources.get(GPU_RESOURCE).copied().or(capacity.gpus),
            reports_gpus: self.context.reports_gpus,
            compresses,
            resources: HostResources { memory_bytes: capacity.memory_bytes, custom: capacity.resources.clone() },
            manager_dirs,
        };
        titan_proto::codec::encode(&ToAgent::Configure(config)).expect("the length of the host name was validated")
    }

    pub(super) fn content_file_source(&self) -> ContentFileSource {
        match self.context.journal.recovery_scope() {
            RecoveryScope::AnyReplica { .. } => ContentFileSource::None,
            RecoveryScope::SameMachine if self.launcher.is_local() => ContentFileSource::Agent,
            RecoveryScope::SameMachine => ContentFileSource::Stream,
        }
    }

    /// Builds the reply to an accepted agent's hello.
    ///
    /// `last_received` is the sequence number of the last frame from the agent, or 0 in a new session.
    /// `adopts_attempts` asks the agent to keep the attempts that an earlier manager started.
    pub(super) fn build_reply_hello(&self, session: SessionId, last_received: u64, adopts_attempts: bool) -> Hello {
        Hello {
            version: PROTOCOL_VERSION,
            role: PeerRole::Manager,
            build: titan_agent::build_id(),
            target: titan_platform::machine::target(),
            cores: titan_platform::machine::cores(),
            memory_bytes: titan_platform::machine::memory_bytes(),
            batch: Some(self.context.batch_id.clone()),
            session: Some(session),
            epoch: self.context.epoch,
            last_received,
            is_sole_agent: false,
            has_stored_results: false,
            adopts_attempts,
            environment: HostEnvironment::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: bool = true;
    const REMOTE: bool = false;

    #[test]
    fn warns_if_logout_kills_tasks_before_lease_expires() {
        let warnings = |kill_delay_ms, lease_secs, is_local| {
            let logout_kill_delay = Some(Duration::from_millis(kill_delay_ms));
            environment_warnings(
                &HostEnvironment { logout_kill_delay, locale_fallback: None },
                Duration::from_secs(lease_secs),
                is_local,
            )
            .concat()
        };
        let warning = warnings(10_000, 600, REMOTE);
        assert!(warning.contains("kills your tasks 10 s after "), "{warning}");
        assert!(warnings(0, 600, REMOTE).contains("kills your tasks immediately after"));
        assert_eq!([warnings(10_000, 5, REMOTE), warnings(0, 0, REMOTE), warnings(0, 600, LOCAL)], ["", "", ""]);
    }
}
