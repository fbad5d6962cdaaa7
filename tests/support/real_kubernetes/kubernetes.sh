#!/usr/bin/env bash
# A real Kubernetes of several machines on one Debian host, for tests. It needs root, micromamba and cgroup v1, but no
# registry of images.
#
#     kubernetes.sh tools                 get the programs
#     kubernetes.sh image SOURCE NAME...  build Rewind's image from a clone, named as in registry.example/rewind:0.4.0
#     kubernetes.sh up [MACHINES]         start the cluster (3 machines), add machines, or start those that are off
#     kubernetes.sh run COMMAND...        run kubectl, helm or a client in the cluster's network
#     kubernetes.sh network COMMAND...    run a server in that network, as a child of the caller and without its DNS
#     kubernetes.sh off MACHINE           cut a machine's power, as in `off machine-2`
#     kubernetes.sh down                  stop everything, and delete all but the programs and images
#     kubernetes.sh purge                 delete those too; the few packages that `tools` installed with apt stay
#
# The control plane and each machine have their own network, mount, process and cgroup namespaces. The host gets no
# interface, route or firewall rule, and nothing inside has a route out. Pods reach a server of `network` at 10.77.0.1.
#
# Machines are in zone-a, zone-b and zone-c in turn. A volume is a directory in $KUBE_HOME/state/volumes that is bound
# to a zone. A claim can be enlarged, but its size is not enforced. Neither are network policies.
#
# KUBE_HOME is the folder for all files. KUBE_VERSION and HELM_VERSION choose the programs. DNS_CACHE_S is read when
# the cluster starts.
set -euo pipefail
umask 022

KUBE_HOME=$(realpath --canonicalize-missing "${KUBE_HOME:-/var/tmp/rewind-kubernetes}")
readonly version="${KUBE_VERSION:-1.34}" helm_version="${HELM_VERSION:-4}"
readonly tools="$KUBE_HOME/tools-$version-$helm_version" images="$KUBE_HOME/images" state="$KUBE_HOME/state"
readonly hub=10.77.0.1 pause=local.test/pause:1
# Pods get their machine's zone as a label, as they do by default since Kubernetes 1.35.
readonly gates="${KUBE_FEATURE_GATES-PodTopologyLabelsAdmission=true}"
self=$(realpath "$0")
group="rewind-kubernetes-$(cksum <<<"$KUBE_HOME" | cut -d' ' -f1)"
export PATH="$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:$PATH:/usr/sbin"
export KUBE_HOME KUBECONFIG="$state/kubeconfig"

fail() {
    echo "kubernetes.sh: $*" >&2
    exit 1
}

await() {
    local what=$1 deadline=$((SECONDS + ${TIMEOUT_S:-600})) output
    shift
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "$what did not come up; the logs are in $state/logs: $output"
        sleep 1
    done
}

# Programs and images

tools() {
    [[ ! -e $tools/complete ]] || return 0
    rm -rf "$tools"
    mkdir -p "$tools/debian"
    apt-get update -qq
    apt-get install -qq -y --no-install-recommends --no-upgrade \
        ca-certificates iproute2 libseccomp2 nftables openssl >/dev/null
    # These are only unpacked, because installing containerd would start it on the host.
    (
        cd "$tools/debian"
        apt-get download -qq -o APT::Sandbox::User=root catatonit containerd containernetworking-plugins runc
        for package in *.deb; do dpkg --extract "$package" . && rm "$package"; done
    )
    micromamba create --quiet --yes --channel conda-forge --root-prefix "$tools/mamba" --prefix "$tools/conda" \
        "kubernetes-server=$version" "kubernetes-node=$version" "kubernetes-client=$version" \
        "kubernetes-helm=$helm_version" etcd coredns
    micromamba create --quiet --yes --channel conda-forge --root-prefix "$tools/mamba" --prefix "$tools/python" python=3.15 pip
    rm -rf "$tools/mamba"
    [[ ! -e ~/.conda/environments.txt ]] || sed -i "\|^$tools/|d" ~/.conda/environments.txt
    touch "$tools/complete"
}

