# shellcheck shell=sh disable=SC2154 # install.sh and receive_chunk.sh assign the variables.
# Runs a command with a time limit. Both install.sh and the shell that it starts need these functions.
#
# Variables:
#   seconds  the time limit
#   method   how to enforce it:
#              new    `timeout SECONDS`
#              old    `timeout -t SECONDS`, the syntax of BusyBox before 1.30
#              pipe   with_watchdog. BusyBox's `timeout` forks a daemon, which remains as a zombie in a container
#                     without an init process.
#              empty  not at all, because the host has no means to do so

# with_timeout COMMAND...
with_timeout() {
    case $method in
        pipe) with_watchdog "$@";;
        new) timeout "$seconds" "$@";;
        old) timeout -t "$seconds" "$@";;
        *) "$@";;
    esac
}

# with_watchdog COMMAND...
# Sends the pid and then the exit status of COMMAND through a pipe (descriptor 4) to a shell, which kills COMMAND if the
# status is late. Descriptor 5 carries the output of COMMAND around the pipe.
with_watchdog() {
    {
        { sh -c 'echo $$ >&4; exec "$@" 4>&-' sh "$@" 4>&1 >&5 5>&-; echo $?; } |
            sh -c 'read pid; read -t "$1" code || { kill $pid; code=1; }; exit $code' sh "$seconds"
    } 5>&1
}
