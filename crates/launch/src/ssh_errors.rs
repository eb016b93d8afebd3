//! Classifies ssh's error messages, to produce a summary and a hint and to decide whether a retry can succeed.

use super::{LaunchError, LaunchErrorKind};
use titan_proto::shell;

/// Maximum number of characters of ssh or host output to quote in an error.
pub(super) const MAX_QUOTED_CHARS: usize = 200;

/// An ssh error message that Titan recognizes.
#[derive(Debug)]
struct KnownSshError {
    /// The text to search for in each line. `%` separates substrings that must all occur in the line.
    pattern: &'static str,
    summary: &'static str,
    /// Advice for the user, or empty if there is none. `{}` is replaced with the ssh destination, and `{forget}` with
    /// the command that removes the old host key.
    hint: &'static str,
    kind: LaunchErrorKind,
}

const fn known_error(
    pattern: &'static str,
    summary: &'static str,
    hint: &'static str,
    kind: LaunchErrorKind,
) -> KnownSshError {
    KnownSshError { pattern, summary, hint, kind }
}

/// The recognized messages, in order of precedence.
const KNOWN_ERRORS: &[KnownSshError] = &[
    known_error(
        "IDENTIFICATION HAS CHANGED",
        CHANGED_HOST_KEY_SUMMARY,
        "if the change is expected, remove the old key: {forget}, then run: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "host key is known for",
        UNKNOWN_HOST_KEY_SUMMARY,
        "verify and accept the host key: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "Host key verification failed",
        UNKNOWN_HOST_KEY_SUMMARY,
        "verify and accept the host key: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "Too many authentication failures",
        TOO_MANY_KEYS_SUMMARY,
        "specify the correct key in ~/.ssh/config (IdentityFile, IdentitiesOnly yes)",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "Permission denied",
        AUTH_FAILED_SUMMARY,
        "install your key with ssh-copy-id {}; to use a password, open an ssh ControlMaster connection, \
         or run Titan without --no-prompt and with stderr on a terminal",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "Temporary failure in name resolution",
        DNS_FAILURE_SUMMARY,
        DNS_FAILURE_HINT,
        LaunchErrorKind::Transient,
    ),
    // musl's wording of the same error.
    known_error(
        "Could not resolve hostname %: Try again",
        DNS_FAILURE_SUMMARY,
        DNS_FAILURE_HINT,
        LaunchErrorKind::Transient,
    ),
    known_error(
        "Could not resolve hostname",
        "unknown hostname",
        "check the hostname and any required VPN, then run: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    known_error(
        "Bad configuration option",
        "invalid ssh configuration",
        "to find the invalid option, run: ssh {} true",
        LaunchErrorKind::Permanent,
    ),
    known_error(
        "Connection refused",
        "connection refused",
        "check that sshd is running and the port is correct: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    known_error(
        "timed out",
        "connection timed out",
        "check that the host is up and reachable: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    known_error(
        "No route to host",
        "the host is unreachable",
        "check that the host is up and reachable: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    known_error(
        "Network is unreachable",
        "the host is unreachable",
        "check the local network connection and any required VPN, then run: ssh {} true",
        LaunchErrorKind::Transient,
    ),
    // pam_nologin prints these during boot and shutdown.
    known_error("System is booting up", "the host is still booting", "", LaunchErrorKind::Transient),
    known_error("System is going down", "the host is shutting down", "", LaunchErrorKind::Transient),
    // The connection was closed early, for example because sshd has too many pending logins. These come last because
    // all other messages are more specific.
    known_error(
        "kex_exchange_identification",
        "sshd rejected the connection",
        "if sshd limits concurrent logins, lower max_logins in [ssh]",
        LaunchErrorKind::Busy,
    ),
    known_error("Connection closed by", CONNECTION_CLOSED_SUMMARY, CONNECTION_CLOSED_HINT, LaunchErrorKind::Busy),
    known_error("Connection reset by", CONNECTION_CLOSED_SUMMARY, CONNECTION_CLOSED_HINT, LaunchErrorKind::Busy),
];

const CHANGED_HOST_KEY_SUMMARY: &str = "the host key has changed";
const UNKNOWN_HOST_KEY_SUMMARY: &str = "unknown host key";
const TOO_MANY_KEYS_SUMMARY: &str = "ssh offered too many keys";
const AUTH_FAILED_SUMMARY: &str = "authentication failed (no key was accepted, or a password is required)";
const DNS_FAILURE_SUMMARY: &str = "temporary DNS failure";
const DNS_FAILURE_HINT: &str = "check the local network connection and any required VPN, then run: ssh {} true";
const CONNECTION_CLOSED_SUMMARY: &str = "sshd closed the connection";
const CONNECTION_CLOSED_HINT: &str = "for details, run: ssh {} true";

