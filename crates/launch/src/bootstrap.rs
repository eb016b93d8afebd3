//! Turns a shell into an agent. A script goes to the shell's stdin and answers on its stdout in lines with a marker. If
//! the host lacks the agent, it is sent next. From there on the streams belong to the agent.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::PathBuf;

use titan_agent::serve::{is_rendezvous_name, surroundings};
use titan_config::cluster::Host;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::binaries::{Binaries, Binary, Executable};
use super::parcel::{Packing, Upload};
use super::{LaunchError, LaunchStats, Launching, Link, Shell, gateway, script};

/// Most bytes that rc files may print before they must come to an end.
const MAX_CHATTER_BYTES: usize = 256 << 10;
/// Longest line of the script, in bytes. The rest of a longer one is dropped.
const MAX_LINE_BYTES: usize = 16 << 10;

/// Most facts that a probe reports.
const MAX_FACTS: usize = 100;

/// Settings of a host that its agent needs.
#[derive(Debug, Clone)]
pub struct Requirements {
    host: String,
    pub(super) agent: Option<PathBuf>,
    pub(super) env: BTreeMap<String, String>,
    pub(super) workdir: Option<PathBuf>,
}

impl Requirements {
    pub fn of(host: &Host) -> Self {
        Self { host: host.name.clone(), agent: host.agent.clone(), env: host.task_env(), workdir: host.workdir.clone() }
    }
}

/// Turns a shell into an agent, as soon as the shell is there. The agent's file is read while the login is under way.
pub(crate) async fn start_agent(
    shell: impl Future<Output = Result<Shell, LaunchError>>,
    requirements: &Requirements,
    launching: &Launching,
    rendezvous: &str,
) -> Result<Link, LaunchError> {
    let binaries = launching.binaries.for_host(requirements.agent.as_deref(), executable_for(rendezvous));
    let (shell, binaries) = tokio::join!(shell, binaries);
    let mut shell = shell?;
    let binaries = binaries?;
    let marker = marker();
    let Requirements { env, workdir, .. } = requirements;
    let locale = launching.locale.as_ref().map(|locale| (surroundings::LOCALE.to_owned(), locale.lines_for(env)));
    let own = env.iter().map(|(name, value)| (name.clone(), value.clone()));
    let env = std::mem::take(&mut shell.sent).into_iter().chain(own).chain(locale).collect();
    let text = script::start(&marker, rendezvous, &binaries, &env, workdir.as_deref(), launching.ssh.start_timeout);
    let mut lines = Lines::new(&marker);
    let sent = match converse(&mut shell, &mut lines, &text, &binaries, requirements).await {
        Ok(sent) => sent,
        Err(stop) => return Err(lines.explain(stop, &mut shell).await),
    };
    Ok(Link {
        reader: Box::new(io::Cursor::new(lines.bytes).chain(shell.reader)),
        writer: shell.writer,
        stderr: shell.stderr,
        guard: shell.guard,
        stats: LaunchStats { login: shell.login, sent_bytes: Some(sent) },
    })
}

/// Returns the executable that serves a name. A gateway and a host daemon are not part of the agent.
fn executable_for(name: &str) -> Executable {
    if is_rendezvous_name(name) && name != gateway::NAME { Executable::Agent } else { Executable::Program }
}

/// Reason why there is no agent.
pub enum Stop {
    /// The streams ended too early, or carried too much.
    Ended,
    /// The reason is known.
    Because(LaunchError),
}

