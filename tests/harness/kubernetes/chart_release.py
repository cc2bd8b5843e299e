"""A release of the Helm chart on a real kube-apiserver, whose pods are machines of :mod:`harness.cluster.setup_hosts`.

It needs no image and no kubelet. A node's machine runs the two containers of the StatefulSet from the checkout, with
their arguments and variables. ``/etc/hosts`` stands in for CoreDNS, and a round-robin balancer for kube-proxy.
"""

import base64
import contextlib
import functools
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from harness.cluster import balancer
from harness.cluster.hosts import NETWORK
from harness.cluster.processes import alive, children
from harness.cluster.setup_hosts import TIMEOUT_S, Machine, machines
from harness.dev.manifests import CHART, helm
from harness.kubernetes.apiserver import ApiServer, Json, resource_path, running_api_server
from harness.kubernetes.pods import expand
from harness.waiting import eventually

NAMESPACE: Final = "discovery"
SERVICE_URL: Final = "https://discovery.discovery.svc:8500"
DNS_SERVICE_IP: Final = "10.96.0.53"
_VOLUME: Final = "/var/lib/discovery"
_GATEWAY: Final = f"{NETWORK}.254"  # has the API server, and refuses DNS queries


class ChartRelease:
    """The release ``discovery``, with scheduled backups on a volume that all pods share.

    Attributes:
        pods: those of the nodes.
        client: a pod of an application.
        laptop: a machine outside Kubernetes. Its port 8500 leads to the first pod, as with ``kubectl port-forward``.
    """

    def __init__(self, api: ApiServer, hosts: list[Machine], folder: Path) -> None:
        self.api = api
        *self.pods, self.client, self.laptop = hosts
        self.backups = folder / "backups"
        self._containers: list[subprocess.Popen[bytes]] = []

    def helm(self, *arguments: str) -> str:
        """Run Helm for this release's namespace. Raises ValueError with its error."""
        return helm(*arguments, f"--kubeconfig={self.api.kubeconfig()}", f"--namespace={NAMESPACE}")

    def helm_with_hooks(self, *arguments: str, images: Mapping[str, str]) -> str:
        """Run Helm, and act as the kubelet of its hooks. ``images`` has each tag's ``PYTHONPATH``."""
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(self.helm, *arguments)
            while True:
                with contextlib.suppress(TimeoutError):
                    return result.result(0.5)
                for pod in self.api.items("pods", NAMESPACE):
                    if pod["status"]["phase"] == "Pending":
                        self._run_hook(pod, images)

    def _run_hook(self, pod: Json, images: Mapping[str, str]) -> None:
        """Run a pod to its end. Its output goes to ``hook.log`` in the client's home."""
        [container] = pod["spec"]["containers"]
        variables = {"PYTHONPATH": images[container["image"].rpartition(":")[2]]}
        for entry in container["env"]:
            reference = entry["valueFrom"]["secretKeyRef"]
            if value := self.field("secret", reference["name"], reference["key"]):
                variables[entry["name"]] = value
        command = shlex.join(["env", *map("=".join, variables.items()), *container["command"]])
        phase = "Failed" if self.client.shell(f"{command} >hook.log 2>&1").returncode else "Succeeded"
        path = resource_path("pods", NAMESPACE, pod["metadata"]["name"])
        self.api.request("PUT", f"{path}/status", pod | {"status": {"phase": phase}})

    def field(self, kind: str, name: str, key: str) -> str:
        """Return a field of a Secret or a ConfigMap, or an empty string."""
        stored = self.api.request("GET", f"/api/v1/namespaces/{NAMESPACE}/{kind}s/{name}").json()
        text = str(stored.get("data", {}).get(key, ""))
        return base64.b64decode(text).decode() if kind == "secret" else text

    def install(self) -> None:
        """Install the chart, and give the client and the laptop the operator's credentials."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.put("namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        values = f"image.repository=example/discovery,image.tag=v1,sync.enabled=false,dnsClusterIP={DNS_SERVICE_IP}"
        values += f",env.DISCOVERY_BACKUP_DIR={self.backups}"
        self.helm("install", "discovery", str(CHART), f"--set={values}", "--disable-openapi-validation")
        self._connect()
        self.start_pods()
        token = eventually(lambda: self.field("secret", "discovery-operator", "token"), TIMEOUT_S, "the token")
        for machine, server in ((self.client, SERVICE_URL), (self.laptop, "https://localhost:8500")):
            (machine.folder / "home/operator.token").write_text(token)
            (machine.folder / "home/ca.pem").write_text(self.field("configmap", "discovery-ca", "ca.pem"))
            machine.environment |= {
                "DISCOVERY_SERVER": server,
                "DISCOVERY_CA_FILE": "ca.pem",
                "DISCOVERY_TOKEN_FILE": "operator.token",
            }

    def _connect(self) -> None:
        """Give the pods their names and their resolver, and start the balancer and the port forwarding."""
        names = [f"{pod.address} {pod.name}.discovery-peers.discovery.svc.cluster.local" for pod in self.pods]
        names += [f"{self.client.address} discovery.discovery.svc", "127.0.0.1 localhost"]
        names += [f"{DNS_SERVICE_IP} discovery-dns.discovery.svc.cluster.local"]
        search = "search discovery.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5"
        for pod in (*self.pods, self.client):
            pod.first_process()
            (pod.folder / "etc/hosts").write_text("\n".join(names) + "\n")
            (pod.folder / "etc/resolv.conf").write_text(f"nameserver {_GATEWAY}\n{search}\n")
            pod.environment["KUBERNETES_SERVICE_HOST"] = _GATEWAY
        self.laptop.output("echo nameserver 127.0.0.53 >/etc/resolv.conf")
        no_dns_of_pods = "chain far { type filter hook prerouting priority 0; udp sport 8600 drop; }"
        self.laptop.output(f"nft 'table ip far {{ {no_dns_of_pods}; }}'")
        self.balance(self.client, 8500, self.pods)
        self.balance(self.laptop, 8500, self.pods[:1])

    @staticmethod
    def balance(machine: Machine, port: int, pods: list[Machine]) -> None:
        """Pass the connections to a machine's port on to the API of some pods, in turn."""
        backends = " ".join(f"{pod.address}:8500" for pod in pods)
        machine.start(f"exec {sys.executable} {balancer.__file__} {port} {backends}", "balancer.log")

    def start_pods(self) -> None:
        """Start the container ``setup`` of each pod, and then its node."""
        [workload] = self.api.items("statefulsets", NAMESPACE)
        spec = workload["spec"]["template"]["spec"]
        [setup], [node] = spec["initContainers"], spec["containers"]
        account = self.api.kubeconfig({"token": self.api.account_token(spec["serviceAccountName"], NAMESPACE)})
        for pod in self.pods:
            fields = {"metadata.name": pod.name, "metadata.namespace": NAMESPACE, "status.podIP": pod.address}
            variables = pod.environment
            variables |= {"STATE_DIRECTORY": _VOLUME, "RUNTIME_DIRECTORY": "/var/lib/run", "KUBECONFIG": str(account)}
            for entry in node["env"]:
                source = entry.get("valueFrom")
                value = fields[source["fieldRef"]["fieldPath"]] if source else expand(entry["value"], variables)
                variables[entry["name"]] = value
            pod.output(f"mkdir -p {_VOLUME} /var/lib/run")
            self._start(pod, [*setup["command"], *setup["args"]], "setup.log")
        for pod in self.pods:
            eventually((pod.folder / "lib/discovery/tls/node.pem").exists, TIMEOUT_S, f"the setup of {pod.name}")
            self._start(pod, ["discovery", *node["args"]], "node.log")

    def _start(self, pod: Machine, arguments: list[str], log: str) -> None:
        command = shlex.join(expand(argument, pod.environment) for argument in arguments)
        self._containers.append(pod.start(f"cd {_VOLUME}; exec {command}", log))

    def lose_volumes(self) -> None:
        """Replace all pods and their volumes."""
        processes = [pid for container in self._containers for pid in _descendants(container.pid)]
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in processes:
            eventually(functools.partial(_has_ended, pid), TIMEOUT_S, "the end of the pods")
        self._containers.clear()
        for pod in self.pods:
            pod.output(f"rm -r {_VOLUME} /var/lib/run")
        self.start_pods()

    def kubectl_exec(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command line that starts with ``kubectl -n discovery exec``, in the pod that it names."""
        options, _, inside = command.partition(" -- ")
        assert options.startswith(f"kubectl -n {NAMESPACE} exec "), command
        [pod] = [pod for pod in self.pods if pod.name in options.split()]
        return pod.shell(inside)


def _descendants(pid: int) -> list[int]:
    return [each for child in children(pid) for each in (child, *_descendants(child))]


def _has_ended(pid: int) -> bool:
    return not alive(pid)


@contextlib.contextmanager
def chart_release(folder: Path) -> Iterator[ChartRelease]:
    """Run a release during the block. This thread is then in the machines' network."""
    with (
        machines(folder, ["discovery-0", "discovery-1", "discovery-2", "web", "laptop"]) as hosts,
        hosts[0].network.inside(),
        running_api_server(folder / "kubernetes", host=_GATEWAY) as api,
    ):
        release = ChartRelease(api, hosts, folder)
        release.install()
        yield release