# pack ROOT DOCKERFILE NAME...: makes an image of a directory, with the settings of the Dockerfile's last stage.
pack() {
    local root=$1 archive="$images/${3//[\/:]/_}.tar"
    mkdir -p "$images" "$root.image"
    tar --create --numeric-owner --file "$root.image/layer.tar" --directory "$root" .
    "$tools/python/bin/python3" - "$root.image" "$(dpkg --print-architecture)" "${@:2}" <<'PYTHON'
import hashlib, json, pathlib, sys

folder, architecture, dockerfile, *names = sys.argv[1:]
folder = pathlib.Path(folder)
stage = pathlib.Path(dockerfile).read_text().replace("\\\n", " ").rpartition("\nFROM ")[2]
lines = [line.split(" ", 1) for line in stage.splitlines() if " " in line]
settings = {"Env": [pair for word, rest in lines if word == "ENV" for pair in rest.split()]}
last = dict(lines)
settings |= {"User": last["USER"], "WorkingDir": last.get("WORKDIR", "/"), "Cmd": json.loads(last["CMD"])}
with (folder / "layer.tar").open("rb") as layer:
    layers = {"type": "layers", "diff_ids": ["sha256:" + hashlib.file_digest(layer, "sha256").hexdigest()]}
config = {"architecture": architecture, "os": "linux", "config": settings, "rootfs": layers}
(folder / "config.json").write_text(json.dumps(config))
manifest = [{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}]
(folder / "manifest.json").write_text(json.dumps(manifest))
PYTHON
    tar --create --file "$archive.part" --directory "$root.image" manifest.json config.json layer.tar
    mv "$archive.part" "$archive"
    rm -rf "$root" "$root.image"
}

