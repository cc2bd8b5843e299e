"""Kubernetes with real kubelets, containerd, kube-proxy and CoreDNS, on hosts of :mod:`harness.cluster.debian_hosts`.

There are three hosts, so that the manifests run unchanged with their anti-affinity. The control plane runs as systemd
units on the first. Pods have no cgroup limits, and each host starts with one local volume. No image is pulled:
a fourth host builds the Dockerfile, and the others import the result under the name that the manifests have.
"""

import contextlib
import json
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.debian_hosts import BUSYBOX, ENGINES, TIMEOUT_S, Host, boot_all, debian_hosts
from harness.cluster.hosts import run
from harness.cluster.requirements import require_client
from harness.kubernetes.coredns import MANIFESTS
from harness.waiting import eventually

_LAYER: Final = "kubernetes"
_PROGRAMS: Final = "/opt/kubernetes"
_KUBECONFIG: Final = "/share/kubernetes/admin.conf"
_PKI: Final = "/share/kubernetes/pki"
CLUSTER_DNS: Final = "10.96.0.10"
_PAUSE: Final = "localhost/pause:1"
IMAGE: Final = ":".join(re.findall(r"new(?:Name|Tag): (\S+)", (MANIFESTS / "kustomization.yaml").read_text()))
REPOSITORY: Final = IMAGE.partition(":")[0]
NEXT_IMAGE: Final = IMAGE.replace(":v1", ":v2")

_UNIT: Final = """[Unit]
Wants=network-online.target
After=network-online.target containerd.service
StartLimitIntervalSec=0
[Service]
ExecStart={command}
Restart=always
RestartSec=2
"""
_CONTAINERD: Final = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{_PAUSE}"
disable_cgroup = true          # the hosts have no cgroup controllers
disable_apparmor = true
restrict_oom_score_adj = true  # and may lack CAP_SYS_RESOURCE
cni.bin_dir = "/usr/lib/cni"
"""
_KUBELET: Final = f"""apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{x509: {{clientCAFile: {_PKI}/ca.crt}}}}
authorization: {{mode: AlwaysAllow}}
clusterDNS: [{CLUSTER_DNS}]
clusterDomain: cluster.local
resolvConf: /run/systemd/resolve/resolv.conf
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {{nodefs.available: "0%"}}
imageGCHighThresholdPercent: 100 # a deleted image cannot be pulled again
"""
# The kubelet insists on these kernel settings. It gets files with the values, and the kernel's stay as they are.
_START_KUBELET: Final = f"""#!/bin/sh -e
for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=/run/sysctl-$(basename "${{pair%=*}}")
    [ -e "$file" ] || {{ echo "${{pair#*=}}" >"$file" && mount --bind "$file" "/proc/sys/${{pair%=*}}"; }}
done
[ -e /dev/kmsg ] || ln -s null /dev/kmsg
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
exec {_PROGRAMS}/kubelet --config=/etc/kubernetes/kubelet.yaml --kubeconfig={_KUBECONFIG} "$@"
"""
_VOLUME: Final = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec:
  storageClassName: local
  capacity: {storage: 5Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/NAME}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [HOST]}]}]}
"""
# A default storage class, and CoreDNS with kubeadm's settings. Its `loop` plugin stops it at a forwarding loop.
_ADDONS: Final = f"""
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: local, annotations: {{storageclass.kubernetes.io/is-default-class: "true"}}}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: ConfigMap
metadata: {{name: coredns, namespace: kube-system}}
data:
  Corefile: |
    .:53 {{
        errors
        ready
        kubernetes cluster.local in-addr.arpa ip6.arpa {{
           kubeconfig {_KUBECONFIG}
           pods insecure
           fallthrough in-addr.arpa ip6.arpa
           ttl 30
        }}
        prometheus :9153
        forward . /etc/resolv.conf
        cache 30
        loop
        reload
        loadbalance
    }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: coredns, namespace: kube-system}}
spec:
  selector: {{matchLabels: {{k8s-app: kube-dns}}}}
  template:
    metadata: {{labels: {{k8s-app: kube-dns}}}}
    spec:
      dnsPolicy: Default
      securityContext: {{runAsUser: 0}}
      containers:
        - name: coredns
          image: {IMAGE}
          command: [{_PROGRAMS}/coredns, -conf, /etc/coredns/Corefile]
          readinessProbe: {{httpGet: {{path: /ready, port: 8181}}, periodSeconds: 2}}
          volumeMounts:
            - {{name: programs, mountPath: {_PROGRAMS}, readOnly: true}}
            - {{name: kubeconfig, mountPath: {_KUBECONFIG}, readOnly: true}}
            - {{name: config, mountPath: /etc/coredns}}
      volumes:
        - {{name: programs, hostPath: {{path: {_PROGRAMS}}}}}
        - {{name: kubeconfig, hostPath: {{path: {_KUBECONFIG}}}}}
        - {{name: config, configMap: {{name: coredns}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: kube-dns, namespace: kube-system}}
spec:
  clusterIP: {CLUSTER_DNS}
  selector: {{k8s-app: kube-dns}}
  ports: [{{name: dns, port: 53, protocol: UDP}}, {{name: dns-tcp, port: 53}}]
"""


