"""Descriptions of container hosts and their containers, for tests of the addresses that callers get."""

from typing import Any

from discovery.base.model import Instance, Port
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost

DOCKER = "172.17.0.0/16"


def host(number: int, *bridges: str, **network: Any) -> NetworkedHost:
    """Describe the host ``hNUMBER`` at ``10.0.0.NUMBER``, which runs the tracker."""
    address = f"10.0.0.{number}"
    return NetworkedHost(f"h{number}", address, HostNetwork((address,), bridges, tracks_containers=True, **network))


def container(id: str, host: str, *addresses: str, **meta: str) -> Instance:
    """Describe a container of the service ``web``. The keys of ``meta`` get the prefix ``container.``."""
    pairs = sorted((f"container.{key}", value) for key, value in {"id": id, **meta}.items())
    return Instance("default", "web", id, addresses, (Port("http", 80),), meta=tuple(pairs), host=host)
