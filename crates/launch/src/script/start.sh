# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Finds or installs the agent, and replaces the shell with it. Follows install.sh and libraries.sh.
#
# Parameters:
#   _titan_rendezvous     the agent's argument
#   _titan_workdir        the agent's working directory, or empty to stay in the current one
#   _titan_lib_platform   the platform whose agent is dynamically linked, or empty if there is none
#   _titan_lib_extension  the extension of the directory that holds that agent's libraries, if there is one
#   _titan_loader         the name of the dynamic loader in that directory
#   export_task_env       a function that exports the environment variables that the user has configured

# report_missing_loader PROGRAM
# Names the dynamic loader of PROGRAM if it does not exist. The shell's own message is just "not found". The text must
# match MISSING_LOADER_PREFIX in script.rs.
report_missing_loader() {
    set -- "$(head -c 4096 "$1" | tr '\000' '\n' | grep '^/.*ld' | head -n 1)"
    [ -z "$1" ] || [ -e "$1" ] || echo "titan: no loader $1" >&2
}

if ! select_agent; then
    say target "$_titan_platform"
    exit 0
fi
with_cache_dirs find_cached_agent
if [ -n "$_titan_workdir" ] && ! cd "$_titan_workdir" 2>/dev/null; then
    say workdir "$_titan_workdir"
    exit 0
fi

# Remove a partial upload however the shell exits, even if the connection is lost. The variable is cleared first, so
# that an inherited value cannot name a file to delete.
_titan_temp=
trap '' PIPE
trap '[ -z "$_titan_temp" ] || rm -f "$_titan_temp"' EXIT
trap 'exit 1' HUP INT TERM

if command -v gzip >/dev/null; then _titan_encoding=gzip; else _titan_encoding=plain; fi
_titan_outcome=have
if [ -z "$_titan_dir" ]; then
    # Request the agent first, so that the first chunk is in transit while the directory is chosen.
    say want "$_titan_encoding" "$_titan_platform"
    with_cache_dirs choose_cache_dir
    install_upload "$_titan_dir/agent-$_titan_hash" "$_titan_hash" "$_titan_size"
    _titan_outcome=placed
fi

# From here on, the positional parameters are the command that starts the agent.
set -- "$_titan_dir/agent-$_titan_hash"
if [ "$_titan_platform" = "$_titan_lib_platform" ] && ! passes_self_check "$1"; then
    _titan_lib_dir=$1.$_titan_lib_extension
    set -- "$_titan_lib_dir/$_titan_loader" --library-path "$_titan_lib_dir" "$1"
    passes_self_check "$@" || install_libraries
fi
set -- "$@" agent "$_titan_rendezvous"

trap - EXIT HUP INT PIPE TERM
say "$_titan_outcome"
umask "$_titan_umask"

# If `exec` fails, most shells exit and run the trap. bash would skip the trap, so it is told to continue instead.
trap 'report_missing_loader "$1"' EXIT
# shellcheck disable=SC3044 # Only bash runs `shopt`.
[ -z "$BASH_VERSION" ] || shopt -s execfail 2>/dev/null

# The user's variables may have any name, so no variable is read or assigned after this line.
export_task_env
# shellcheck disable=SC2093 # bash continues if `exec` fails.
exec "$@"
trap - EXIT
report_missing_loader "$1"
exit 126
