# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Deletes Titan's files from each cache directory, and reports what it deleted and kept. Follows common.sh.
#
# Parameters:
#   _titan_delete    `true` to delete the files, or `false` to only report them
#   _titan_caches    `true` to select the files that can be recreated, or `false`
#   _titan_all_kept  `true` to select the kept files of all batches, or `false`
#   _titan_keys      the keys of the batches whose kept files are selected, separated by spaces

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
# Succeeds if a process has marked DIR as in use. On this machine, the mark holds while it exists. A process on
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

# size_kib PATH...
# Prints the total size of those paths that exist.
size_kib() {
    du -skc "$@" 2>/dev/null | (
        total=0
        while read -r kib _; do total=$kib; done
        echo "$total"
    )
}

# remove PATH...
# Adds the size of the paths to _titan_removed_kib, and deletes them unless this is a dry run.
remove() {
    # Tasks may have created read-only directories.
    if "$_titan_delete"; then find "$@" -type d ! -perm -700 -exec chmod u+rwx {} \; 2>/dev/null; fi
    _titan_removed_kib=$((_titan_removed_kib + $(size_kib "$@")))
    if "$_titan_delete"; then rm -rf "$@" 2>/dev/null; fi
}

# clean_kept_files DIR
# Removes the selected kept files, and reports the others, which may be the only copy of a result.
clean_kept_files() {
    _titan_kept_count=0
    for _titan_batch in "$1"/kept/*; do
        [ -d "$_titan_batch" ] || continue
        case " $_titan_keys " in
            *" ${_titan_batch##*/} "*) remove "$_titan_batch";;
            *) _titan_kept_count=$((_titan_kept_count + 1));;
        esac
    done
    if ! "$_titan_caches" || [ "$_titan_kept_count" = 0 ]; then return; fi
    _titan_kib=$(size_kib "$1/kept")
    "$_titan_delete" || _titan_kib=$((_titan_kib - _titan_removed_kib))
    say fact "kept$_titan_count" "$_titan_kib $1/kept"
}

# clean_cache DIR
# Removes only the files that Titan creates, because the user may have put others in DIR.
clean_cache() {
    # Running tasks may need the cached files.
    if "$_titan_delete" && { runs_agent "$1" || is_marked_in_use "$1"; }; then
        say fact busy yes
        return
    fi
    if "$_titan_all_kept"; then remove "$1/kept"; fi
    remove "$1/blobs" "$1/projects" "$1/venvs" "$1/micromamba" "$1/hashes" "$1/locks"
    remove "$1"/agent-* "$1"/.agent-* "$1"/.in-use-*
    if "$_titan_delete"; then rmdir "$1/kept" "$1" 2>/dev/null; fi
}

# clean_caches DIR...
clean_caches() {
    # By default, zsh refuses a command if one of its patterns matches nothing.
    [ -z "$ZSH_VERSION" ] || setopt no_nomatch
    _titan_count=0
    for _titan_dir in "$@"; do
        is_private_dir "$_titan_dir" || continue
        _titan_count=$((_titan_count + 1))
        _titan_removed_kib=0
        "$_titan_all_kept" || clean_kept_files "$_titan_dir"
        if "$_titan_caches"; then clean_cache "$_titan_dir"; fi
        say fact "cache$_titan_count" "$_titan_removed_kib $_titan_dir"
    done
}

with_cache_dirs clean_caches
say end