@contextlib.contextmanager
def running_kubernetes(folder: Path, outside: Sequence[str] = (), release: str | None = None) -> Iterator[list[Host]]:
    """Run Kubernetes on the hosts k1, k2 and k3 during the block. ``kubectl`` and ``helm`` are administrators.

    Args:
        outside: the names of further hosts, which follow those three in the result. They have the program installed,
            and no routes to the pods.
        release: a release whose image the kubelets also get, with its version as the tag.
    """
    programs = Path(require_client("kube-apiserver")).resolve().parent  # with the kubelet, kubeadm and CoreDNS
    helm = Path(require_client("helm"))
    layers = {"k1": [_LAYER], "k2": [_LAYER], "k3": [_LAYER], "builder": [ENGINES], **dict.fromkeys(outside, ())}
    with debian_hosts(folder, list(layers), layers, boot=False) as (k1, k2, k3, builder, *others):
        hosts = [k1, k2, k3]
        _build_images(builder, release)
        for host in hosts:
            host.mounts[_PROGRAMS] = programs
            _write_files(host)
        shutil.copy(helm, hosts[0].mounts["/share"])
        boot_all([*hosts, *others])
        for host in others:
            host.install()
        _start_control_plane(hosts[0])
        for host in hosts:
            _start_node(host, hosts)
        eventually(lambda: hosts[0].output("kubectl get serviceaccount default"), TIMEOUT_S, "the controllers")
        hosts[0].output("kubectl apply --filename -", _ADDONS)
        hosts[0].output("kubectl -n kube-system rollout status deployment/coredns")
        yield [*hosts, *others]


def add_volume(host: Host, name: str) -> None:
    """Give a host an empty volume. A volume whose claim was deleted is not used again."""
    volume = _VOLUME.replace("HOST", host.name).replace("NAME", name)
    host.output(f"mkdir /var/lib/volumes/{name}; kubectl apply --filename -", volume)


def change_signing_key(host: Host) -> None:
    """Restart the API server with a new key for the tokens of service accounts. The old tokens stay valid."""
    host.output(f"{_PROGRAMS}/kubeadm init phase certs sa --cert-dir {_PKI}/new")
    keys = f"key-file={_PKI}/new/sa.pub --service-account-signing-key-file={_PKI}/new/sa.key"
    host.output(f"sed -i 's|signing-key-file=.*|{keys}|' /etc/systemd/system/kubernetes-kube-apiserver.service")
    host.output("systemctl daemon-reload; systemctl kill --signal KILL kubernetes-kube-apiserver")
    eventually(lambda: host.output("kubectl get --raw /readyz"), TIMEOUT_S, "the API server")


def _build_images(builder: Host, release: str | None) -> None:
    """Save our image and one for the pods' sandboxes in ``/share/images.tar``."""
    builder.boot()
    builder.build_image()
    builder.import_busybox()
    builder.output(f"docker build --tag {_PAUSE} -", f'FROM {BUSYBOX}\nUSER 65535\nENTRYPOINT ["sleep", "inf"]\n')
    builder.output(f"docker tag discovery {IMAGE}; docker tag discovery {NEXT_IMAGE}")
    if release:
        builder.build_image(release)
        builder.output(f"docker tag discovery {REPOSITORY}:{release}")
    builder.output(f"docker save --output /share/images.tar {REPOSITORY} {_PAUSE}")
    builder.crash()