# The image has the Dockerfile's settings, user and /opt/rewind. Its base is a copy of Python and of a few of the host's
# commands, which takes seconds. It has no native module unless REWIND_BUILD_NATIVE=1.
image() {
    (($# >= 2)) || fail "usage: image SOURCE NAME..."
    tools
    local source=$1 build="$KUBE_HOME/build" root="$KUBE_HOME/build/root" file
    rm -rf "$build"
    mkdir -p "$build/source" "$root"/{etc,usr/{bin,lib,lib64}}
    ln -s usr/bin usr/lib usr/lib64 "$root"
    cp -R "$source"/{.gitignore,LICENSE,README.md,pyproject.toml,cluster,client,node} "$build/source"
    "$tools/python/bin/python3" -m venv --without-pip "$root/opt/rewind"
    [[ ${REWIND_BUILD_NATIVE:-} == 1 ]] || export CC=no-compiler
    "$tools/python/bin/pip" --python "$root/opt/rewind/bin/python" \
        install --quiet --no-cache-dir --disable-pip-version-check "$build/source[node,backup,gateway]"
    find "$root/opt/rewind/bin" -type f -exec sed -i "s|$root||" {} +
    mkdir -p "$root$tools"
    cp -a "$tools/python" "$root$tools"
    cp /usr/bin/{bash,cat,cp,date,df,env,grep,id,ls,mkdir,mv,rm,sed,sh,sleep,tar,test,true} "$root/usr/bin"
    { find "$root" -type f \( -name '*.so*' -o -path "$root*/bin/*" \) -exec ldd {} + 2>/dev/null || true; } |
        grep -oP '\s\K/(usr/)?lib\S+' | sort -u | while read -r file; do install -D "$file" "$root$file"; done
    printf '%s\n' root:x:0:0::/root:/bin/sh rewind:x:10001:10001::/tmp:/usr/sbin/nologin >"$root/etc/passwd"
    printf '%s\n' root:x:0: rewind:x:10001: >"$root/etc/group"
    install -d -m 1777 "$root/tmp"
    install -d -o 10001 -g 10001 -m 700 "$root/var/lib/rewind" "$root/etc/rewind"
    pack "$root" "$source/deploy/container/Dockerfile" "${@:2}"
    rm -rf "$build"
    for file in "$state"/machine-*; do
        if running "${file##*/}"; then load_images "${file##*/}"; fi
    done
}

pause_image() {
    [[ ! -e $images/${pause//[\/:]/_}.tar ]] || return 0
    install -D "$tools/debian/usr/bin/catatonit" "$state/pause/pause"
    printf '%s\n' 'USER 65535:65535' 'CMD ["/pause", "-P"]' >"$state/Dockerfile"
    pack "$state/pause" "$state/Dockerfile" "$pause"
}

load_images() {
    local archive loaded
    for archive in "$images"/*.tar; do
        loaded="$state/$1/loaded-${archive##*/}"
        [[ $loaded -nt $archive ]] && continue
        inside "$1" ctr --namespace k8s.io images import "$archive" >/dev/null
        touch "$loaded"
    done
}

# Boxes. A box is a set of namespaces, for the control plane or a machine. All in it ends with its first process.

# Lists each cgroup hierarchy, and a new cgroup in it below the caller's, so that the caller's limits still apply.
plan_cgroups() {
    local controllers path mount
    [[ ! -e /sys/fs/cgroup/cgroup.controllers ]] || fail "this host has only cgroup v2, which is not supported yet"
    while IFS=: read -r _ controllers path; do
        mount="/sys/fs/cgroup/${controllers#name=}"
        [[ -n $controllers ]] || mount=/sys/fs/cgroup/unified
        if [[ -d $mount ]]; then echo "$mount $mount${path%/}/$group"; fi
    done </proc/self/cgroup
}

make_cgroup() {
    [[ ! -d $1 ]] || return 0
    mkdir "$1"
    if [[ -e $1/cpuset.cpus ]]; then
        cat "$1/../cpuset.cpus" >"$1/cpuset.cpus"
        cat "$1/../cpuset.mems" >"$1/cpuset.mems"
    fi
    # On a busy host, the whole cluster would otherwise get the time of one process. This gives it that of four.
    if [[ -e $1/cpu.shares ]]; then echo 4096 >"$1/cpu.shares"; fi
}

join_cgroups() {
    local cgroup
    while read -r _ cgroup; do echo "$BASHPID" >"$cgroup/$1/cgroup.procs"; done <"$state/cgroups"
}

running() {
    [[ -s $state/$1/pid ]] && grep -qs "/$group/$1" "/proc/$(<"$state/$1/pid")/cgroup"
}

inside() (
    running "$1" || fail "$1 is off"
    join_cgroups "$1"
    exec nsenter --target "$(<"$state/$1/pid")" --net --mount --pid --uts --ipc --cgroup \
        env -i PATH="$PATH" HOME="$state" KUBECONFIG="$KUBECONFIG" KUBE_HOME="$KUBE_HOME" \
        KUBE_VERSION="$version" HELM_VERSION="$helm_version" "${@:2}"
)

daemon() {
    inside "$1" setsid --fork "${@:3}" </dev/null >>"$state/logs/$1-$2.log" 2>&1
}

boot() {
    local cgroup
    mkdir -p "$state/$1"/{lib,log}
    rm -f "$state/$1/pid"
    while read -r _ cgroup; do make_cgroup "$cgroup" && make_cgroup "$cgroup/$1"; done <"$state/cgroups"
    (
        join_cgroups "$1"
        cd /
        exec setsid --fork unshare --net --mount --pid --uts --ipc --cgroup --fork bash "$self" _init "$1"
    ) </dev/null >>"$state/logs/$1-init.log" 2>&1
    await "$1" running "$1"
}

# The first process of a box.
_init() {
    local pid mount cgroup setting
    (($$ == 1)) || fail "_init is internal"
    read -r pid _ </proc/self/stat
    mount -t proc proc /proc
    mount -t tmpfs tmpfs /run
    hostname "$1"
    ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    # The box sees its own cgroups as the roots, and no others.
    while read -r mount cgroup; do
        mkdir -p "/run/cgroup/${mount##*/}"
        mount --bind "$cgroup/$1" "/run/cgroup/${mount##*/}"
    done <"$state/cgroups"
    umount --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r mount _; do
        mkdir "$mount"
        mount --move "/run/cgroup/${mount##*/}" "$mount"
    done <"$state/cgroups"
    # A kubelet would change these for the whole host, so it gets plain files in their place.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"/run/${setting//\//-}"
        mount --bind "/run/${setting//\//-}" "/proc/sys/${setting%=*}"
    done
    if [[ $1 == hub ]]; then
        printf '%s\n' "nameserver $hub" "search default.svc.cluster.local svc.cluster.local cluster.local" \
            "options ndots:5" >/run/resolv.conf
        mount --bind /run/resolv.conf /etc/resolv.conf
    else
        mount --bind "$state/$1/lib" /var/lib
        mount --bind "$state/$1/log" /var/log
        mount --make-rshared /
    fi
    echo "$pid" >"$state/$1/pid"
    exec catatonit -P
}

off() {
    local cgroup
    [[ -d $state/${1:?usage: off MACHINE} ]] || fail "there is no $1"
    # The cable goes first. Otherwise the kernel would tell the others by closing the machine's connections.
    if running hub; then inside hub ip link set "$1" down 2>/dev/null || true; fi
    if running "$1"; then kill -KILL "$(<"$state/$1/pid")"; fi
    rm -f "$state/$1/pid"
    while read -r _ cgroup; do
        [[ ! -d $cgroup/$1 ]] || await "the end of $1" find "$cgroup/$1" -depth -type d -delete
    done <"$state/cgroups"
}

# The cluster

credentials() (
    cd "$state"
    local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30)
    "${new[@]}" -keyout ca.key -out ca.crt -subj /CN=test-ca
    "${new[@]}" -keyout admin.key -out admin.crt -subj /O=system:masters/CN=admin -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$hub,IP:10.79.0.1,DNS:kubernetes.default.svc"
    openssl genrsa -out accounts.key 2048
    cat >kubeconfig <<YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$hub:6443", certificate-authority: $state/ca.crt}}]
users: [{name: admin, user: {client-certificate: $state/admin.crt, client-key: $state/admin.key}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
YAML
    chmod 600 kubeconfig
) 2>>"$state/logs/openssl.log"

control_plane() {
    credentials
    boot hub
    # The route only lets packets for services reach the rules of kube-proxy.
    inside hub ip -batch - <<IP
link add lan address 02:00:00:00:00:01 type bridge
address add $hub/24 dev lan
link set lan up
route add 10.79.0.0/24 dev lan
IP
    daemon hub etcd env ETCD_UNSUPPORTED_ARCH="$(dpkg --print-architecture)" etcd --data-dir /run/etcd
    daemon hub apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$hub" \
        --tls-cert-file "$state/admin.crt" --tls-private-key-file "$state/admin.key" --client-ca-file "$state/ca.crt" \
        --kubelet-client-certificate "$state/admin.crt" --kubelet-client-key "$state/admin.key" \
        --kubelet-preferred-address-types InternalIP --authorization-mode RBAC --service-cluster-ip-range 10.79.0.0/24 \
        --service-account-key-file "$state/accounts.key" --service-account-signing-key-file "$state/accounts.key" \
        --service-account-issuer https://kubernetes.default.svc --feature-gates "$gates"
    await "the API server" inside hub kubectl get --raw /readyz
    daemon hub controllers kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file "$state/accounts.key" --root-ca-file "$state/ca.crt" \
        --flex-volume-plugin-dir /run/flex --feature-gates "$gates"
    daemon hub scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    # Many clusters cache names for 30 s, also those that do not exist. DNS_CACHE_S=30 does the same.
    cat >"$state/Corefile" <<COREFILE
cluster.local {
    bind $hub
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    ${DNS_CACHE_S:+cache $DNS_CACHE_S}
}
. {
    bind $hub
    template ANY ANY {
        rcode NXDOMAIN
    }
}
COREFILE
    daemon hub dns coredns -conf "$state/Corefile"
    inside hub kubectl apply --filename - >/dev/null <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: local.test/directory
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
YAML
    daemon hub volumes bash "$self" _volumes
    touch "$state/hub/complete"
}

zone_of() {
    local zones=(c a b)
    echo "zone-${zones[${1#machine-} % 3]}"
}

# The provisioner. The directory of a deleted claim stays until `down`, and is never used again.
_volumes() {
    local columns=N:.metadata.namespace,C:.metadata.name,U:.metadata.uid,W:.spec.resources.requests.storage
    columns+=',H:.status.capacity.storage,M:.metadata.annotations.volume\.kubernetes\.io/selected-node'
    local namespace claim uid wanted has machine
    while sleep 1; do
        kubectl get pvc --all-namespaces --watch --no-headers --output "custom-columns=$columns" |
            while read -r namespace claim uid wanted has machine; do
                if [[ $machine == machine-* && ! -d $state/volumes/$uid ]]; then
                    mkdir -p "$state/volumes/$uid"
                    kubectl create --validate=false --filename - <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: pvc-$uid}
spec:
  storageClassName: standard
  accessModes: [ReadWriteOnce]
  capacity: {storage: $wanted}
  claimRef: {namespace: $namespace, name: $claim, uid: $uid}
  local: {path: $state/volumes/$uid}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [$(zone_of "$machine")]}]
YAML
                elif [[ $has != '<none>' && $has != "$wanted" ]]; then
                    kubectl patch pv "pvc-$uid" --patch "{\"spec\": {\"capacity\": {\"storage\": \"$wanted\"}}}"
                    kubectl patch pvc "$claim" --namespace "$namespace" --subresource status \
                        --patch "{\"status\": {\"capacity\": {\"storage\": \"$wanted\"}}}"
                fi
            done || true
    done
}

machine() {
    local name="machine-$1" address="10.77.0.$((10 + $1))" pods="10.78.$1.0/24" home="$state/machine-$1"
    [[ ! -d $home ]] || off "$name"
    boot "$name"
    inside hub ip link delete "$name" 2>/dev/null || true
    nsenter --target "$(<"$state/hub/pid")" --net ip -batch - <<IP
link add $name type veth peer name eth0 address 02:00:00:00:01:$(printf %02x "$1") netns $(<"$home/pid")
link set $name master lan up
route replace $pods via $address
IP
    inside "$name" ip -batch - <<IP
address add $address/24 dev eth0
link set eth0 up
route add default via $hub
IP
    mkdir -p "$home/cni"
    cat >"$home/cni/pods.conflist" <<JSON
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "$pods", "routes": [{"dst": "0.0.0.0/0"}]}}]}
JSON
    # Nothing here asks to be spared by the kernel when memory runs out, or for more files than the caller may open.
    cat >"$home/containerd.toml" <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$pause"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$tools/debian/usr/lib/cni", conf_dir = "$home/cni"}
