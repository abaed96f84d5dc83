#!/usr/bin/env bash
# Starts a Kubernetes cluster with one node, without Docker and without a registry: up.sh DIR. See README.md.
#
# All processes run in their own network, mount, PID and cgroup namespaces. The cluster has no route to the outside, and stopping its
# first process stops all others. `DIR/run COMMAND...` runs a command inside, with kubectl and helm set up.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
dir=$(realpath -m "${1:?usage: up.sh DIR}")
tools=$dir/tools
state=$dir/state
node_ip=10.240.0.1
dns_ip=10.240.0.53
dns_cache_seconds=${DNS_CACHE_SECONDS:-0}

fail() {
    echo "up.sh: $*" >&2
    exit 1
}

# await DESCRIPTION COMMAND...: repeats the command until it succeeds, for up to 180 s.
await() {
    local deadline=$((SECONDS + 180))
    until "${@:2}" > /dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "timeout while waiting for $1: see $state/logs"
        sleep 0.5
    done
    echo "${SECONDS} s: $1"
}

install_packages() {
    local debian=(containerd runc containernetworking-plugins nftables iproute2 busybox-static openssl ca-certificates procps)
    if [ "$(dpkg-query -Wf '${db:Status-Status}\n' "${debian[@]}" 2> /dev/null | grep -cx installed)" != ${#debian[@]} ]; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${debian[@]}" > /dev/null
    fi
    if [ ! -e "$tools/complete" ]; then
        rm -rf "$tools"
        micromamba create -q -y --root-prefix "$dir/mamba" -p "$tools" -c conda-forge \
            kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16 coredns=1.8.4 > /dev/null
        rm -rf "$dir/mamba"
        touch "$tools/complete"
    fi
}

write_credentials() {
    local key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30)
    local token
    token=$(openssl rand -hex 16)
    openssl req -x509 "${key[@]}" -subj /CN=authority -keyout ca.key -out ca.crt 2> /dev/null
    openssl req -x509 "${key[@]}" -subj /CN=apiserver -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$node_ip,IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local" 2> /dev/null
    openssl req -x509 "${key[@]}" -subj /O=system:masters/CN=apiserver -keyout kubelet.key -out kubelet.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE 2> /dev/null
    openssl genrsa -out accounts.key 2048 2> /dev/null
    echo "$token,admin,admin,system:masters" > tokens.csv
    cat > kubeconfig << YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$node_ip:6443", certificate-authority: $state/ca.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
YAML
    chmod 600 kubeconfig tokens.csv
}

write_configuration() {
    cat > containerd.toml << TOML
version = 2
root = "$state/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:local"
# Without CAP_SYS_RESOURCE, runc cannot lower the OOM score of a container.
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$state/cni"}
TOML
    cat > cni/pods.conflist << JSON
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.0.0/16", "dataDir": "$state/addresses"}}]}
JSON
    cat > kubelet.yaml << YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {x509: {clientCAFile: $state/ca.crt}}
clusterDNS: [$dns_ip]
clusterDomain: cluster.local
resolvConf: ""
podLogsDir: $state/logs/pods
volumePluginDir: $state/kubelet/volume-plugins
failSwapOn: false
oomScoreAdj: $(cat /proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
# A full disk must not evict pods or delete images, which cannot be pulled again.
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
YAML
    cat > proxy.yaml << YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $state/kubeconfig}
mode: nftables
clusterCIDR: 10.244.0.0/16
conntrack: {maxPerCore: 0}
oomScoreAdj: $(cat /proc/self/oom_score_adj)
YAML
    cat > Corefile << CONF
.:53 {
    bind $dns_ip
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $state/kubeconfig test
        ttl 30
    }
    $([ "$dns_cache_seconds" = 0 ] || echo "cache $dns_cache_seconds")
}
CONF
}