def _pod_network(host: Host) -> str:
    return f"10.244.{host.number + 1}.0/24"


def _write_files(host: Host) -> None:
    addresses = {"type": "host-local", "dataDir": "/run/cni-ipam", "ranges": [[{"subnet": _pod_network(host)}]]}
    bridge = {"type": "bridge", "bridge": "pods0", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    host.write("/etc/cni/net.d/pods.conflist", json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    host.write("/etc/containerd/config.toml", _CONTAINERD)
    host.write("/etc/kubernetes/kubelet.yaml", _KUBELET)
    host.write("/etc/systemd/system/etcd.service", "")  # an empty unit masks the one that Debian enables
    host.write("/usr/local/bin/start-kubelet", _START_KUBELET, 0o755)
    kubectl = f'#!/bin/sh\nexec {_PROGRAMS}/kubectl --kubeconfig={_KUBECONFIG} "$@"\n'
    host.write("/usr/local/bin/kubectl", kubectl, 0o755)
    host.write("/usr/local/bin/helm", f'#!/bin/sh\nexec /share/helm --kubeconfig={_KUBECONFIG} "$@"\n', 0o755)


def _start_unit(host: Host, program: str, *options: str) -> None:
    name = f"kubernetes-{Path(program).name}.service"
    host.write(f"/etc/systemd/system/{name}", _UNIT.format(command=" ".join((program, *options))))
    host.output(f"systemctl start {name}")


def _start_control_plane(host: Host) -> None:
    # With a version, kubeadm does not look up the newest one.
    version = host.output(f"{_PROGRAMS}/kubeadm version --output short").split("-")[0].strip()
    options = f"--cert-dir {_PKI} --apiserver-advertise-address {host.address} --kubernetes-version {version}"
    host.output(f"{_PROGRAMS}/kubeadm init phase certs all {options}")
    host.output(f"{_PROGRAMS}/kubeadm init phase kubeconfig super-admin {options}")
    host.output(f"cp /etc/kubernetes/super-admin.conf {_KUBECONFIG}")
    _start_unit(host, "etcd", "--data-dir=/var/lib/volumes/etcd", "--unsafe-no-fsync", "--log-level=warn")
    _start_unit(
        host,
        f"{_PROGRAMS}/kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={host.address}",
        "--service-cluster-ip-range=10.96.0.0/12",
        "--authorization-mode=RBAC",
        f"--client-ca-file={_PKI}/ca.crt",
        f"--tls-cert-file={_PKI}/apiserver.crt",
        f"--tls-private-key-file={_PKI}/apiserver.key",
        f"--kubelet-client-certificate={_PKI}/apiserver-kubelet-client.crt",
        f"--kubelet-client-key={_PKI}/apiserver-kubelet-client.key",
        "--kubelet-preferred-address-types=InternalIP",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-key-file={_PKI}/sa.pub",
        f"--service-account-signing-key-file={_PKI}/sa.key",
    )
    eventually(lambda: host.output("kubectl get --raw /readyz"), TIMEOUT_S, "the API server")
    client = f"--kubeconfig={_KUBECONFIG}", "--leader-elect=false"
    keys = f"--root-ca-file={_PKI}/ca.crt", f"--service-account-private-key-file={_PKI}/sa.key"
    _start_unit(host, f"{_PROGRAMS}/kube-controller-manager", *client, *keys)
    _start_unit(host, f"{_PROGRAMS}/kube-scheduler", *client)


def _start_node(host: Host, hosts: Sequence[Host]) -> None:
    route = "route", "add", _pod_network(host), "via", host.address
    run("ip", "-n", host.network.bridge, *route)  # for the responses of the site's name server
    for other in hosts:
        if other is not host:
            other.output(f"ip {' '.join(route)}")
    eventually(lambda: host.output("ctr version"), TIMEOUT_S, f"containerd on {host.name}")
    host.output("ctr --namespace k8s.io images import /share/images.tar")
    _start_unit(host, "start-kubelet", f"--node-ip={host.address}")
    _start_unit(
        host,
        f"{_PROGRAMS}/kube-proxy",
        f"--kubeconfig={_KUBECONFIG}",
        "--cluster-cidr=10.244.0.0/16",
        "--conntrack-max-per-core=0",  # leaves the size of the kernel's table alone
        "--oom-score-adj=0",
    )
    add_volume(host, host.name)
