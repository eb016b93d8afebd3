//! Starts an agent from a shell on a host.
//!
//! Titan writes a script to the shell's stdin. The script replies on stdout, and prefixes each line with a marker to
//! distinguish it from *noise*, such as the output of shell startup files. If the host has not cached the agent, Titan
//! uploads it. The script then executes the agent, which inherits the shell's streams.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::PathBuf;

use titan_agent::serve::{host_environment, is_rendezvous_name};
use titan_config::cluster::{ConnectionMethod, Host};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::binaries::{BinaryCache, ExecutableKind, HostBinary};
use super::deadline::DeadlinePause;
use super::upload::{UploadChunk, UploadEncoding};
use super::upload_queue::ChunkReceiver;
use super::{AgentLink, HostShell, LaunchContext, LaunchError, LaunchStats, gateway, script};

/// Maximum amount of unmarked output, such as that of shell startup files, before the launch fails.
const MAX_NOISE_BYTES: usize = 256 << 10;
/// Maximum length of a marked line. Longer lines are truncated.
const MAX_LINE_BYTES: usize = 16 << 10;

/// Maximum number of facts (key-value pairs) accepted from a script.
const MAX_FACTS: usize = 100;

/// The parts of a host's configuration that are needed to start its agent.
#[derive(Debug, Clone)]
pub struct AgentSettings {
    host_name: String,
    /// What to do if the host has no directory for the agent.
    cache_dir_hint: &'static str,
    /// The local executable to upload, if the host's `agent` key overrides the default.
    pub(super) agent_path: Option<PathBuf>,
    pub(super) env: BTreeMap<String, String>,
    pub(super) workdir: Option<PathBuf>,
}

impl AgentSettings {
    pub fn from_host(host: &Host) -> Self {
        Self {
            host_name: host.name.clone(),
            cache_dir_hint: cache_dir_hint(host),
            agent_path: host.agent.clone(),
            env: host.task_env(),
            workdir: host.workdir.clone(),
        }
    }
}

/// Returns how to give `host` a directory for the agent. Only a login reads shell startup files.
fn cache_dir_hint(host: &Host) -> &'static str {
    match host.reach {
        ConnectionMethod::Kubernetes(_) => "in the pod template, mount an emptyDir volume on /tmp",
        ConnectionMethod::Command(_) => {
            "make /tmp writable on the host, or have its 'command' start the shell with 'env XDG_CACHE_HOME=DIR sh'"
        }
        ConnectionMethod::Slurm(_) if host.login_node().is_none() => {
            "before running titan, set XDG_CACHE_HOME to a directory that you own on the nodes"
        }
        _ => "in the host's shell startup file, set XDG_CACHE_HOME to a directory that you own",
    }
}

/// Waits for `shell` to open and starts an agent in it. The agent executable is loaded concurrently with the login.
///
/// `rendezvous` is the agent's command-line argument: the unique name by which a later connection finds the agent.
pub(crate) async fn start_agent(
    shell: impl Future<Output = Result<HostShell, LaunchError>>,
    settings: &AgentSettings,
    context: &LaunchContext,
    rendezvous: &str,
) -> Result<AgentLink, LaunchError> {
    let binaries = context.binaries.for_host(settings.agent_path.as_deref(), executable_kind_for(rendezvous));
    let (shell, binaries) = tokio::join!(shell, binaries);
    let mut shell = shell?;
    let binaries = binaries?;
    let marker = random_marker();
    let AgentSettings { env, workdir, .. } = settings;
    let locale_var = context
        .locale
        .as_ref()
        .map(|locale| (host_environment::LOCALE_VARIABLE.to_owned(), locale.encode_for_host(env)));
    let host_env = env.iter().map(|(name, value)| (name.clone(), value.clone()));
    let exported_env = std::mem::take(&mut shell.forwarded_env).into_iter().chain(host_env).chain(locale_var).collect();
    let start_script = script::start_script(
        &marker,
        rendezvous,
        &binaries,
        &exported_env,
        workdir.as_deref(),
        context.ssh.start_timeout,
    );
    let mut line_reader = MarkedLineReader::new(&marker);
    let script = RunningScript { shell: &mut shell, line_reader: &mut line_reader, unread_line: None };
    let sent_bytes = match run_start_script(script, &start_script, &binaries, settings, context).await {
        Ok(sent_bytes) => sent_bytes,
        Err(error) => return Err(line_reader.diagnose(error, &mut shell).await),
    };
    Ok(AgentLink {
        reader: Box::new(io::Cursor::new(line_reader.buffer).chain(shell.reader)),
        writer: shell.writer,
        stderr: shell.stderr,
        guard: shell.guard,
        stats: LaunchStats {
            login_time: shell.login_time,
            sent_bytes: Some(sent_bytes),
            is_compressed: shell.is_compressed,
        },
    })
}

