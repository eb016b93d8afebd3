//! Detects that a batch is resumed with other environment variables than it started with. Local tasks inherit them.
//!
//! Values may be passwords, so only a salted hash of each is stored, which is too short to identify a strong one. The
//! file is separate from the specification, which a detached batch sends to its hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;

use titan_config::Diagnostic;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::text::printable;
use titan_proto::files::BlobId;
use titan_spec::batch::{Batch, Job};
use titan_store::dir::{BatchDir, ENVIRONMENT_FILE};

/// The variables that describe a login, a terminal or a shell's state. A final `*` matches any suffix.
const SESSION_VARIABLES: &str = "\
    _ _P9K_* __CF* ALACRITTY_* ATUIN_* BYOBU_* CHROME_DESKTOP COLORFGBG COLORTERM COLUMNS COMMAND_MODE DBUS_* \
    DESKTOP_* DIRENV_* DISPLAY GDK_BACKEND GDMSESSION GHOSTTY_* GIO_LAUNCHED_* GIT_ASKPASS GNOME_* GPG_AGENT_INFO \
    GPG_TTY I3SOCK INSIDE_EMACS INVOCATION_ID ITERM_* JOURNAL_STREAM KDE_* KITTY_* KONSOLE_* KRB5CCNAME LaunchInstanceID \
    LC_TERMINAL* LINES LS_COLORS MAIL MANAGERPID MEMORY_PRESSURE_* MOTD_SHOWN NVIM OLDPWD ORIGINAL_XDG_* P9K_* \
    PROMPT_COMMAND PS1 PS2 PWD SECURITYSESSIONID SESSION_MANAGER SHELL_SESSION_* SHLVL SSH_* STARSHIP_* STY SUDO_* \
    SWAYSOCK SYSTEMD_EXEC_PID TERM TERM_* TERMCAP TERMINAL_EMULATOR TERMINATOR_* TERMINFO* TILIX_* TITAN_* TMUX TMUX_* \
    VSCODE_* VTE_VERSION WAYLAND_DISPLAY WEZTERM_* WINDOW WINDOWID WINDOWPATH WSL_INTEROP WSLENV WT_PROFILE_ID \
    WT_SESSION XAUTHORITY XDG_ACTIVATION_TOKEN XDG_CURRENT_DESKTOP XDG_MENU_PREFIX XDG_RUNTIME_DIR XDG_SEAT* \
    XDG_SESSION_* XDG_VTNR XPC_* XTERM_* ZELLIJ*";

/// The hash of each variable's value, by name.
type ValueHashes = BTreeMap<String, u32>;

/// Records the current environment for a batch. Its hosts do not matter, because it may be resumed on the local machine.
pub(crate) fn record(batch: &Batch, directory: &BatchDir) -> io::Result<()> {
    if !batch.jobs.iter().any(Job::is_command) {
        return Ok(());
    }
    let hashes = hash_values(std::env::vars_os(), directory.secret());
    titan_fs::write_private_file(&directory.path().join(ENVIRONMENT_FILE), &serde_json::to_vec(&hashes)?)
}

#[derive(Debug, thiserror::Error)]
#[error("the remaining tasks would get other environment variables than the batch started with: {}", changes.join(", "))]
pub(crate) struct EnvironmentChanged {
    changes: Vec<String>,
    /// The command that accepts the changes.
    command: String,
}

impl Diagnostic for EnvironmentChanged {
    fn hint(&self) -> Option<String> {
        Some(format!("restore these variables, or accept their current values with: {}", self.command))
    }
}

/// Fails if a local task would inherit a variable that has changed. `command` accepts the changes.
pub(crate) fn check_unchanged(batch: &Batch, directory: &BatchDir, command: String) -> Result<(), EnvironmentChanged> {
    let changes = find_changes(batch, directory).unwrap_or_default();
    if changes.is_empty() { Ok(()) } else { Err(EnvironmentChanged { changes, command }) }
}

/// Returns `None` for a batch before format 5, which has nothing to compare with.
fn find_changes(batch: &Batch, directory: &BatchDir) -> Option<Vec<String>> {
    let old: ValueHashes =
        serde_json::from_slice(&std::fs::read(directory.path().join(ENVIRONMENT_FILE)).ok()?).ok()?;
    let new = hash_values(std::env::vars_os(), directory.secret());
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).filter(|name| is_inherited(batch, name)).collect();
    let describe = |name: &String| {
        let change = match (old.get(name), new.get(name)) {
            (old_hash, new_hash) if old_hash == new_hash => return None,
            (None, _) => "new",
            (_, None) => "unset",
            _ => "changed",
        };
        Some(format!("{} ({change})", printable(name)))
    };
    Some(names.into_iter().filter_map(describe).collect())
}

/// Returns `true` if a task could get the variable from Titan's own environment.
fn is_inherited(batch: &Batch, name: &str) -> bool {
    let host_inherits = |host: &Host| host.reach == ConnectionMethod::Local && !host.env.contains_key(name);
    let job_inherits = |job: &Job| job.is_command() && job.env.iter().all(|variable| variable.name != name.as_bytes());
    batch.cluster.hosts.iter().any(host_inherits) && batch.jobs.iter().any(job_inherits)
}

fn hash_values(variables: impl Iterator<Item = (OsString, OsString)>, salt: u64) -> ValueHashes {
    let mut hashes = ValueHashes::new();
    let session_patterns: Vec<&str> = SESSION_VARIABLES.split(' ').collect();
    for (name, value) in variables {
        let name = name.to_string_lossy().into_owned();
        let matches =
            |pattern: &&str| pattern.strip_suffix('*').map_or(*pattern == name, |start| name.starts_with(start));
        if !session_patterns.iter().any(matches) {
            let [a, b, c, ..] = BlobId::of_parts([&salt.to_le_bytes(), name.as_bytes(), &normalize(&name, &value)]).0;
            hashes.insert(name, u32::from_le_bytes([a, b, c, 0]));
        }
    }
    hashes
}

/// Removes the repeated directories of a search path, which a nested login shell adds and which have no effect.
fn normalize(name: &str, value: &OsStr) -> Vec<u8> {
    if !name.ends_with("PATH") {
        return value.as_bytes().to_vec();
    }
    let mut seen = BTreeSet::new();
    let mut dirs = Vec::new();
    for dir in value.as_bytes().split(|byte| *byte == b':') {
        if seen.insert(dir) {
            dirs.push(dir);
        }
    }
    dirs.join(&b':')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(assignments: &str, salt: u64) -> ValueHashes {
        let variables = assignments.split(' ').map(|assignment| assignment.split_once('=').unwrap());
        hash_values(variables.map(|(name, value)| (name.into(), value.into())), salt)
    }

    #[test]
    fn session_variables_and_repeated_directories_do_not_count() {
        assert_eq!(hashes("PATH=/a:/b SSH_TTY=1 TERM=xterm", 0), hashes("PATH=/a:/a:/b TMUX=2 DISPLAY=:1 SHLVL=3", 0));
        for (one, other) in [("PATH=/a:/b", "PATH=/b:/a"), ("RATIO=1:1", "RATIO=1"), ("WINDOW_SIZE=1", "WINDOW_SIZE=2")]
        {
            assert_ne!(hashes(one, 0), hashes(other, 0));
        }
    }

    #[test]
    fn hashes_differ_between_batches() {
        assert_ne!(hashes("A=1", 0), hashes("A=1", 1));
    }
}
