//! Assembles the shell scripts that run on hosts from the files in `script/`.
//!
//! The start script finds the agent in the host's cache or receives it on stdin, and then executes it. The script is a
//! single POSIX compound command, so the shell reads all of it before running any of it. Any further input therefore
//! goes to the upload or to the agent.
//!
//! Shell startup files may print arbitrary text, so the script prefixes each of its messages with a marker:
//!
//! - `have`: the agent was cached and is about to start.
//! - `want gzip|plain UNAME`: requests the agent for a platform.
//! - `library gzip|plain INDEX`: requests one of the agent's shared libraries.
//! - `got`: acknowledges a chunk and requests the next one.
//! - `placed`: the agent was installed and is about to start.
//! - `target UNAME`: there is no agent for the host's platform.
//! - `nowhere REASONS`: none of the cache directories is usable.
//! - `workdir DIR`: the configured working directory cannot be entered.
//! - `failed REASON`: any other error.
//!
//! # Rules for the shell files
//!
//! - A script is a list of variable assignments, its *parameters*, followed by the text of some files.
//! - Variables start with `_titan_`, except in subshells. Assigning to a variable that the user has exported would
//!   change it for all tasks, so the scripts keep to a prefix of their own. They never read a variable with that prefix
//!   before assigning it.
//! - Comment lines and indentation are not sent. A comment therefore needs its own line, and a quoted string or a
//!   here-document must not span lines.
//! - The code must work in dash, bash, BusyBox ash and zsh. zsh does not split unquoted variables into words.

#[cfg(target_os = "linux")] // The scripts run only on Linux hosts.
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use titan_agent::gpu::detect::DETECTION_SCRIPT;
use titan_agent::serve::{SELF_CHECK_ARG, SELF_CHECK_PASSED};
use titan_platform::bundle::{EXTENSION, LOADER};
use titan_proto::shell;

use super::binaries::{HostBinary, SharedLibrary};

const CACHE_DIRS_SH: &str = include_str!("script/cache_dirs.sh");
const CLEAN_SH: &str = include_str!("script/clean.sh");
const COMMON_SH: &str = include_str!("script/common.sh");
const FIND_AGENT_SH: &str = include_str!("script/find_agent.sh");
const INSTALL_SH: &str = include_str!("script/install.sh");
const LIBRARIES_SH: &str = include_str!("script/libraries.sh");
const PROBE_SH: &str = include_str!("script/probe.sh");
const RECEIVE_CHUNK_SH: &str = include_str!("script/receive_chunk.sh");
const REMOVE_AGENT_SH: &str = include_str!("script/remove_agent.sh");
const START_SH: &str = include_str!("script/start.sh");
const TIMEOUT_SH: &str = include_str!("script/timeout.sh");

/// The free space, in KiB, that a cache directory needs in addition to the agent's size.
const SPARE_KIB: usize = 1 << 10;

/// The prefix of the line that `start.sh` prints if the agent's dynamic loader is missing. The shell's own message is
/// just "not found", and may be localized.
///
/// This is not a parameter of the script, because the user's variables have been exported by then and could replace it.
const MISSING_LOADER_PREFIX: &str = "titan: no loader ";

/// Separates the lines of a multi-line value in the output of [`probe_script`].
pub const LINE_SEPARATOR: char = '|';

/// Returns the script that starts an agent.
///
/// If the agent is not cached, it is uploaded in chunks, as `receive_chunk.sh` describes. If a dynamically linked
/// agent does not run with the host's libraries, its own libraries are uploaded in the same way.
///
/// The script aborts if a chunk takes longer than `stall_timeout`. On hosts where `timeout` kills only its direct
/// child, a chunk in progress can delay the abort by another `stall_timeout`.
pub(crate) fn start_script(
    marker: &str,
    rendezvous: &str,
    binaries: &[HostBinary],
    env: &BTreeMap<String, String>,
    workdir: Option<&Path>,
    stall_timeout: Duration,
) -> String {
    let mut parts = vec![
        assign("_titan_agents", &agent_list(binaries)),
        assign("_titan_rendezvous", rendezvous),
        assign("_titan_spare_kib", &SPARE_KIB.to_string()),
        assign("_titan_timeout_secs", &stall_timeout.as_secs().max(1).to_string()),
        assign("_titan_timeout_code", &strip_comments(TIMEOUT_SH)),
        assign("_titan_chunk_code", &strip_comments(RECEIVE_CHUNK_SH)),
        assign_path("_titan_workdir", workdir.unwrap_or(Path::new(""))),
        define_export_task_env(env),
        strip_comments(FIND_AGENT_SH),
        strip_comments(INSTALL_SH),
    ];
    // Only the executable for Titan's own target can have libraries.
    let dynamic_binary = binaries.iter().find(|binary| !binary.libraries.is_empty());
    parts.push(assign("_titan_lib_platform", dynamic_binary.map_or("", |binary| binary.uname)));
    if let Some(binary) = dynamic_binary {
        parts.extend([
            assign("_titan_libraries", &library_list(&binary.libraries)),
            assign("_titan_lib_extension", EXTENSION),
            assign("_titan_loader", LOADER),
            assign("_titan_check_arg", SELF_CHECK_ARG),
            assign("_titan_check_passed", SELF_CHECK_PASSED),
            strip_comments(LIBRARIES_SH),
        ]);
    }
    parts.push(strip_comments(START_SH));
    compound_command(marker, &parts)
}

