//! Finds the agent for each target: Titan's own executable if that is a Linux program, installed files for the other targets, and the
//! file that a host's `agent` key names.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use titan_platform::{directories, executable};
use tokio::sync::OnceCell;

use super::LaunchError;
use super::parcel::Parcel;

/// An agent's executable, as it is sent.
#[derive(Debug, Clone)]
pub struct Binary {
    pub parcel: Parcel,
    /// SHA-256 in hexadecimal. The file's name on hosts is made of it.
    pub hash: String,
    /// Output of `uname -sm` on the hosts where the agent runs, such as `Linux x86_64`.
    pub uname: &'static str,
    /// Its shared libraries and, last, its loader. They are sent to a host whose own do not fit.
    pub libraries: Vec<Library>,
}

/// A shared library or loader of this machine.
#[derive(Debug, Clone)]
pub struct Library {
    /// The name of its file on hosts.
    pub name: String,
    pub parcel: Parcel,
    /// SHA-256 in hexadecimal.
    pub hash: String,
}

/// A target that agents exist for.
struct Target {
    name: &'static str,
    uname: &'static str,
    /// `e_machine` in an ELF header.
    elf_machine: u16,
}

const TARGETS: [Target; 2] = [
    Target { name: "x86_64-linux", uname: "Linux x86_64", elf_machine: 62 },
    Target { name: "aarch64-linux", uname: "Linux aarch64", elf_machine: 183 },
];

/// Largest file that can be an agent. An agent has a few megabytes, and some hundred with all debug information.
const MAX_BINARY_BYTES: u64 = 1 << 30;

/// Maximum total size of the libraries. A program with more, such as CUDA, relies on those of its hosts.
const MAX_LIBRARY_BYTES: u64 = 256 << 20;

/// Agents that can be sent. They are read once, and only if one is needed.
#[derive(Debug, Default)]
pub struct Binaries {
    found: OnceCell<Vec<Binary>>,
    named: tokio::sync::Mutex<BTreeMap<PathBuf, Binary>>,
}

impl Binaries {
    /// Returns the agents for a host: the one that its `agent` key names, or all that were found.
    pub async fn for_host(&self, named: Option<&Path>) -> Result<Vec<Binary>, LaunchError> {
        let Some(path) = named else {
            let found = self.found.get_or_try_init(|| blocking(find_all)).await?;
            return Ok(found.clone());
        };
        let mut known = self.named.lock().await;
        if let Some(binary) = known.get(path) {
            return Ok(vec![binary.clone()]);
        }
        let file = path.to_owned();
        let binary = blocking(move || read_binary(&file)).await?;
        known.insert(path.to_owned(), binary.clone());
        Ok(vec![binary])
    }

    /// Checks that there is an agent for a host where `uname -sm` prints this.
    pub async fn require(&self, named: Option<&Path>, uname: &str) -> Result<(), LaunchError> {
        let binaries = self.for_host(named).await?;
        match binaries.iter().any(|binary| binary.uname == uname) {
            true => Ok(()),
            false => Err(LaunchError::no_agent_for(uname)),
        }
    }
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, LaunchError> + Send + 'static,
) -> Result<T, LaunchError> {
    match tokio::task::spawn_blocking(read).await {
        Ok(read) => read,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // Titan is ending.
        Err(_) => std::future::pending().await,
    }
}

fn find_all() -> Result<Vec<Binary>, LaunchError> {
    let own = executable::linux_image().map(|path| read_binary(&path)).transpose()?;
    let mut found = Vec::from_iter(own.map(|own| Binary { libraries: read_libraries(), ..own }));
    for target in &TARGETS {
        let is_missing = found.iter().all(|binary| binary.uname != target.uname);
        if is_missing && let Some(path) = places(target.name).into_iter().find(|path| path.is_file()) {
            found.push(read_binary(&path)?);
        }
    }
    Ok(found)
}

