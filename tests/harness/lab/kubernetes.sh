#!/bin/bash
# Turns a sandbox into a machine with Docker, a registry and a Kubernetes of one node. Prints
# `ready`, and runs until it is killed. See kubernetes.py.
set -euo pipefail
directory=$1 checkout=$2 cni=$3 python=$4
cd "$directory"
address=10.88.0.1  # of this machine, among the pods
daemon() { "$@" > "logs/$1" 2>&1 & }
eventually() { until "$@" > /dev/null 2>> logs/eventually; do sleep 1; done; }
replace() { echo "$2" > "files/${1//\//_}" && mount --bind "files/${1//\//_}" "$1"; }

# The machine. Whatever is written to the system's directories or the checkout ends up here.
mkdir logs files cni checkout
mount -t tmpfs tmpfs /run
for place in /etc /var "$checkout"; do
    mkdir -p "overlays$place"/{changes,work}
    target=$([ "$place" = "$checkout" ] && echo checkout || echo "$place")
    mount -t overlay -o "lowerdir=$place,upperdir=overlays$place/changes,workdir=overlays$place/work" \
        overlay "$target"
done
# The kernel is shared with the real machine: the kubelet finds the settings that it would make.
replace /proc/sys/vm/overcommit_memory 1
replace /proc/sys/vm/panic_on_oom 0
replace /proc/sys/kernel/panic 10
replace /proc/sys/kernel/panic_on_oops 1
replace /proc/sys/kernel/keys/root_maxkeys 1000000
replace /proc/sys/kernel/keys/root_maxbytes 25000000
mount --make-rshared /
ip link set lo up
ip link add pods up type bridge
ip addr add $address/24 dev pods
rm -f /etc/hosts /etc/resolv.conf
echo "127.0.0.1 localhost registry.example.com" > /etc/hosts
printf 'nameserver %s\nsearch default.svc.cluster.local cluster.local\noptions ndots:5\n' $address \
    > /etc/resolv.conf

# Containers
cat > containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$PWD/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.com/pause:1"
restrict_oom_score_adj = true
cni = {bin_dir = "$cni", conf_dir = "$PWD/cni"}
registry.mirrors."registry.example.com".endpoint = ["http://127.0.0.1:80"]
END
cat > cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods",
 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}]}
END
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: ':80'}}" \
    > registry.yaml
daemon docker-registry serve registry.yaml
daemon containerd --config containerd.toml
daemon dockerd --containerd /run/containerd/containerd.sock --data-root "$PWD/docker" \
    --bridge none --iptables=false --exec-opt native.cgroupdriver=cgroupfs

# The control plane
openssl genrsa -out accounts.key 2048 2> /dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" > tokens.csv
kubectl config set-cluster lab --server https://$address:6443 --insecure-skip-tls-verify >&2
kubectl config set-credentials admin --token "$token" >&2
kubectl config set-context lab --cluster lab --user admin >&2
kubectl config use-context lab >&2
daemon etcd --data-dir /run/etcd
daemon kube-apiserver --etcd-servers http://localhost:2379 --advertise-address $address \
    --cert-dir certificates --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24 \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --service-account-issuer https://lab --watch-cache=false
eventually kubectl get --raw /readyz
daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
# As in many clusters, a pod's old address is still given out for up to 30 s.
cat > Corefile <<END
cluster.local {
    kubernetes {
        kubeconfig $KUBECONFIG
        ttl 30
    }
    cache 30
}
. {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
daemon coredns -conf Corefile

# Images. No public registry is in reach, so the base is made of the Python that runs the tests.
mkdir -p base/{usr/local,bin,etc,tmp}
chmod 1777 base/tmp
tar -C "$python" -c --exclude={__pycache__,test,'config-*','site-packages/*'} bin lib | tar -C base/usr/local -x
cp -L /bin/sh /bin/sleep base/bin
find base -type f \( -perm -100 -o -name '*.so*' \) -exec ldd {} + 2> /dev/null \
    | grep -o '[[:space:]]/\(usr/\)\?lib[^ ]*' | sort -u > libraries || true
ldconfig -p | grep -E 'lib(rt|pthread|dl|util|stdc\+\+|gcc_s)\.so\.' | grep -o ' /.*' >> libraries
xargs cp -L --parents --no-clobber -t base < libraries || true
cp -r wheels base
eventually docker version
tar -C base -c . | docker import - bare >&2
docker build --quiet --tag python:3.15-slim - >&2 <<END
FROM bare
ENV PATH=/usr/local/bin:/bin LD_LIBRARY_PATH=/usr/local/lib PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
RUN python3 -m ensurepip
END
printf 'FROM bare\nENTRYPOINT ["/bin/sleep", "infinity"]\n' \
    | docker build --quiet --tag registry.example.com/pause:1 - >&2
docker push --quiet registry.example.com/pause:1 >&2

# The node, and a disk for each pod
cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: 10Mi}
failCgroupV1: false
failSwapOn: false
imageGCHighThresholdPercent: 100
oomScoreAdj: 0
protectKernelDefaults: true
volumePluginDir: $PWD/plugins
END
echo "$address machine" >> /etc/hosts
daemon kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --root-dir "$PWD/kubelet" \
    --hostname-override machine --node-ip $address
for number in 0 1 2; do
    mkdir "disk$number"
    kubectl create -f - >&2 <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk$number}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $PWD/disk$number}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]
END
done
eventually kubectl wait --for condition=Ready node/machine
eventually kubectl get serviceaccount default
echo ready
wait
