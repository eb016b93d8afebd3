# shellcheck shell=sh disable=SC2154 # placeholder.rs assigns the parameters.
# Asks placeholder.sh to start a shell, and relays stdin, stdout and stderr to it.
#
# Parameters:
#   _titan_parent_dirs  the candidate parents of the directory for the FIFOs, separated by spaces
#   _titan_dir_name     the name of that directory
#   _titan_greeting     the word that tells Titan that the shell is ready

# Sets `dir` to the placeholder's directory. Ignores one that another user has created under the same name.
find_placeholder() {
    for parent in $_titan_parent_dirs; do
        dir=$parent/$_titan_dir_name
        # shellcheck disable=SC3067 # dash, bash and BusyBox all support -O.
        [ ! -L "$dir" ] && [ -O "$dir" ] && [ -p "$dir/requests" ] && return
    done
    return 1
}

# The scheduler may report the allocation as running before the placeholder has created its FIFO.
attempts=0
until find_placeholder; do
    attempts=$((attempts + 1))
    if [ "$attempts" -ge 200 ]; then
        echo "the allocation's main process is not running" >&2
        exit 1
    fi
    sleep 0.05
done

# An earlier connector with the same pid may have left its FIFOs behind.
streams=$dir/$$
rm -f "$streams.in" "$streams.out" "$streams.err"
mkfifo "$streams.in" "$streams.out" "$streams.err" || exit 1

# Descriptor 9 keeps the placeholder alive until the shell has opened its streams. Opening a FIFO blocks until its other
# end is opened, so the order must match placeholder.sh. Descriptor 6 saves stdin, which a background command would not
# inherit.
exec 9>"$dir/requests"
echo $$ >&9
exec 3>"$streams.in" 4<"$streams.out" 5<"$streams.err" 9>&- 6<&0
rm -f "$streams.in" "$streams.out" "$streams.err"
echo "$_titan_greeting "

# Slurm signals all processes of a job that it stops, and the agent needs the relays to drain.
trap '' TERM
cat <&6 >&3 2>/dev/null &
stdin_relay=$!
# Leave the relay as the only writer, so that the shell sees the end of its input.
exec 3>&- 6<&-
cat <&5 >&2 &
stderr_relay=$!
cat <&4

kill -KILL "$stdin_relay" 2>/dev/null
wait "$stdin_relay" "$stderr_relay" 2>/dev/null
exit 0
