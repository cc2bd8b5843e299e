"""A Docker host on which the repository's Compose files run unmodified.

The host is a sandbox with a real dockerd at ``/var/run/docker.sock``. The images that the files name are imported
under those names, so nothing is pulled. Its ``/etc/resolv.conf`` names a resolver inside the sandbox, which knows only
:data:`OUTSIDE_NAME`.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import dnslib

from harness.cluster.hosts import in_namespace
from harness.cluster.requirements import require_client
from harness.containers import image
from harness.containers.engines import Docker, require_docker
from harness.containers.sandbox import open_sandbox
from harness.fakes.dns_upstream import Upstream, reply_to, upstream
from harness.waiting import eventually

EXAMPLE: Final = "docs/examples/compose"
BUSYBOX: Final = "busybox:1.37"
RESOLVER: Final = "192.0.2.53"
OUTSIDE_NAME: Final = "www.example.com"
OUTSIDE_ADDRESS: Final = "192.0.2.80"
COMMAND_TIMEOUT_S: Final = 400


class DockerHost:
    """A running Docker host with a shell.

    Attributes:
        folder: the source tree, in which commands start.
        compose: the command that stands for ``docker compose``.
        outputs: the latest output of each command.
    """

    def __init__(self, engine: Docker, folder: Path) -> None:
        self.engine, self.folder = engine, folder
        self.compose = "docker compose"
        self.outputs: dict[str, str] = {}
        config = engine.sandbox.folder / "client"
        (config / "cli-plugins").mkdir(parents=True)
        (config / "cli-plugins/docker-compose").symlink_to(require_client("docker-compose"))
        self._environment = {
            "HOME": str(config),
            "DOCKER_CONFIG": str(config),
            "DOCKER_HOST": engine.url,
            "DOCKER_BUILDKIT": "0",  # Debian has no buildx
            "DISCOVERY_PROFILE": "",
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def shell(self, command: str, directory: str = ".") -> str:
        """Run a shell command in a directory of the source tree, and return its output. Raises :class:`OSError`."""
        script = f"cd {self.folder / directory} && {command.replace('docker compose', self.compose)}"
        process = subprocess.run(  # noqa: S603
            [*self.engine.sandbox.prefix, "sh", "-c", script], env=self._environment, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False,
        )  # fmt: skip
        if process.returncode:
            raise OSError(f"{command}:\n{process.stdout}{process.stderr}")
        self.outputs[command] = process.stdout
        return process.stdout

    def inspect(self, name: str) -> dict[str, Any]:
        """Return the inspection of a container."""
        return dict(self.engine.api.call("GET", f"/containers/{name}/json"))

    def health(self, name: str) -> str:
        """Return the health status of a container."""
        return str(self.inspect(name)["State"]["Health"]["Status"])

    def wait_until_healthy(self, name: str, timeout_s: float) -> None:
        """Wait until a container is healthy. After a timeout, the error shows the results of its last checks."""
        try:
            eventually(lambda: self.health(name) == "healthy", timeout_s, f"the health of {name}")
        except TimeoutError as error:
            error.add_note(json.dumps(self.inspect(name)["State"], indent=2))
            raise

    def containers(self, project: str, service: str) -> list[dict[str, Any]]:
        """Return the inspections of the running containers of a Compose service, without one-off containers."""
        labels = [
            f"com.docker.compose.{label}" for label in (f"project={project}", f"service={service}", "oneoff=False")
        ]
        entries = self.engine.api.call("GET", "/containers/json", filters=json.dumps({"label": labels}))
        return [self.inspect(entry["Id"]) for entry in entries]

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Run this thread in the host's network namespace during the block."""
        return in_namespace(f"/proc/{self.engine.sandbox.holder_pid}/ns/net")


@contextlib.contextmanager
def docker_host(folder: Path, network: str | None = None) -> Iterator[DockerHost]:
    """Yield a Docker host, and remove all of its state on exit.

    Args:
        folder: a source tree.
        network: the network namespace to run in (a host of :mod:`harness.cluster.hosts`); None creates one.
    """
    require_docker()
    image.require_wheels()
    with open_sandbox(network) as sandbox, contextlib.ExitStack() as stack:
        (sandbox.folder / "data").mkdir()
        sandbox.run("mount", "-t", "tmpfs", "tmpfs", f"{sandbox.folder}/data")  # a build creates thousands of files
        (sandbox.folder / "resolv.conf").write_text(f"nameserver {RESOLVER}\n")
        sandbox.run("mount", "--bind", f"{sandbox.folder}/resolv.conf", "/etc/resolv.conf")
        sandbox.run("ip", "address", "add", f"{RESOLVER}/32", "dev", "lo")
        engine = Docker(sandbox, ["--cgroup-parent", f"/{sandbox.name}", "--host", "unix:///run/docker.sock"])
        host = DockerHost(engine, folder)
        with host.inside():
            stack.enter_context(upstream(_resolve_outside_name, RESOLVER, 53))
        engine.start()
        engine.import_image(BUSYBOX)
        engine.import_image(image.BASE, image.base_image())
        yield host


def _resolve_outside_name(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
    question = dnslib.DNSRecord.parse(packet).q
    if question.qname != OUTSIDE_NAME:
        return [reply_to(packet, rcode="NXDOMAIN").pack()]
    records = [f"{question.qname} 60 IN A {OUTSIDE_ADDRESS}"] if question.qtype == dnslib.QTYPE.A else []
    return [reply_to(packet, *records).pack()]


class SteadyRequests:
    """A loop in the example's ``client`` container that requests the service ``web`` until the container stops.

    It alternates between the short name and the full name. Docker's own DNS answers the short name when discovery
    does not, so only the full name shows a gap in the registrations.
    """

    _LOOP: Final = (
        "while sleep 0.05; do for name in web web.shop.svc.cluster.local; do "
        "timeout 30 wget -q -O - http://$name:8080/ || echo failed; done; done >/tmp/responses 2>&1"
    )

    def __init__(self, host: DockerHost) -> None:
        (client,) = host.containers("shop", "client")
        host.shell(f"docker exec --detach {client['Id']} sh -c '{self._LOOP}'")
        self._file = Path(f"/proc/{client['State']['Pid']}/root/tmp/responses")
        self.wait_for_more()

    def responses(self) -> list[str]:
        """Return the lines so far: the host name of the container that responded, or an error."""
        return self._file.read_text().split("\n")[:-1]

    def wait_for_more(self, count: int = 20) -> None:
        """Wait for ``count`` further lines."""
        goal = count + (len(self.responses()) if self._file.exists() else 0)
        eventually(lambda: len(self.responses()) >= goal, COMMAND_TIMEOUT_S, f"{count} more responses")
