//! The Hello and Goodbye messages, whose format is the same in all protocol versions.
//!
//! Because the format is fixed, a manager and an agent of any two versions can report which side needs an update, and
//! can close a session.
//!
//! ```text
//! Hello    "TITAN\r\n\0" | version u16 | role u16 | length u32 | lines of key=value, UTF-8      (little endian)
//! Goodbye  "TITANBYE"
//! ```
//! Unknown keys are ignored, and missing keys have defaults. Numbers and strings from the peer are clamped.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::PROTOCOL_VERSION;
use crate::id::{BatchId, Epoch, SessionId};

/// The first bytes of every Hello.
pub const MAGIC: &[u8; 8] = b"TITAN\r\n\0";
/// The complete Goodbye message.
pub const GOODBYE: &[u8; 8] = b"TITANBYE";

/// Length of the fields that precede a Hello's body: the magic bytes, version, role and body length.
const HEADER_BYTES: usize = 16;
/// Maximum length of a Hello's body.
pub const MAX_BODY_BYTES: usize = 64 << 10;
/// Upper bound on the core count that a peer reports. Larger values are implausible and are clamped.
pub const MAX_CORES: u32 = 4_096;
/// Upper bound on the memory that a peer reports (1 PiB). Larger values are implausible and are clamped.
pub const MAX_MEMORY_BYTES: u64 = 1 << 50;
/// Maximum length of a string in a Hello. Longer strings are truncated.
const MAX_TEXT_CHARS: usize = 200;

/// The role of a Hello's sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRole {
    /// The agent on a host.
    Agent = 0,
    /// The manager, which runs in the `titan` process.
    Manager = 1,
}

/// The first message that each side sends on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Protocol version that the sender speaks after the handshake.
    pub version: u16,
    /// The sender's role.
    pub role: PeerRole,
    /// The sender's build ID: its Titan version and, if known, a hash that identifies the exact build.
    pub build: String,
    /// The platform of the build, such as `x86_64-linux`.
    pub target: String,
    /// Number of cores available to the sender.
    pub cores: u32,
    /// Memory available to the sender.
    pub memory_bytes: u64,
    /// The batch, or `None` if the sender is an agent that has not joined one yet.
    pub batch: Option<BatchId>,
    /// The session, or `None` if the sender is an agent that has not joined one yet.
    pub session: Option<SessionId>,
    /// The latest manager epoch (generation number) that the sender knows of.
    pub epoch: Epoch,
    /// The last sequence number that the sender has received from its peer, or 0 in a new session.
    pub last_received: u64,
    /// Set by an agent if no other agent of this batch is running on the host, and none has left processes behind.
    pub is_sole_agent: bool,
    /// Set by a manager that will take over the task attempts that a previous manager left on the agent.
    pub adopts_attempts: bool,
    /// Set by an agent whose predecessor on the host has exited in an orderly way, and has stored its results.
    pub has_stored_results: bool,
    /// Set by an agent to report unusual properties of its host.
    pub environment: HostEnvironment,
}

/// Properties of an agent's host that may surprise the user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostEnvironment {
    /// How long after the user's last logout the host kills the agent, or `None` if the agent survives logouts.
    pub logout_kill_delay: Option<Duration>,
    /// Set if a requested locale is not installed. Contains the name of the substitute locale, followed by the names of
    /// the missing ones, separated by spaces.
    pub locale_fallback: Option<String>,
}

impl HostEnvironment {
    /// Returns the substitute locale and the missing ones, which are separated by spaces.
    pub fn missing_locales(&self) -> Option<(&str, &str)> {
        self.locale_fallback.as_ref()?.split_once(' ')
    }

    /// Formats the fields that are set as `key=value` lines.
    pub fn to_lines(&self) -> String {
        let delay_line = self.logout_kill_delay.map(|delay| format!("logout_ms={}\n", delay.as_millis()));
        let locale_line = self.locale_fallback.as_ref().map(|locales| format!("locale={}\n", sanitize(locales)));
        delay_line.into_iter().chain(locale_line).collect()
    }

    /// Parses the output of [`Self::to_lines`], ignoring unrelated lines.
    pub fn from_lines(lines: &str) -> Self {
        let value = |key: &str| lines.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        Self {
            logout_kill_delay: value("logout_ms").and_then(|ms| ms.parse().ok()).map(Duration::from_millis),
            locale_fallback: value("locale").map(sanitize),
        }
    }
}

/// The first message received on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandshakeMessage {
    /// The peer opens or resumes a session.
    Hello(Hello),
    /// The peer closes the session.
    Goodbye,
}

/// An error that prevents a connection from being established.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum HandshakeError {
    /// The peer does not speak the Titan protocol.
    #[error("the peer is not using the Titan protocol")]
    NotTitan,
    /// The Hello has an unknown role, or its body is too long or not UTF-8.
    #[error("invalid handshake from the peer")]
    Malformed,
    /// The two sides are different builds, so their kernels might not produce bit-identical results.
    #[error("build mismatch (titan is {manager}, the agent is {agent}): build both from the same source")]
    BuildMismatch { manager: String, agent: String },
    /// The two sides use different protocol versions.
    #[error(
        "protocol version mismatch (titan uses {manager}, the agent uses {agent}): update {}",
        outdated_side(*manager, *agent)
    )]
    VersionMismatch { manager: u16, agent: u16 },
}

