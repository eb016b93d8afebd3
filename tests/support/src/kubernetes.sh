# shellcheck shell=sh
# A Kubernetes cluster of one node: process 1 of its own namespaces, with a pipe from the test on stdin. When that pipe closes, this exits,
# and the kernel kills every daemon and pod. $STATE is an empty directory for the logs, and for the kubeconfig files `admin` and `alice`.
#
# To use it by hand, as root after `.ci/full install` (Ctrl-D stops it):
#
#   export TITAN_TEST_CONTAINERS=$PWD/target/ci-tools/containers STATE=$(mktemp -d)
#   unshare --net --mount --uts --ipc --pid --fork --kill-child sh tests/support/src/kubernetes.sh
#
# Once it prints "ready", `$STATE/enter COMMAND...` runs a command in the cluster's network, with kubectl set up for the administrator.
set -eu

debian=$TITAN_TEST_CONTAINERS/debian
PATH=$TITAN_TEST_CONTAINERS/kubernetes/bin:$debian/usr/bin:$debian/usr/sbin:$PATH
export KUBECONFIG="$STATE/admin" KUBECACHEDIR="$STATE/cache"
# The kubelet refuses a loopback address.
node_address=192.0.2.1

# Usage: daemon NAME COMMAND...
daemon() {
    log=$STATE/$1.log
    shift
    "$@" >"$log" 2>&1 &
}

# Repeats a command until it succeeds. The last attempt shows its error.
wait_for() {
    deadline=$(($(date +%s) + 120))
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "timed out: $*" && "$@" || exit; } >&2
        sleep 0.1
    done
}

isolate() {
    mount -t proc proc /proc
    for directory in /run /var/lib /var/log; do mount -t tmpfs tmpfs "$directory"; done
    # Cgroups would outlive the namespaces. Without them, the resource limits of pods are not enforced.
    findmnt --submounts --list --noheadings --output TARGET /sys/fs/cgroup | xargs -n 1 mount -o remount,bind,ro
    printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' >/run/runc-without-cgroups
    chmod +x /run/runc-without-cgroups
    hostname node-1
    ip link set lo up
    ip address add "$node_address/32" dev lo
}

# Usage: add_user NAME GROUP
add_user() {
    read -r token </proc/sys/kernel/random/uuid
    echo "$token,$1,$1,$2" >>/run/tokens.csv
    cat >"$STATE/$1" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: "$STATE/tls.crt"}}]
users: [{name: $1, user: {token: $token}}]
contexts: [{name: test, context: {cluster: test, user: $1}}]
current-context: test
END
}

start_api_server() {
    daemon etcd etcd --data-dir /var/lib/etcd --heartbeat-interval 10 --election-timeout 50
    # One key serves all purposes, which saves each daemon the time to generate an RSA key.
    openssl ecparam -name prime256v1 -genkey -noout -out /run/tls.key
    openssl req -x509 -key /run/tls.key -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -out "$STATE/tls.crt"
    add_user admin system:masters
    add_user alice users
    # The two disabled admission plugins depend on controllers that do not run.
    daemon kube-apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address "$node_address" \
        --tls-cert-file "$STATE/tls.crt" --tls-private-key-file /run/tls.key --token-auth-file /run/tokens.csv --authorization-mode RBAC \
        --service-account-issuer https://127.0.0.1 --service-account-key-file /run/tls.key --service-account-signing-key-file /run/tls.key \
        --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP \
        --disable-admission-plugins ServiceAccount,TaintNodesByCondition
}

start_containerd() {
    mkdir /run/cni.d
    cat >/run/cni.d/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": {"type": "host-local", "subnet": "10.88.0.0/16"}}
END
    cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/box:1"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni = { bin_dir = "$debian/usr/lib/cni", conf_dir = "/run/cni.d" }

[plugins."io.containerd.grpc.v1.cri".registry.mirrors."127.0.0.1:5000"]
endpoint = ["http://127.0.0.1:5000"]

[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "/run/runc-without-cgroups" }
END
    daemon containerd containerd --config /run/containerd.toml
    wait_for test -S /run/containerd/containerd.sock
    ctr --namespace k8s.io images import --snapshotter native "$TITAN_TEST_CONTAINERS/box.tar" >&2
    ln -s "$TITAN_TEST_CONTAINERS/box.tar" "$STATE"
}

start_kubelet() {
    cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $node_address
tlsCertFile: $STATE/tls.crt
tlsPrivateKeyFile: /run/tls.key
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: "0%"}
failCgroupV1: false
failSwapOn: false
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
oomScoreAdj: 0
resolvConf: ""
volumePluginDir: /run/volume-plugins
END
    # The kubelet reads the node's size from these files: 64 CPUs and 256 GiB, on any machine.
    sed 's/^MemTotal:.*/MemTotal: 268435456 kB/' /proc/meminfo >/run/meminfo
    seq -f /run/system/cpu/cpu%g/topology 0 63 | xargs mkdir -p
    echo 0-63 >/run/system/cpu/online
    for cpu in $(seq 0 63); do
        echo "$cpu" >"/run/system/cpu/cpu$cpu/topology/core_id"
        echo 0 >"/run/system/cpu/cpu$cpu/topology/physical_package_id"
    done
    # It must not change the machine's kernel settings, and accepts that only in a user namespace.
    daemon kubelet unshare --map-root-user --mount sh -ec "
        mount --bind /run/meminfo /proc/meminfo
        mount --bind /run/system /sys/devices/system
        mount --bind -o ro /proc/sys /proc/sys
        exec kubelet --config /run/kubelet.yaml --kubeconfig \"\$KUBECONFIG\" --node-ip $node_address"
}

node_is_ready() {
    [ "$(kubectl get node node-1 --output 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = True ]
}

start() {
    isolate
    start_api_server
    start_containerd
    wait_for kubectl get --raw /readyz
    start_kubelet
    daemon kube-scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    daemon kube-controller-manager kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --controllers resourcequota-controller
    wait_for node_is_ready
    kubectl patch node node-1 --subresource status --patch \
        '{"status": {"capacity": {"nvidia.com/gpu": "2"}, "allocatable": {"nvidia.com/gpu": "2"}}}' >&2
    echo ready
}

# /proc is still the machine's, so this is the pid by which the machine knows this process.
read -r pid _ </proc/self/stat
cat >"$STATE/enter" <<END
#!/bin/sh
export PATH="$TITAN_TEST_CONTAINERS/kubernetes/bin:\$PATH" KUBECONFIG="\${KUBECONFIG:-$KUBECONFIG}" KUBECACHEDIR="$KUBECACHEDIR"
exec nsenter --net --target $pid "\$@"
END
chmod +x "$STATE/enter"

# In the background, so that a closed pipe also stops a cluster that is still starting.
start &
# A process 1 that ignores SIGCHLD has its orphans reaped by the kernel.
exec env --ignore-signal=CHLD cat >/dev/null