# Separates the files, cgroups and network of the node from those of the machine.
isolate() {
    local folder hierarchy setting
    hostname node
    mount --make-rshared /
    mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r hierarchy; do
        folder=/sys/fs/cgroup/${hierarchy#name=}
        mkdir "$folder"
        mount -t cgroup -o "${hierarchy/#name=/none,name=}" cgroup "$folder"
    done < <(cut -d: -f2 /proc/self/cgroup | grep .)
    # The programs use these folders regardless of their configuration.
    for folder in /run /var/lib/{cni,kubelet} /var/log/containers; do
        mkdir -p "$folder"
        mount -t tmpfs tmpfs "$folder"
    done
    # The kubelet writes these settings, which apply to the whole machine. It receives files instead.
    for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
        cat "/proc/sys/$setting" > "/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done
    ip link set lo up
    ip link add node type bridge
    ip address add "$node_ip/24" dev node
    ip address add "$dns_ip/24" dev node
    ip link set node up
    # Service addresses need a route before kube-proxy can translate them.
    ip route add 10.96.0.0/16 dev node
    echo 1 > /proc/sys/net/ipv4/ip_forward
    echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables
}

start() {
    "$@" > "$state/logs/$1.log" 2>&1 &
}

# The first process of the namespaces. It also reaps the orphans of the container runtime.
run_node() {
    local api=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
    isolate
    start containerd --config containerd.toml
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node_ip --service-cluster-ip-range 10.96.0.0/16 \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --client-ca-file ca.crt --kubelet-client-certificate kubelet.crt --kubelet-client-key kubelet.key \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-account-issuer https://kubernetes.default.svc --kubelet-preferred-address-types InternalIP --allow-privileged
    await "the API server" kubectl get --raw /readyz
    start kube-controller-manager "${api[@]}" --root-ca-file ca.crt --service-account-private-key-file accounts.key
    start kube-scheduler "${api[@]}"
    start kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip $node_ip --root-dir "$state/kubelet"
    start kube-proxy --config proxy.yaml
    start coredns -conf Corefile
    wait
}

load_pause_image() {
    mkdir -p pause/bin
    cp "$(command -v busybox)" pause/bin/
    busybox --list | grep -vx busybox | while read -r applet; do ln -s busybox "pause/bin/$applet"; done
    "$here/image.sh" "$dir" pause:local pause '{"Env": ["PATH=/bin"], "Cmd": ["sleep", "inf"]}'
}

export PATH=$tools/bin:$PATH:/usr/sbin:/sbin KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache
if [ "${2:-}" = --node ]; then
    run_node
    exit
fi

[ "$(id -u)" = 0 ] || fail "must run as root"
grep -q ':memory:' /proc/self/cgroup || fail "requires cgroup v1"
[ ! -e "$state" ] || fail "$state exists: run down.sh first"
mkdir -p "$dir"
install_packages
mkdir -p "$state"/{cni,logs/pods}
cd "$state"
write_credentials
write_configuration

# A cgroup of its own in each hierarchy, so that clusters do not share `kubepods`.
name=kubernetes-$(openssl rand -hex 4)
while IFS=: read -r _ hierarchy path; do
    [ -n "$hierarchy" ] || continue
    group=/sys/fs/cgroup/${hierarchy#name=}${path%/}/$name
    mkdir "$group"
    echo "$group" >> cgroups
    if [ "$hierarchy" = cpuset ]; then
        for file in cpuset.cpus cpuset.mems; do cat "$group/../$file" > "$group/$file"; done
    fi
    # A build on the same machine must not starve the cluster, because that would cause elections.
    if [ -e "$group/cpu.shares" ]; then echo 4096 > "$group/cpu.shares"; fi
done < /proc/self/cgroup
(
    while read -r group; do echo $BASHPID > "$group/cgroup.procs"; done < cgroups
    exec setsid unshare --net --mount --uts --cgroup --pid --fork --mount-proc --kill-child "$here/up.sh" "$dir" --node
) > logs/node.log 2>&1 < /dev/null &
await "the namespaces" pgrep -P $!
pgrep -P $! > pid

cat > "$dir/run" << SCRIPT
#!/bin/sh
export PATH="$tools/bin:\$PATH" KUBECONFIG="$KUBECONFIG" KUBECACHEDIR="$KUBECACHEDIR"
exec nsenter --target $(cat pid) --net --mount --uts --pid --wdns="\$PWD" -- "\$@"
SCRIPT
chmod +x "$dir/run"

await "containerd" "$dir/run" ctr --address /run/containerd/containerd.sock --connect-timeout 1s version
load_pause_image
await "the API server" "$dir/run" kubectl get --raw /readyz
"$here/volumes.sh" "$dir" standard 10 1Ti
await "the node" "$dir/run" kubectl wait --for condition=Ready node/node --timeout 30s
await "the default service account" "$dir/run" kubectl get serviceaccount default
await "DNS" "$dir/run" busybox nslookup -type=a kubernetes.default.svc.cluster.local $dns_ip
echo "Run commands with: $dir/run kubectl get nodes"