/// Describes the side that has the older protocol version, for the error message.
fn outdated_side(manager: u16, agent: u16) -> &'static str {
    if manager < agent {
        "titan on the local machine"
    } else {
        "the agent binary (either the file named by the host's 'agent' key or the default one)"
    }
}

impl Hello {
    /// Encodes the Hello in its wire format.
    pub fn encode(&self) -> Vec<u8> {
        let body = self.encode_body();
        let role = self.role as u16;
        let body_len = (body.len() as u32).to_le_bytes();
        [&MAGIC[..], &self.version.to_le_bytes(), &role.to_le_bytes(), &body_len, body.as_bytes()].concat()
    }

    fn encode_body(&self) -> String {
        let required_lines = format!(
            "build={}\ntarget={}\ncores={}\nmemory={}\nepoch={}\nlast_seen={}\n",
            sanitize(&self.build),
            sanitize(&self.target),
            self.cores,
            self.memory_bytes,
            self.epoch.0,
            self.last_received,
        );
        let optional_lines = [
            self.batch.as_ref().map(|batch| format!("batch={batch}\n")),
            self.adopts_attempts.then(|| "adopts=1\n".to_owned()),
            self.is_sole_agent.then(|| "alone=1\n".to_owned()),
            self.has_stored_results.then(|| "results=1\n".to_owned()),
            self.session.map(|session| format!("session={}\n", session.0)),
        ];
        optional_lines.into_iter().flatten().fold(required_lines, |body, line| body + &line)
            + &self.environment.to_lines()
    }

    fn from_body(version: u16, role: PeerRole, body: &str) -> Self {
        let values: BTreeMap<&str, &str> = body.lines().filter_map(|line| line.split_once('=')).collect();
        let text = |key: &str| values.get(key).map(|value| sanitize(value)).unwrap_or_default();
        let number = |key: &str| values.get(key).and_then(|value| value.parse::<u64>().ok());
        Self {
            version,
            role,
            build: text("build"),
            target: text("target"),
            cores: number("cores").unwrap_or(1).clamp(1, u64::from(MAX_CORES)) as u32,
            memory_bytes: number("memory").unwrap_or(0).min(MAX_MEMORY_BYTES),
            batch: values.get("batch").and_then(|id| BatchId::parse(id)),
            session: number("session").map(SessionId),
            epoch: Epoch(number("epoch").unwrap_or(0).min(u64::from(u32::MAX)) as u32),
            last_received: number("last_seen").unwrap_or(0),
            is_sole_agent: number("alone") == Some(1),
            adopts_attempts: number("adopts") == Some(1),
            has_stored_results: number("results") == Some(1),
            environment: HostEnvironment::from_lines(body),
        }
    }

    /// Checks that the sender of this Hello is compatible with the local side, whose build ID is `local_build`.
    ///
    /// # Errors
    /// Fails if the protocol versions or builds differ. The error message names what to update or rebuild.
    pub fn check_compatibility(&self, local_build: &str) -> Result<(), HandshakeError> {
        let local = (PROTOCOL_VERSION, local_build);
        let peer = (self.version, &self.build[..]);
        let ((manager_version, manager_build), (agent_version, agent_build)) = match self.role {
            PeerRole::Agent => (local, peer),
            PeerRole::Manager => (peer, local),
        };
        if manager_version != agent_version {
            Err(HandshakeError::VersionMismatch { manager: manager_version, agent: agent_version })
        } else if manager_build != agent_build {
            Err(HandshakeError::BuildMismatch { manager: manager_build.to_owned(), agent: agent_build.to_owned() })
        } else {
            Ok(())
        }
    }
}

/// Removes control characters, including newlines, and truncates the text to [`MAX_TEXT_CHARS`].
fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect()
}

