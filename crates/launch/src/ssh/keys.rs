//! Asks OpenSSH's own tools about the user's keys. Titan does not read key files.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use super::options::UserConfig;
use crate::child;

/// Time limit for each tool. A forwarded ssh-agent may never answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the list of keys in the ssh-agent, with their fingerprints.
pub(super) async fn in_agent() -> String {
    let output = run("ssh-add", &["-l".as_ref()]).await.filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Returns a configured key that needs a passphrase and is not among the keys `in_agent`.
pub(super) async fn find_locked(config: &UserConfig, in_agent: &str) -> Option<PathBuf> {
    for key in config.identity_files().into_iter().filter(|key| key.is_file()) {
        if needs_passphrase(&key).await && fingerprint(&key).await.is_none_or(|it| !in_agent.contains(&it)) {
            return Some(key);
        }
    }
    None
}

async fn needs_passphrase(key: &Path) -> bool {
    let output = run("ssh-keygen", &["-y".as_ref(), "-P".as_ref(), "".as_ref(), "-f".as_ref(), key.as_ref()]).await;
    output.is_some_and(|output| String::from_utf8_lossy(&output.stderr).contains("incorrect passphrase"))
}

async fn fingerprint(key: &Path) -> Option<String> {
    let output = run("ssh-keygen", &["-lf".as_ref(), key.as_ref()]).await?;
    String::from_utf8_lossy(&output.stdout).split(' ').nth(1).map(str::to_owned)
}

async fn run(program: &str, arguments: &[&OsStr]) -> Option<Output> {
    let mut command = child::detached(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    tokio::time::timeout(TIMEOUT, command.output()).await.ok()?.ok()
}
