//! Scripts for a host's shell. The start script finds the agent, or receives it, and becomes it. It is one POSIX
//! compound command, so that the shell has read all of it before any of it runs, and what follows on its stdin is the
//! agent's.
//!
//! The script reports in lines that begin with a marker, since rc files may print anything before:
//! `have`, `want gzip|plain UNAME`, `library gzip|plain INDEX`, `got`, `placed`, `target UNAME`,
//! `nowhere REASONS`, `failed REASON`.

#[cfg(target_os = "linux")] // The scripts run only on Linux hosts.
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use titan_agent::serve::{SELF_CHECK, SELF_CHECK_PASSED};
use titan_platform::bundle::{EXTENSION, LOADER};

use super::binaries::Binary;

/// Space in KiB that must be free beyond the agent's size.
const SPARE_KIB: usize = 1 << 10;

/// Beginning of the line that the script prints when the system finds no loader for the agent. A shell has only "not
/// found" for that, in many languages.
pub(super) const NO_LOADER: &str = "titan: no loader ";

/// Directories that an agent may be cached in, as the shell spells them. The first that works is taken.
const CANDIDATES: &str = r#""${XDG_CACHE_HOME:-$HOME/.cache}/titan" "/var/tmp/titan-$u" "/tmp/titan-$u" "/dev/shm/titan-$u" "/run/user/$u/titan""#;

/// Returns the script that starts an agent.
///
/// A host that lacks the agent gets it in pieces. Each piece is a line with its length and its packing, then as many
/// bytes. The line of the last piece also has the `cksum` of the whole. Nothing follows a piece until the host has said
/// `got`, since some `head`s read ahead. The host looks for a place while the first piece is on its way.
///
/// If a dynamically linked agent does not run with the host's libraries, its own are sent in the same way.
///
/// If the pieces don't arrive within `upload_span`, their sender is gone, and the host gives up. Where `timeout` ends
/// only what it has started, a piece that is being taken may need another such span.
pub(crate) fn start(
    marker: &str,
    rendezvous: &str,
    binaries: &[Binary],
    env: &BTreeMap<String, String>,
    workdir: Option<&Path>,
    upload_span: Duration,
) -> String {
    let exports: String = env.iter().map(|(name, value)| format!("export {name}={}\n", quote(value))).collect();
    let enter = workdir.map(|folder| {
        let folder = match folder.strip_prefix("~") {
            Ok(below) => format!(r#""$HOME"/{}"#, quote(&below.to_string_lossy())),
            Err(_) => quote(&folder.to_string_lossy()),
        };
        format!("cd {folder} 2>/dev/null || {{ say failed \"cannot enter workdir\" {folder}; exit 0; }}\n")
    });
    format!(
        r#"{{ titan_start() {{
{prologue}
u=$(id -u)
find_cached
{enter}x=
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
{bundles}esac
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
{{ [ "$("$@" agent {SELF_CHECK} </dev/null)" = {SELF_CHECK_PASSED} ]; }} 2>/dev/null
}}
library() {{
x="$d/.agent-$w"; n=$3; h=$4
{{ mkdir -p "$f.{EXTENSION}" && printf '' >"$x" && chmod 700 "$x"; }} 2>/dev/null || {{ say failed "cannot install the agent's libraries in $d"; exit 0; }}
say library "$z" "$1"
receive "$f.{EXTENSION}/$2"
}}
take() {{
within='within() {{ case "$l" in pipe) piped "$@";; new) timeout {seconds} "$@";; old) timeout -t {seconds} "$@";; *) "$@";; esac; }}
piped() {{ {{
{{ sh -c "echo \$\$ >&4; exec \"\$@\" 4>&-" sh "$@" 4>&1 >&5 5>&-; echo "$?"; }} |
sh -c "read p; read -t {seconds} r || {{ kill \$p; r=1; }}; exit \$r"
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
[ -z "$l" ] || [ -e "$l" ] || echo "{NO_LOADER}$l"
}}
{functions}
titan_start; }}
"#,
        prologue = prologue(marker, binaries),
        functions = functions(),
        enter = enter.unwrap_or_default(),
        seconds = upload_span.as_secs().max(1),
        bundles = binaries.iter().filter(|binary| !binary.libraries.is_empty()).map(bundle_case).collect::<String>(),
    )
}

/// Returns the branch of a `case` that makes the positional parameters start the agent with its own libraries, if the host's do not fit.
fn bundle_case(binary: &Binary) -> String {
    let libraries = binary.libraries.iter().enumerate();
    let uploads: String = libraries
        .map(|(index, it)| format!("library {index} {} {} {}\n", quote(&it.name), it.parcel.len(), it.hash))
        .collect();
    format!(
        r#"'{}') if ! runs "$f"; then
set -- "$f.{EXTENSION}/{LOADER}" --library-path "$f.{EXTENSION}" "$f"
if ! runs "$@"; then
{uploads}fi
fi;;
"#,
        binary.uname
    )
}

/// Separates the lines of a fact that has several.
pub const LINE_SEPARATOR: char = '|';

/// Returns a script that looks around without changing anything. It prints one line `fact NAME VALUE` for each fact,
/// then `end`.
pub(crate) fn probe(marker: &str, binaries: &[Binary]) -> String {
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
g=$({gpus} | tr '\n' '{LINE_SEPARATOR}')
[ -z "$g" ] || say fact gpus "$g"
find_cached
say fact cached "${{d:-no}}"
say end
}}
{functions}
titan_probe; }}
"#,
        gpus = format_args!(" {}", titan_agent::gpu::detect::SCRIPT),
        prologue = prologue(marker, binaries).replace("say target \"$t\"; exit 0", "h=none; n=0"),
        functions = functions(),
    )
}

