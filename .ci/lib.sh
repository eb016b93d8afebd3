# shellcheck shell=bash
# Sourced by the CI scripts: the common environment, and the runner of stages.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_TERM_COLOR=never TITAN_TEST_NO_SKIP=1
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/ci-tools
PATH=$tools/bin:$PATH
export TITAN_TEST_WHEELS=$tools/wheels TITAN_TEST_ROOTS=$tools/roots TITAN_TEST_CONTAINERS=$tools/containers

# Runs the function stage_NAME for each name, also after a failure, and ends with a summary. Fails if any stage has failed.
run_stages() {
    local logs=$target/ci-logs name start status summary=() failed=()
    mkdir -p "$logs"
    for name; do
        declare -F "stage_$name" >/dev/null || {
            echo "error: unknown stage '$name'; the stages are: $(compgen -A function stage_ | sed s/stage_// | xargs)" >&2
            return 2
        }
    done
    for name; do
        printf '\n== %s\n' "$name"
        start=$SECONDS
        # Not in a condition, where bash would ignore `set -e` inside the stage.
        set +e
        (set -e; "stage_$name") 2>&1 | tee "$logs/$name.log"
        status=$?
        set -e
        if [ "$status" = 0 ]; then status=ok; else status=FAILED failed+=("$name"); fi
        summary+=("$(printf '%-12s %-7s %5d s' "$name" "$status" $((SECONDS - start)))")
    done
    for name in "${failed[@]}"; do
        printf '\n== %s failed; log: %s\n' "$name" "$logs/$name.log"
        grep -a -m 10 -A 8 '^thread .* panicked at' "$logs/$name.log" || tail -n 30 "$logs/$name.log"
    done
    printf '\n== summary after %d s\n' "$SECONDS"
    printf '%s\n' "${summary[@]}"
    [ "${#failed[@]}" = 0 ]
}

# Installs those of the Debian packages that are missing, without starting their servers.
apt_install() (
    missing=()
    for package; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ "${#missing[@]}" != 0 ] || return 0
    [ "$(id -u)" = 0 ] || { echo "error: installing ${missing[*]} needs root" >&2; return 1; }
    if [ ! -e /usr/sbin/policy-rc.d ]; then
        trap 'rm /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
        chmod +x /usr/sbin/policy-rc.d
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
)

install_test_programs() {
    apt_install busybox chromium curl dash environment-modules fish gcc git iproute2 jq libc6-dev man-db nginx-light \
        openssh-client openssh-server parallel postgresql procps python3 python3-pip redis-server rsync slurm-wlm tcsh \
        util-linux zsh
    if [ ! -x "$tools/bin/uv" ]; then
        /usr/bin/python3 -m pip install --quiet --upgrade --target "$tools/uv" 'uv==0.14.*'
        mkdir -p "$tools/bin"
        ln -sf ../uv/bin/uv "$tools/bin/uv"
    fi
    command -v micromamba >/dev/null || install_micromamba
    compgen -G "$TITAN_TEST_WHEELS/numpy-*" >/dev/null ||
        /usr/bin/python3 -m pip download --quiet --only-binary :all: --dest "$TITAN_TEST_WHEELS" 'numpy==2.4.*'
    compgen -G "$TITAN_TEST_WHEELS/setuptools-*" >/dev/null ||
        /usr/bin/python3 -m pip download --quiet --only-binary :all: --dest "$TITAN_TEST_WHEELS" 'setuptools==84.*'
    compgen -G "$TITAN_TEST_WHEELS/cloudpickle-*" >/dev/null ||
        /usr/bin/python3 -m pip download --quiet --only-binary :all: --dest "$TITAN_TEST_WHEELS" 'cloudpickle==3.1.*'
    .ci/roots busybox
}

# Debian 12 has no package of micromamba, so this takes its makers' executable.
install_micromamba() {
    local platform=linux-64 hash=366cd9cd8be14df1ab8ed50352a82111082a36686b2d389fdb79a92c3fafb3e3
    [ "$(uname -m)" != aarch64 ] || platform=linux-aarch64 hash=9f93b974adcb4d166996af969b6cd371287d1a3e52733704727884d9b74cb7a7
    curl --fail --silent --show-error --location --output "$tools/micromamba" \
        "https://github.com/mamba-org/micromamba-releases/releases/download/2.9.0-0/micromamba-$platform"
    echo "$hash  $tools/micromamba" | sha256sum --check --quiet
    install "$tools/micromamba" "$tools/bin/micromamba"
}

# Builds everything that tests run, so that nothing is compiled beside them.
stage_build() {
    cargo test --workspace --locked --no-run
    cargo test --workspace --locked --no-run --test cli --test cluster
    cargo build --workspace --locked --bin titan --bin titan-agent --examples
}
