# shellcheck shell=sh
# Appends the chunks on stdin to a file, and prints the checksum from the last header. Runs in its own shell, and follows
# timeout.sh.
#
# Arguments: FILE MARKER METHOD SECONDS. Descriptor 3 leads to Titan.
#
# A chunk is a header line, `LENGTH gzip|plain [CKSUM]`, followed by LENGTH bytes. Only the last header has the CKSUM,
# which covers the entire file. Titan waits for `got` between chunks, because some implementations of `head` read ahead.

# shellcheck disable=SC2034 # timeout.sh reads them.
method=$3 seconds=$4

# `head` needs its own time limit, because some implementations of `timeout` kill only their direct child: this shell.
read_chunk() {
    with_timeout head -c "$length" 3>&-
}

while read -r length encoding cksum; do
    if [ "$encoding" = gzip ]; then read_chunk | gzip -dc 3>&-; else read_chunk; fi >>"$1" || exit 1
    if [ -n "$cksum" ]; then
        echo "$cksum"
        exit
    fi
    echo "$2 got" >&3
done