/// A failed ssh login.
pub(super) struct LoginFailure {
    pub(super) error: LaunchError,
    /// `None` unless the login was refused.
    pub(super) refusal_cause: Option<RefusalCause>,
}

/// Why a login was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusalCause {
    /// Authentication failed. The fields indicate which methods the server accepts. A second factor counts as a
    /// password.
    Credentials {
        accepts_key: bool,
        accepts_password: bool,
    },
    UnknownHostKey,
    /// The host key has changed, or ssh offered too many keys.
    Other,
}

impl KnownSshError {
    /// Returns why the login was refused, or `None` for any other error. `line` is the line that has matched.
    fn refusal_cause(&self, line: &str) -> Option<RefusalCause> {
        match self.summary {
            AUTH_FAILED_SUMMARY => {
                // After an authentication failure, ssh lists the methods that the server accepts. Without that list,
                // the message refers to a different permission error, such as an unreadable local file.
                let (_, methods) = line.split_once("Permission denied (")?;
                let accepts_password =
                    ["password", "keyboard-interactive"].iter().any(|method| methods.contains(method));
                Some(RefusalCause::Credentials { accepts_key: methods.contains("publickey"), accepts_password })
            }
            UNKNOWN_HOST_KEY_SUMMARY => Some(RefusalCause::UnknownHostKey),
            CHANGED_HOST_KEY_SUMMARY | TOO_MANY_KEYS_SUMMARY => Some(RefusalCause::Other),
            _ => None,
        }
    }
}

impl KnownSshError {
    /// Returns the highest-precedence error that occurs in `text`, and the line that matched.
    fn find_in(text: &str) -> Option<(&'static Self, &str)> {
        KNOWN_ERRORS.iter().find_map(|error| Some((error, find_matching_line(error.pattern, text)?)))
    }
}

/// Returns the first line of `text` that contains all `%`-separated parts of `pattern`.
pub(super) fn find_matching_line<'a>(pattern: &str, text: &'a str) -> Option<&'a str> {
    text.lines().find(|line| pattern.split('%').all(|part| line.contains(part)))
}

/// Returns an error if `output` shows that the host refuses logins because it is booting or shutting down.
pub(super) fn detect_boot_or_shutdown(output: &str) -> Option<LaunchError> {
    // The messages of pam_nologin, which blocks logins during boot and shutdown, are the only entries without a hint.
    let mut nologin_errors = KNOWN_ERRORS.iter().filter(|error| error.hint.is_empty());
    let (error, line) = nologin_errors.find_map(|error| Some((error, find_matching_line(error.pattern, output)?)))?;
    Some(LaunchError::new(format!("{}: {}", error.summary, shorten_message(line)), None, error.kind))
}

/// Returns `true` if `log` contains one of the [`KNOWN_ERRORS`].
pub(super) fn contains_known_error(log: &str) -> bool {
    KnownSshError::find_in(log).is_some()
}

/// Returns `true` if `log` is consistent with a failure of a jump host or proxy command. In that case, ssh itself
/// cannot report the cause.
pub(super) fn may_be_proxy_failure(log: &str) -> bool {
    log.contains("UNKNOWN port")
        || log.contains("during banner exchange")
        || log.contains("kex_exchange_identification")
}

/// Returns the port among the arguments of `ssh`, if it could be the slot count of an MPI host file's `node:8`.
fn port_like_slot_count(destination: &str) -> Option<u16> {
    const SSH_PORT: u16 = 22;
    const MAX_LIKELY_SLOTS: u16 = 512;
    let port = destination.split(' ').skip_while(|argument| *argument != "-p").nth(1)?.parse().ok()?;
    (port != SSH_PORT && port <= MAX_LIKELY_SLOTS).then_some(port)
}