/// Returns a command that removes the agent of that hash, as if it had never been there.
pub fn forget(hash: &str) -> String {
    format!(r#"u=$(id -u); for d in {CANDIDATES}; do rm -rf "$d/agent-{hash}" "$d/agent-{hash}.{EXTENSION}"; done"#)
}

/// Returns a script that lists all folders that titan keeps on a host: `fact cacheN KIB PATH` for each, then `end`.
/// With `removes` it also deletes what titan has put there, and nothing else.
pub(crate) fn clean(marker: &str, removes: bool) -> String {
    let (remove, look) = if removes { (REMOVE_CACHE, LOOK_FOR_AGENTS) } else { (":", "") };
    format!(
        r#"{{ titan_clean() {{
{prologue}
u=$(id -u)
i=0
for d in CANDIDATES; do
if ours "$d"; then
{look}
i=$((i + 1))
k=$(du -sk "$d" 2>/dev/null | {{ read a b; echo "$a"; }})
say fact "cache$i" "${{k:-0}} $d"
{remove}
fi
done
say end
}}
{functions}
titan_clean; }}
"#,
        prologue = prologue(marker, &[]).replace("say target \"$t\"; exit 0", "h=none; n=0"),
        functions = functions(),
    )
    .replace("CANDIDATES", CANDIDATES)
}

/// Tasks may have left directories that are not writable.
const REMOVE_CACHE: &str = r#"chmod -R u+rwX "$d/kept" "$d/projects" 2>/dev/null
rm -rf "$d/blobs" "$d/kept" "$d/projects" "$d/venvs" "$d/hashes" "$d/locks" "$d"/agent-* "$d"/.agent-* 2>/dev/null
rmdir "$d" 2>/dev/null"#;

/// Skips a directory from which an agent is running, since its tasks may need the cached files. Also skips it while a host
/// daemon of Titan 0.2.0 has a batch, since that can only be restarted from its cached executable.
const LOOK_FOR_AGENTS: &str = r#"b=no
for p in $(ls -l /proc/[0-9]*/exe 2>/dev/null | grep -F -e " -> $d/agent-" | sed 's|.* /proc/\([0-9]*\)/exe -> .*|\1|'); do
tr '\000' ' ' 2>/dev/null <"/proc/$p/cmdline" | grep -q ' watched ' && b=yes
done
for p in "${XDG_STATE_HOME:-$HOME/.local/state}/titan/deputies" "/var/tmp/titan-deputies-$u"; do
[ -z "$(ls "$p" 2>/dev/null)" ] || b=yes
done
if [ $b = yes ]; then say fact busy yes; continue; fi"#;

fn functions() -> String {
    FUNCTIONS.replace("SPARE", &SPARE_KIB.to_string()).replace("CANDIDATES", CANDIDATES)
}

fn prologue(marker: &str, binaries: &[Binary]) -> String {
    let cases: String = binaries
        .iter()
        .map(|binary| format!("'{}') h={}; n={};;\n", binary.uname, binary.hash, binary.parcel.len()))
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

/// Functions of the scripts. `ours DIR` is true for a directory that is no link, belongs to this user and is closed to
/// others. It may hand on its group (`S`), since that opens it to nobody. `find_cached` and `find_place` set `d`.
/// `find_place` also sets `x`, an empty file there that may be run. Checks that the shell can do itself come first,
/// since each program takes a millisecond or more.
const FUNCTIONS: &str = r#"ours() {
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

/// Puts a word in single quotes.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
