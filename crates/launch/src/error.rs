//! The error type for failed launches.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_config::text::printable;
use titan_proto::shell;

use super::binaries::target_name;
use super::script::missing_loader;
use super::ssh_errors::{self, MAX_QUOTED_CHARS};

/// A failure to start or connect to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct LaunchError {
    /// A one-line description, with control characters escaped.
    pub reason: String,
    /// Advice on how to fix the error.
    pub hint: Option<String>,
    pub kind: LaunchErrorKind,
}

/// The category of a launch error, which determines whether a retry can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchErrorKind {
    /// Retrying cannot help until the user fixes the cause.
    Permanent,
    /// The hostname does not resolve, the host key is not trusted, or the login was refused. This counts as permanent
    /// if the host has never connected. If the host has connected before, the cause may be a temporary outage of DNS, a
    /// VPN or a user directory such as LDAP.
    Rejected,
    /// The host is unreachable, but may recover.
    Unreachable,
    /// The error will resolve on its own: for example, the host is booting or the local network is not up yet.
    Transient,
    /// The error will resolve within moments: sshd has too many pending logins, or a previous agent is still exiting.
    Busy,
}

/// Messages that a host's loader or shell prints when it cannot execute the agent, as `(pattern, reason, hint)`. In a
/// pattern, `%` separates substrings that must all occur in the same line.
const EXEC_FAILURES: &[(&str, &str, &str)] = &[
    ("GLIBC_", "the host's C library (glibc) is too old for this agent", STATIC_AGENT_HINT),
    // Printed by C libraries that emulate glibc.
    ("Error relocating", "the host's C library is incompatible with this agent", STATIC_AGENT_HINT),
    ("NixOS cannot run dynamically linked", "the host (NixOS) has no dynamic loader for this agent", STATIC_AGENT_HINT),
    (
        "Exec format error",
        "the agent was built for a different CPU architecture",
        "set the host's 'agent' key to a matching binary",
    ),
    // The pattern includes the agent's path, because a shell startup file or the agent may print the same error for
    // other files.
    (
        "/agent-%Permission denied",
        "cannot execute the agent: permission denied",
        "check that the host's cache directory is not mounted noexec",
    ),
    (
        "account is currently not available",
        "the account has no login shell",
        "set a login shell with chsh, or log in as another user",
    ),
    ("nologin", "the account has no login shell", "set a login shell with chsh, or log in as another user"),
];

/// The hint for a host whose C library or loader is incompatible with the agent.
const STATIC_AGENT_HINT: &str =
    "remove the host's 'agent' key, or set it to a static agent, such as one from packaging/install-agent";

impl LaunchError {
    pub(super) fn new(reason: impl AsRef<str>, hint: Option<String>, kind: LaunchErrorKind) -> Self {
        Self { reason: printable(reason.as_ref()), hint, kind }
    }

    /// A host daemon cannot be reached.
    pub fn daemon_unreachable(error: &io::Error) -> Self {
        Self::new(format!("cannot connect to the host daemon: {error}"), None, LaunchErrorKind::Unreachable)
    }

    /// A local program cannot be spawned.
    pub(crate) fn spawn_failed(program: &str, error: &io::Error) -> Self {
        let hint = (error.kind() == io::ErrorKind::NotFound)
            .then(|| format!("install {program}, or check that the name is spelled correctly"));
        Self::new(format!("cannot run {program}: {error}"), hint, LaunchErrorKind::Permanent)
    }

    /// The `workdir` of a local host is missing or inaccessible.
    pub(crate) fn invalid_workdir(dir: &Path, error: &io::Error) -> Self {
        let hint = "create the directory, or change the host's workdir".to_owned();
        Self::new(format!("cannot enter workdir {}: {error}", dir.display()), Some(hint), LaunchErrorKind::Permanent)
    }

    /// The local agent executable is unreadable or invalid.
    pub(crate) fn invalid_agent_file(path: &Path, reason: &str) -> Self {
        let hint = "check the host's 'agent' key, or build the agent with packaging/install-agent".to_owned();
        Self::new(
            format!("cannot upload the agent {}: {reason}", path.display()),
            Some(hint),
            LaunchErrorKind::Permanent,
        )
    }

    /// The shell exited before it had started the agent.
    pub fn shell_exited(stderr: &str, stdout: &str) -> Self {
        let output = format!("{stdout}\n{stderr}");
        if let Some(error) = ssh_errors::detect_boot_or_shutdown(&output).or_else(|| Self::detect_exec_failure(&output))
        {
            return error;
        }
        let reason = match truncated_last_line(&output) {
            Some(line) => format!("cannot start the agent: {line}"),
            None => "the shell exited without output".to_owned(),
        };
        let hint = "check that the login shell can run commands; one possible cause is an 'exec' in a shell startup \
             file"
            .to_owned();
        Self::new(reason, Some(hint), LaunchErrorKind::Unreachable)
    }

