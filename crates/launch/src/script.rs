//! Generates the shell scripts that run on hosts.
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
//! - `failed REASON`: any other error.

#[cfg(target_os = "linux")] // The scripts run only on Linux hosts.
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use titan_agent::serve::{SELF_CHECK_ARG, SELF_CHECK_PASSED};
use titan_platform::bundle::{EXTENSION, LOADER};

use super::binaries::HostBinary;

/// The free space, in KiB, that a cache directory needs in addition to the agent's size.
const SPARE_KIB: usize = 1 << 10;

/// The prefix of the line that the script prints if the agent's dynamic loader is missing. The shell's own message is
/// just "not found", and may be localized.
pub(super) const MISSING_LOADER_PREFIX: &str = "titan: no loader ";

/// The candidate cache directories in shell syntax, in order of preference. `$u` is the user ID.
const CACHE_DIR_CANDIDATES: &str = r#""${XDG_CACHE_HOME:-$HOME/.cache}/titan" "/var/tmp/titan-$u" "/tmp/titan-$u" "/dev/shm/titan-$u" "/run/user/$u/titan""#;

/// Returns the script that starts an agent.
///
/// If the agent is not cached, it is uploaded in chunks. A chunk consists of a header line with its length and
/// encoding, followed by the data. The header of the last chunk also contains the `cksum` of the entire file. The
/// sender must wait for `got` between chunks, because some implementations of `head` read ahead. The host chooses a
/// cache directory while the first chunk is in transit.
///
/// If a dynamically linked agent does not run with the host's libraries, its own libraries are uploaded in the same
/// way.
///
/// The script aborts if an upload takes longer than `upload_timeout`. On hosts where `timeout` kills only its direct
/// child, a chunk in progress can delay the abort by another `upload_timeout`.
///
/// # Shell functions
/// - `receive PATH` receives an uploaded file, verifies it and installs it at `PATH`.
/// - `take` appends the chunks to the temporary file, and prints the checksum from the last header.
/// - `within COMMAND` runs a command with the upload timeout.
/// - `whole` succeeds if the temporary file has the expected checksum or size.
/// - `runs COMMAND` succeeds if the agent passes its self-check when started with that command.
/// - `library INDEX NAME SIZE HASH` requests and installs one shared library.
/// - `become COMMAND` replaces the shell with the agent. If `exec` fails, `miss_loader` reports a missing dynamic
///   loader. bash skips the exit trap in that case, so the script sets `execfail` to make bash continue.
///
/// # Shell variables
/// - `d`: the cache directory; `f`: the agent's path; `x`: the temporary file that receives an upload.
/// - `z`: the upload's encoding; `s`: its expected checksum; `l`: the method by which `within` enforces the timeout.
/// - `v`: the message to print before the agent starts.
///
/// [`prologue`] and [`SHELL_FUNCTIONS`] define the other names.
pub(crate) fn start_script(
    marker: &str,
    rendezvous: &str,
    binaries: &[HostBinary],
    env: &BTreeMap<String, String>,
    workdir: Option<&Path>,
    upload_timeout: Duration,
) -> String {
    let exports: String = env.iter().map(|(name, value)| format!("export {name}={}\n", shell_quote(value))).collect();
    let enter_workdir = workdir.map(|dir| {
        let dir = match dir.strip_prefix("~") {
            Ok(relative) => format!(r#""$HOME"/{}"#, shell_quote(&relative.to_string_lossy())),
            Err(_) => shell_quote(&dir.to_string_lossy()),
        };
        format!("cd {dir} 2>/dev/null || {{ say failed \"cannot enter workdir\" {dir}; exit 0; }}\n")
    });
    format!(
        r#"{{ titan_start() {{
{prologue}
u=$(id -u)
find_cached
{enter_workdir}x=
trap '' 13
trap '[ -z "$x" ] || rm -f "$x"' 0
trap 'exit 1' 1 2 15
if command -v gzip >/dev/null; then z=gzip; else z=plain; fi
v=have
if [ -z "$d" ]; then
say want "$z" "$t"
find_place
if [ -z "$d" ]; then say nowhere "$why"; exit 0; fi
receive "$d/agent-$h"
v=placed
fi
f="$d/agent-$h"
set -- "$f"
case "$t" in
{library_cases}esac
trap - 0 1 2 13 15
say "$v"
become "$@"
}}
receive() {{
{{ s=$(take); }} 3>&1
if [ -z "$s" ]; then say failed "the agent upload to $d is incomplete"; exit 0; fi
if ! whole; then say failed "the uploaded agent is corrupt"; exit 0; fi
# Another host that shares the directory may already be running an identical file.
if {{ ln "$x" "$1" || {{ [ ! -L "$1" ] && [ -x "$1" ] && cmp -s "$x" "$1"; }}; }} 2>/dev/null; then rm -f "$x"; return; fi
mv -f "$x" "$1" || {{ say failed "cannot install the agent in $d"; exit 0; }}
}}
runs() {{
{{ [ "$("$@" agent {SELF_CHECK_ARG} </dev/null)" = {SELF_CHECK_PASSED} ]; }} 2>/dev/null
}}
library() {{
x="$d/.agent-$w"; n=$3; h=$4
{{ mkdir -p "$f.{EXTENSION}" && printf '' >"$x" && chmod 700 "$x"; }} 2>/dev/null || {{ say failed "cannot install the agent's libraries in $d"; exit 0; }}
say library "$z" "$1"
receive "$f.{EXTENSION}/$2"
}}
take() {{
within='within() {{ case "$l" in pipe) piped "$@";; new) timeout {timeout_secs} "$@";; old) timeout -t {timeout_secs} "$@";; *) "$@";; esac; }}
piped() {{ {{
{{ sh -c "echo \$\$ >&4; exec \"\$@\" 4>&-" sh "$@" 4>&1 >&5 5>&-; echo "$?"; }} |
sh -c "read p; read -t {timeout_secs} r || {{ kill \$p; r=1; }}; exit \$r"
}} 5>&1; }}'
pieces='taken() {{ within head -c "$k" 3>&-; }}
while read -r k z s; do
if [ "$z" = gzip ]; then taken | gzip -dc 3>&-; else taken; fi >>"$1" || exit 1
if [ -n "$s" ]; then echo "$s"; exit; fi
echo "$2 got" >&3
done'
# The timeout of BusyBox forks a daemon, which stays as a zombie in a container without an init process. Instead, piped sends the
# pid and then the status of the command to a shell, which kills the command if the status is late.
case "$(timeout --help 2>&1 </dev/null)" in *BusyBox*) l=pipe;; *) l=;; esac
if [ -n "$l" ] && echo | sh -c 'read -t 9 r'; then :
# That of BusyBox before 1.30 takes the seconds otherwise.
elif timeout 9 sh -c : </dev/null; then l=new; elif timeout -t 9 sh -c : </dev/null; then l=old; else l=; fi 2>/dev/null
eval "$within"
within sh -c "l=$l
$within
$pieces" sh "$x" "$m" 2>/dev/null
}}
whole() {{
if command -v cksum >/dev/null; then [ "$(cksum <"$x")" = "$s $n" ]
elif command -v sha256sum >/dev/null; then [ "$(sha256sum <"$x")" = "$h  -" ]
else [ "$(wc -c <"$x")" -eq "$n" ]; fi
}}
become() {{
umask "$um"
titan_file=$1
trap 'miss_loader "$titan_file" >&2' 0
# This one forgets the trap when it can't become the agent, but may be told to go on.
[ -z "$BASH_VERSION" ] || shopt -s execfail 2>/dev/null
{exports}exec "$@" agent {rendezvous}
trap - 0
miss_loader "$titan_file" >&2
exit 126
}}
miss_loader() {{
l=$(head -c 4096 "$1" | tr '\000' '\n' | grep '^/.*ld' | head -n 1)
[ -z "$l" ] || [ -e "$l" ] || echo "{MISSING_LOADER_PREFIX}$l"
}}
{shell_functions}
titan_start; }}
"#,
        prologue = prologue(marker, binaries),
        shell_functions = shell_functions(),
        enter_workdir = enter_workdir.unwrap_or_default(),
        timeout_secs = upload_timeout.as_secs().max(1),
        library_cases =
            binaries.iter().filter(|binary| !binary.libraries.is_empty()).map(library_upload_case).collect::<String>(),
    )
}

