//! Interprets what ssh says when it can't log in: what it means, what to do, and whether trying again can help.

use super::script::quote;
use super::{LaunchError, LaunchErrorKind};

/// Most characters that a reason holds of what ssh or a host says.
pub(super) const MAX_WORDS_CHARS: usize = 200;

/// A message of ssh that titan knows.
#[derive(Debug)]
struct Complaint {
    /// Text that is looked for in a line. `%` separates parts that may have others between them.
    says: &'static str,
    means: &'static str,
    /// Remedy. `{}` is replaced by what a person types after `ssh`.
    hint: &'static str,
    kind: LaunchErrorKind,
}

const fn complaint(says: &'static str, means: &'static str, hint: &'static str, kind: LaunchErrorKind) -> Complaint {
    Complaint { says, means, hint, kind }
}

/// Known messages. The first that is found counts.
const COMPLAINTS: &[Complaint] = &[
    complaint(
        "IDENTIFICATION HAS CHANGED",
        CHANGED_HOST_KEY,
        "if the change is expected, remove the old key: {forget}, then run: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    complaint(
        "host key is known for",
        UNKNOWN_HOST_KEY,
        "verify and accept the host key: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    complaint(
        "Host key verification failed",
        UNKNOWN_HOST_KEY,
        "verify and accept the host key: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    complaint(
        "Too many authentication failures",
        TOO_MANY_KEYS,
        "specify the correct key in ~/.ssh/config (IdentityFile, IdentitiesOnly yes)",
        LaunchErrorKind::Rejected,
    ),
    complaint(
        "Permission denied",
        DENIED,
        "install your key with ssh-copy-id {}; to use a password, open an ssh ControlMaster connection, \
         or run Titan without --no-prompt and with stderr on a terminal",
        LaunchErrorKind::Rejected,
    ),
    complaint("Temporary failure in name resolution", NAMELESS, NAMELESS_HINT, LaunchErrorKind::Transient),
    // As the C library musl says it.
    complaint("Could not resolve hostname %: Try again", NAMELESS, NAMELESS_HINT, LaunchErrorKind::Transient),
    complaint(
        "Could not resolve hostname",
        "unknown hostname",
        "check the hostname and any required VPN, then run: ssh {} true",
        LaunchErrorKind::Rejected,
    ),
    complaint(
        "Bad configuration option",
        "invalid ssh configuration",
        "to find the invalid option, run: ssh {} true",
        LaunchErrorKind::Permanent,
    ),
    complaint(
        "Connection refused",
        "connection refused",
        "check that sshd is running and the port is correct: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    complaint(
        "timed out",
        "connection timed out",
        "check that the host is up and reachable: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    complaint(
        "No route to host",
        "the host is unreachable",
        "check that the host is up and reachable: ssh {} true",
        LaunchErrorKind::Unreachable,
    ),
    complaint(
        "Network is unreachable",
        "the host is unreachable",
        "check the local network connection and any required VPN, then run: ssh {} true",
        LaunchErrorKind::Transient,
    ),
    // Messages of pam_nologin, before the host is up and when it goes down.
    complaint("System is booting up", "the host is still booting", "", LaunchErrorKind::Transient),
    complaint("System is going down", "the host is shutting down", "", LaunchErrorKind::Transient),
    // Messages about a connection that ended early, as when sshd has too many logins. They come last, since all others
    // say more about the reason.
    complaint(
        "kex_exchange_identification",
        "sshd rejected the connection",
        "if sshd limits concurrent logins, lower max_logins in [ssh]",
        LaunchErrorKind::Busy,
    ),
    complaint("Connection closed by", ENDED, ENDED_HINT, LaunchErrorKind::Busy),
    complaint("Connection reset by", ENDED, ENDED_HINT, LaunchErrorKind::Busy),
];

const CHANGED_HOST_KEY: &str = "the host key has changed";
const UNKNOWN_HOST_KEY: &str = "unknown host key";
const TOO_MANY_KEYS: &str = "ssh offered too many keys";
const DENIED: &str = "authentication failed (no key was accepted, or a password is required)";
const NAMELESS: &str = "temporary DNS failure";
const NAMELESS_HINT: &str = "check the local network connection and any required VPN, then run: ssh {} true";
const ENDED: &str = "sshd closed the connection";
const ENDED_HINT: &str = "for details, run: ssh {} true";

/// Why a login was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusalCause {
    /// A second factor counts as a password.
    Credentials {
        accepts_key: bool,
        accepts_password: bool,
    },
    UnknownHostKey,
    Other,
}

impl RefusalCause {
    /// Classifies an error from [`explain`]. Returns `None` if sshd was not reached.
    pub(super) fn of(error: &LaunchError) -> Option<Self> {
        if let Some((_, message)) = error.reason.split_once(DENIED) {
            // ssh lists the methods that could continue. Without that list, something else was denied, such as a local file.
            let (_, methods) = message.split_once("Permission denied (")?;
            let accepts_password = ["password", "keyboard-interactive"].iter().any(|method| methods.contains(method));
            return Some(Self::Credentials { accepts_key: methods.contains("publickey"), accepts_password });
        }
        let causes =
            [(UNKNOWN_HOST_KEY, Self::UnknownHostKey), (CHANGED_HOST_KEY, Self::Other), (TOO_MANY_KEYS, Self::Other)];
        causes.into_iter().find(|(reason, _)| error.reason.contains(reason)).map(|(_, cause)| cause)
    }
}

