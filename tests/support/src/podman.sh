# shellcheck shell=sh
# Storage and settings for podman: process 1 of its own namespaces, with a pipe from the test on stdin. When that pipe closes, this exits,
# and the kernel kills every container. $STATE is an empty directory.
#
# To use it by hand, as root after `.ci/full install` (Ctrl-D stops it):
#
#   export TITAN_TEST_CONTAINERS=$PWD/target/ci-tools/containers STATE=$(mktemp -d)
#   unshare --net --mount --uts --ipc --pid --fork --kill-child sh tests/support/src/podman.sh
#
# Once it prints "ready", `$STATE/enter COMMAND...` runs a command in these namespaces, with podman on PATH.
set -eu

debian=$TITAN_TEST_CONTAINERS/debian
libraries=$debian/usr/lib/$(uname -m)-linux-gnu

# /proc is still the machine's, so this is the pid by which the machine knows this process.
read -r pid _ </proc/self/stat
mount -t proc proc /proc
for directory in /run /var/lib /dev/shm; do mount -t tmpfs tmpfs "$directory"; done
# Cgroups would outlive the namespaces. With --rootless, runc does without them.
findmnt --submounts --list --noheadings --output TARGET /sys/fs/cgroup | xargs -n 1 mount -o remount,bind,ro
ip link set lo up

mkdir /run/bin
cat >/run/bin/runc <<END
#!/bin/sh
# Podman passes an option that only crun has.
for argument; do
    shift
    case \$argument in --cgroup-manager | disabled) ;; *) set -- "\$@" "\$argument" ;; esac
done
exec "$debian/usr/sbin/runc" --rootless=true "\$@"
END
cat >/run/bin/podman <<END
#!/bin/sh
export CONTAINERS_CONF=/run/containers.conf LD_LIBRARY_PATH="$libraries"
exec "$debian/usr/bin/podman" "\$@"
END
cat >"$STATE/enter" <<END
#!/bin/sh
PATH=/run/bin:\$PATH exec nsenter --net --mount --uts --ipc --pid --target $pid env --chdir="\$PWD" "\$@"
END
chmod +x /run/bin/* "$STATE/enter"

cat >/run/containers.conf <<END
[containers]
cgroups = "disabled"
default_ulimits = []
netns = "none"
pids_limit = 0

[engine]
cgroup_manager = "cgroupfs"
conmon_env_vars = ["LD_LIBRARY_PATH=$libraries"]
conmon_path = ["$debian/usr/bin/conmon"]
events_logger = "file"
image_copy_tmp_dir = "/run"
pull_policy = "never"
runtime = "runc"
runtimes = { runc = ["/run/bin/runc"] }
# Podman 4.3 spells this key without the last letter.
runtime_supports_nocgroup = ["runc"]
runtime_supports_nocgroups = ["runc"]

[network]
network_config_dir = "/run/networks"
END
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/run/policy.json
/run/bin/podman load --quiet --signature-policy /run/policy.json --input "$TITAN_TEST_CONTAINERS/box.tar" >&2
echo ready

# A process 1 that ignores SIGCHLD has its orphans reaped by the kernel.
exec env --ignore-signal=CHLD cat >/dev/null