/// Returns the path of the dynamic loader that the start script has reported as missing in `stderr`, if any.
pub(super) fn missing_loader(stderr: &str) -> Option<&str> {
    let (_, rest) = stderr.split_once(MISSING_LOADER_PREFIX)?;
    Some(rest.lines().next().unwrap_or_default().trim())
}

/// Returns a read-only script that inspects a host. It prints `fact NAME VALUE` for each property, followed by `end`.
pub(crate) fn probe_script(marker: &str, binaries: &[HostBinary]) -> String {
    let parts = [
        assign("_titan_agents", &agent_list(binaries)),
        assign("_titan_gpu_code", DETECTION_SCRIPT),
        assign("_titan_line_separator", &LINE_SEPARATOR.to_string()),
        strip_comments(FIND_AGENT_SH),
        strip_comments(PROBE_SH),
    ];
    compound_command(marker, &parts)
}

/// The files to delete from a host. A batch is identified by the key under which hosts keep the files of its tasks.
#[derive(Debug, Clone)]
pub enum CleanupScope {
    /// Only the kept files of these batches.
    Batches(Vec<u64>),
    /// All files that can be recreated, and the kept files of these batches.
    CachesAndBatches(Vec<u64>),
    Everything,
}

/// Returns a script that measures the files in `scope`, and deletes them if `delete` is set.
///
/// For each cache directory, the script prints `fact cacheN KIB PATH` for those files, and `fact keptN KIB PATH` if
/// kept files remain. It prints `fact busy yes` if it has spared a cache that is in use. The last line is `end`.
pub(crate) fn clean_script(marker: &str, scope: &CleanupScope, delete: bool) -> String {
    let keys = match scope {
        CleanupScope::Batches(keys) | CleanupScope::CachesAndBatches(keys) => &keys[..],
        CleanupScope::Everything => &[],
    };
    let parts = [
        assign("_titan_delete", &delete.to_string()),
        assign("_titan_caches", &(!matches!(scope, CleanupScope::Batches(_))).to_string()),
        assign("_titan_all_kept", &matches!(scope, CleanupScope::Everything).to_string()),
        assign("_titan_keys", &keys.iter().map(|key| format!("{key:016x}")).collect::<Vec<_>>().join(" ")),
        strip_comments(CLEAN_SH),
    ];
    compound_command(marker, &parts)
}

/// Returns a command that removes the agent with the given hash, and its libraries, from all cache directories.
///
/// The command is a single line, because it passes through the user's login shell, and csh rejects quoted newlines.
pub fn remove_agent_command(hash: &str) -> String {
    let parts = [
        assign("_titan_hash", hash),
        assign("_titan_lib_extension", EXTENSION),
        strip_comments(CACHE_DIRS_SH),
        strip_comments(REMOVE_AGENT_SH),
    ];
    parts.concat().lines().collect::<Vec<_>>().join("; ")
}

/// Joins the shared definitions and `parts` into one command, which the shell reads completely before running it.
///
/// The final comment lets the fake hosts of the integration tests find the end of the script without parsing it.
fn compound_command(marker: &str, parts: &[String]) -> String {
    let shared = [assign("_titan_marker", marker), strip_comments(CACHE_DIRS_SH), strip_comments(COMMON_SH)];
    format!("{{\n{}{}}} # end of script\n", shared.concat(), parts.concat())
}

/// Removes the comment lines, blank lines and indentation from a shell file. They would delay every start, because the
/// link may be slow and shells read their input byte by byte.
pub(crate) fn strip_comments(file: &str) -> String {
    let code_lines = file.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
    code_lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns a line that assigns `value` to the shell variable `name`.
pub(crate) fn assign(name: &str, value: &str) -> String {
    format!("{name}={}\n", shell::quote(value))
}

/// Like [`assign`], but a leading `~` stands for the home directory on the host.
fn assign_path(name: &str, path: &Path) -> String {
    match path.strip_prefix("~") {
        Ok(relative) => format!("{name}=\"$HOME\"/{}\n", shell::quote(&relative.to_string_lossy())),
        Err(_) => assign(name, &path.to_string_lossy()),
    }
}

/// Defines the shell function that exports `env`. The script calls it last, so that `env` cannot affect the script.
fn define_export_task_env(env: &BTreeMap<String, String>) -> String {
    let exports: String = env.iter().map(|(name, value)| format!("export {}", assign(name, value))).collect();
    // The `:` is needed because a function's body must not be empty.
    format!("export_task_env() {{\n{exports}:\n}}\n")
}

/// Returns the value of `_titan_agents`. POSIX shells have no arrays, so a list is a string of quoted words.
fn agent_list(binaries: &[HostBinary]) -> String {
    let words = |binary: &HostBinary| {
        format!("{} {} {} ", shell::quote(binary.uname), binary.file.hash, binary.file.size_bytes)
    };
    binaries.iter().map(words).collect()
}

/// Returns the value of `_titan_libraries`.
fn library_list(libraries: &[SharedLibrary]) -> String {
    let words = |(index, library): (usize, &SharedLibrary)| {
        format!("{index} {} {} {} ", shell::quote(&library.name), library.file.hash, library.file.size_bytes)
    };
    libraries.iter().enumerate().map(words).collect()
}
