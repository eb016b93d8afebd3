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

# Builds titan for a Rust target, with Zig as the C compiler and linker. That needs neither root nor an SDK.
cross_build() {
    need_tool cargo-zigbuild ziglang==0.15.2 'cargo-zigbuild>=0.20,<1'
    [ -d "$(rustc --print sysroot)/lib/rustlib/$1" ] || rustup --quiet target add "$1"
    cargo-zigbuild zigbuild --release --locked --package titan-cli --bin titan --target "$1"
}
