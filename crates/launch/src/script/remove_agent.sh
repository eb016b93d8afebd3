# shellcheck shell=sh disable=SC2154 # script.rs assigns the parameters.
# Removes one agent and its libraries from all cache directories. Follows cache_dirs.sh.
#
# Each line must be a complete command, because `remove_agent_command` joins the lines into one.
#
# Parameters:
#   _titan_hash           the agent's SHA-256
#   _titan_lib_extension  the extension of the directory that holds an agent's libraries

remove_agent() { for dir in "$@"; do rm -rf "$dir/agent-$_titan_hash" "$dir/agent-$_titan_hash.$_titan_lib_extension"; done; }
with_cache_dirs remove_agent