impl Complaint {
    /// Finds the first known message in a text, and its line.
    fn of(text: &str) -> Option<(&'static Self, &str)> {
        COMPLAINTS.iter().find_map(|complaint| Some((complaint, line_with(complaint.says, text)?)))
    }
}

/// Returns the first line that has all these parts, which are separated by `%`.
pub(super) fn line_with<'a>(parts: &str, text: &'a str) -> Option<&'a str> {
    text.lines().find(|line| parts.split('%').all(|part| line.contains(part)))
}

/// Returns an error if the host says that it lets nobody in yet, or any more, after the login.
pub(super) fn of_nologin(said: &str) -> Option<LaunchError> {
    let mut nologin = COMPLAINTS.iter().filter(|complaint| complaint.hint.is_empty());
    let (complaint, line) = nologin.find_map(|complaint| Some((complaint, line_with(complaint.says, said)?)))?;
    Some(LaunchError::new(format!("{}: {}", complaint.means, words(line)), None, complaint.kind))
}

/// True if ssh complains of anything that titan knows.
pub(super) fn is_one(log: &str) -> bool {
    Complaint::of(log).is_some()
}

/// True if ssh has lost, or never had, the way that another ssh or program was to make for it. It can't know the reason
/// then.
pub(super) fn is_of_the_way(log: &str) -> bool {
    log.contains("UNKNOWN port")
        || log.contains("during banner exchange")
        || log.contains("kex_exchange_identification")
}

/// Explains why ssh couldn't log in. `log` has ssh's own messages. `beside` has what came beside them: a host's banner,
/// and the messages of the program that makes the way. `typed` is what a person types after `ssh`.
pub(super) fn explain(typed: &str, log: &str, beside: &str) -> LaunchError {
    let own = Complaint::of(log);
    let theirs = Complaint::of(beside);
    let found = match own {
        // Such a message says only that something else has ended the connection.
        Some((Complaint { kind: LaunchErrorKind::Busy, .. }, _)) => theirs.or(own),
        _ => own.or(theirs),
    };
    let Some((complaint, line)) = found else {
        let last = last_line(log).or(last_line(beside)).unwrap_or("ssh exited without an error message");
        return LaunchError::new(
            words(last),
            Some(format!("for details, run: ssh {typed} true")),
            LaunchErrorKind::Unreachable,
        );
    };
    let line = match complaint.says {
        // This is only a headline. The line that is looked for here names the host.
        "IDENTIFICATION HAS CHANGED" => {
            log.lines().chain(beside.lines()).find(|line| line.contains("you have requested"))
        }
        // The reason may be what sshd shows before it ends a login.
        _ if complaint.means == ENDED => last_line(beside).or(Some(line)),
        _ => Some(line),
    };
    let said = line.map(|line| format!(": {}", words(line))).unwrap_or_default();
    let hint = complaint.hint.replace("{forget}", &forget_key(&format!("{log}\n{beside}"))).replace("{}", typed);
    LaunchError::new(format!("{}{said}", complaint.means), Some(hint).filter(|hint| !hint.is_empty()), complaint.kind)
}

/// Returns the command that removes a changed key from its file. Some versions of ssh print it themselves. Others name
/// the file, and the host as it is called there.
fn forget_key(said: &str) -> String {
    let mut lines = said.lines().map(str::trim);
    if let Some(command) = lines.by_ref().skip_while(|line| *line != "remove with:").nth(1) {
        return command.to_owned();
    }
    let between = |begin: &str, end: &str| {
        let (_, rest) = said.split_once(begin)?;
        Some(rest.lines().next()?.rsplit_once(end)?.0)
    };
    let file = said.lines().find(|line| line.starts_with("Offending")).and_then(|line| {
        let (_, place) = line.split_once(" key in ")?;
        Some(place.rsplit_once(':')?.0)
    });
    let file = file.map(|file| format!("-f {} ", quote(file))).unwrap_or_default();
    let host = between("Host key for ", " has changed").map_or_else(|| "HOST".to_owned(), quote);
    format!("ssh-keygen {file}-R {host}")
}

pub(super) fn last_line(text: &str) -> Option<&str> {
    text.lines().map(str::trim).rfind(|line| !line.is_empty())
}