/// Returns the `case` branch that handles a host with incompatible libraries. It requests the agent's own libraries and
/// loader, stores them in a directory next to the agent, and sets the positional parameters to a command that uses
/// them.
fn library_upload_case(binary: &HostBinary) -> String {
    let libraries = binary.libraries.iter().enumerate();
    let upload_commands: String = libraries
        .map(|(index, library)| {
            format!("library {index} {} {} {}\n", shell_quote(&library.name), library.payload.len(), library.hash)
        })
        .collect();
    format!(
        r#"'{}') if ! runs "$f"; then
set -- "$f.{EXTENSION}/{LOADER}" --library-path "$f.{EXTENSION}" "$f"
if ! runs "$@"; then
{upload_commands}fi
fi;;
"#,
        binary.uname
    )
}

/// Separates the lines of a multi-line value in the output of [`probe_script`].
pub const LINE_SEPARATOR: char = '|';

/// Returns a read-only script that inspects a host. It prints `fact NAME VALUE` for each property, followed by `end`.
pub(crate) fn probe_script(marker: &str, binaries: &[HostBinary]) -> String {
    format!(
        r#"{{ titan_probe() {{
{prologue}
u=$(id -u)
say fact uname "$(uname -s) $(uname -m)"
say fact system "$([ ! -r /etc/os-release ] || . /etc/os-release; echo "${{PRETTY_NAME:-$(uname -sr)}}")"
if [ -r /proc/meminfo ]; then
say fact cores "$(nproc 2>/dev/null || grep -c ^processor /proc/cpuinfo)"
while read k v w; do [ "$k" = MemTotal: ] && say fact memory_kib "$v"; done </proc/meminfo
read v w </proc/loadavg && say fact load "$v"
fi
g=$({detect_gpus} | tr '\n' '{LINE_SEPARATOR}')
[ -z "$g" ] || say fact gpus "$g"
find_cached
say fact cached "${{d:-no}}"
say end
}}
{shell_functions}
titan_probe; }}
"#,
        detect_gpus = format_args!(" {}", titan_agent::gpu::detect::DETECTION_SCRIPT),
        // Unlike the start script, continue if there is no agent for the host's platform.
        prologue = prologue(marker, binaries).replace("say target \"$t\"; exit 0", "h=none; n=0"),
        shell_functions = shell_functions(),
    )
}