TOML
    cat >"$home/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $state/ca.crt}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
tlsCertFile: $state/admin.crt
tlsPrivateKeyFile: $state/admin.key
clusterDNS: [$hub]
clusterDomain: cluster.local
resolvConf: ""
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
failCgroupV1: false
makeIPTablesUtilChains: false
volumePluginDir: /run/flex
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
YAML
    daemon "$name" containerd containerd --config "$home/containerd.toml"
    await "containerd on $name" inside "$name" ctr version
    load_images "$name"
    daemon "$name" kubelet kubelet --config "$home/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "$address" \
        --node-labels "topology.kubernetes.io/zone=$(zone_of "$name")"
    touch "$home/complete"
}

up() {
    local number
    tools
    if ! running hub || [[ ! -e $state/hub/complete ]]; then
        down
        install -d -m 700 "$state" "$state/logs"
        plan_cgroups >"$state/cgroups"
        control_plane
    fi
    pause_image
    for number in $(seq "${1:-3}"); do
        if ! running "machine-$number" || [[ ! -e $state/machine-$number/complete ]]; then machine "$number"; fi
    done
    for number in $(seq "${1:-3}"); do
        await "machine-$number" inside hub kubectl wait "node/machine-$number" --for condition=Ready --timeout 10s
    done
    # One proxy serves all machines, because their packets for services pass through the hub.
    if [[ ! -e $state/logs/hub-proxy.log ]]; then
        daemon hub proxy kube-proxy --kubeconfig "$KUBECONFIG" --hostname-override machine-1 --proxy-mode nftables \
            --masquerade-all --oom-score-adj 0 --conntrack-max-per-core 0
    fi
    await "the default account" inside hub kubectl get serviceaccount default
    await "DNS" inside hub getent hosts kubernetes.default.svc
    await "the proxy" inside hub timeout 2 bash -c ': </dev/tcp/10.79.0.1/443'
}