/// Returns the kind of executable that accepts the argument `rendezvous`. Special values select the gateway or the host
/// daemon, which only the full program includes.
fn executable_kind_for(rendezvous: &str) -> ExecutableKind {
    if is_rendezvous_name(rendezvous) && rendezvous != gateway::MODE_ARG {
        ExecutableKind::Agent
    } else {
        ExecutableKind::Full
    }
}

/// An error while communicating with a script.
pub enum BootstrapError {
    /// The script's output ended prematurely, or was abandoned because it had too many facts.
    /// [`MarkedLineReader::diagnose`] determines the cause.
    OutputEnded,
    /// An error whose cause is already known.
    Launch(LaunchError),
}

/// Sends the start script and uploads the files that it requests. Returns the number of bytes uploaded.
///
/// Each line from the script starts with a keyword, which the [`script`] module documents.
async fn run_start_script(
    mut script: RunningScript<'_>,
    start_script: &str,
    binaries: &[HostBinary],
    settings: &AgentSettings,
    context: &LaunchContext,
) -> Result<u64, BootstrapError> {
    write_to_shell(script.shell, start_script.as_bytes()).await;
    let stall_timeout = context.ssh.start_timeout;
    let mut sender = context.upload_queue.sender(stall_timeout);
    let mut uploaded_paths = BTreeSet::new();
    let mut sent_bytes = 0;
    loop {
        let line = script.next_line().await?;
        let (keyword, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let unexpected_line = || BootstrapError::Launch(LaunchError::unexpected_output(&settings.host_name, &line));
        match keyword {
            // The agent was already cached, or has just been installed.
            "have" | "placed" => return Ok(sent_bytes),
            // The script requests the agent, identified by the host's `uname`, or a library, identified by its index.
            "want" | "library" => {
                let (encoding, file_id) = match rest.split_once(' ') {
                    Some(("gzip", file_id)) => (UploadEncoding::Gzip, file_id),
                    Some(("plain", file_id)) => (UploadEncoding::Plain, file_id),
                    _ => return Err(unexpected_line()),
                };
                let (path, file) = if keyword == "want" {
                    let binary = binaries.iter().find(|binary| binary.uname == file_id);
                    let binary = binary.ok_or_else(|| BootstrapError::Launch(LaunchError::missing_agent(file_id)))?;
                    (binary.path.as_path(), &binary.file)
                } else {
                    // Only the executable for Titan's own target has libraries.
                    let mut libraries = binaries.iter().flat_map(|binary| &binary.libraries);
                    let library =
                        file_id.parse().ok().and_then(|index| libraries.nth(index)).ok_or_else(unexpected_line)?;
                    (library.name.as_ref(), &library.file)
                };
                // Uploads postpone the deadline, so a host must not be able to request them forever.
                if !uploaded_paths.insert(path) {
                    return Err(unexpected_line());
                }
                // An upload slows down the launches on all other hosts too.
                let _pause = DeadlinePause::all();
                let unreadable = |error: io::Error| LaunchError::invalid_agent_file(path, &error.to_string());
                let payload = file.payload().await.map_err(|error| BootstrapError::Launch(unreadable(error)))?;
                let mut upload = payload.start_upload(encoding);
                let result = sender.send(&mut upload, &mut script).await;
                result.map_err(|_| BootstrapError::Launch(LaunchError::upload_stalled(stall_timeout)))?;
                sent_bytes += upload.sent_bytes();
            }
            "target" => return Err(BootstrapError::Launch(LaunchError::missing_agent(rest))),
            "nowhere" => {
                return Err(BootstrapError::Launch(LaunchError::no_usable_cache_dir(rest, settings.cache_dir_hint)));
            }
            "workdir" => return Err(BootstrapError::Launch(LaunchError::remote_workdir_unusable(rest))),
            "failed" => return Err(BootstrapError::Launch(LaunchError::start_script_failed(rest))),
            _ => return Err(unexpected_line()),
        }
    }
}

impl HostShell {
    /// Records that the login has completed. Called whenever the script prints a line.
    fn mark_logged_in(&mut self) {
        self.pending_login = None;
        if self.login_time.is_zero() {
            self.login_time = self.started_at.elapsed();
        }
    }
}

/// The start script, while it runs in a shell.
struct RunningScript<'s> {
    shell: &'s mut HostShell,
    line_reader: &'s mut MarkedLineReader,
    /// The reply that has ended an upload.
    unread_line: Option<Result<String, BootstrapError>>,
}

