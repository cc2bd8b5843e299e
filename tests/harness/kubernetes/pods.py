"""Run the container of a pod template without a kubelet, on a host of :mod:`harness.cluster.hosts`.

The process gets the template's arguments, environment and volumes, its own mount and PID namespaces, a read-only root
file system and no capabilities. It runs from the checkout instead of the image, and keeps the user ID 0, because
other users may be unable to read the checkout.
"""

import base64
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from harness.cluster.hosts import Hosts, run
from harness.cluster.nodes import HttpResponse, request
from harness.cluster.processes import children
from harness.cluster.requirements import PROGRAM
from harness.kubernetes.apiserver import ApiServer, Json

_WORKING_DIRECTORY: Final = "/var/lib/discovery"
_IMAGE_ENVIRONMENT: Final = {  # as in the Dockerfile
    "PATH": f"{PROGRAM.parent}:/usr/bin:/bin",
    "STATE_DIRECTORY": _WORKING_DIRECTORY,
    "RUNTIME_DIRECTORY": "/dev/shm",  # noqa: S108
    "PYTHONSAFEPATH": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
}
_ACCOUNT_DIRECTORY: Final = "/run/secrets/kubernetes.io/serviceaccount"
_REFERENCE: Final = re.compile(r"\$\((\w+)\)")


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace each ``$(NAME)``. Raises KeyError for an undefined name, which Kubernetes would leave as it is."""
    return _REFERENCE.sub(lambda match: variables[match[1]], text)


class Pod:
    """One pod of a StatefulSet or Deployment. Its persistent volumes are directories in ``folder``.

    Args:
        workload: the object as the API server returns it.
        host: the number of the pod's host in ``network``.
    """

    def __init__(self, api: ApiServer, workload: Json, name: str, network: Hosts, host: int, folder: Path) -> None:
        self.name = name
        self.address = network.address(host)
        self.log = folder / f"{name}.log"
        self._api = api
        self._namespace = workload["metadata"]["namespace"]
        self._spec = workload["spec"]["template"]["spec"]
        [self._container] = self._spec["containers"]
        self._network, self._host = network, host
        self._folder = folder / name
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, name_server: str) -> None:
        """Start the container. Its only name server is ``name_server``."""
        self._folder.mkdir(exist_ok=True)
        resolv_conf = self._folder / "resolv.conf"
        search = f"{self._namespace}.svc.cluster.local svc.cluster.local cluster.local"
        resolv_conf.write_text(f"nameserver {name_server}\nsearch {search}\noptions ndots:5\n")
        script = [f"mount -t tmpfs tmpfs {path}" for path in ("/run", "/var/lib", "/dev/shm")]  # noqa: S108
        script += [f"mkdir {_WORKING_DIRECTORY}"]
        for target, source in self._volumes().items():
            script += [f"mkdir -p {target}", shlex.join(["mount", "--bind", str(source), target])]
        # /etc/resolv.conf may be a link into /run, which is empty here.
        script += ['file=$(readlink -m /etc/resolv.conf); [ -e "$file" ] || install -D /dev/null "$file"']
        script += [shlex.join(["mount", "--bind", str(resolv_conf), "/etc/resolv.conf"])]
        script += [f"mount -o remount,bind,ro {path}" for path in ("/", "/run", "/var/lib")]
        script += [f"cd {_WORKING_DIRECTORY}", 'exec setpriv --bounding-set=-all --no-new-privs "$@"']
        env = self._environment()
        command = [*self._network.prefix(self._host), "unshare", "--pid", "--kill-child", "--mount-proc"]
        command += ["sh", "-ec", "\n".join(script), "sh", *self._with_environment("discovery")]
        command += [expand(argument, env) for argument in self._container["args"]]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)  # noqa: S603

    def terminate(self) -> int:
        """Send SIGTERM, and return the exit code. Raises TimeoutExpired at the end of the grace period."""
        assert self._process is not None, "the pod is not running"
        os.kill(self._pid(), signal.SIGTERM)
        return self._process.wait(self._spec["terminationGracePeriodSeconds"])

    def kill(self) -> None:
        """Kill the container if it is running, and wait until all its processes have exited."""
        if self._process is not None and self._process.poll() is None:
            for pid in children(self._process.pid) or [self._process.pid]:
                os.kill(pid, signal.SIGKILL)
            self._process.wait()

    def move(self, address: str) -> None:
        """Replace the address of the stopped pod."""
        ip = ("ip", "-n", self._network.names[self._host], "address")
        run(*ip, "flush", "dev", "eth0")
        run(*ip, "add", f"{address}/24", "dev", "eth0")
        self.address = address

    def erase_volumes(self) -> None:
        """Delete the volumes of the stopped pod."""
        shutil.rmtree(self._folder)

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, like ``kubectl exec``."""
        enter = ["nsenter", f"--target={self._pid()}", "--mount", "--net", "--pid", "--wd"]
        argv = [*enter, *self._with_environment(*command)]
        return subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)  # noqa: S603

    def port(self, name: str) -> int:
        """Return the number of a named container port."""
        return int(next(port["containerPort"] for port in self._container["ports"] if port["name"] == name))

    def probe(self, kind: str) -> HttpResponse:
        """Send the request of the ``startup``, ``readiness`` or ``liveness`` probe."""
        assert self._process is not None
        assert self._process.poll() is None, f"{self.name} exited:\n{self.log.read_text()}"
        target = self._container[f"{kind}Probe"]["httpGet"]
        return request(f"http://{self.address}:{self.port(target['port'])}", "GET", target["path"])

    def _pid(self) -> int:
        assert self._process is not None, "the pod is not running"
        return children(self._process.pid)[0]

    def _with_environment(self, *command: str) -> list[str]:
        return ["env", "-i", *(f"{name}={value}" for name, value in self._environment().items()), *command]

    def _environment(self) -> dict[str, str]:
        fields = {"metadata.name": self.name, "metadata.namespace": self._namespace, "status.podIP": self.address}
        env = {"KUBERNETES_SERVICE_HOST": self._api.host, "KUBERNETES_SERVICE_PORT": str(self._api.port)}
        for entry in self._container["env"]:
            source = entry.get("valueFrom")
            env[entry["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else expand(entry["value"], env)
        return {**_IMAGE_ENVIRONMENT, **env}

    def _volumes(self) -> dict[str, Path]:
        """Prepare the volumes, and return their directories by mount path."""
        secrets = {volume["name"]: volume["secret"]["secretName"] for volume in self._spec["volumes"]}
        stored = {item["metadata"]["name"]: item["data"] for item in self._api.items("secrets", self._namespace)}
        directories = {}
        for mount in self._container["volumeMounts"]:
            directory = directories[mount["mountPath"]] = self._folder / mount["name"]
            if name := secrets.get(mount["name"]):
                _project(directory, {key: base64.b64decode(value) for key, value in stored[name].items()})
            else:
                (directory / "lost+found").mkdir(parents=True, exist_ok=True)  # as on a new ext4 volume
        if self._spec.get("automountServiceAccountToken", True):
            token = self._api.account_token(self._spec["serviceAccountName"], self._namespace)
            files = {"token": token.encode(), "ca.crt": self._api.ca.cert.read_bytes()}
            directories[_ACCOUNT_DIRECTORY] = self._folder / "account"
            _project(directories[_ACCOUNT_DIRECTORY], {**files, "namespace": self._namespace.encode()})
        return directories


def _project(directory: Path, files: Mapping[str, bytes]) -> None:
    """Write a Secret volume as the kubelet does: each name is a link into a hidden directory."""
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "..data").mkdir(parents=True)
    for name, content in files.items():
        (directory / "..data" / name).write_bytes(content)
        (directory / "..data" / name).chmod(0o440)
        (directory / name).symlink_to(f"..data/{name}")
