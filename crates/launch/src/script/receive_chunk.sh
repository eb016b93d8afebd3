# shellcheck shell=sh
# Appends one chunk from stdin to a file, and prints the checksum from its header, if any. Runs in its own shell, and
# follows timeout.sh.
#
# Arguments: FILE METHOD SECONDS.
#
# A chunk is a header line, `LENGTH gzip|plain [CKSUM]`, followed by LENGTH bytes. Only the last header has the CKSUM,
# which covers the entire file. Titan waits for `got` between chunks, because some implementations of `head` read ahead.
# While the host waits for its turn, Titan sends empty chunks to restart the time limit.

# shellcheck disable=SC2034 # timeout.sh reads them.
method=$2 seconds=$3

# `head` needs its own time limit, because some implementations of `timeout` kill only their direct child: this shell.
read_chunk() {
    with_timeout head -c "$length"
}

read -r length encoding cksum || exit 1
if [ "$encoding" = gzip ]; then read_chunk | gzip -dc; else read_chunk; fi >>"$1" || exit 1
echo "$cksum"