/// Determines why an ssh login failed.
///
/// - `destination` holds the arguments with which the user would reach the host with `ssh`.
/// - `log` contains ssh's own messages.
/// - `stderr` contains all other output: the host's banner and the messages of a jump host or proxy command.
pub(super) fn diagnose(destination: &str, log: &str, stderr: &str) -> LoginFailure {
    let log_match = KnownSshError::find_in(log);
    let stderr_match = KnownSshError::find_in(stderr);
    let best_match = match log_match {
        // A `Busy` error only means that the peer closed the connection, so prefer a more specific error from stderr.
        Some((KnownSshError { kind: LaunchErrorKind::Busy, .. }, _)) => stderr_match.or(log_match),
        _ => log_match.or(stderr_match),
    };
    let Some((matched_error, line)) = best_match else {
        let message = last_line(log).or(last_line(stderr)).unwrap_or("ssh exited without an error message");
        let error = LaunchError::new(
            shorten_message(message),
            Some(format!("for details, run: ssh {destination} true")),
            LaunchErrorKind::Unreachable,
        );
        return LoginFailure { error, refusal_cause: None };
    };
    let detail_line = match matched_error.pattern {
        // The matched line is only a heading. Quote the later line "Host key for HOST has changed and you have
        // requested strict checking" instead.
        "IDENTIFICATION HAS CHANGED" => {
            log.lines().chain(stderr.lines()).find(|line| line.contains("you have requested"))
        }
        // The banner that sshd printed before closing the connection may give the reason.
        _ if matched_error.summary == CONNECTION_CLOSED_SUMMARY => last_line(stderr).or(Some(line)),
        _ => Some(line),
    };
    let detail = detail_line.map(|line| format!(": {}", shorten_message(line))).unwrap_or_default();
    let mut hint = matched_error
        .hint
        .replace("{forget}", &remove_key_command(&format!("{log}\n{stderr}")))
        .replace("{}", destination);
    if matched_error.kind == LaunchErrorKind::Unreachable
        && let Some(port) = port_like_slot_count(destination)
    {
        hint += &format!(
            "; Titan read {port} as the SSH port, so for {port} slots, write {port}/HOST instead of HOST:{port}"
        );
    }
    let error = LaunchError::new(
        format!("{}{detail}", matched_error.summary),
        Some(hint).filter(|hint| !hint.is_empty()),
        matched_error.kind,
    );
    LoginFailure { error, refusal_cause: matched_error.refusal_cause(line) }
}

/// Returns the command that removes a changed host key from its `known_hosts` file.
///
/// Some versions of ssh print this command. For the others, it is built from the file and host name in `output`.
fn remove_key_command(output: &str) -> String {
    let mut lines = output.lines().map(str::trim);
    if let Some(command) = lines.by_ref().skip_while(|line| *line != "remove with:").nth(1) {
        return command.to_owned();
    }
    let text_between = |prefix: &str, suffix: &str| {
        let (_, rest) = output.split_once(prefix)?;
        Some(rest.lines().next()?.rsplit_once(suffix)?.0)
    };
    let known_hosts_path = output.lines().find(|line| line.starts_with("Offending")).and_then(|line| {
        let (_, location) = line.split_once(" key in ")?;
        Some(location.rsplit_once(':')?.0)
    });
    let file_option = known_hosts_path.map(|path| format!("-f {} ", shell::quote(path))).unwrap_or_default();
    let host = text_between("Host key for ", " has changed").map_or_else(|| "HOST".to_owned(), shell::quote);
    format!("ssh-keygen {file_option}-R {host}")
}

pub(super) fn last_line(text: &str) -> Option<&str> {
    text.lines().map(str::trim).rfind(|line| !line.is_empty())
}

