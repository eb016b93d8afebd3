# shellcheck shell=sh
# Lists the directories in which a host may cache Titan's files.
#
# Each line must be a complete command, because `remove_agent_command` joins the lines into one.

_titan_uid=$(id -u)

# with_cache_dirs FUNCTION
# Calls FUNCTION with the candidate directories as its arguments, in order of preference.
with_cache_dirs() { "$1" "${XDG_CACHE_HOME:-$HOME/.cache}/titan" "/var/tmp/titan-$_titan_uid" "/tmp/titan-$_titan_uid" "/dev/shm/titan-$_titan_uid" "/run/user/$_titan_uid/titan"; }
