//! Reasons why an agent can't be reached: one line, the remedy, and whether trying again can help.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_config::text::printable;

use super::binaries::target_name;
use super::complaints::{self, MAX_WORDS_CHARS};
use super::script::{NO_LOADER, quote};

/// A start that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct LaunchError {
    /// The reason in one line, fit to be printed.
    pub reason: String,
    /// Remedy, if one is known.
    pub hint: Option<String>,
    pub kind: LaunchErrorKind,
}

/// Whether a retry can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchErrorKind {
    /// The user must fix it.
    Permanent,
    /// The host's name, key or login was rejected. This is permanent for a host that has never joined. For one that has,
    /// DNS, a VPN or the account directory may be down temporarily.
    Rejected,
    /// The host may come back.
    Unreachable,
    /// It resolves by itself: the host is booting, or the local network is not up yet.
    Transient,
    /// It resolves almost at once: sshd has too many logins in progress, or a previous agent is exiting.
    Busy,
}

/// Messages of a host's loader or shell when an agent can't run there, each with the reason and the remedy.
const AGENT_SAYS: &[(&str, &str, &str)] = &[
    ("GLIBC_", "the host's C library (glibc) is too old for this agent", STATIC),
    // Said by another C library that imitates glibc.
    ("Error relocating", "the host's C library is incompatible with this agent", STATIC),
    ("NixOS cannot run dynamically linked", "the host (NixOS) has no dynamic loader for this agent", STATIC),
    (
        "Exec format error",
        "the agent was built for a different CPU architecture",
        "set the host's 'agent' key to a matching binary",
    ),
    // The path of the agent is required, since an rc file or the agent itself may say the same of other files.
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

/// Remedy if the host's C library lacks something that the agent needs.
const STATIC: &str =
    "remove the host's 'agent' key, or set it to a static agent, such as one from packaging/install-agent";

impl LaunchError {
    pub(super) fn new(reason: impl AsRef<str>, hint: Option<String>, kind: LaunchErrorKind) -> Self {
        Self { reason: printable(reason.as_ref()), hint, kind }
    }

    /// A host daemon cannot be reached.
    pub fn no_daemon(error: &io::Error) -> Self {
        Self::new(format!("cannot connect to the host daemon: {error}"), None, LaunchErrorKind::Unreachable)
    }

    /// A program on this machine can't be started.
    pub(crate) fn no_program(program: &str, error: &io::Error) -> Self {
        let hint = (error.kind() == io::ErrorKind::NotFound)
            .then(|| format!("install {program}, or check that the name is spelled correctly"));
        Self::new(format!("cannot run {program}: {error}"), hint, LaunchErrorKind::Permanent)
    }

    /// The host's workdir on this machine isn't there, or isn't for this user.
    pub(crate) fn no_workdir(folder: &Path, error: &io::Error) -> Self {
        let hint = "create the directory, or change the host's workdir".to_owned();
        Self::new(format!("cannot enter workdir {}: {error}", folder.display()), Some(hint), LaunchErrorKind::Permanent)
    }

    /// An agent's file on this machine can't be sent.
    pub(crate) fn agent_file(path: &Path, reason: &str) -> Self {
        let hint = "check the host's 'agent' key, or build the agent with packaging/install-agent".to_owned();
        Self::new(
            format!("cannot upload the agent {}: {reason}", path.display()),
            Some(hint),
            LaunchErrorKind::Permanent,
        )
    }

    /// The streams ended before a shell had taken the script.
    pub fn ended(stderr: &str, chatter: &str) -> Self {
        let said = format!("{chatter}\n{stderr}");
        if let Some(error) = complaints::of_nologin(&said).or_else(|| Self::unfit(&said)) {
            return error;
        }
        let reason = match last_line(&said) {
            Some(line) => format!("cannot start the agent: {line}"),
            None => "the shell exited without output".to_owned(),
        };
        let hint = "check that the login shell can run commands; one possible cause is an 'exec' in a shell startup \
             file"
            .to_owned();
        Self::new(reason, Some(hint), LaunchErrorKind::Unreachable)
    }

    /// A host's `command` exited before its shell had started the agent.
    pub(crate) fn command_ended(command: &[String], stderr: &str, chatter: &str) -> Self {
        let output = format!("{chatter}\n{stderr}");
        if let Some(error) = complaints::of_nologin(&output) {
            return error;
        }
        // Advice such as "See 'kubectl exec --help'" may follow the error.
        let error = output.lines().rfind(|line| line.to_ascii_lowercase().contains("error"));
        let reason = match last_line(error.unwrap_or(&output)) {
            Some(line) => format!("{} failed: {line}", command[0]),
            None => "the shell exited without output".to_owned(),
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,".contains(c);
        let quoted = |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
            true => word.clone(),
            false => quote(word),
        };
        let line: String =
            command.iter().map(quoted).collect::<Vec<_>>().join(" ").chars().take(MAX_WORDS_CHARS).collect();
        let hint = format!("check that '{}' starts a shell that reads commands from stdin", printable(&line));
        Self::new(reason, Some(hint), LaunchErrorKind::Unreachable)
    }

    /// The shell became an agent, which ended before it had said hello.
    pub fn agent_ended(stderr: &str) -> Self {
        let said = last_line(stderr).unwrap_or_else(|| "no error output".to_owned());
        Self::unfit(stderr).unwrap_or_else(|| {
            Self::new(format!("the agent exited during startup: {said}"), None, LaunchErrorKind::Unreachable)
        })
    }

    /// Returns an error if the host's words say that this agent can't run there.
    fn unfit(said: &str) -> Option<Self> {
        if let Some((_, loader)) = said.split_once(NO_LOADER) {
            let loader = loader.lines().next().unwrap_or_default().trim();
            let reason = format!("the agent's dynamic loader {loader} is missing on the host");
            return Some(Self::new(reason, Some(STATIC.to_owned()), LaunchErrorKind::Permanent));
        }
        let (_, reason, hint) = AGENT_SAYS.iter().find(|(says, ..)| complaints::line_with(says, said).is_some())?;
        Some(Self::new(*reason, Some((*hint).to_owned()), LaunchErrorKind::Permanent))
    }

    /// There is no agent for the host's system.
    pub(crate) fn no_agent_for(uname: &str) -> Self {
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

    /// No directory on the host takes an agent.
    pub(crate) fn nowhere(why: &str) -> Self {
        let reason = format!("cannot install the agent in any directory: {}", why.trim().trim_end_matches(';'));
        let hint = "in the host's shell startup file, set XDG_CACHE_HOME to a directory that you own; the directory \
             must have free space and must not be mounted noexec";
        Self::new(reason, Some(hint.to_owned()), LaunchErrorKind::Permanent)
    }

    /// The agent didn't arrive whole.
    pub(crate) fn not_placed(why: &str) -> Self {
        // A reason about the workdir needs no hint.
        let hint =
            (!why.contains("workdir")).then(|| "check the host's disk space and the network connection".to_owned());
        Self::new(why, hint, LaunchErrorKind::Unreachable)
    }

    /// The host prints more than any rc file has to say.
    pub(crate) fn endless(bytes: usize) -> Self {
        let reason = format!("the login shell printed more than {} KiB before the agent started", bytes >> 10);
        let hint = "check the host's shell startup files for commands that print output";
        Self::new(reason, Some(hint.to_owned()), LaunchErrorKind::Permanent)
    }

    /// The host said something else where a line of the script was expected.
    pub(crate) fn strange(host: &str, line: &str) -> Self {
        let line: String = line.chars().take(100).collect();
        Self::new(
            format!("unexpected output from {host} while starting the agent: '{line}'"),
            None,
            LaunchErrorKind::Permanent,
        )
    }

    /// The whole start took too long.
    pub fn too_slow(span: std::time::Duration) -> Self {
        let hint = "if the host is slow, increase start_timeout in [ssh]".to_owned();
        Self::new(
            format!("the agent did not start within {} s", span.as_secs_f32()),
            Some(hint),
            LaunchErrorKind::Unreachable,
        )
    }

    /// The session is over, and the host may come back.
    pub fn lost(reason: &str) -> Self {
        Self::new(reason, None, LaunchErrorKind::Unreachable)
    }

    /// An allocation is too short for the pending tasks, and no longer one can be had.
    pub fn out_of_time() -> Self {
        let reason = "the allocation has too little time left for any pending task";
        let hint =
            "resume the batch in a job with more time; a task needs its --timeout, or as long as similar tasks took";
        Self::new(reason, Some(hint.to_owned()), LaunchErrorKind::Unreachable)
    }

    /// This titan can't talk to the agent.
    pub fn handshake(error: &titan_proto::handshake::HandshakeError) -> Self {
        Self::new(error.to_string(), None, LaunchErrorKind::Permanent)
    }
}

/// Returns the advice to run the command that builds and installs the agent for a target such as `aarch64-linux`.
pub fn install_hint(target: &str) -> String {
    const SCRIPT: &str = "packaging/install-agent";
    let architecture = target.trim_end_matches("-linux");
    // Cargo keeps the sources of an installed program, unless its cache is cleaned.
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap_or(Path::new("")).join(SCRIPT);
    match script.to_str().filter(|_| script.is_file()) {
        Some(script) => format!("build and install the agent: {} {architecture}", quote(script)),
        None => format!("build and install the agent in Titan's source directory: {SCRIPT} {architecture}"),
    }
}

/// Returns the last line of a text, shortened to the end of a sentence.
fn last_line(said: &str) -> Option<String> {
    complaints::last_line(said).map(|line| line.chars().take(MAX_WORDS_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_host_says_cannot_move_the_cursor() {
        assert!(!LaunchError::ended("\x1b]0;x\x07", "").reason.contains('\x1b'));
        assert!(!LaunchError::agent_ended("\x1b]0;x\x07").reason.contains('\x1b'));
    }

    #[test]
    fn a_command_that_fails_is_reported_with_its_own_error() {
        let command = ["kubectl", "exec", "my pod", "--", "sh"].map(String::from);
        let stderr = "error: unknown flag: --x\nSee 'kubectl exec --help' for usage.\n";
        let error = LaunchError::command_ended(&command, stderr, "");
        assert_eq!(error.reason, "kubectl failed: error: unknown flag: --x");
        assert!(error.hint.unwrap().contains("kubectl exec 'my pod' -- sh"));
    }

    #[test]
    fn an_old_c_library_is_told_from_a_missing_shell() {
        let old = "./agent: /lib/libc.so.6: version `GLIBC_2.34' not found (required by ./agent)";
        assert!(LaunchError::ended(old, "").reason.contains("C library"));
        assert!(LaunchError::ended("", "This account is currently not available.\n").reason.contains("no login shell"));
        let booting = "System is booting up. For technical details, see pam_nologin(8).";
        assert_eq!(LaunchError::ended(booting, "").kind, LaunchErrorKind::Transient);
    }

    #[test]
    fn what_an_rc_file_may_not_read_is_no_fault_of_the_agent() {
        let rc = "bash: /etc/profile.d/site.sh: Permission denied\n";
        assert_eq!(LaunchError::agent_ended(rc).kind, LaunchErrorKind::Unreachable, "the connection was lost");
        let noexec = format!("{rc}sh: 66: exec: /home/me/.cache/titan/agent-1f: Permission denied\n");
        assert!(LaunchError::agent_ended(&noexec).reason.contains("cannot execute the agent"));
    }

    #[test]
    fn a_missing_loader_is_named_with_the_build_command_for_a_static_agent() {
        let said = format!("sh: exec: line 66: /root/agent-1: not found\n{NO_LOADER}/lib/ld-linux-aarch64.so.1\n");
        let error = LaunchError::agent_ended(&said);
        assert_eq!(error.reason, "the agent's dynamic loader /lib/ld-linux-aarch64.so.1 is missing on the host");
        let hint = error.hint.unwrap();
        assert!(hint.contains("static agent") && hint.contains("packaging/install-agent"), "{hint}");
    }

    #[test]
    fn another_system_is_named_and_another_processor_gets_its_build_command() {
        assert!(LaunchError::no_agent_for("Darwin arm64").reason.contains("'Darwin arm64'"));
        let arm = LaunchError::no_agent_for("Linux aarch64");
        assert!(arm.hint.is_some_and(|hint| hint.ends_with("packaging/install-agent' aarch64")));
    }
}