run() {
    running hub || fail "the cluster is not up"
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    export KUBECACHEDIR="$state/cache" HELM_CACHE_HOME="$state/helm" HELM_CONFIG_HOME="$state/helm"
    join_cgroups hub
    exec nsenter --target "$(<"$state/hub/pid")" --net --mount --pid env --chdir "$PWD" "$@"
}

network() {
    running hub || fail "the cluster is not up"
    exec nsenter --target "$(<"$state/hub/pid")" --net "$@"
}

down() {
    local box cgroup
    if [[ -e $state/cgroups ]]; then
        for box in "$state"/machine-* "$state/hub"; do
            if [[ -d $box ]]; then off "${box##*/}"; fi
        done
        while read -r _ cgroup; do [[ ! -d $cgroup ]] || rmdir "$cgroup"; done <"$state/cgroups"
    fi
    rm -rf --one-file-system "$state"
}

purge() {
    down
    rm -rf --one-file-system "$KUBE_HOME"/{tools-*,images,build}
    [[ ! -d $KUBE_HOME ]] || rmdir --ignore-fail-on-non-empty "$KUBE_HOME"
}

case "${1:-}" in
tools | image | up | run | network | off | down | purge | _init | _volumes)
    ((EUID == 0)) || fail "run this as root"
    "$@"
    ;;
*)
    sed -n '2,/^set /s/^# \?//p' "$self" >&2
    exit 2
    ;;
esac