impl RunningScript<'_> {
    async fn next_line(&mut self) -> Result<String, BootstrapError> {
        if let Some(line) = self.unread_line.take() {
            return line;
        }
        let line = self.line_reader.next_line(&mut self.shell.reader).await?;
        self.shell.mark_logged_in();
        Ok(line)
    }
}

impl ChunkReceiver for RunningScript<'_> {
    async fn deliver(&mut self, chunk: &UploadChunk<'_>) -> bool {
        // Write errors are ignored, because the script's next line may report the actual cause.
        let _ = chunk.write_to(&mut self.shell.writer).await;
        self.unread_line = Some(self.next_line().await).filter(|line| !matches!(line.as_deref(), Ok("got")));
        self.unread_line.is_none()
    }
}

/// Writes to the shell's stdin. Write errors are ignored, because the shell's output may report the actual cause.
async fn write_to_shell(shell: &mut HostShell, bytes: &[u8]) {
    if shell.writer.write_all(bytes).await.is_ok() {
        let _ = shell.writer.flush().await;
    }
}

/// Runs the probe script and returns the facts that it reports about the host, such as the number of cores.
pub async fn probe(
    shell: &mut HostShell,
    settings: &AgentSettings,
    binaries: &BinaryCache,
) -> Result<BTreeMap<String, String>, LaunchError> {
    let binaries = binaries.for_host(settings.agent_path.as_deref(), ExecutableKind::Agent).await?;
    query_facts(shell, |marker| script::probe_script(marker, &binaries)).await
}

/// The result of [`clean_host`]. Each entry is a directory and a size in bytes.
#[derive(Debug, Default)]
pub struct CleanedCaches {
    /// Titan's cache directories, with the size of the files that were selected in each.
    pub removed: Vec<(String, u64)>,
    /// The directories with kept files that were not selected.
    pub kept: Vec<(String, u64)>,
}

/// Measures a host's files in `scope`, and deletes them if `delete` is set.
///
/// Fails if a cache is to be deleted, and a running batch uses it.
pub async fn clean_host(
    shell: &mut HostShell,
    scope: &script::CleanupScope,
    delete: bool,
) -> Result<CleanedCaches, LaunchError> {
    let facts = query_facts(shell, |marker| script::clean_script(marker, scope, delete)).await?;
    if facts.contains_key("busy") {
        return Err(LaunchError::unreachable("cache not removed: a batch is running on this host"));
    }
    let parse_dir = |value: &str| {
        let (kib, path) = value.split_once(' ')?;
        Some((path.to_owned(), kib.parse::<u64>().ok()?.saturating_mul(1 << 10)))
    };
    let dirs = |prefix: &str| {
        facts.iter().filter(|(name, _)| name.starts_with(prefix)).filter_map(|(_, value)| parse_dir(value)).collect()
    };
    Ok(CleanedCaches { removed: dirs("cache"), kept: dirs("kept") })
}

/// Runs the script that `build_script` returns for a fresh marker, and collects the facts that it reports.
async fn query_facts(
    shell: &mut HostShell,
    build_script: impl FnOnce(&str) -> String,
) -> Result<BTreeMap<String, String>, LaunchError> {
    let marker = random_marker();
    let mut line_reader = MarkedLineReader::new(&marker);
    match read_facts(shell, &mut line_reader, &build_script(&marker)).await {
        Ok(facts) => Ok(facts),
        Err(error) => Err(line_reader.diagnose(error, shell).await),
    }
}

async fn read_facts(
    shell: &mut HostShell,
    line_reader: &mut MarkedLineReader,
    script: &str,
) -> Result<BTreeMap<String, String>, BootstrapError> {
    write_to_shell(shell, script.as_bytes()).await;
    let mut facts = BTreeMap::new();
    loop {
        let line = line_reader.next_line(&mut shell.reader).await?;
        shell.mark_logged_in();
        if facts.len() > MAX_FACTS {
            return Err(BootstrapError::OutputEnded);
        }
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["end"] => return Ok(facts),
            ["fact", name, ref value @ ..] => facts.insert(name.to_owned(), value.join(" ")),
            _ => continue,
        };
    }
}