/// Strips the `ssh: ` prefix from a message and truncates it for quoting in an error.
fn shorten_message(line: &str) -> String {
    let line = line.trim();
    line.trim_prefix("ssh: ").chars().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnose_log(log: &str) -> LaunchError {
        diagnose("-p 2222 me@a", log, "").error
    }

    #[test]
    fn unreachable_small_port_may_be_a_number_of_slots() {
        let hint = |destination| diagnose(destination, "connect to host a: Connection refused", "").error.hint.unwrap();
        assert!(
            hint("-p 8 a").ends_with("Titan read 8 as the SSH port, so for 8 slots, write 8/HOST instead of HOST:8")
        );
        assert!(["a", "-p 22 a", "-p 2222 a"].into_iter().all(|destination| !hint(destination).contains("slots")));
    }

    #[test]
    fn known_errors_quote_ssh_and_include_hint() {
        let error = diagnose_log("me@render2: Permission denied (publickey,password).\r\n");
        assert!(error.reason.starts_with("authentication failed (no key was accepted"), "{}", error.reason);
        assert!(error.reason.ends_with(": me@render2: Permission denied (publickey,password)."), "{}", error.reason);
        assert!(error.hint.is_some_and(|hint| hint.starts_with("install your key with ssh-copy-id -p 2222 me@a")));
        let unknown_key_log = "No ED25519 host key is known for b and you have requested strict checking.\r\nHost key verification failed.\r\n";
        let error = diagnose_log(unknown_key_log);
        assert!(error.reason.ends_with("No ED25519 host key is known for b and you have requested strict checking."));
        assert_eq!(error.hint.as_deref(), Some("verify and accept the host key: ssh -p 2222 me@a true"));
        assert_eq!(
            diagnose_log("kex_exchange_identification: read: Connection reset by peer").kind,
            LaunchErrorKind::Busy
        );
        let error = diagnose_log("ssh: connect to host 10.1.2.3 port 22: No route to host\r\n");
        assert_eq!(error.reason, "the host is unreachable: connect to host 10.1.2.3 port 22: No route to host");
    }

    #[test]
    fn distinguishes_refused_login_from_unreachable_host() {
        let cause_of = |log: &str| diagnose("a", log, "").refusal_cause;
        let key_only = RefusalCause::Credentials { accepts_key: true, accepts_password: false };
        let password_only = RefusalCause::Credentials { accepts_key: false, accepts_password: true };
        assert_eq!(cause_of("me@a: Permission denied (publickey,gssapi-with-mic)."), Some(key_only));
        assert_eq!(cause_of("me@a: Permission denied (keyboard-interactive)."), Some(password_only));
        assert_eq!(cause_of("Host key verification failed."), Some(RefusalCause::UnknownHostKey));
        assert_eq!(
            cause_of("Received disconnect from a port 22:2: Too many authentication failures"),
            Some(RefusalCause::Other)
        );
        assert_eq!(cause_of("ssh: connect to host a port 22: Permission denied"), None);
        assert_eq!(cause_of("ssh: Could not resolve hostname a: Name or service not known"), None);
    }

    #[test]
    fn distinguishes_unknown_hostname_from_temporary_dns_failure() {
        let kind_of =
            |message: &str| diagnose_log(&format!("ssh: Could not resolve hostname render2: {message}\r\n")).kind;
        assert_eq!(kind_of("Name or service not known"), LaunchErrorKind::Rejected);
        assert_eq!(kind_of("No address associated with hostname"), LaunchErrorKind::Rejected);
        assert_eq!(kind_of("Temporary failure in name resolution"), LaunchErrorKind::Transient);
        assert_eq!(kind_of("Try again"), LaunchErrorKind::Transient);
        assert_eq!(kind_of("Name does not resolve"), LaunchErrorKind::Rejected);
    }

    #[test]
    fn changed_host_key_hint_uses_ssh_output() {
        let log_start = "@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\r\n\
             Add correct host key in /home/me/.ssh/known_hosts to get rid of this message.\r\n\
             Offending ECDSA key in /home/me/my keys/known_hosts2:7\r\n";
        let log_end = "Host key for [10.0.0.1]:2222 has changed and you have requested strict checking.\r\n\
             Host key verification failed.\r\n";
        let debian_advice =
            "  remove with:\r\n  ssh-keygen -f \"/home/me/my keys/known_hosts2\" -R \"[10.0.0.1]:2222\"\r\n";
        let error = diagnose_log(&[log_start, debian_advice, log_end].concat());
        assert!(error.reason.starts_with("the host key has changed: Host key for [10.0.0.1]:2222 has changed"));
        assert_eq!(
            error.hint.as_deref(),
            Some(
                "if the change is expected, remove the old key: ssh-keygen -f \"/home/me/my keys/known_hosts2\" -R \
                 \"[10.0.0.1]:2222\", then run: ssh -p 2222 me@a true"
            )
        );
        let hint = diagnose_log(&[log_start, log_end].concat()).hint.unwrap();
        assert!(hint.contains("ssh-keygen -f '/home/me/my keys/known_hosts2' -R '[10.0.0.1]:2222', then"), "{hint}");
    }

    #[test]
    fn uses_stderr_when_ssh_log_is_inconclusive() {
        let closed_log = "Connection closed by 10.0.0.1 port 22\r\n";
        let booting_banner =
            "\"System is booting up. Unprivileged users are not permitted to log in yet. See pam_nologin(8).\"\r\n";
        let error = diagnose("a", closed_log, booting_banner).error;
        assert!(error.reason.starts_with("the host is still booting: "), "{}", error.reason);
        assert_eq!(error.kind, LaunchErrorKind::Transient);
        let error = diagnose("a", closed_log, "Closed for maintenance until noon.\n").error;
        assert_eq!(error.reason, "sshd closed the connection: Closed for maintenance until noon.");
        let error = diagnose("a", "me@a: Permission denied (publickey).", "Connection refused for strangers!\n").error;
        assert!(
            error.reason.starts_with("authentication failed"),
            "ssh's log takes precedence over the banner: {}",
            error.reason
        );
        let jump_host_stderr = "channel 0: open failed: connect failed: Connection refused\nstdio forwarding failed\n";
        let error =
            diagnose("a", "kex_exchange_identification: Connection closed by remote host", jump_host_stderr).error;
        assert_eq!(error.kind, LaunchErrorKind::Unreachable, "the jump host's message determines the kind");
    }
}