impl HandshakeMessage {
    /// Decodes the message at the start of `bytes` and returns it with its encoded length.
    ///
    /// Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if the input is neither a valid Hello nor a Goodbye.
    pub fn decode(bytes: &[u8]) -> Result<Option<(Self, usize)>, HandshakeError> {
        let prefix_len = bytes.len().min(MAGIC.len());
        if bytes.starts_with(GOODBYE) {
            return Ok(Some((Self::Goodbye, GOODBYE.len())));
        }
        if bytes[..prefix_len] != MAGIC[..prefix_len] && bytes[..prefix_len] != GOODBYE[..prefix_len] {
            return Err(HandshakeError::NotTitan);
        }
        let Some((header, rest)) = bytes.split_at_checked(HEADER_BYTES) else {
            return Ok(None);
        };
        let version = u16::from_le_bytes([header[8], header[9]]);
        let role = match u16::from_le_bytes([header[10], header[11]]) {
            0 => PeerRole::Agent,
            1 => PeerRole::Manager,
            _ => return Err(HandshakeError::Malformed),
        };
        let body_len = u32::from_le_bytes([header[12], header[13], header[14], header[15]]) as usize;
        if body_len > MAX_BODY_BYTES {
            return Err(HandshakeError::Malformed);
        }
        let Some(body) = rest.get(..body_len) else {
            return Ok(None);
        };
        let body = std::str::from_utf8(body).map_err(|_| HandshakeError::Malformed)?;
        Ok(Some((Self::Hello(Hello::from_body(version, role, body)), HEADER_BYTES + body_len)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            version: 1,
            role: PeerRole::Agent,
            build: "0.1.0".into(),
            target: "x86_64-linux".into(),
            cores: 8,
            memory_bytes: 1 << 30,
            batch: BatchId::parse("k3f9"),
            session: Some(SessionId(5)),
            epoch: Epoch(1),
            last_received: 42,
            is_sole_agent: false,
            adopts_attempts: false,
            has_stored_results: false,
            environment: HostEnvironment::default(),
        }
    }

    #[test]
    fn hello_encoding_is_stable() {
        let golden: &[u8] = b"TITAN\r\n\0\x01\0\0\0\x71\0\0\0build=0.1.0\ntarget=x86_64-linux\ncores=8\n\
            memory=1073741824\nepoch=1\nlast_seen=42\nbatch=k3f9\nsession=5\n";
        let bytes = hello().encode();
        assert_eq!(bytes[16..], golden[16..]);
        assert_eq!(bytes[12] as usize, bytes.len() - 16);
        assert_eq!(bytes[..12], golden[..12]);
        assert_eq!(HandshakeMessage::decode(&bytes), Ok(Some((HandshakeMessage::Hello(hello()), bytes.len()))));
    }

    #[test]
    fn host_environment_round_trips() {
        let logout_kill_delay = Some(Duration::from_secs(10));
        let environment = HostEnvironment { logout_kill_delay, locale_fallback: Some("C.UTF-8 de_DE.UTF-8".into()) };
        assert_eq!(environment.to_lines(), "logout_ms=10000\nlocale=C.UTF-8 de_DE.UTF-8\n");
        let expected = Hello { environment, ..hello() };
        assert_eq!(HandshakeMessage::decode(&expected.encode()).unwrap().unwrap().0, HandshakeMessage::Hello(expected));
    }

    #[test]
    fn goodbye_encoding_is_stable() {
        assert_eq!(GOODBYE, b"TITANBYE");
        assert_eq!(HandshakeMessage::decode(b"TITANBYE"), Ok(Some((HandshakeMessage::Goodbye, 8))));
    }

    #[test]
    fn version_mismatch_names_side_to_update() {
        let newer_agent = Hello { version: 99, ..hello() };
        let Ok(Some((HandshakeMessage::Hello(decoded), _))) = HandshakeMessage::decode(&newer_agent.encode()) else {
            panic!()
        };
        let error = decoded.check_compatibility("0.1.0").unwrap_err().to_string();
        let version = PROTOCOL_VERSION;
        assert_eq!(
            error,
            format!(
                "protocol version mismatch (titan uses {version}, the agent uses 99): update titan on the local machine"
            )
        );
        let newer_manager = Hello { role: PeerRole::Manager, ..newer_agent };
        let error = newer_manager.check_compatibility("0.1.0").unwrap_err().to_string();
        assert!(
            error.ends_with(
                "update the agent binary (either the file named by the host's 'agent' key or the default one)"
            ),
            "{error}"
        );
    }

    #[test]
    fn build_mismatch_is_rejected() {
        let hello = Hello { version: PROTOCOL_VERSION, ..hello() };
        assert_eq!(hello.check_compatibility("0.1.0"), Ok(()));
        let error = hello.check_compatibility("0.2.0").unwrap_err().to_string();
        assert_eq!(error, "build mismatch (titan is 0.2.0, the agent is 0.1.0): build both from the same source");
    }

    #[test]
    fn peer_values_are_clamped() {
        let oversized = Hello { cores: u32::MAX, memory_bytes: u64::MAX, build: "a\nb\x1b[2J".repeat(99), ..hello() };
        let Ok(Some((HandshakeMessage::Hello(decoded), _))) = HandshakeMessage::decode(&oversized.encode()) else {
            panic!()
        };
        assert_eq!((decoded.cores, decoded.memory_bytes), (MAX_CORES, MAX_MEMORY_BYTES));
        assert!(decoded.build.len() <= MAX_TEXT_CHARS && !decoded.build.contains(['\n', '\x1b']));
    }

    #[test]
    fn login_banner_is_rejected() {
        assert_eq!(HandshakeMessage::decode(b"Welcome to alpha!"), Err(HandshakeError::NotTitan));
        assert_eq!(HandshakeMessage::decode(b"TIT"), Ok(None));
    }
}