    /// A host's `command` exited before its shell had started the agent.
    pub(crate) fn command_exited(command: &[String], stderr: &str, stdout: &str) -> Self {
        let output = format!("{stdout}\n{stderr}");
        if let Some(error) = ssh_errors::detect_boot_or_shutdown(&output) {
            return error;
        }
        // Prefer the last line that mentions an error, because advice such as "See 'kubectl exec --help'" may follow
        // it.
        let error_line = output.lines().rfind(|line| line.to_ascii_lowercase().contains("error"));
        let reason = match truncated_last_line(error_line.unwrap_or(&output)) {
            Some(line) => format!("{} failed: {line}", command[0]),
            None => "the shell exited without output".to_owned(),
        };
        let command_line: String = command
            .iter()
            .map(|arg| shell::quote_if_needed(arg))
            .collect::<Vec<_>>()
            .join(" ")
            .chars()
            .take(MAX_QUOTED_CHARS)
            .collect();
        let hint = format!("check that '{}' starts a shell that reads commands from stdin", printable(&command_line));
        Self::new(reason, Some(hint), LaunchErrorKind::Unreachable)
    }

    /// The agent exited before it had sent its handshake message.
    pub fn agent_exited(stderr: &str) -> Self {
        let detail = truncated_last_line(stderr).unwrap_or_else(|| "no error output".to_owned());
        Self::detect_exec_failure(stderr).unwrap_or_else(|| {
            Self::new(format!("the agent exited during startup: {detail}"), None, LaunchErrorKind::Unreachable)
        })
    }

    /// Returns an error if `output` shows that the host cannot execute the agent.
    fn detect_exec_failure(output: &str) -> Option<Self> {
        if let Some(loader) = missing_loader(output) {
            let reason = format!("the agent's dynamic loader {loader} is missing on the host");
            return Some(Self::new(reason, Some(STATIC_AGENT_HINT.to_owned()), LaunchErrorKind::Permanent));
        }
        let (_, reason, hint) =
            EXEC_FAILURES.iter().find(|(pattern, ..)| ssh_errors::find_matching_line(pattern, output).is_some())?;
        Some(Self::new(*reason, Some((*hint).to_owned()), LaunchErrorKind::Permanent))
    }

    /// No agent executable is available for the host's platform.
    pub(crate) fn missing_agent(uname: &str) -> Self {
        let Some(target) = target_name(uname) else {
            let reason = format!("unsupported platform '{uname}': agents require Linux on x86_64 or aarch64");
            return Self::new(reason, None, LaunchErrorKind::Permanent);
        };
        Self::new(
            format!("no agent binary for {target} was found on the local machine"),
            Some(install_hint(target)),
            LaunchErrorKind::Permanent,
        )
    }

    /// The host has no directory in which the agent can be installed.
    pub(crate) fn no_usable_cache_dir(details: &str, advice: &str) -> Self {
        let reason = format!("cannot install the agent in any directory: {}", details.trim().trim_end_matches(';'));
        let hint = format!("{advice}; the directory must have free space and must not be mounted noexec");
        Self::new(reason, Some(hint), LaunchErrorKind::Permanent)
    }

    /// The script that starts the agent failed to install it.
    pub(crate) fn start_script_failed(reason: &str) -> Self {
        let hint = "check the host's disk space and the network connection".to_owned();
        Self::new(reason, Some(hint), LaunchErrorKind::Unreachable)
    }

    /// The script that starts the agent cannot enter the host's `workdir`.
    pub(crate) fn remote_workdir_unusable(dir: &str) -> Self {
        Self::new(format!("cannot enter workdir {dir}"), None, LaunchErrorKind::Unreachable)
    }

    /// The host's shell startup files printed more than `limit_bytes`.
    pub(crate) fn too_much_output(limit_bytes: usize) -> Self {
        let reason = format!("the login shell printed more than {} KiB before the agent started", limit_bytes >> 10);
        let hint = "check the host's shell startup files for commands that print output";
        Self::new(reason, Some(hint.to_owned()), LaunchErrorKind::Permanent)
    }

    /// The script that starts the agent printed a line that is not part of the protocol.
    pub(crate) fn unexpected_output(host: &str, line: &str) -> Self {
        let line: String = line.chars().take(100).collect();
        Self::new(
            format!("unexpected output from {host} while starting the agent: '{line}'"),
            None,
            LaunchErrorKind::Permanent,
        )
    }

    /// The agent did not start within `timeout`.
    pub fn timed_out(timeout: std::time::Duration) -> Self {
        let hint = "if the host is slow, increase start_timeout in [ssh]".to_owned();
        Self::new(
            format!("the agent did not start within {} s", timeout.as_secs_f32()),
            Some(hint),
            LaunchErrorKind::Unreachable,
        )
    }

