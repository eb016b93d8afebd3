//! Opens and closes a session with an agent: its rendezvous name, the exchange of hellos, and the goodbye.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use titan_launch::prompt::Deadline;
use titan_launch::reasons::install_hint;
use titan_launch::{LaunchError, LaunchErrorKind, Link};
use titan_manager::Capacity;
use titan_proto::PROTOCOL_VERSION;
use titan_proto::command::GPU_RESOURCE;
use titan_proto::frame::Decoder;
use titan_proto::handshake::{GOODBYE, HandshakeError, Hello, Opening, Role, Surroundings};
use titan_proto::id::{Epoch, SessionId};
use titan_proto::message::{Configure, ToAgent};
use titan_store::hash::sha256;
use titan_store::leftovers::kept_key;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::host::HostTask;

/// Time a rejected agent has to exit. It counts towards the start timeout.
const REJECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time the peer has to close the connection after the goodbye.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of hash bytes in a rendezvous name.
const RENDEZVOUS_BYTES: usize = 12;

/// An agent whose hello has been received.
pub(super) struct Agent {
    pub link: Link,
    pub hello: Hello,
    pub decoder: Decoder,
    pub took: Duration,
}

pub(super) fn new_session_id() -> SessionId {
    SessionId(RandomState::new().hash_one(0))
}

/// Returns the rendezvous name of a batch's agent on the given host.
pub fn rendezvous_name(secret: u64, host: &str) -> String {
    sha256(&[&secret.to_le_bytes(), host.as_bytes()].concat())[..2 * RENDEZVOUS_BYTES].to_owned()
}

/// The builds of agents that a manager works with. All of them speak its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcceptedBuilds {
    /// Only its own, because the kernels of another build could compute different bits.
    Own,
    /// Also that of an agent which is already running the batch, so that an upgrade interrupts no command.
    OwnOrRunning,
}

/// Reads an agent's hello. Fails if none arrives, or if the agent is incompatible, in which case it is shut down.
pub async fn read_hello(link: &mut Link, accepted: AcceptedBuilds) -> Result<(Hello, Decoder), LaunchError> {
    let mut bytes = Vec::new();
    loop {
        let opening = Opening::decode(&bytes).map_err(|error| LaunchError::handshake(&error))?;
        if let Some((Opening::Hello(hello), length)) = opening {
            let is_adopted = accepted == AcceptedBuilds::OwnOrRunning && hello.session.is_some();
            let build = if is_adopted { hello.build.clone() } else { titan_agent::build() };
            if let Err(error) = hello.check(&build) {
                // Agents of other versions understand this goodbye too.
                let _ = link.writer.write_all(GOODBYE).await;
                // Closing the connection immediately could lose the goodbye.
                let _ = timeout(REJECT_TIMEOUT, link.guard.closed()).await;
                let refusal = LaunchError::handshake(&error);
                if hello.session.is_some() {
                    // The agent exits now, and the next one is of this build.
                    let reason = "stopped the running agent, which is from another build of Titan".to_owned();
                    return Err(LaunchError { kind: LaunchErrorKind::Busy, reason, ..refusal });
                }
                // An installed agent is left over from another version.
                let is_installed = hello.target != titan_platform::machine::target();
                let target =
                    ["x86_64-linux", "aarch64-linux"].into_iter().find(|it| is_installed && *it == hello.target);
                return Err(LaunchError { hint: target.map(install_hint), ..refusal });
            }
            let mut decoder = Decoder::default();
            decoder.push(&bytes[length..]);
            return Ok((hello, decoder));
        }
        if opening.is_some() {
            return Err(LaunchError::handshake(&HandshakeError::NotTitan));
        }
        let mut buffer = [0; 4 << 10];
        match link.reader.read(&mut buffer).await {
            Ok(length @ 1..) => bytes.extend_from_slice(&buffer[..length]),
            _ => return Err(LaunchError::agent_ended(&link.stderr.wait_for_text().await)),
        }
    }
}

/// Lists warnings about an agent's environment.
pub(crate) fn remarks(surroundings: &Surroundings, lease: Duration, is_local: bool) -> Vec<String> {
    let locale = surroundings.locale.as_ref().and_then(|locale| locale.split_once(' ')).map(|(has, lacks)| {
        format!(
            "locale {lacks} is not installed, so tasks use {has} (to use the same locale on all hosts, pass --env \
             LC_ALL=C.UTF-8)"
        )
    });
    // Locally, the same logout kills titan too, so there is nothing to warn about.
    let end = surroundings.end_after_logout.filter(|end| !is_local && *end < lease).map(|end| {
        let when = if end.is_zero() { "immediately".to_owned() } else { format!("{} s", end.as_secs_f32()) };
        format!(
            "systemd kills your tasks {when} after your last session on this host closes, even though the lease has \
             not expired (to prevent this, run 'loginctl enable-linger' on the host)"
        )
    });
    locale.into_iter().chain(end).collect()
}