/// Returns this program's libraries, or none if they cannot all be sent. A host that needs them then reports what it lacks.
fn read_libraries() -> Vec<Library> {
    let files = executable::libraries();
    let total_bytes: u64 =
        files.iter().filter_map(|(_, path)| path.metadata().ok()).map(|metadata| metadata.len()).sum();
    if total_bytes > MAX_LIBRARY_BYTES {
        return Vec::new();
    }
    let read = |(name, path): (OsString, PathBuf)| {
        let bytes = fs::read(path).ok()?;
        Some(Library { name: name.into_string().ok()?, hash: sha256(&bytes), parcel: Parcel::new(bytes) })
    };
    files.into_iter().map(read).collect::<Option<_>>().unwrap_or_default()
}

/// Returns the hashes of all agents that this build would send.
pub fn hashes() -> Result<Vec<String>, LaunchError> {
    Ok(find_all()?.into_iter().map(|binary| binary.hash).collect())
}

/// Returns the paths at which an installed agent is looked for.
fn places(target: &str) -> Vec<PathBuf> {
    let name = format!("titan-agent-{target}");
    let beside = executable::path().ok().map(|path| path.with_file_name(&name));
    let data = directories::data().map(|data| data.join("titan").join(&name));
    beside.into_iter().chain(data).collect()
}

/// Returns the advice to run the command that builds and installs the agent for a target such as `aarch64-linux`.
pub fn install_hint(target: &str) -> String {
    const SCRIPT: &str = "packaging/install-agent";
    let architecture = target.trim_end_matches("-linux");
    // Cargo keeps the sources of an installed program, unless its cache is cleaned.
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(SCRIPT);
    match script.to_str().filter(|_| script.is_file()) {
        Some(script) => format!("build and install the agent: {} {architecture}", super::script::quote(script)),
        None => format!("build and install the agent in Titan's source directory: {SCRIPT} {architecture}"),
    }
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn read_binary(path: &Path) -> Result<Binary, LaunchError> {
    let failed = |reason: String| LaunchError::agent_file(path, &reason);
    let data = fs::metadata(path).map_err(|error| failed(error.to_string()))?;
    if !data.is_file() {
        return Err(failed("not a regular file".to_owned()));
    }
    let length = data.len();
    if length > MAX_BINARY_BYTES {
        return Err(failed(format!("the file is too large ({length} bytes)")));
    }
    let bytes = fs::read(path).map_err(|error| failed(error.to_string()))?;
    let Some(target) = target_of(&bytes) else {
        return Err(failed("not a Linux executable for x86-64 or aarch64".to_owned()));
    };
    Ok(Binary { hash: sha256(&bytes), parcel: Parcel::new(bytes), uname: target.uname, libraries: Vec::new() })
}

/// Returns the target of a 64-bit little-endian ELF file.
fn target_of(bytes: &[u8]) -> Option<&'static Target> {
    const LITTLE_64_BIT: &[u8] = b"\x7fELF\x02\x01";
    let machine = u16::from_le_bytes([*bytes.get(18)?, *bytes.get(19)?]);
    TARGETS.iter().find(|target| bytes.starts_with(LITTLE_64_BIT) && target.elf_machine == machine)
}

/// Returns the name of the target where `uname -sm` prints this, if agents can be built for it.
pub fn target_name(uname: &str) -> Option<&'static str> {
    TARGETS.iter().find(|target| target.uname == uname).map(|target| target.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_program_is_an_agent_for_its_own_target_if_it_is_a_linux_program() {
        let own =
            find_all().unwrap().into_iter().find(|it| target_name(it.uname) == Some(&titan_agent::machine::target()));
        assert_eq!(own.map(|own| own.hash.len()), executable::linux_image().map(|_| 64));
    }

    #[test]
    fn a_text_file_is_no_agent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "hello").unwrap();
        assert!(read_binary(file.path()).is_err());
    }
}
