# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Definitions that the start, probe and clean scripts share. Follows cache_dirs.sh.
#
# Parameters:
#   _titan_marker  the prefix that distinguishes messages from the output of shell startup files

# Titan's files are private, but tasks get the user's own umask.
_titan_umask=$(umask)
umask 077

# say WORD...
# Sends a message to Titan.
say() {
    printf '%s %s\n' "$_titan_marker" "$*"
}

# is_private_dir PATH
# Succeeds if PATH is a directory, not a symlink, that belongs to the user and is inaccessible to others. Otherwise,
# another user could replace the agent. The setgid bit (S) is allowed, because it grants no access.
is_private_dir() {
    # shellcheck disable=SC2046 # Split the listing into the mode, the link count and the owner.
    set -- $(ls -ldn "$1" 2>/dev/null)
    case $1 in
        drwx--[-S]---*) [ "$3" = "$_titan_uid" ];;
        *) false;;
    esac
}
