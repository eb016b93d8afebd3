//! Finds the executable to upload to a host.
//!
//! | Executable | This program's target | Any target |
//! |---|---|---|
//! | [`Executable::Agent`] | `titan-agent` | `titan-agent-TARGET` |
//! | [`Executable::Program`] | this program | `titan-TARGET` |
//!
//! The files are next to this program or in the data directory. The whole program contains the agent, and is sent in its place unless
//! an agent was built from the same sources. A host's `agent` key overrides both.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_platform::{directories, executable};
use titan_store::hash::sha256;
use tokio::sync::OnceCell;

use super::LaunchError;
use super::parcel::Parcel;

/// The executable that a host needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Executable {
    /// The agent alone, which runs tasks.
    Agent,
    /// All of Titan, which can also be a host daemon or a gateway.
    Program,
}

/// An agent's executable, as it is sent.
#[derive(Debug, Clone)]
pub struct Binary {
    /// The local file.
    pub path: PathBuf,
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
    agents: OnceCell<Vec<Binary>>,
    programs: OnceCell<Vec<Binary>>,
    named: tokio::sync::Mutex<SortedMap<PathBuf, Binary>>,
}

impl Binaries {
    /// Returns the executables for a host: the one that its `agent` key names, or one for each target that has any.
    pub(crate) async fn for_host(
        &self,
        named: Option<&Path>,
        executable: Executable,
    ) -> Result<Vec<Binary>, LaunchError> {
        let Some(path) = named else {
            let found = match executable {
                Executable::Agent => &self.agents,
                Executable::Program => &self.programs,
            };
            return found.get_or_try_init(|| blocking(move || find(executable))).await.cloned();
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
        let binaries = self.for_host(named, Executable::Agent).await?;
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

/// Returns the executable for each target that has one.
pub fn find(executable: Executable) -> Result<Vec<Binary>, LaunchError> {
    let installation = Installation::of_this_process();
    let mut found = Vec::new();
    for target in &TARGETS {
        let Some(binary) = installation.find(target, executable)? else { continue };
        tracing::debug!(?executable, path = %binary.path.display(), target = target.name, "chose the file to upload");
        // An agent that was built with this program uses a subset of its libraries.
        let libraries = if installation.own_image(target).is_some() { read_libraries() } else { Vec::new() };
        found.push(Binary { libraries, ..binary });
    }
    Ok(found)
}

/// The locations of the executables.
struct Installation {
    /// This program, if it can run on Linux hosts, and its target.
    image: Option<(PathBuf, String)>,
    /// The directory of this program, and the data directory.
    directories: Vec<PathBuf>,
    /// The users whose files are trusted. Anyone can put a file next to a program that is in `/tmp`.
    owners: Vec<u32>,
}

impl Installation {
    fn of_this_process() -> Self {
        let program = executable::path().ok();
        let beside = program.as_deref().and_then(Path::parent).map(Path::to_owned);
        let program_owner = program.and_then(|path| path.metadata().ok()).map(|metadata| metadata.uid());
        Self {
            image: executable::linux_image().map(|path| (path, titan_platform::machine::target())),
            directories: beside.into_iter().chain(directories::data().map(|data| data.join("titan"))).collect(),
            owners: [0, rustix::process::geteuid().as_raw()].into_iter().chain(program_owner).collect(),
        }
    }

    fn find(&self, target: &Target, executable: Executable) -> Result<Option<Binary>, LaunchError> {
        let agent = format!("titan-agent-{}", target.name);
        let program = format!("titan-{}", target.name);
        if executable == Executable::Agent {
            let native = self.own_image(target).into_iter().flat_map(|_| self.files("titan-agent"));
            let mut candidates = native.chain(self.files(&agent));
            if let Some(binary) = candidates.find_map(|path| read_matching_agent(&path, target)) {
                return Ok(Some(binary));
            }
        }
        // An agent that does not match comes last: the handshake refuses it if it is incompatible, and says how to replace it.
        let mut installed = self.files(&program).chain(self.files(&agent));
        self.own_image(target).cloned().or_else(|| installed.next()).map(|path| read_binary(&path)).transpose()
    }

    fn own_image(&self, target: &Target) -> Option<&PathBuf> {
        self.image.as_ref().filter(|(_, name)| name == target.name).map(|(path, _)| path)
    }

    /// Returns the trusted files of this name.
    fn files(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        let paths = self.directories.iter().map(move |directory| directory.join(name));
        paths.filter(|path| path.is_file()).filter(|path| {
            let is_trusted = path.symlink_metadata().is_ok_and(|metadata| self.owners.contains(&metadata.uid()));
            if !is_trusted {
                tracing::debug!(path = %path.display(), "ignored an executable that belongs to another user");
            }
            is_trusted
        })
    }
}

/// Reads an agent, unless it is for another target or from other sources. The file is searched for the hash of its sources, because it
/// may not run on this machine.
fn read_matching_agent(path: &Path, target: &Target) -> Option<Binary> {
    let is_matching = |binary: &Binary| {
        let source_hash = titan_agent::SOURCE_HASH.as_bytes();
        binary.uname == target.uname && memchr::memmem::find(binary.parcel.bytes(), source_hash).is_some()
    };
    let binary = read_binary(path).ok().filter(is_matching);
    tracing::debug!(path = %path.display(), target = target.name, matches = binary.is_some(), "checked an agent");
    binary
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
    if is_truncated(&bytes) {
        return Err(failed("the file is truncated".to_owned()));
    }
    Ok(Binary {
        path: path.to_owned(),
        hash: sha256(&bytes),
        parcel: Parcel::new(bytes),
        uname: target.uname,
        libraries: Vec::new(),
    })
}

/// Returns the target of a 64-bit little-endian ELF file.
fn target_of(bytes: &[u8]) -> Option<&'static Target> {
    const LITTLE_64_BIT: &[u8] = b"\x7fELF\x02\x01";
    let machine = u16::from_le_bytes([*bytes.get(18)?, *bytes.get(19)?]);
    TARGETS.iter().find(|target| bytes.starts_with(LITTLE_64_BIT) && target.elf_machine == machine)
}

/// Checks whether a 64-bit ELF file ends before its section headers do. Linkers put them last.
fn is_truncated(elf: &[u8]) -> bool {
    const SECTION_HEADER_BYTES: u64 = 64;
    let Some(header) = elf.first_chunk::<64>() else { return true };
    let offset = u64::from_le_bytes(std::array::from_fn(|index| header[40 + index]));
    let count = u16::from_le_bytes([header[60], header[61]]);
    offset.saturating_add(u64::from(count) * SECTION_HEADER_BYTES) > elf.len() as u64
}

/// Returns the name of the target where `uname -sm` prints this, if agents can be built for it.
pub fn target_name(uname: &str) -> Option<&'static str> {
    TARGETS.iter().find(|target| target.uname == uname).map(|target| target.name)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const OWN: &Target = &TARGETS[0];
    const OTHER: &Target = &TARGETS[1];
    const CURRENT: &str = titan_agent::SOURCE_HASH;
    const STALE: &str = "0123456789abcdef";

    /// Installs `titan` and these files, each for a target and with the hash of its sources.
    fn install(files: &[(&str, &Target, &str)]) -> (TempDir, Installation) {
        let directory = tempfile::tempdir().unwrap();
        for (name, target, source_hash) in [("titan", OWN, CURRENT)].iter().chain(files) {
            let elf = [
                &b"\x7fELF\x02\x01"[..],
                &[0; 12],
                &target.elf_machine.to_le_bytes(),
                &[0; 44],
                source_hash.as_bytes(),
            ];
            fs::write(directory.path().join(name), elf.concat()).unwrap();
        }
        let installation = Installation {
            image: Some((directory.path().join("titan"), OWN.name.to_owned())),
            directories: vec![directory.path().to_owned()],
            owners: vec![rustix::process::geteuid().as_raw()],
        };
        (directory, installation)
    }

    /// Returns the names of the agent and the program.
    fn chosen(installation: &Installation, target: &Target) -> [String; 2] {
        [Executable::Agent, Executable::Program].map(|executable| {
            let binary = installation.find(target, executable).unwrap();
            binary.map(|it| it.path.file_name().unwrap().to_str().unwrap().to_owned()).unwrap_or_default()
        })
    }

    #[test]
    fn a_matching_agent_is_preferred_unless_the_program_is_needed() {
        let (_directory, installation) = install(&[
            ("titan-agent", OWN, CURRENT),
            ("titan-agent-aarch64-linux", OTHER, CURRENT),
            ("titan-aarch64-linux", OTHER, CURRENT),
        ]);
        assert_eq!(chosen(&installation, OWN), ["titan-agent", "titan"]);
        assert_eq!(chosen(&installation, OTHER), ["titan-agent-aarch64-linux", "titan-aarch64-linux"]);
    }

    #[test]
    fn the_program_replaces_an_agent_that_is_missing_stale_or_for_another_target() {
        for files in [&[][..], &[("titan-agent", OWN, STALE)], &[("titan-agent", OTHER, CURRENT)]] {
            let (_directory, installation) = install(files);
            assert_eq!(chosen(&installation, OWN), ["titan", "titan"]);
            assert_eq!(chosen(&installation, OTHER), ["", ""]);
        }
    }

    #[test]
    fn a_stale_agent_is_the_last_choice_for_another_target() {
        let agent = ("titan-agent-aarch64-linux", OTHER, STALE);
        assert_eq!(chosen(&install(&[agent]).1, OTHER), [agent.0; 2]);
        let program = ("titan-aarch64-linux", OTHER, CURRENT);
        assert_eq!(chosen(&install(&[agent, program]).1, OTHER), [program.0; 2]);
    }

    #[test]
    fn a_program_that_is_not_for_linux_sends_only_installed_files() {
        let (_directory, installation) = install(&[
            ("titan-agent", OWN, CURRENT),
            ("titan-agent-x86_64-linux", OWN, CURRENT),
            ("titan-x86_64-linux", OWN, CURRENT),
        ]);
        let installation = Installation { image: None, ..installation };
        assert_eq!(chosen(&installation, OWN), ["titan-agent-x86_64-linux", "titan-x86_64-linux"]);
    }

    #[test]
    fn files_of_other_users_are_ignored() {
        let (_directory, installation) =
            install(&[("titan-agent", OWN, CURRENT), ("titan-aarch64-linux", OTHER, CURRENT)]);
        let installation = Installation { owners: Vec::new(), ..installation };
        assert_eq!(chosen(&installation, OWN), ["titan", "titan"]);
        assert_eq!(chosen(&installation, OTHER), ["", ""]);
    }

    #[test]
    fn a_truncated_executable_is_refused() {
        let (directory, installation) = install(&[("titan-agent", OWN, CURRENT)]);
        let path = directory.path().join("titan-agent");
        let mut bytes = fs::read(&path).unwrap();
        // One section header, which starts where the file ends.
        bytes[40] = bytes.len() as u8;
        bytes[60] = 1;
        fs::write(&path, &bytes).unwrap();
        assert!(read_binary(&path).unwrap_err().reason.contains("the file is truncated"));
        assert_eq!(chosen(&installation, OWN), ["titan", "titan"]);
        fs::write(&path, [&bytes[..], &[0; 64]].concat()).unwrap();
        assert_eq!(chosen(&installation, OWN), ["titan-agent", "titan"]);
    }

    #[test]
    fn a_text_file_is_no_agent() {
        let (directory, installation) = install(&[]);
        let path = directory.path().join("titan-agent");
        fs::write(&path, CURRENT).unwrap();
        assert!(read_binary(&path).is_err());
        assert_eq!(chosen(&installation, OWN), ["titan", "titan"]);
    }
}