/// Returns a command that removes the agent with the given hash, and its libraries, from all cache directories.
pub fn remove_agent_command(hash: &str) -> String {
    format!(
        r#"u=$(id -u); for d in {CACHE_DIR_CANDIDATES}; do rm -rf "$d/agent-{hash}" "$d/agent-{hash}.{EXTENSION}"; done"#
    )
}

/// Returns a script that lists Titan's cache directories on a host. It prints `fact cacheN KIB PATH` for each
/// directory, followed by `end`.
///
/// If `delete` is set, the script also deletes the files that Titan has created there. Other files are preserved.
pub(crate) fn clean_script(marker: &str, delete: bool) -> String {
    let (remove_cache, skip_if_in_use) = if delete { (REMOVE_CACHE, SKIP_IF_IN_USE) } else { (":", "") };
    format!(
        r#"{{ titan_clean() {{
{prologue}
u=$(id -u)
i=0
for d in CANDIDATES; do
if ours "$d"; then
{skip_if_in_use}
i=$((i + 1))
k=$(du -sk "$d" 2>/dev/null | {{ read a b; echo "$a"; }})
say fact "cache$i" "${{k:-0}} $d"
{remove_cache}
fi
done
say end
}}
{shell_functions}
titan_clean; }}
"#,
        // This script needs no agent, so continue on any platform.
        prologue = prologue(marker, &[]).replace("say target \"$t\"; exit 0", "h=none; n=0"),
        shell_functions = shell_functions(),
    )
    .replace("CANDIDATES", CACHE_DIR_CANDIDATES)
}

/// Deletes Titan's files from the cache directory `$d`. The `chmod` is needed because tasks may have created read-only
/// directories.
const REMOVE_CACHE: &str = r#"chmod -R u+rwX "$d/kept" "$d/projects" 2>/dev/null
rm -rf "$d/blobs" "$d/kept" "$d/projects" "$d/venvs" "$d/hashes" "$d/locks" "$d"/agent-* "$d"/.agent-* 2>/dev/null
rmdir "$d" 2>/dev/null"#;

