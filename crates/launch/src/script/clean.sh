# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Reports the size of each cache directory, and optionally deletes Titan's files from it. Follows common.sh.
#
# Parameters:
#   _titan_delete  `true` to delete the files, or `false`

# runs_agent DIR
# Succeeds if an agent is running from DIR. A running agent is recognized by its argument `watched`.
runs_agent() {
    # shellcheck disable=SC2010 # One `ls` reads all links, whereas `readlink` would need a process for each.
    for _titan_pid in $(ls -l /proc/[0-9]*/exe 2>/dev/null | grep -F -e " -> $1/agent-" | sed 's|.* /proc/\([0-9]*\)/exe -> .*|\1|'); do
        tr '\000' ' ' 2>/dev/null <"/proc/$_titan_pid/cmdline" | grep -q ' watched ' && return
    done
    return 1
}

# is_marked_in_use DIR
# Succeeds if an agent has marked DIR as in use. On this machine, the mark holds while its process exists. An agent on
# another machine with the same home directory renews its mark every minute.
is_marked_in_use() {
    _titan_machine="$(cat /proc/sys/kernel/random/boot_id 2>/dev/null) $(readlink /proc/self/ns/pid 2>/dev/null)"
    find "$1" -maxdepth 1 -name '.in-use-*' -mmin -10 -exec cat {} + 2>/dev/null | (
        while read -r pid machine; do
            if [ "$machine " != "${_titan_machine% } " ] || kill -0 "$pid" 2>/dev/null; then exit 0; fi
        done
        exit 1
    )
}

# has_old_daemon_batch
# Succeeds if a host daemon of Titan 0.2.0 has a batch. That version's daemon can only be restarted from its cached
# executable.
has_old_daemon_batch() {
    [ -n "$(ls "${XDG_STATE_HOME:-$HOME/.local/state}/titan/deputies" 2>/dev/null)" ] ||
        [ -n "$(ls "/var/tmp/titan-deputies-$_titan_uid" 2>/dev/null)" ]
}

# delete_cache DIR
# Deletes only the files that Titan creates, because the user may have put others in DIR.
delete_cache() {
    # By default, zsh refuses a command if one of its patterns matches nothing.
    [ -z "$ZSH_VERSION" ] || setopt no_nomatch
    # Tasks may have created read-only directories.
    chmod -R u+rwX "$1/kept" "$1/projects" 2>/dev/null
    rm -rf "$1/blobs" "$1/kept" "$1/projects" "$1/venvs" "$1/hashes" "$1/locks" "$1"/agent-* "$1"/.agent-* \
        "$1"/.in-use-* 2>/dev/null
    rmdir "$1" 2>/dev/null
}

# clean_caches DIR...
clean_caches() {
    _titan_count=0
    for _titan_dir in "$@"; do
        is_private_dir "$_titan_dir" || continue
        # Running tasks may need the cached files.
        if "$_titan_delete" && { runs_agent "$_titan_dir" || is_marked_in_use "$_titan_dir" || has_old_daemon_batch; }; then
            say fact busy yes
            continue
        fi
        _titan_count=$((_titan_count + 1))
        _titan_kib=$(du -sk "$_titan_dir" 2>/dev/null | { read -r kib _; echo "$kib"; })
        say fact "cache$_titan_count" "${_titan_kib:-0} $_titan_dir"
        if "$_titan_delete"; then delete_cache "$_titan_dir"; fi
    done
}

with_cache_dirs clean_caches
say end