async fn converse(
    shell: &mut Shell,
    lines: &mut Lines,
    text: &str,
    binaries: &[Binary],
    requirements: &Requirements,
) -> Result<u64, Stop> {
    say(shell, text.as_bytes()).await;
    let mut upload = None;
    let mut earlier_bytes = 0;
    loop {
        let line = lines.next(&mut shell.reader).await?;
        shell.is_there();
        let (word, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let sent_bytes = earlier_bytes + upload.as_ref().map_or(0, Upload::sent_bytes);
        match word {
            "have" | "placed" => return Ok(sent_bytes),
            "want" | "library" => {
                let strange = || Stop::Because(LaunchError::strange(&requirements.host, &line));
                let (packing, file) = match rest.split_once(' ') {
                    Some(("gzip", file)) => (Packing::Gzip, file),
                    Some(("plain", file)) => (Packing::Plain, file),
                    _ => return Err(strange()),
                };
                let parcel = if word == "want" {
                    let binary = binaries.iter().find(|binary| binary.uname == file);
                    &binary.ok_or_else(|| Stop::Because(LaunchError::no_agent_for(file)))?.parcel
                } else {
                    // Only the executable for Titan's own target has libraries.
                    let mut libraries = binaries.iter().flat_map(|binary| &binary.libraries);
                    &file.parse().ok().and_then(|index| libraries.nth(index)).ok_or_else(strange)?.parcel
                };
                earlier_bytes = sent_bytes;
                send_piece(upload.insert(parcel.upload(packing)), shell).await;
            }
            "got" if let Some(upload) = &mut upload => send_piece(upload, shell).await,
            "target" => return Err(Stop::Because(LaunchError::no_agent_for(rest))),
            "nowhere" => return Err(Stop::Because(LaunchError::nowhere(rest))),
            "failed" => return Err(Stop::Because(LaunchError::not_placed(rest))),
            _ => return Err(Stop::Because(LaunchError::strange(&requirements.host, &line))),
        }
    }
}

impl Shell {
    /// Notes that the shell has said something: the login is over.
    fn is_there(&mut self) {
        self.permit = None;
        if self.login.is_zero() {
            self.login = self.begun.elapsed();
        }
    }
}

/// Sends the next piece of the agent. An error is ignored, since the host may have said why it takes no more, and that
/// is read next.
async fn send_piece(upload: &mut Upload, shell: &mut Shell) {
    let _ = upload.next(&mut shell.writer).await;
}

/// Writes to the shell. An error is ignored, since the host may have said why it takes no more, and that is read next.
async fn say(shell: &mut Shell, bytes: &[u8]) {
    if shell.writer.write_all(bytes).await.is_ok() {
        let _ = shell.writer.flush().await;
    }
}

/// Runs the probe in a shell and returns its facts.
pub async fn probe(
    shell: &mut Shell,
    requirements: &Requirements,
    binaries: &Binaries,
) -> Result<BTreeMap<String, String>, LaunchError> {
    let binaries = binaries.for_host(requirements.agent.as_deref(), Executable::Agent).await?;
    ask(shell, |marker| script::probe(marker, &binaries)).await
}

/// Returns the folders that titan keeps on a host, each with its size in bytes. With `removes` they are deleted. Fails if a batch runs from one.
pub async fn clean(shell: &mut Shell, removes: bool) -> Result<Vec<(String, u64)>, LaunchError> {
    let facts = ask(shell, |marker| script::clean(marker, removes)).await?;
    if facts.contains_key("busy") {
        return Err(LaunchError::lost("cache not removed: a batch is running on this host"));
    }
    let folder = |value: String| {
        let (kib, path) = value.split_once(' ')?;
        Some((path.to_owned(), kib.parse::<u64>().ok()?.saturating_mul(1 << 10)))
    };
    Ok(facts.into_values().filter_map(folder).collect())
}

/// Runs the script that is made for a marker, and returns its facts.
async fn ask(shell: &mut Shell, script: impl FnOnce(&str) -> String) -> Result<BTreeMap<String, String>, LaunchError> {
    let marker = marker();
    let mut lines = Lines::new(&marker);
    match read_facts(shell, &mut lines, &script(&marker)).await {
        Ok(facts) => Ok(facts),
        Err(stop) => Err(lines.explain(stop, shell).await),
    }
}

async fn read_facts(shell: &mut Shell, lines: &mut Lines, text: &str) -> Result<BTreeMap<String, String>, Stop> {
    say(shell, text.as_bytes()).await;
    let mut facts = BTreeMap::new();
    loop {
        let line = lines.next(&mut shell.reader).await?;
        shell.is_there();
        if facts.len() > MAX_FACTS {
            return Err(Stop::Ended);
        }
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["end"] => return Ok(facts),
            ["fact", name, ref value @ ..] => facts.insert(name.to_owned(), value.join(" ")),
            _ => continue,
        };
    }
}

