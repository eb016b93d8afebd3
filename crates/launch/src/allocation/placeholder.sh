# shellcheck shell=sh disable=SC2154 # placeholder.rs assigns the parameters.
# The main process of an allocation. Starts a shell for each request, and exits when nothing holds the FIFO open.
#
# Tasks inherit this shell's environment, so all variables have the prefix that script.rs describes.
#
# Parameters:
#   _titan_parent_dirs         the candidate parents of the directory for the FIFOs, separated by spaces
#   _titan_dir_name            the name of that directory
#   _titan_first_timeout_secs  how long to wait for the first request
#   _titan_idle_timeout_secs   how long to wait for each further request
#   _titan_lifeline_variable   the environment variable that gives the agent the descriptor of the FIFO

# `mkdir` fails if the directory exists, so another user cannot supply it.
for _titan_parent in $_titan_parent_dirs; do
    _titan_dir=$_titan_parent/$_titan_dir_name
    mkdir -m 700 "$_titan_dir" && break
    _titan_dir=
done
[ -n "$_titan_dir" ] || exit 1

# Lets the agent stop its tasks and deliver their checkpoints. A pod's other processes get no signal, and all processes
# of an allocation are killed when this one exits.
drain_agent() {
    trap '' TERM
    kill "$_titan_agent" 2>/dev/null || return
    while kill -0 "$_titan_agent" 2>/dev/null; do sleep 0.2; done
}

_titan_agent=
_titan_timer=
trap 'kill $_titan_timer 2>/dev/null; rm -rf "$_titan_dir"' EXIT
trap 'exit 1' HUP INT
trap 'drain_agent; exit 1' TERM
_titan_requests=$_titan_dir/requests
mkfifo "$_titan_requests" || exit 1
export "$_titan_lifeline_variable=9"

# The timer is a writer of the FIFO, so `read` cannot reach the end of its input before the timer expires.
sleep "$_titan_first_timeout_secs" >"$_titan_requests" &
_titan_timer=$!

# A request is the ID of a connector, which has created one FIFO for each of the shell's streams. The line `agent PID`
# announces the running agent instead.
# shellcheck disable=SC2094 # The writers keep the FIFO open while the loop reads it.
while read -r _titan_id _titan_pid; do
    if [ "$_titan_id" = agent ]; then
        _titan_agent=$_titan_pid
        continue
    fi
    kill "$_titan_timer" 2>/dev/null
    sleep "$_titan_idle_timeout_secs" >"$_titan_requests" &
    _titan_timer=$!
    _titan_streams=$_titan_dir/$_titan_id
    sh 9>"$_titan_requests" <"$_titan_streams.in" >"$_titan_streams.out" 2>"$_titan_streams.err" &
done <"$_titan_requests"

# The timer has exited, and its pid may already belong to another process.
_titan_timer=
