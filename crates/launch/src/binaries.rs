//! Finds the executable to upload to a host.
//!
//! | Kind | Native target | Any target |
//! |---|---|---|
//! | [`ExecutableKind::Agent`] | `titan-agent` | `titan-agent-TARGET` |
//! | [`ExecutableKind::Full`] | the current executable | `titan-TARGET` |
//!
//! The files are looked up next to the current executable and in Titan's data directory. The standalone agent is used
//! only if it was built from the same sources as the current executable. Otherwise the full program, which includes the
//! agent, takes precedence. A host's `agent` key in the cluster file overrides this search.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use titan_platform::{directories, executable};
use tokio::sync::OnceCell;

use super::LaunchError;
use super::upload_file::UploadFile;

/// The executable that a host needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecutableKind {
    /// The standalone agent, which only runs tasks.
    Agent,
    /// The full Titan program, which can also act as a host daemon or a gateway.
    Full,
}

/// An executable that can be uploaded to hosts.
#[derive(Debug, Clone)]
pub struct HostBinary {
    /// The path on the local machine.
    pub path: PathBuf,
    /// Its hash is part of the file name on hosts.
    pub file: UploadFile,
    /// The output of `uname -sm` on hosts that can run the executable, such as `Linux x86_64`.
    pub uname: &'static str,
    /// The executable's shared libraries, followed by its dynamic loader. They are uploaded only if the host's
    /// libraries are incompatible.
    pub libraries: Vec<SharedLibrary>,
}

/// A shared library or dynamic loader from the local machine.
#[derive(Debug, Clone)]
pub struct SharedLibrary {
    /// The file name on hosts.
    pub name: String,
    pub file: UploadFile,
}

/// A platform that the agent can be built for.
struct AgentTarget {
    name: &'static str,
    /// The output of `uname -sm` on this platform.
    uname: &'static str,
    /// `e_machine` in an ELF header.
    elf_machine: u16,
}

const TARGETS: [AgentTarget; 2] = [
    AgentTarget { name: "x86_64-linux", uname: "Linux x86_64", elf_machine: 62 },
    AgentTarget { name: "aarch64-linux", uname: "Linux aarch64", elf_machine: 183 },
];

const ELF_HEADER_BYTES: usize = 64;

/// Maximum size of an executable. An agent is a few megabytes, or a few hundred with full debug information.
const MAX_BINARY_BYTES: u64 = 1 << 30;

/// Maximum total size of the uploaded libraries. A program that exceeds it, for example by linking CUDA, must use the
/// host's libraries.
const MAX_LIBRARY_BYTES: u64 = 256 << 20;

/// A lazily loaded cache of the executables that can be uploaded.
#[derive(Debug, Default)]
pub struct BinaryCache {
    agents: OnceCell<Vec<HostBinary>>,
    full_programs: OnceCell<Vec<HostBinary>>,
    /// The executables that hosts name in their `agent` key, by path.
    overrides: tokio::sync::Mutex<BTreeMap<PathBuf, HostBinary>>,
}

impl BinaryCache {
    /// Returns the candidate executables for a host.
    ///
    /// If the host's `agent` key sets `override_path`, that file is the only candidate. Otherwise there is at most one
    /// for each target.
    pub(crate) async fn for_host(
        &self,
        override_path: Option<&Path>,
        kind: ExecutableKind,
    ) -> Result<Vec<HostBinary>, LaunchError> {
        let Some(path) = override_path else {
            let cell = match kind {
                ExecutableKind::Agent => &self.agents,
                ExecutableKind::Full => &self.full_programs,
            };
            return cell.get_or_try_init(|| run_blocking(move || load_binaries(kind))).await.cloned();
        };
        let mut overrides = self.overrides.lock().await;
        if let Some(binary) = overrides.get(path) {
            return Ok(vec![binary.clone()]);
        }
        let owned_path = path.to_owned();
        let binary = run_blocking(move || read_binary(&owned_path)).await?;
        overrides.insert(path.to_owned(), binary.clone());
        Ok(vec![binary])
    }

