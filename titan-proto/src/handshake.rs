//! Hello and Goodbye: the only bytes that are the same in all versions. So any titan and any agent understand each
//! other well enough to say which side is to be updated, or to end the session.
//!
//! ```text
//! Hello    "TITAN\r\n\0" | version u16 | role u16 | length u32 | lines of key=value, UTF-8      (little endian)
//! Goodbye  "TITANBYE"
//! ```
//! Unknown keys are ignored, and missing ones have defaults. Numbers and texts of a peer are clamped to sane bounds.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::PROTOCOL_VERSION;
use crate::id::{BatchId, Epoch, SessionId};

/// The first bytes of every Hello.
pub const MAGIC: &[u8; 8] = b"TITAN\r\n\0";
/// The whole Goodbye.
pub const GOODBYE: &[u8; 8] = b"TITANBYE";

const HEADER_BYTES: usize = 16;
/// Longest body of a Hello.
pub const MAX_BODY_BYTES: usize = 64 << 10;
/// Most cores that a peer is believed to have. More are a mistake or a lie.
pub const MAX_CORES: u32 = 4_096;
/// Most memory that a peer is believed to have: 1 PiB. More is a mistake or a lie.
pub const MAX_MEMORY_BYTES: u64 = 1 << 50;
/// Longest text value in a Hello, in characters. The rest is cut off.
const MAX_TEXT_CHARS: usize = 200;
/// Most kernels in a Hello's list. The rest is left out.
const MAX_KERNELS: usize = 256;

/// Side of a connection that sends a Hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The program on a host.
    Agent = 0,
    /// The manager, inside titan.
    Manager = 1,
}

/// First message of each side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Protocol version that the sender speaks after the handshake.
    pub version: u16,
    /// Side that sends this Hello.
    pub role: Role,
    /// Build of the sender: its version and, where known, its hash.
    pub build: String,
    /// Platform that the build is for, such as `x86_64-linux`.
    pub target: String,
    /// Cores that the process may use.
    pub cores: u32,
    /// Memory that the process may use, in bytes.
    pub memory_bytes: u64,
    /// Names of the kernels that it knows.
    pub kernels: Vec<String>,
    /// The batch; None: the sender is an agent that belongs to none yet.
    pub batch: Option<BatchId>,
    /// The session; None: the sender is an agent that belongs to none yet.
    pub session: Option<SessionId>,
    /// The manager's epoch, as far as the sender knows.
    pub epoch: Epoch,
    /// The last sequence number that the sender has seen from the other side; 0 when the session is new.
    pub last_seen: u64,
    /// Set by an agent: true if no other agent of this batch lives on the host, nor anything that such an agent has run.
    pub is_alone: bool,
    /// Set by a manager: true if it goes on with what an agent has from a manager before.
    pub adopts: bool,
    /// Set by an agent: facts about its host that people should know.
    pub surroundings: Surroundings,
}

/// Facts about an agent's host that people may not expect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// Time between the user's last logout and the moment at which the host ends the agent; None: the host doesn't end it.
    pub end_after_logout: Option<Duration>,
    /// Locale that tasks have, followed by the wanted locales that the host lacks; None: tasks have the locale that was wanted.
    pub locale: Option<String>,
}

impl Surroundings {
    /// Writes the values that differ from the usual ones as lines of `key=value`.
    pub fn to_lines(&self) -> String {
        let end = self.end_after_logout.map(|span| format!("logout_ms={}\n", span.as_millis()));
        let locale = self.locale.as_ref().map(|locale| format!("locale={}\n", clean(locale)));
        end.into_iter().chain(locale).collect()
    }

    /// Reads the lines that [`Self::to_lines`] has written. They may stand among other lines.
    pub fn from_lines(lines: &str) -> Self {
        let value = |key: &str| lines.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        Self {
            end_after_logout: value("logout_ms").and_then(|ms| ms.parse().ok()).map(Duration::from_millis),
            locale: value("locale").map(clean),
        }
    }
}

/// First bytes on a connection: a Hello, or a Goodbye instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    /// The other side introduces itself.
    Hello(Hello),
    /// The other side ends the session instead.
    Goodbye,
}

/// Reason why a connection can't begin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum HandshakeError {
    /// The other side is no titan.
    #[error("the peer is not using the Titan protocol")]
    NotTitan,
    /// A Hello with a body beyond its bound or not UTF-8, or a role that doesn't exist.
    #[error("invalid handshake from the peer")]
    Damaged,
    /// The two sides are different builds: their kernels could compute different bits.
    #[error("build mismatch (titan is {manager}, the agent is {agent}): build both from the same source")]
    Build { manager: String, agent: String },
    /// The two sides have different versions.
    #[error(
        "protocol version mismatch (titan uses {manager}, the agent uses {agent}): update {}",
        older(*manager, *agent)
    )]
    Version { manager: u16, agent: u16 },
}