/// Returns a random marker that shell startup files will not print by accident.
fn random_marker() -> String {
    format!("titan-{:016x}-{:x}", RandomState::new().hash_one(0), std::process::id())
}

/// Extracts the lines that start with a marker from a shell's output, skipping any noise around them.
pub(super) struct MarkedLineReader {
    /// The marker, followed by a space.
    marker: Vec<u8>,
    /// Bytes that have been read but not parsed. Any bytes after the script's last line are the agent's output.
    buffer: Vec<u8>,
    /// All output so far that was not part of a marked line.
    noise: Vec<u8>,
    has_read_marked_line: bool,
}

impl MarkedLineReader {
    pub(super) fn new(marker: &str) -> Self {
        Self {
            marker: format!("{marker} ").into_bytes(),
            buffer: Vec::new(),
            noise: Vec::new(),
            has_read_marked_line: false,
        }
    }

    pub(super) async fn next_line(
        &mut self,
        reader: &mut (impl tokio::io::AsyncRead + Unpin + ?Sized),
    ) -> Result<String, BootstrapError> {
        loop {
            if let Some(line) = self.take_line() {
                return Ok(line);
            }
            if self.noise.len() > MAX_NOISE_BYTES || self.buffer.len() > MAX_NOISE_BYTES {
                return Err(BootstrapError::Launch(LaunchError::too_much_output(MAX_NOISE_BYTES)));
            }
            let mut chunk = [0; 4 << 10];
            match reader.read(&mut chunk).await {
                Ok(length @ 1..) => self.buffer.extend_from_slice(&chunk[..length]),
                Ok(0) | Err(_) => {
                    self.noise.append(&mut self.buffer);
                    return Err(BootstrapError::OutputEnded);
                }
            }
        }
    }

    fn take_line(&mut self) -> Option<String> {
        let start = self.buffer.windows(self.marker.len()).position(|window| window == self.marker)?;
        let text = &self.buffer[start + self.marker.len()..];
        let length = text.iter().position(|&byte| byte == b'\n')?;
        let line = String::from_utf8_lossy(&text[..length.min(MAX_LINE_BYTES)]).into_owned();
        let end = start + self.marker.len() + length + 1;
        self.noise.extend(self.buffer.drain(..end).take(start));
        self.has_read_marked_line = true;
        Some(line)
    }

    /// Converts `error` into a [`LaunchError`], using the shell's stderr and unmarked output to determine the cause.
    async fn diagnose(&self, error: BootstrapError, shell: &mut HostShell) -> LaunchError {
        if let BootstrapError::Launch(error) = error {
            return error;
        }
        let stderr = shell.stderr.wait_for_text().await;
        let noise = String::from_utf8_lossy(&self.noise);
        match (&shell.ssh_login, &shell.host_command) {
            (Some(login), _) if !self.has_read_marked_line && login.has_logged_known_error() => {
                login.diagnose(&stderr).await
            }
            // The shell has run a part of the script, so neither its command nor a startup file is at fault.
            _ if self.has_read_marked_line && stderr.trim().is_empty() && noise.trim().is_empty() => {
                LaunchError::unreachable("the connection closed unexpectedly")
            }
            (_, Some(command)) => LaunchError::command_exited(command, &stderr, &noise),
            _ => LaunchError::shell_exited(&stderr, &noise),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_without_cache_directory_gets_volume_hint() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[[host]]\nkubernetes = { image = 'busybox' }\n").unwrap();
        let cluster = titan_config::cluster::Cluster::read(&file).unwrap();
        assert!(cache_dir_hint(&cluster.hosts[0]).contains("emptyDir"));
    }

    #[tokio::test]
    async fn skips_noise_and_buffers_bytes_after_marked_line() {
        let mut line_reader = MarkedLineReader::new("mark");
        let mut stream: &[u8] = b"Welcome!\nno newline at the endmark have /x y\nTITAN...";
        let line = line_reader.next_line(&mut stream).await.unwrap_or_default();
        assert_eq!(line, "have /x y");
        assert_eq!(line_reader.noise, b"Welcome!\nno newline at the end");
        assert_eq!(line_reader.buffer, b"TITAN...");
    }

    #[tokio::test]
    async fn fails_on_unbounded_noise() {
        let mut line_reader = MarkedLineReader::new("mark");
        let mut stream = tokio::io::repeat(b'x');
        assert!(line_reader.next_line(&mut stream).await.is_err());
    }
}
