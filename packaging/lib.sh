# shellcheck shell=bash
# Sourced by the packaging scripts. It runs with the bash 3.2 of macOS too.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

mkdir -p "${CARGO_TARGET_DIR:-target}"
target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)

# Installs Python packages into the virtual environment for the packaging tools, unless it has the program. Usage: PROGRAM PACKAGE...
need_tool() {
    PATH=$target/packaging-tools/bin:$PATH
    [ ! -x "$target/packaging-tools/bin/$1" ] || return 0
    python3 -m venv "$target/packaging-tools"
    "$target/packaging-tools/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

# The build of raft runs protoc. It has none for Apple silicon, and refuses every version after 3, although it only asks for a descriptor
# set, which all versions write alike. So it gets the protoc of gRPC's Python package, which is made to report version 3.
provide_protoc() {
    need_tool python-grpc-tools-protoc 'grpcio-tools>=1.70,<2'
    export PROTOC=$target/packaging-tools/bin/protoc-3
    cat >"$PROTOC" <<'END'
#!/bin/sh
[ "$1" != --version ] || exec echo libprotoc 3.21.0
exec "$(dirname "$0")/python" -m grpc_tools.protoc "$@"
END
    chmod +x "$PROTOC"
}

# Builds titan and titan-agent for a Rust target, with Zig as the C compiler and linker. That needs neither root nor an SDK.
cross_build() {
    need_tool cargo-zigbuild ziglang==0.17.1 'cargo-zigbuild>=0.25,<1'
    case $1 in *-linux-*) [ -n "${PROTOC:-}" ] || provide_protoc ;; esac
    [ -d "$(rustc --print sysroot)/lib/rustlib/$1" ] || rustup --quiet target add "$1"
    cargo-zigbuild zigbuild --release --locked --package titan-cli --target "$1"
}
