"""Compose projects on hosts that boot, whose containers answer with identities such as ``db.shop@n1``."""

import contextlib
import json
import shlex
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from discovery.base.naming.environments import namespace_in
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.containers.model.compose import dns_name
from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import Host
from harness.containers import workloads
from harness.containers.workloads import ERROR, MUSL, Protocol
from harness.waiting import eventually

PORT: Final = 8000
"""A port that no image exposes."""
REPLICAS: Final = {"discovery.replicated": "true"}
"""The labels of a service that gets calls on several hosts."""
_CONFIG: Final = "/etc/discovery/discovery.toml"
REFUSED: Final = f"{ERROR}Connection refused"
CALLS: Final = 20  # two replicas miss each other once in 500,000 rounds, and the round is then repeated


def stand_in(*ports: int, image: str = MUSL, **keys: Any) -> dict[str, Any]:
    """Return a Compose service that answers on some ports, or else on ``PORT``. ``keys`` are further Compose keys."""
    return {"image": image, "environment": {"PORTS": " ".join(map(str, ports or [PORT]))}, **keys}


def answers(results: Iterable[str]) -> set[str]:
    """Return the identities among the results of calls."""
    return {result for result in results if not result.startswith(ERROR)}


class Container(NamedTuple):
    """A running container, by its ID or name."""

    host: Host
    id: str

    def output(self, script: str) -> str:
        """Run a shell script in the container. Raises :class:`OSError` if it fails."""
        return self.host.output(f"{self.host.engine} exec {self.id} sh -ec {shlex.quote(script)}").strip()

    def call(self, name: str, port: int = PORT, protocol: Protocol = "http", count: int = 1) -> Counter[str]:
        return workloads.call(self.host, self.id, name, port=port, protocol=protocol, count=count)

    def wait_for(self, name: str, *identities: str, port: int = PORT) -> None:
        """Wait until calls reach exactly these containers. Calls may fail meanwhile, but must reach no other."""

        def is_reached() -> bool:
            results = self.call(name, port, count=CALLS)
            assert answers(results) <= set(identities), f"{name} from {self.host.name}: {results}"
            if set(results) != set(identities):
                raise OSError(results)
            return True

        eventually(is_reached, TIMEOUT_S, f"{identities} as {name}:{port} from {self.host.name}")


class Project:
    """A Compose file that every host has. A user starts some of its services on each host.

    Args:
        services: each gets the variable ``IDENTITY``.
        directory: that of the file below /srv, if it is not the project's name.
        share: whether the first command on a host is ``discovery project share``.
        replicate: whether :meth:`up` declares replicas before it starts a service on a second host.
        keys: further top-level keys of the file.
    """

    def __init__(
        self,
        name: str,
        services: Mapping[str, Mapping[str, Any]],
        directory: str = "",
        *,
        share: bool = True,
        replicate: bool = True,
        **keys: Any,
    ) -> None:
        self.name = name
        self._share = share
        self._replicate = share and replicate
        self._first_hosts: dict[tuple[str, str], Host] = {}
        self._directory = f"/srv/{directory or name}"
        self._file: dict[str, Any] = {"name": name, "services": {}, **keys}
        self._hosts: set[Host] = set()
        self.variables: dict[Host, str] = {}  # further ones for Compose, as the shell assigns them
        for service, definition in services.items():
            identity = {"IDENTITY": f"{service}.{name}@${{HOST}}${{VERSION}}"}
            environment = {**definition.get("environment", {}), **identity}
            self._file["services"][service] = {**definition, "environment": environment}

    def compose(self, host: Host, arguments: str, version: str = "") -> str:
        """Run ``docker compose``. A new ``version`` changes the services, and is the end of their identities."""
        if host not in self._hosts:
            host.write(f"{self._directory}/compose.yaml", json.dumps(self._file, indent=2))
            self._hosts.add(host)
            if self._share and _has_discovery(host):
                host.first.output(f"discovery project share {self._namespace(host)} --yes")
        variables = f"HOST={host.name} VERSION={version} {self.variables.get(host, '')}"
        return host.output(f"cd {self._directory}; {variables} docker compose {arguments}")

    def up(self, host: Host, *services: str, version: str = "") -> None:
        """Start or redeploy some services on a host, or all of them."""
        if self._replicate and _has_discovery(host):
            namespace = self._namespace(host)
            for service in services or self._file["services"]:
                if self._first_hosts.setdefault((namespace, service), host) is not host:
                    host.first.output(f"discovery service set {namespace}/{dns_name(service)} --replicated")
        self.compose(host, f"up -d --no-deps {' '.join(services)}", version)

    def _namespace(self, host: Host) -> str:
        settings = tomllib.loads(host.output(f"cat {_CONFIG}"))
        return namespace_in(settings.get("containers", {}).get("environment", ""), dns_name(self.name))

    def container(self, host: Host, service: str) -> Container:
        """Return the running container of a service."""
        filters = f"--filter label=com.docker.compose.project={self.name} --filter label=com.docker.compose.service"
        [found] = eventually(lambda: host.output(f"docker ps -q {filters}={service}").split(), TIMEOUT_S, service)
        return Container(host, found)

    def down(self) -> None:
        """Remove the containers, networks and volumes from all hosts."""
        for host in self._hosts:
            self.compose(host, "down --volumes --timeout 1")


def _has_discovery(host: Host) -> bool:
    return host.shell(f"test -e {_CONFIG}").returncode == 0


@contextlib.contextmanager
def project(name: str, services: Mapping[str, Mapping[str, Any]], **keys: Any) -> Iterator[Project]:
    """Yield a project that runs nowhere yet, and remove it after the block."""
    created = Project(name, services, **keys)
    try:
        yield created
    finally:
        created.down()


@contextlib.contextmanager
def plain_container(host: Host, name: str, options: str = "", service: str = "") -> Iterator[Container]:
    """Run a container outside all projects, which answers on ``PORT`` with its name. ``service`` is its label."""
    port_label = f"--label discovery.port={PORT}" if service else ""
    workloads.start(host, name, f"--env PORTS={PORT} {port_label} {options}", service=service)
    try:
        yield Container(host, name)
    finally:
        host.shell(f"docker rm --force {name}")


def cluster_addresses(host: Host, service: str, namespace: str) -> list[str]:
    """Wait until a service has containers with cluster addresses, and return those."""

    def addresses() -> list[str]:
        listing = json.loads(host.output(f"discovery instances {service} --namespace {namespace} --json"))
        found = [instance["meta"].get(CLUSTER_ADDRESS) for instance in listing["instances"]]
        return found if all(found) else []

    return eventually(addresses, TIMEOUT_S, f"the cluster addresses of {service}.{namespace}")