/// Shortens a line of ssh to the end of a sentence.
fn words(line: &str) -> String {
    let line = line.trim();
    line.strip_prefix("ssh: ").unwrap_or(line).chars().take(MAX_WORDS_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(log: &str) -> LaunchError {
        explain("-p 2222 me@a", log, "")
    }

    #[test]
    fn each_complaint_has_a_remedy_and_its_own_words() {
        let error = said("me@render2: Permission denied (publickey,password).\r\n");
        assert!(error.reason.starts_with("authentication failed (no key was accepted"), "{}", error.reason);
        assert!(error.reason.ends_with(": me@render2: Permission denied (publickey,password)."), "{}", error.reason);
        assert!(error.hint.is_some_and(|hint| hint.starts_with("install your key with ssh-copy-id -p 2222 me@a")));
        let unknown = "No ED25519 host key is known for b and you have requested strict checking.\r\nHost key verification failed.\r\n";
        let error = said(unknown);
        assert!(error.reason.ends_with("No ED25519 host key is known for b and you have requested strict checking."));
        assert_eq!(error.hint.as_deref(), Some("verify and accept the host key: ssh -p 2222 me@a true"));
        assert_eq!(said("kex_exchange_identification: read: Connection reset by peer").kind, LaunchErrorKind::Busy);
        let error = said("ssh: connect to host 10.1.2.3 port 22: No route to host\r\n");
        assert_eq!(error.reason, "the host is unreachable: connect to host 10.1.2.3 port 22: No route to host");
    }

    #[test]
    fn refusals_are_told_from_hosts_that_were_not_reached() {
        let cause = |log: &str| RefusalCause::of(&said(log));
        let credentials =
            |accepts_key, accepts_password| Some(RefusalCause::Credentials { accepts_key, accepts_password });
        assert_eq!(cause("me@a: Permission denied (publickey,gssapi-with-mic)."), credentials(true, false));
        assert_eq!(cause("me@a: Permission denied (keyboard-interactive)."), credentials(false, true));
        assert_eq!(cause("Host key verification failed."), Some(RefusalCause::UnknownHostKey));
        assert_eq!(
            cause("Received disconnect from a port 22:2: Too many authentication failures"),
            Some(RefusalCause::Other)
        );
        assert_eq!(cause("ssh: connect to host a port 22: Permission denied"), None);
        assert_eq!(cause("ssh: Could not resolve hostname a: Name or service not known"), None);
    }

    #[test]
    fn a_name_that_does_not_exist_is_told_from_one_that_nobody_resolves_now() {
        let kind = |why: &str| said(&format!("ssh: Could not resolve hostname render2: {why}\r\n")).kind;
        assert_eq!(kind("Name or service not known"), LaunchErrorKind::Rejected);
        assert_eq!(kind("No address associated with hostname"), LaunchErrorKind::Rejected);
        assert_eq!(kind("Temporary failure in name resolution"), LaunchErrorKind::Transient);
        assert_eq!(kind("Try again"), LaunchErrorKind::Transient);
        assert_eq!(kind("Name does not resolve"), LaunchErrorKind::Rejected);
    }

    #[test]
    fn the_remedy_for_a_changed_key_is_sshs_own() {
        let begin = "@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\r\n\
             Add correct host key in /home/me/.ssh/known_hosts to get rid of this message.\r\n\
             Offending ECDSA key in /home/me/my keys/known_hosts2:7\r\n";
        let end = "Host key for [10.0.0.1]:2222 has changed and you have requested strict checking.\r\n\
             Host key verification failed.\r\n";
        let debian = "  remove with:\r\n  ssh-keygen -f \"/home/me/my keys/known_hosts2\" -R \"[10.0.0.1]:2222\"\r\n";
        let error = said(&[begin, debian, end].concat());
        assert!(error.reason.starts_with("the host key has changed: Host key for [10.0.0.1]:2222 has changed"));
        assert_eq!(
            error.hint.as_deref(),
            Some(
                "if the change is expected, remove the old key: ssh-keygen -f \"/home/me/my keys/known_hosts2\" -R \
                 \"[10.0.0.1]:2222\", then run: ssh -p 2222 me@a true"
            )
        );
        let hint = said(&[begin, end].concat()).hint.unwrap();
        assert!(hint.contains("ssh-keygen -f '/home/me/my keys/known_hosts2' -R '[10.0.0.1]:2222', then"), "{hint}");
    }

    #[test]
    fn what_came_beside_counts_where_ssh_itself_does_not_know() {
        let cut = "Connection closed by 10.0.0.1 port 22\r\n";
        let booting =
            "\"System is booting up. Unprivileged users are not permitted to log in yet. See pam_nologin(8).\"\r\n";
        let error = explain("a", cut, booting);
        assert!(error.reason.starts_with("the host is still booting: "), "{}", error.reason);
        assert_eq!(error.kind, LaunchErrorKind::Transient);
        let error = explain("a", cut, "Closed for maintenance until noon.\n");
        assert_eq!(error.reason, "sshd closed the connection: Closed for maintenance until noon.");
        let error = explain("a", "me@a: Permission denied (publickey).", "Connection refused for strangers!\n");
        assert!(error.reason.starts_with("authentication failed"), "a banner isn't ssh: {}", error.reason);
        let behind = "channel 0: open failed: connect failed: Connection refused\nstdio forwarding failed\n";
        let error = explain("a", "kex_exchange_identification: Connection closed by remote host", behind);
        assert_eq!(error.kind, LaunchErrorKind::Unreachable, "the jump host says why");
    }
}