/// Shuts an agent down, whether or not it has a session.
pub async fn shut_down_agent(mut link: Link, agent: Hello, epoch: Epoch) {
    let bytes = match agent.session {
        Some(_) => Hello { role: Role::Manager, session: Some(SessionId(0)), epoch, last_seen: 0, ..agent }.encode(),
        None => GOODBYE.to_vec(),
    };
    let _ = link.writer.write_all(&bytes).await;
    link.guard.closed().await;
}

/// Sends the goodbye and waits for the connection to close.
pub(super) async fn send_goodbye(link: &mut Link) {
    let _ = link.writer.write_all(GOODBYE).await;
    let _ = timeout(CLOSE_TIMEOUT, link.guard.closed()).await;
}

/// Returns the last line of the peer's stderr, formatted as a suffix for an error message.
pub(crate) async fn stderr_suffix(link: &mut Link) -> String {
    match link.stderr.wait_for_text().await.trim() {
        "" => String::new(),
        words => format!("; stderr: {}", words.lines().next_back().unwrap_or_default()),
    }
}

impl HostTask {
    /// A paused manager must not connect: it would displace the next manager's connection, and it cannot configure an agent.
    pub(super) async fn wait_while_paused(&self) {
        self.common.gate.clone().opened(0).await;
    }

    /// Launches an agent, or connects to the running one, and reads its hello.
    pub(super) async fn launch(&self, deadline: Deadline) -> Result<Agent, LaunchError> {
        let common = &self.common;
        let started_at = Instant::now();
        let attempt = async {
            let mut link =
                self.launcher.launch(&common.launching, &rendezvous_name(common.secret, &self.host.name)).await?;
            let (hello, decoder) = read_hello(&mut link, common.accepted_builds).await?;
            Ok(Agent { link, hello, decoder, took: started_at.elapsed() })
        };
        deadline.run(attempt).await.unwrap_or_else(|_| Err(LaunchError::too_slow(common.start_timeout)))
    }

    /// Returns the first message to a new worker.
    pub(super) fn configuration(&self, capacity: &Capacity) -> Vec<u8> {
        let millis = |span: Duration| span.as_millis() as u64;
        let configure = Configure {
            batch: self.common.batch.to_string(),
            host: self.host.name.clone(),
            slots: capacity.slots,
            heartbeat_ms: millis(self.common.heartbeat),
            lease_ms: millis(self.common.lease),
            ends_with_channel: self.lease().is_zero(),
            cache_bytes: self.common.cache_bytes,
            reports_load: self.common.reports_load,
            kept_key: kept_key(self.common.secret),
            time_left_ms: capacity.loan.as_ref().and_then(|allocation| allocation.left).map(millis),
            declared_gpus: capacity.resources.get(GPU_RESOURCE).copied().or(capacity.gpus),
            reports_gpus: self.common.reports_gpus,
        };
        titan_proto::codec::encode(&ToAgent::Configure(configure)).expect("a host's name was checked to be short")
    }

    /// Returns the reply to an accepted agent's hello. It names the agent's build, since an agent refuses any other.
    pub(super) fn hello(&self, agent: &Hello, session: SessionId, last_seen: u64, adopts: bool) -> Hello {
        Hello {
            version: PROTOCOL_VERSION,
            role: Role::Manager,
            build: agent.build.clone(),
            target: titan_platform::machine::target(),
            cores: titan_platform::machine::cores(),
            memory_bytes: titan_platform::machine::memory_bytes(),
            kernels: kernels::KERNELS.iter().map(|kernel| kernel.name().to_owned()).collect(),
            batch: Some(self.common.batch.clone()),
            session: Some(session),
            epoch: self.common.epoch,
            last_seen,
            is_alone: false,
            adopts,
            surroundings: Surroundings::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_kills_tasks_before_their_lease_expires_causes_a_warning() {
        let said = |end_ms, lease, is_local| {
            let end_after_logout = Some(Duration::from_millis(end_ms));
            remarks(&Surroundings { end_after_logout, locale: None }, Duration::from_secs(lease), is_local).concat()
        };
        let usual = said(10_000, 600, false);
        assert!(usual.contains("kills your tasks 10 s after "), "{usual}");
        assert!(said(0, 600, false).contains("kills your tasks immediately after"));
        assert_eq!([said(10_000, 5, false), said(0, 0, false), said(0, 600, true)], ["", "", ""]);
    }
}
