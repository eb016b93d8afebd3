# shellcheck shell=sh disable=SC2154 # script.rs and the preceding files assign the variables.
# Reports the properties of a host, without changing anything on it. Follows find_agent.sh.
#
# Parameters:
#   _titan_gpu_code        the script that lists the GPUs
#   _titan_line_separator  the character that replaces the newlines in that list, because a message is one line

say fact uname "$(uname -s) $(uname -m)"
# shellcheck source=/dev/null # The file belongs to the host.
say fact system "$([ ! -r /etc/os-release ] || . /etc/os-release; echo "${PRETTY_NAME:-$(uname -sr)}")"

if [ -r /proc/meminfo ]; then
    say fact cores "$(nproc 2>/dev/null || grep -c ^processor /proc/cpuinfo)"
    while read -r _titan_field _titan_kib _; do
        [ "$_titan_field" = MemTotal: ] && say fact memory_kib "$_titan_kib"
    done </proc/meminfo
    read -r _titan_load _ </proc/loadavg && say fact load "$_titan_load"
fi

_titan_gpus=$(eval "$_titan_gpu_code" | tr '\n' "$_titan_line_separator")
[ -z "$_titan_gpus" ] || say fact gpus "$_titan_gpus"

# measure_waiting_files DIR...
# Reports the size of the kept files that only the user removes, if there are any.
measure_waiting_files() {
    _titan_kib=$(
        for _titan_dir in "$@"; do
            find "$_titan_dir/kept" -mindepth 2 -maxdepth 2 ! -name expiring -exec du -sk {} + 2>/dev/null
        done | (
            total=0
            while read -r kib _; do total=$((total + kib)); done
            echo "$total"
        )
    )
    [ "$_titan_kib" = 0 ] || say fact waiting_kib "$_titan_kib"
}
with_cache_dirs measure_waiting_files

_titan_dir=
select_agent && with_cache_dirs find_cached_agent
say fact cached "${_titan_dir:-no}"
say end
