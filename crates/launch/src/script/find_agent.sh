# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Identifies the host, and finds the agent for its platform in the cache. Follows common.sh.
#
# Parameters:
#   _titan_agents  a list of quoted words: PLATFORM HASH SIZE for each available agent

# shellcheck disable=SC2046 # Split the output into the system, the host name and the architecture.
set -- $(uname -snm)
_titan_platform="$1 $3"
# The name of the temporary file includes the host name, because hosts may share a cache directory.
_titan_temp_name=.agent-$2-$$

# select_agent
# Sets _titan_hash and _titan_size to those of the agent for this platform. Fails if there is none.
select_agent() {
    eval "set -- $_titan_agents"
    while [ $# -gt 0 ]; do
        _titan_hash=$2 _titan_size=$3
        [ "$1" != "$_titan_platform" ] || return 0
        shift 3
    done
    return 1
}

# find_cached_agent DIR...
# Sets _titan_dir to the first DIR that contains the selected agent, or to the empty string.
find_cached_agent() {
    for _titan_dir in "$@"; do
        has_agent "$_titan_dir/agent-$_titan_hash" && return
    done
    _titan_dir=
}

# has_agent PATH
# Succeeds if PATH, a file in _titan_dir, is a complete agent that is safe to run. The checks that use shell builtins
# come first, because each external command takes a millisecond or more.
has_agent() {
    [ -f "$1" ] && [ ! -L "$1" ] && [ -x "$1" ] && is_private_dir "$_titan_dir" && [ "$(wc -c <"$1")" -eq "$_titan_size" ]
}