    /// Checks that an agent is available for a host whose `uname -sm` output is `uname`.
    pub async fn ensure_available(&self, override_path: Option<&Path>, uname: &str) -> Result<(), LaunchError> {
        let binaries = self.for_host(override_path, ExecutableKind::Agent).await?;
        if binaries.iter().any(|binary| binary.uname == uname) {
            Ok(())
        } else {
            Err(LaunchError::missing_agent(uname))
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, LaunchError> + Send + 'static,
) -> Result<T, LaunchError> {
    match tokio::task::spawn_blocking(f).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The task was cancelled because the runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Loads the executable of the given kind for each target that has one.
pub fn load_binaries(kind: ExecutableKind) -> Result<Vec<HostBinary>, LaunchError> {
    let locator = ExecutableLocator::for_current_process();
    let mut binaries = Vec::new();
    for target in &TARGETS {
        let Some(binary) = locator.find(target, kind)? else { continue };
        tracing::debug!(?kind, path = %binary.path.display(), target = target.name, "chose the file to upload");
        // An agent for the native target comes from the same build as the current executable, so the current
        // executable's libraries include all that the agent needs.
        let libraries = if locator.current_exe_for(target).is_some() { read_libraries() } else { Vec::new() };
        binaries.push(HostBinary { libraries, ..binary });
    }
    Ok(binaries)
}

/// Searches the local machine for Titan's executables.
struct ExecutableLocator {
    /// The path and target name of the current executable, if it can run on Linux hosts.
    current_exe: Option<(PathBuf, String)>,
    /// The directory of the current executable, and the data directory.
    search_dirs: Vec<PathBuf>,
    /// The users whose files are trusted. If Titan runs from `/tmp`, any user can put a file next to it.
    trusted_uids: Vec<u32>,
}

impl ExecutableLocator {
    fn for_current_process() -> Self {
        let program_path = executable::path().ok();
        let program_dir = program_path.as_deref().and_then(Path::parent).map(Path::to_owned);
        let program_owner = program_path.and_then(|path| path.metadata().ok()).map(|metadata| metadata.uid());
        Self {
            current_exe: executable::linux_agent_binary().map(|path| (path, titan_platform::machine::target())),
            search_dirs: program_dir
                .into_iter()
                .chain(directories::data().map(|data_dir| data_dir.join("titan")))
                .collect(),
            trusted_uids: [0, rustix::process::geteuid().as_raw()].into_iter().chain(program_owner).collect(),
        }
    }

    fn find(&self, target: &AgentTarget, kind: ExecutableKind) -> Result<Option<HostBinary>, LaunchError> {
        let agent_name = format!("titan-agent-{}", target.name);
        let program_name = format!("titan-{}", target.name);
        if kind == ExecutableKind::Agent {
            // The name without a target suffix is only valid for the native target.
            let native_agent_paths =
                self.current_exe_for(target).into_iter().flat_map(|_| self.trusted_files("titan-agent"));
            let mut candidates = native_agent_paths.chain(self.trusted_files(&agent_name));
            if let Some(binary) = candidates.find_map(|path| read_matching_agent(&path, target)) {
                return Ok(Some(binary));
            }
        }
        // An agent built from other sources is the last resort. If it is incompatible, the handshake rejects it with a
        // hint on how to replace it.
        let mut fallback_paths = self.trusted_files(&program_name).chain(self.trusted_files(&agent_name));
        self.current_exe_for(target)
            .cloned()
            .or_else(|| fallback_paths.next())
            .map(|path| read_binary(&path))
            .transpose()
    }

    /// Returns the path of the current executable if it was built for `target`.
    fn current_exe_for(&self, target: &AgentTarget) -> Option<&PathBuf> {
        self.current_exe.as_ref().filter(|(_, name)| name == target.name).map(|(path, _)| path)
    }

    /// Returns the files called `name` in the search directories that belong to a trusted user.
    fn trusted_files(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        let paths = self.search_dirs.iter().map(move |dir| dir.join(name));
        paths.filter(|path| path.is_file()).filter(|path| {
            let is_trusted = path.symlink_metadata().is_ok_and(|metadata| self.trusted_uids.contains(&metadata.uid()));
            if !is_trusted {
                tracing::debug!(path = %path.display(), "ignored an executable that belongs to another user");
            }
            is_trusted
        })
    }
}

/// Reads the agent at `path` if it was built for `target` from the same sources as this program.
fn read_matching_agent(path: &Path, target: &AgentTarget) -> Option<HostBinary> {
    let is_matching = |binary: &HostBinary| binary.uname == target.uname && binary.file.has_current_agent;
    let binary = read_binary(path).ok().filter(is_matching);
    tracing::debug!(path = %path.display(), target = target.name, matches = binary.is_some(), "checked an agent");
    binary
}

/// Reads the shared libraries of the current executable.
///
/// Returns an empty list if they are too large or any of them is unreadable. A host that needs them then reports the
/// missing library.
fn read_libraries() -> Vec<SharedLibrary> {
    let files = executable::libraries();
    let total_bytes: u64 =
        files.iter().filter_map(|(_, path)| path.metadata().ok()).map(|metadata| metadata.len()).sum();
    if total_bytes > MAX_LIBRARY_BYTES {
        return Vec::new();
    }
    let read_library = |(name, path): (OsString, PathBuf)| {
        let file = UploadFile::new(File::open(&path).ok()?, &path).ok()?;
        Some(SharedLibrary { name: name.into_string().ok()?, file })
    };
    files.into_iter().map(read_library).collect::<Option<_>>().unwrap_or_default()
}

fn read_binary(path: &Path) -> Result<HostBinary, LaunchError> {
    let invalid_file = |reason: String| LaunchError::invalid_agent_file(path, &reason);
    let metadata = fs::metadata(path).map_err(|error| invalid_file(error.to_string()))?;
    if !metadata.is_file() {
        return Err(invalid_file("not a regular file".to_owned()));
    }
    let size_bytes = metadata.len();
    if size_bytes > MAX_BINARY_BYTES {
        return Err(invalid_file(format!("the file is too large ({size_bytes} bytes)")));
    }
    let file = File::open(path).map_err(|error| invalid_file(error.to_string()))?;
    let header = &mut [0; ELF_HEADER_BYTES][..ELF_HEADER_BYTES.min(size_bytes as usize)];
    file.read_exact_at(header, 0).map_err(|error| invalid_file(error.to_string()))?;
    let Some(target) = elf_target(header) else {
        return Err(invalid_file("not a Linux executable for x86-64 or aarch64".to_owned()));
    };
    if is_truncated(header, size_bytes) {
        return Err(invalid_file("the file is truncated".to_owned()));
    }
    let file = UploadFile::new(file, path).map_err(|error| invalid_file(error.to_string()))?;
    Ok(HostBinary { path: path.to_owned(), file, uname: target.uname, libraries: Vec::new() })
}

/// Returns the target of a 64-bit little-endian ELF file.
fn elf_target(bytes: &[u8]) -> Option<&'static AgentTarget> {
    const ELF64_LE_MAGIC: &[u8] = b"\x7fELF\x02\x01";
    // `e_machine` is at offset 18 of the header.
    let machine = u16::from_le_bytes([*bytes.get(18)?, *bytes.get(19)?]);
    TARGETS.iter().find(|target| bytes.starts_with(ELF64_LE_MAGIC) && target.elf_machine == machine)
}

/// Returns `true` if the section header table of a 64-bit ELF file extends past the end of the file. Linkers put the
/// table last, so this detects any truncation.
fn is_truncated(header: &[u8], size_bytes: u64) -> bool {
    const SECTION_HEADER_BYTES: u64 = 64;
    let Some(header) = header.first_chunk::<ELF_HEADER_BYTES>() else { return true };
    // `e_shoff` is at offset 40 of the header, and `e_shnum` at offset 60.
    let table_offset = u64::from_le_bytes(std::array::from_fn(|index| header[40 + index]));
    let section_count = u16::from_le_bytes([header[60], header[61]]);
    table_offset.saturating_add(u64::from(section_count) * SECTION_HEADER_BYTES) > size_bytes
}

/// Maps the output of `uname -sm` to a target name. Returns `None` for an unsupported platform.
pub fn target_name(uname: &str) -> Option<&'static str> {
    TARGETS.iter().find(|target| target.uname == uname).map(|target| target.name)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const NATIVE: &AgentTarget = &TARGETS[0];
    const FOREIGN: &AgentTarget = &TARGETS[1];
    const CURRENT_HASH: &str = titan_agent::SOURCE_HASH;
    const STALE_HASH: &str = "0123456789abcdef";

    /// Creates a directory with a fake `titan` and the given fake executables, each specified as
    /// `(name, target, source hash)`.
    fn install(files: &[(&str, &AgentTarget, &str)]) -> (TempDir, ExecutableLocator) {
        let dir = tempfile::tempdir().unwrap();
        for (name, target, source_hash) in [("titan", NATIVE, CURRENT_HASH)].iter().chain(files) {
            let elf = [
                &b"\x7fELF\x02\x01"[..],
                &[0; 12],
                &target.elf_machine.to_le_bytes(),
                &[0; 44],
                source_hash.as_bytes(),
            ];
            fs::write(dir.path().join(name), elf.concat()).unwrap();
        }
        let locator = ExecutableLocator {
            current_exe: Some((dir.path().join("titan"), NATIVE.name.to_owned())),
            search_dirs: vec![dir.path().to_owned()],
            trusted_uids: vec![rustix::process::geteuid().as_raw()],
        };
        (dir, locator)
    }

    /// Returns the file names selected for the agent and for the full program. A name is empty if no file was found.
    fn selected_names(locator: &ExecutableLocator, target: &AgentTarget) -> [String; 2] {
        [ExecutableKind::Agent, ExecutableKind::Full].map(|kind| {
            let binary = locator.find(target, kind).unwrap();
            binary.map(|binary| binary.path.file_name().unwrap().to_str().unwrap().to_owned()).unwrap_or_default()
        })
    }

    #[test]
    fn prefers_matching_agent_unless_full_program_is_required() {
        let (_dir, locator) = install(&[
            ("titan-agent", NATIVE, CURRENT_HASH),
            ("titan-agent-aarch64-linux", FOREIGN, CURRENT_HASH),
            ("titan-aarch64-linux", FOREIGN, CURRENT_HASH),
        ]);
        assert_eq!(selected_names(&locator, NATIVE), ["titan-agent", "titan"]);
        assert_eq!(selected_names(&locator, FOREIGN), ["titan-agent-aarch64-linux", "titan-aarch64-linux"]);
    }

    #[test]
    fn falls_back_to_full_program_without_matching_agent() {
        for files in [&[][..], &[("titan-agent", NATIVE, STALE_HASH)], &[("titan-agent", FOREIGN, CURRENT_HASH)]] {
            let (_dir, locator) = install(files);
            assert_eq!(selected_names(&locator, NATIVE), ["titan", "titan"]);
            assert_eq!(selected_names(&locator, FOREIGN), ["", ""]);
        }
    }

    #[test]
    fn stale_agent_is_last_resort_for_foreign_target() {
        let agent = ("titan-agent-aarch64-linux", FOREIGN, STALE_HASH);
        assert_eq!(selected_names(&install(&[agent]).1, FOREIGN), [agent.0; 2]);
        let program = ("titan-aarch64-linux", FOREIGN, CURRENT_HASH);
        assert_eq!(selected_names(&install(&[agent, program]).1, FOREIGN), [program.0; 2]);
    }

    #[test]
    fn non_linux_build_uploads_only_installed_files() {
        let (_dir, locator) = install(&[
            ("titan-agent", NATIVE, CURRENT_HASH),
            ("titan-agent-x86_64-linux", NATIVE, CURRENT_HASH),
            ("titan-x86_64-linux", NATIVE, CURRENT_HASH),
        ]);
        let locator = ExecutableLocator { current_exe: None, ..locator };
        assert_eq!(selected_names(&locator, NATIVE), ["titan-agent-x86_64-linux", "titan-x86_64-linux"]);
    }

    #[test]
    fn ignores_files_owned_by_other_users() {
        let (_dir, locator) =
            install(&[("titan-agent", NATIVE, CURRENT_HASH), ("titan-aarch64-linux", FOREIGN, CURRENT_HASH)]);
        let locator = ExecutableLocator { trusted_uids: Vec::new(), ..locator };
        assert_eq!(selected_names(&locator, NATIVE), ["titan", "titan"]);
        assert_eq!(selected_names(&locator, FOREIGN), ["", ""]);
    }

    #[test]
    fn rejects_truncated_executable() {
        let (dir, locator) = install(&[("titan-agent", NATIVE, CURRENT_HASH)]);
        let path = dir.path().join("titan-agent");
        let mut bytes = fs::read(&path).unwrap();
        // Set `e_shoff` and `e_shnum` to declare one section header that starts where the file ends.
        bytes[40] = bytes.len() as u8;
        bytes[60] = 1;
        fs::write(&path, &bytes).unwrap();
        assert!(read_binary(&path).unwrap_err().reason.contains("the file is truncated"));
        assert_eq!(selected_names(&locator, NATIVE), ["titan", "titan"]);
        fs::write(&path, [&bytes[..], &[0; 64]].concat()).unwrap();
        assert_eq!(selected_names(&locator, NATIVE), ["titan-agent", "titan"]);
    }

    #[test]
    fn rejects_non_elf_file() {
        let (dir, locator) = install(&[]);
        let path = dir.path().join("titan-agent");
        fs::write(&path, CURRENT_HASH).unwrap();
        assert!(read_binary(&path).is_err());
        assert_eq!(selected_names(&locator, NATIVE), ["titan", "titan"]);
    }
}
