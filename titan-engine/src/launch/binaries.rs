//! Finds the agent for each target: titan's own executable for titan's own target, files that were put beside it for
//! others, and the file that a host's `agent` key names.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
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
    // Not current_exe(): the file may have been replaced since titan started.
    let own = read_binary(Path::new("/proc/self/exe"))?;
    let mut found = vec![];
    for target in TARGETS.iter().filter(|target| target.uname != own.uname) {
        if let Some(path) = places(target.name).into_iter().find(|path| path.is_file()) {
            found.push(read_binary(&path)?);
        }
    }
    found.insert(0, own);
    Ok(found)
}

/// Returns the hash of this build's own agent.
pub fn own_hash() -> Option<String> {
    read_binary(Path::new("/proc/self/exe")).ok().map(|binary| binary.hash)
}

/// Returns the paths at which an agent for another target is looked for.
pub fn places(target: &str) -> Vec<PathBuf> {
    let name = format!("titan-agent-{target}");
    let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join(&name)));
    let data = dirs::data_dir().map(|folder| folder.join("titan").join(&name));
    beside.into_iter().chain(data).collect()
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
    let hash = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(Binary { parcel: Parcel::new(bytes), hash, uname: target.uname })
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
    fn this_very_program_is_an_agent_for_its_own_target() {
        let own = read_binary(Path::new("/proc/self/exe")).unwrap();
        assert_eq!(target_name(own.uname), Some(titan_agent::machine::target().as_str()));
        assert_eq!(own.hash.len(), 64);
    }

    #[test]
    fn a_text_file_is_no_agent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "hello").unwrap();
        assert!(read_binary(file.path()).is_err());
    }
}