fn older(manager: u16, agent: u16) -> &'static str {
    if manager < agent {
        "titan on the local machine"
    } else {
        "the agent binary (either the file named by the host's 'agent' key or the default one)"
    }
}

impl Hello {
    /// The Hello as it goes over the connection.
    pub fn encode(&self) -> Vec<u8> {
        let body = self.body();
        let role = self.role as u16;
        let length = (body.len() as u32).to_le_bytes();
        [&MAGIC[..], &self.version.to_le_bytes(), &role.to_le_bytes(), &length, body.as_bytes()].concat()
    }

    fn body(&self) -> String {
        let kernels = self.kernels.iter().take(MAX_KERNELS).map(|name| clean(name).replace(',', ""));
        let always = format!(
            "build={}\ntarget={}\ncores={}\nmemory={}\nkernels={}\nepoch={}\nlast_seen={}\n",
            clean(&self.build),
            clean(&self.target),
            self.cores,
            self.memory_bytes,
            kernels.collect::<Vec<_>>().join(","),
            self.epoch.0,
            self.last_seen,
        );
        let sometimes = [
            self.batch.as_ref().map(|batch| format!("batch={batch}\n")),
            self.adopts.then(|| "adopts=1\n".to_owned()),
            self.is_alone.then(|| "alone=1\n".to_owned()),
            self.session.map(|session| format!("session={}\n", session.0)),
        ];
        sometimes.into_iter().flatten().fold(always, |body, line| body + &line) + &self.surroundings.to_lines()
    }

    fn from_body(version: u16, role: Role, body: &str) -> Self {
        let values: BTreeMap<&str, &str> = body.lines().filter_map(|line| line.split_once('=')).collect();
        let text = |key: &str| values.get(key).map(|value| clean(value)).unwrap_or_default();
        let number = |key: &str| values.get(key).and_then(|value| value.parse::<u64>().ok());
        let kernels = values.get("kernels").copied().unwrap_or_default();
        Self {
            version,
            role,
            build: text("build"),
            target: text("target"),
            cores: number("cores").unwrap_or(1).clamp(1, u64::from(MAX_CORES)) as u32,
            memory_bytes: number("memory").unwrap_or(0).min(MAX_MEMORY_BYTES),
            kernels: kernels.split(',').map(clean).filter(|name| !name.is_empty()).take(MAX_KERNELS).collect(),
            batch: values.get("batch").and_then(|id| BatchId::parse(id)),
            session: number("session").map(SessionId),
            epoch: Epoch(number("epoch").unwrap_or(0).min(u64::from(u32::MAX)) as u32),
            last_seen: number("last_seen").unwrap_or(0),
            is_alone: number("alone") == Some(1),
            adopts: number("adopts") == Some(1),
            surroundings: Surroundings::from_lines(body),
        }
    }

    /// Checks that this side, whose build is `build`, and the sender of this Hello can work together.
    ///
    /// # Errors
    /// Their versions or builds differ. The error's text says what is to be updated or built.
    pub fn check(&self, build: &str) -> Result<(), HandshakeError> {
        let own = (PROTOCOL_VERSION, build);
        let other = (self.version, &self.build[..]);
        let (manager, agent) = match self.role {
            Role::Agent => (own, other),
            Role::Manager => (other, own),
        };
        if manager.0 != agent.0 {
            Err(HandshakeError::Version { manager: manager.0, agent: agent.0 })
        } else if manager.1 != agent.1 {
            Err(HandshakeError::Build { manager: manager.1.to_owned(), agent: agent.1.to_owned() })
        } else {
            Ok(())
        }
    }
}

/// Makes text fit on one line: removes control characters, and cuts it to [`MAX_TEXT_CHARS`].
fn clean(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect()
}