    /// The host did not acknowledge a chunk of an upload within `timeout`.
    pub(crate) fn upload_stalled(timeout: std::time::Duration) -> Self {
        Self { reason: format!("the agent upload stalled for {} s", timeout.as_secs_f32()), ..Self::timed_out(timeout) }
    }

    /// A generic error for a host that may recover, such as a lost connection.
    pub fn unreachable(reason: &str) -> Self {
        Self::new(reason, None, LaunchErrorKind::Unreachable)
    }

    /// The allocation has too little time left for the pending tasks, and a longer one cannot be requested.
    pub fn allocation_too_short() -> Self {
        let reason = "the allocation has too little time left for any pending task";
        let hint =
            "resume the batch in a job with more time; a task needs its timeout, or as long as similar tasks took";
        Self::new(reason, Some(hint.to_owned()), LaunchErrorKind::Unreachable)
    }

    /// The agent is incompatible with this version of Titan.
    pub fn handshake_failed(error: &titan_proto::handshake::HandshakeError) -> Self {
        Self::new(error.to_string(), None, LaunchErrorKind::Permanent)
    }
}

/// Returns a hint with the command that builds and installs the agent for a target such as `aarch64-linux`.
pub fn install_hint(target: &str) -> String {
    const SCRIPT: &str = "packaging/install-agent";
    let architecture = target.trim_end_matches("-linux");
    // Prefer the script's absolute path in the source tree. That path still exists after `cargo install`, unless
    // Cargo's cache has been cleaned.
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap_or(Path::new("")).join(SCRIPT);
    match script.to_str() {
        Some(path) if script.is_file() => format!("build and install the agent: {} {architecture}", shell::quote(path)),
        _ => format!("build and install the agent in Titan's source directory: {SCRIPT} {architecture}"),
    }
}

/// Returns the last non-empty line of `text`, truncated for quoting in an error.
fn truncated_last_line(text: &str) -> Option<String> {
    ssh_errors::last_line(text).map(|line| line.chars().take(MAX_QUOTED_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_output_cannot_inject_escape_sequences() {
        assert!(!LaunchError::shell_exited("\x1b]0;x\x07", "").reason.contains('\x1b'));
        assert!(!LaunchError::agent_exited("\x1b]0;x\x07").reason.contains('\x1b'));
    }

    #[test]
    fn failed_command_reports_its_error_line() {
        let command = ["kubectl", "exec", "my pod", "--", "sh"].map(String::from);
        let stderr = "error: unknown flag: --x\nSee 'kubectl exec --help' for usage.\n";
        let error = LaunchError::command_exited(&command, stderr, "");
        assert_eq!(error.reason, "kubectl failed: error: unknown flag: --x");
        assert!(error.hint.unwrap().contains("kubectl exec 'my pod' -- sh"));
    }

    #[test]
    fn distinguishes_old_glibc_missing_shell_and_booting_host() {
        let glibc_error = "./agent: /lib/libc.so.6: version `GLIBC_2.34' not found (required by ./agent)";
        assert!(LaunchError::shell_exited(glibc_error, "").reason.contains("C library"));
        assert!(
            LaunchError::shell_exited("", "This account is currently not available.\n")
                .reason
                .contains("no login shell")
        );
        let booting_banner = "System is booting up. For technical details, see pam_nologin(8).";
        assert_eq!(LaunchError::shell_exited(booting_banner, "").kind, LaunchErrorKind::Transient);
    }

    #[test]
    fn startup_file_permission_error_is_not_exec_failure() {
        let startup_file_error = "bash: /etc/profile.d/site.sh: Permission denied\n";
        assert_eq!(
            LaunchError::agent_exited(startup_file_error).kind,
            LaunchErrorKind::Unreachable,
            "expected a retryable error"
        );
        let noexec_error =
            format!("{startup_file_error}sh: 66: exec: /home/me/.cache/titan/agent-1f: Permission denied\n");
        assert!(LaunchError::agent_exited(&noexec_error).reason.contains("cannot execute the agent"));
    }

    #[test]
    fn missing_loader_suggests_static_agent() {
        let stderr = "sh: exec: line 66: /root/agent-1: not found\ntitan: no loader /lib/ld-linux-aarch64.so.1\n";
        let error = LaunchError::agent_exited(stderr);
        assert_eq!(error.reason, "the agent's dynamic loader /lib/ld-linux-aarch64.so.1 is missing on the host");
        let hint = error.hint.unwrap();
        assert!(hint.contains("static agent") && hint.contains("packaging/install-agent"), "{hint}");
    }

    #[test]
    fn missing_agent_names_platform_or_suggests_build_command() {
        assert!(LaunchError::missing_agent("Darwin arm64").reason.contains("'Darwin arm64'"));
        let arm_error = LaunchError::missing_agent("Linux aarch64");
        assert!(arm_error.hint.is_some_and(|hint| hint.ends_with("packaging/install-agent' aarch64")));
    }
}
