//! Inspects the user's ssh keys through OpenSSH's tools. Titan never reads key files itself.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use super::options::SshUserConfig;
use crate::child;

/// The time limit for each tool invocation. A forwarded ssh-agent may never respond.
const TOOL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the output of `ssh-add -l`, which lists the fingerprints of the ssh-agent's keys, or an empty string on
/// failure.
pub(super) async fn list_ssh_agent_keys() -> String {
    let output = run_tool("ssh-add", &["-l".as_ref()]).await.filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy_owned(output.stdout)).unwrap_or_default()
}

/// Returns the path of a configured key that needs a passphrase and is not listed in `ssh_agent_keys`.
pub(super) async fn find_locked_key(config: &SshUserConfig, ssh_agent_keys: &str) -> Option<PathBuf> {
    for key_path in config.identity_files().into_iter().filter(|key_path| key_path.is_file()) {
        if needs_passphrase(&key_path).await
            && fingerprint(&key_path).await.is_none_or(|fingerprint| !ssh_agent_keys.contains(&fingerprint))
        {
            return Some(key_path);
        }
    }
    None
}

async fn needs_passphrase(key_path: &Path) -> bool {
    // Try to load the key with an empty passphrase.
    let output =
        run_tool("ssh-keygen", &["-y".as_ref(), "-P".as_ref(), "".as_ref(), "-f".as_ref(), key_path.as_ref()]).await;
    output.is_some_and(|output| String::from_utf8_lossy(&output.stderr).contains("incorrect passphrase"))
}

async fn fingerprint(key_path: &Path) -> Option<String> {
    let output = run_tool("ssh-keygen", &["-lf".as_ref(), key_path.as_ref()]).await?;
    // The output has the form `BITS FINGERPRINT COMMENT (TYPE)`.
    String::from_utf8_lossy(&output.stdout).split(' ').nth(1).map(str::to_owned)
}

async fn run_tool(program: &str, arguments: &[&OsStr]) -> Option<Output> {
    let mut command = child::detached_command(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    tokio::time::timeout(TOOL_TIMEOUT, command.output()).await.ok()?.ok()
}