/// Returns a random word that no rc file prints by chance.
fn marker() -> String {
    format!("titan-{:016x}-{:x}", RandomState::new().hash_one(0), std::process::id())
}

/// Finds the script's lines in what comes from the host, whatever else is printed before or between them.
pub(super) struct Lines {
    marker: Vec<u8>,
    /// Bytes that came and belong to no line yet. After the last line they are the agent's.
    bytes: Vec<u8>,
    /// Text that was printed besides the script's lines.
    chatter: Vec<u8>,
    /// True once a line of the script has come.
    heard: bool,
}

impl Lines {
    pub(super) fn new(marker: &str) -> Self {
        Self { marker: format!("{marker} ").into_bytes(), bytes: Vec::new(), chatter: Vec::new(), heard: false }
    }

    pub(super) async fn next(
        &mut self,
        reader: &mut (impl tokio::io::AsyncRead + Unpin + ?Sized),
    ) -> Result<String, Stop> {
        loop {
            if let Some(line) = self.take_line() {
                return Ok(line);
            }
            if self.chatter.len() > MAX_CHATTER_BYTES || self.bytes.len() > MAX_CHATTER_BYTES {
                return Err(Stop::Because(LaunchError::endless(MAX_CHATTER_BYTES)));
            }
            let mut buffer = [0; 4 << 10];
            match reader.read(&mut buffer).await {
                Ok(length @ 1..) => self.bytes.extend_from_slice(&buffer[..length]),
                Ok(0) | Err(_) => {
                    self.chatter.append(&mut self.bytes);
                    return Err(Stop::Ended);
                }
            }
        }
    }

    fn take_line(&mut self) -> Option<String> {
        let start = self.bytes.windows(self.marker.len()).position(|window| window == self.marker)?;
        let text = &self.bytes[start + self.marker.len()..];
        let length = text.iter().position(|&byte| byte == b'\n')?;
        let line = String::from_utf8_lossy(&text[..length.min(MAX_LINE_BYTES)]).into_owned();
        let end = start + self.marker.len() + length + 1;
        self.chatter.extend(self.bytes.drain(..end).take(start));
        self.heard = true;
        Some(line)
    }

    /// Finds out why the script has stopped.
    async fn explain(&self, stop: Stop, shell: &mut Shell) -> LaunchError {
        if let Stop::Because(error) = stop {
            return error;
        }
        let stderr = shell.stderr.wait_for_text().await;
        let chatter = String::from_utf8_lossy(&self.chatter);
        match (&shell.login_by_ssh, &shell.command) {
            (Some(login), _) if !self.heard && login.has_failed() => login.why(&stderr).await,
            (_, Some(command)) => LaunchError::command_ended(command, &stderr, &chatter),
            _ => LaunchError::ended(&stderr, &chatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lines_are_found_behind_chatter_and_the_rest_is_left() {
        let mut lines = Lines::new("mark");
        let mut stream: &[u8] = b"Welcome!\nno newline at the endmark have /x y\nTITAN...";
        let line = lines.next(&mut stream).await.unwrap_or_default();
        assert_eq!(line, "have /x y");
        assert_eq!(lines.chatter, b"Welcome!\nno newline at the end");
        assert_eq!(lines.bytes, b"TITAN...");
    }

    #[tokio::test]
    async fn endless_chatter_is_given_up() {
        let mut lines = Lines::new("mark");
        let mut stream = tokio::io::repeat(b'x');
        assert!(lines.next(&mut stream).await.is_err());
    }
}
