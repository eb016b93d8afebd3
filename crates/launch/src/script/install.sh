# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Functions that choose a cache directory and install an uploaded file in it. Follows find_agent.sh.
#
# Parameters:
#   _titan_spare_kib     the free space that a cache directory needs in addition to the agent's size
#   _titan_timeout_secs  the time limit for each chunk of an upload
#   _titan_timeout_code  the text of timeout.sh
#   _titan_chunk_code    the text of receive_chunk.sh

# give_up REASON
# Reports an error and exits. The status is 0, because the message is what reports the failure.
give_up() {
    say failed "$1"
    exit 0
}

# choose_cache_dir DIR...
# Sets _titan_dir to the first usable DIR, and _titan_temp to an empty executable file in it. If there is none, reports
# the problem with each DIR and exits.
choose_cache_dir() {
    _titan_problems=
    for _titan_dir in "$@"; do
        _titan_created=
        [ -d "$_titan_dir" ] || { mkdir -p "$_titan_dir" 2>/dev/null && _titan_created=1; }
        prepare_dir "$_titan_dir" && return
        [ -z "$_titan_created" ] || rmdir "$_titan_dir" 2>/dev/null
    done
    say nowhere "$_titan_problems"
    exit 0
}

# prepare_dir DIR
# Creates _titan_temp in DIR if the agent can be stored and run there. Otherwise, records the problem and fails.
prepare_dir() {
    [ -d "$1" ] || reject_dir 'cannot be created' || return
    is_private_dir "$1" || reject_dir 'must be owned by you and have mode 700' || return
    has_space "$1" || { evict_caches "$1" && has_space "$1"; } || reject_dir 'has no space left' || return

    # Running a trivial program is the only portable way to detect a noexec mount.
    _titan_temp=$1/$_titan_temp_name
    if { printf '#!/bin/sh\nexit 0\n' >"$_titan_temp"; } 2>/dev/null; then
        chmod 700 "$_titan_temp" 2>/dev/null
        "$_titan_temp" 2>/dev/null && printf '' 2>/dev/null >"$_titan_temp" && return
        reject_dir 'is mounted noexec'
    else
        reject_dir 'is not writable'
    fi
    rm -f "$_titan_temp"
    return 1
}

# reject_dir PROBLEM
# Records why _titan_dir is unusable, and fails.
reject_dir() {
    _titan_problems="$_titan_problems$_titan_dir $1; "
    return 1
}

# has_space DIR
# Succeeds if the agent fits into DIR, or if the free space is unknown.
has_space() {
    set -- "$(df -Pk "$1" 2>/dev/null | { read -r _; read -r _ _ _ free_kib _; echo "$free_kib"; })"
    case $1 in
        ''|*[!0-9]*) return 0;;
    esac
    ! [ "$1" -lt $((_titan_size / 1024 + _titan_spare_kib)) ]
}

# evict_caches DIR
# Deletes the cached inputs and projects in DIR, or fails if another process may be using them. Agents mark only the
# first candidate directory as in use, so no other is changed.
evict_caches() {
    [ -z "$_titan_problems" ] || return
    [ -z "$(find "$1" -maxdepth 1 -name '.in-use-*' -mmin -10 2>&1)" ] || return
    [ -z "$(find "$1/blobs" -maxdepth 2 -name 'pins-*' 2>/dev/null)" ] || return
    # The manifests go first, so that a half-deleted project does not count as complete.
    find "$1/projects" -maxdepth 2 -name manifest -exec rm -f {} + 2>/dev/null
    rm -rf "$1/blobs" "$1/projects" 2>/dev/null
    return 0
}

# install_upload PATH HASH SIZE
# Receives a file into _titan_temp, verifies it and moves it to PATH. Exits on failure.
install_upload() {
    # The command substitution captures stdout, so acknowledgements reach Titan through descriptor 3.
    { _titan_cksum=$(receive_upload); } 3>&1
    [ -n "$_titan_cksum" ] || give_up "the agent upload to $_titan_dir is incomplete"
    is_intact "$2" "$3" <"$_titan_temp" || give_up 'the uploaded agent is corrupt'

    # Keep an identical file, because another host that shares the directory may already be running it.
    if { ln "$_titan_temp" "$1" || { [ ! -L "$1" ] && [ -x "$1" ] && cmp -s "$_titan_temp" "$1"; }; } 2>/dev/null; then
        rm -f "$_titan_temp"
    else
        mv -f "$_titan_temp" "$1" || give_up "cannot install the agent in $_titan_dir"
    fi
}

# receive_upload
# Appends the uploaded chunks to _titan_temp. Prints the file's expected cksum, or nothing if the upload is incomplete.
# Must run in a subshell, because its variables have no prefix.
receive_upload() {
    # timeout.sh describes the methods.
    case $(timeout --help 2>&1 </dev/null) in
        *BusyBox*) method=pipe;;
        *) method=;;
    esac
    if [ -z "$method" ] || ! echo | sh -c 'read -t 9 reply'; then
        if timeout 9 sh -c : </dev/null; then
            method=new
        elif timeout -t 9 sh -c : </dev/null; then
            method=old
        else
            method=
        fi
    fi 2>/dev/null

    # `timeout` cannot run a function, so a new shell receives each chunk.
    seconds=$_titan_timeout_secs
    eval "$_titan_timeout_code"
    code=$_titan_timeout_code$_titan_chunk_code
    while cksum=$(with_timeout sh -c "$code" sh "$_titan_temp" "$method" "$seconds" 2>/dev/null 3>&-); do
        if [ -n "$cksum" ]; then
            echo "$cksum"
            return
        fi
        say got >&3
    done
}

# is_intact HASH SIZE
# Verifies stdin with the first tool that the host has. Some builds of BusyBox lack cksum.
is_intact() {
    if command -v cksum >/dev/null; then
        [ "$(cksum)" = "$_titan_cksum $2" ]
    elif command -v sha256sum >/dev/null; then
        [ "$(sha256sum)" = "$1  -" ]
    else
        [ "$(wc -c)" -eq "$2" ]
    fi
}