/// Skips the cache directory `$d` if an agent is running from it, because the agent's tasks may need the cached files.
/// A running agent is recognized by its argument `watched`.
///
/// Also skips the directory while a Titan 0.2.0 host daemon has a batch, because that version's daemon can only be
/// restarted from its cached executable. Those daemons store their batches in the `deputies` directories.
const SKIP_IF_IN_USE: &str = r#"b=no
for p in $(ls -l /proc/[0-9]*/exe 2>/dev/null | grep -F -e " -> $d/agent-" | sed 's|.* /proc/\([0-9]*\)/exe -> .*|\1|'); do
tr '\000' ' ' 2>/dev/null <"/proc/$p/cmdline" | grep -q ' watched ' && b=yes
done
for p in "${XDG_STATE_HOME:-$HOME/.local/state}/titan/deputies" "/var/tmp/titan-deputies-$u"; do
[ -z "$(ls "$p" 2>/dev/null)" ] || b=yes
done
if [ $b = yes ]; then say fact busy yes; continue; fi"#;

/// Returns [`SHELL_FUNCTIONS`] with its placeholders filled in.
fn shell_functions() -> String {
    SHELL_FUNCTIONS.replace("SPARE", &SPARE_KIB.to_string()).replace("CANDIDATES", CACHE_DIR_CANDIDATES)
}

/// Returns the start of every script. It defines the function `say`, which prints a line with the marker, and these
/// variables:
///
/// - `m`: the marker; `um`: the user's original umask.
/// - `w`: a suffix for temporary files that is unique across hosts.
/// - `t`: the host's platform, as printed by `uname -sm`.
/// - `h`, `n`: the hash and size of the agent for that platform.
fn prologue(marker: &str, binaries: &[HostBinary]) -> String {
    let cases: String = binaries
        .iter()
        .map(|binary| format!("'{}') h={}; n={};;\n", binary.uname, binary.hash, binary.payload.len()))
        .collect();
    format!(
        r#"m={marker}
say() {{ printf '%s %s\n' "$m" "$*"; }}
um=$(umask)
umask 077
set -- $(uname -snm)
w="$2-$$"
t="$1 $3"
case "$t" in
{cases}*) say target "$t"; exit 0;;
esac"#
    )
}

/// Shell functions that all scripts share. `CANDIDATES` and `SPARE` are placeholders for Rust constants.
///
/// - `ours DIR` succeeds if `DIR` is not a symlink, belongs to the user and is inaccessible to others. The setgid bit
///   (`S`) is allowed, because it grants no access.
/// - `find_cached` sets `d` to the cache directory that contains the agent.
/// - `find_place` sets `d` to a usable cache directory, and `x` to an empty executable file in it.
///
/// Checks that use shell builtins come first, because each external command takes a millisecond or more.
const SHELL_FUNCTIONS: &str = r#"ours() {
set -- $(ls -ldn "$1" 2>/dev/null)
case "$1" in drwx--[-S]---*) [ "$3" = "$u" ];; *) false;; esac
}
find_cached() {
for d in CANDIDATES; do
f="$d/agent-$h"
if [ -f "$f" ] && [ ! -L "$f" ] && [ -x "$f" ] && ours "$d" && [ "$(wc -c <"$f")" -eq "$n" ]; then return; fi
done
d=
}
find_place() {
why=
for d in CANDIDATES; do
made=
[ -d "$d" ] || { mkdir -p "$d" 2>/dev/null && made=1; }
if usable "$d"; then return; fi
[ -z "$made" ] || rmdir "$d" 2>/dev/null
done
d=
}
usable() {
if [ ! -d "$1" ]; then why="$why$1 cannot be created; "; return 1; fi
if ! ours "$1"; then why="$why$1 must be owned by you and have mode 700; "; return 1; fi
k=$(df -Pk "$1" 2>/dev/null | { read a; read a b c k e; echo "$k"; })
case "$k" in ''|*[!0-9]*) k=;; esac
if [ -n "$k" ] && [ "$k" -lt $((n / 1024 + SPARE)) ]; then why="$why$1 has no space left; "; return 1; fi
x="$1/.agent-$w"
if ! { printf '#!/bin/sh\nexit 0\n' >"$x"; } 2>/dev/null; then rm -f "$x"; why="$why$1 is not writable; "; return 1; fi
chmod 700 "$x" 2>/dev/null
if "$x" 2>/dev/null && printf '' 2>/dev/null >"$x"; then return 0; fi
rm -f "$x"
why="$why$1 is mounted noexec; "
return 1
}"#;

/// Quotes `text` as a single argument for a POSIX shell.
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