impl Opening {
    /// Reads an opening from the front of `bytes`. Returns it with its length, or None until more bytes are there.
    ///
    /// # Errors
    /// The bytes are no opening.
    pub fn decode(bytes: &[u8]) -> Result<Option<(Self, usize)>, HandshakeError> {
        let known = bytes.len().min(MAGIC.len());
        if bytes.starts_with(GOODBYE) {
            return Ok(Some((Self::Goodbye, GOODBYE.len())));
        }
        if bytes[..known] != MAGIC[..known] && bytes[..known] != GOODBYE[..known] {
            return Err(HandshakeError::NotTitan);
        }
        let Some((header, rest)) = bytes.split_at_checked(HEADER_BYTES) else {
            return Ok(None);
        };
        let version = u16::from_le_bytes([header[8], header[9]]);
        let role = match u16::from_le_bytes([header[10], header[11]]) {
            0 => Role::Agent,
            1 => Role::Manager,
            _ => return Err(HandshakeError::Damaged),
        };
        let length = u32::from_le_bytes([header[12], header[13], header[14], header[15]]) as usize;
        if length > MAX_BODY_BYTES {
            return Err(HandshakeError::Damaged);
        }
        let Some(body) = rest.get(..length) else {
            return Ok(None);
        };
        let body = std::str::from_utf8(body).map_err(|_| HandshakeError::Damaged)?;
        Ok(Some((Self::Hello(Hello::from_body(version, role, body)), HEADER_BYTES + length)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            version: 1,
            role: Role::Agent,
            build: "0.1.0".into(),
            target: "x86_64-linux".into(),
            cores: 8,
            memory_bytes: 1 << 30,
            kernels: vec!["mandelbrot".into(), "weather".into()],
            batch: BatchId::parse("k3f9"),
            session: Some(SessionId(5)),
            epoch: Epoch(1),
            last_seen: 42,
            is_alone: false,
            adopts: false,
            surroundings: Surroundings::default(),
        }
    }

    #[test]
    fn a_hello_keeps_its_bytes_for_all_versions() {
        let golden: &[u8] = b"TITAN\r\n\0\x01\0\0\0\x8c\0\0\0build=0.1.0\ntarget=x86_64-linux\ncores=8\n\
            memory=1073741824\nkernels=mandelbrot,weather\nepoch=1\nlast_seen=42\nbatch=k3f9\nsession=5\n";
        let bytes = hello().encode();
        assert_eq!(bytes[16..], golden[16..]);
        assert_eq!(bytes[12] as usize, bytes.len() - 16);
        assert_eq!(bytes[..12], golden[..12]);
        assert_eq!(Opening::decode(&bytes), Ok(Some((Opening::Hello(hello()), bytes.len()))));
    }

    #[test]
    fn what_is_unusual_where_an_agent_runs_is_told() {
        let end_after_logout = Some(Duration::from_secs(10));
        let surroundings = Surroundings { end_after_logout, locale: Some("C.UTF-8 de_DE.UTF-8".into()) };
        assert_eq!(surroundings.to_lines(), "logout_ms=10000\nlocale=C.UTF-8 de_DE.UTF-8\n");
        let unusual = Hello { surroundings, ..hello() };
        assert_eq!(Opening::decode(&unusual.encode()).unwrap().unwrap().0, Opening::Hello(unusual));
    }

    #[test]
    fn a_goodbye_keeps_its_bytes_for_all_versions() {
        assert_eq!(GOODBYE, b"TITANBYE");
        assert_eq!(Opening::decode(b"TITANBYE"), Ok(Some((Opening::Goodbye, 8))));
    }

    #[test]
    fn a_hello_of_another_version_is_read_and_refused_with_the_side_to_update() {
        let newer = Hello { version: 99, ..hello() };
        let Ok(Some((Opening::Hello(read), _))) = Opening::decode(&newer.encode()) else { panic!() };
        let error = read.check("0.1.0").unwrap_err().to_string();
        let ours = PROTOCOL_VERSION;
        assert_eq!(
            error,
            format!(
                "protocol version mismatch (titan uses {ours}, the agent uses 99): update titan on the local machine"
            )
        );
        let newer_titan = Hello { role: Role::Manager, ..newer };
        let error = newer_titan.check("0.1.0").unwrap_err().to_string();
        assert!(
            error.ends_with(
                "update the agent binary (either the file named by the host's 'agent' key or the default one)"
            ),
            "{error}"
        );
    }

    #[test]
    fn another_build_is_refused() {
        let hello = Hello { version: PROTOCOL_VERSION, ..hello() };
        assert_eq!(hello.check("0.1.0"), Ok(()));
        let error = hello.check("0.2.0").unwrap_err().to_string();
        assert_eq!(error, "build mismatch (titan is 0.2.0, the agent is 0.1.0): build both from the same source");
    }

    #[test]
    fn claims_are_clamped() {
        let boast = Hello { cores: u32::MAX, memory_bytes: u64::MAX, build: "a\nb\x1b[2J".repeat(99), ..hello() };
        let Ok(Some((Opening::Hello(read), _))) = Opening::decode(&boast.encode()) else { panic!() };
        assert_eq!((read.cores, read.memory_bytes), (MAX_CORES, MAX_MEMORY_BYTES));
        assert!(read.build.len() <= MAX_TEXT_CHARS && !read.build.contains(['\n', '\x1b']));
    }

    #[test]
    fn chatter_is_no_hello() {
        assert_eq!(Opening::decode(b"Welcome to alpha!"), Err(HandshakeError::NotTitan));
        assert_eq!(Opening::decode(b"TIT"), Ok(None));
    }
}
