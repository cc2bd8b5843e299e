"""The files through which the daemon, with its container tracker, and the overlay process talk. No I/O.

The daemon has the registry and no privilege, and the overlay process has the reverse. Each works from the other's last
file while the other is down. The two may be of different releases, so fields must keep their names and their order.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery import limits
from discovery.conditions import Condition
from discovery.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.traffic.projects import GroupAddress, PrivateContainer

DIRECTORY: Final = "overlay"  # in the data directory
MEMBERSHIP: Final = "membership.json"
REPORT: Final = "report.json"
SERVICES: Final = "services.json"
CONFIRMED_S_MAX: Final = limits.OVERLAY_QUARANTINE_S - 60
"""How long a cluster address certainly has no new owner. The margin covers the time until a failure is noticed."""
UNCONFIRMED_S_MAX: Final = CONFIRMED_S_MAX - 15
"""When such an address is dropped. The kernel refuses all service addresses if that has not happened in time."""
BLOCK_REFUSED: Final = "overlay_block"  # the name of a condition
LOG_HINT: Final = "`journalctl -u discovery-overlay`"


class Membership(msgspec.Struct, frozen=True):
    """What the tracker has last learned from the cluster.

    Args:
        own: this host, once it has had a block.
        is_refused: the cluster has refused that block, so the host must not use it.
    """

    own: OverlayHost | None = None
    cluster: OverlayHosts = OverlayHosts()
    is_refused: bool = False


class Backend(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An instance that gets calls to a port of a service address.

    Args:
        host: its agent, or empty.
        unconfirmed_s: the Unix time at which it was last known to run, if the cluster has lost track of it.
    """

    address: str
    slots: int
    id: str
    host: str = ""
    unconfirmed_s: float | None = None


class BalancedService(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A service with an address, and the instances for each of its ports, such as ``80/tcp``."""

    namespace: str
    name: str
    ports: dict[str, tuple[Backend, ...]] = {}


class _Header(msgspec.Struct, frozen=True):
    """The fields of :class:`Services` that concern all of them.

    Args:
        version: differs from that of every earlier file.
        revision: the highest of the addresses' revisions.
        confirmed_s: the Unix time at which the file last agreed with a current registry.
        failed_s: the Unix time at which each failed agent was last known to be alive.
        suspect_hosts: the hosts that the cluster has marked.
        history: that of the registry.
    """

    version: int = 0
    revision: int = 0
    confirmed_s: float = 0
    failed_s: dict[str, float] = {}
    suspect_hosts: tuple[str, ...] = ()
    history: str = ""


class Services(_Header, frozen=True):
    """The service addresses, as the daemon wants them on this host."""

    by_address: dict[str, BalancedService] = {}


class _EncodedServices(_Header, frozen=True):
    by_address: dict[str, msgspec.Raw] = {}


class ServicesDecoder:
    """A decoder of :class:`Services` that returns the same object for each service that has not changed.

    Decoding and comparing 10,000 services would take most of the time that a change needs to reach the kernel.
    """

    def __init__(self) -> None:
        self._encoded: dict[str, msgspec.Raw] = {}
        self._decoded: dict[str, BalancedService] = {}

    def __call__(self, data: bytes) -> Services:
        """Decode a file. Raises MsgspecError."""
        file = msgspec.json.decode(data, type=_EncodedServices)
        decoded = self._decoded.copy()
        for address in self._encoded.keys() - file.by_address.keys():
            del decoded[address]
        for address, encoded in file.by_address.items():
            if self._encoded.get(address) != encoded:
                decoded[address] = msgspec.json.decode(encoded, type=BalancedService)
        self._encoded, self._decoded = file.by_address, decoded
        return Services(**msgspec.structs.asdict(file) | {"by_address": decoded})


def is_recent(time_s: float | None, now_s: float) -> bool:
    """Return whether a cluster address that was confirmed at a time may get calls. ``None`` means that it still is."""
    return time_s is None or abs(now_s - time_s) < UNCONFIRMED_S_MAX  # the clock may have been set back


class ClusterAddress(msgspec.Struct, frozen=True):
    """What the overlay has done for one run of a container.

    Args:
        address: empty if the container gets none.
        ports: those that other hosts reach, such as ``80/tcp``.
        instances: the namespace, service and id of each instance that the address is for.
        private: who else may call it, if it is in a private project.
    """

    started_at: str
    address: str = ""
    ports: tuple[str, ...] = ()
    instances: tuple[tuple[str, str, str], ...] = ()
    private: PrivateContainer | None = None


class Report(msgspec.Struct, frozen=True):
    """What the overlay process has installed in the kernel. It keeps touching the file, as a sign of life.

    Args:
        block: empty while the host has no tunnel.
        containers: by full id.
        services_version, services_revision: those of the installed :class:`Services`.
        silent_peers: the names of the hosts from which the tunnel gets no response.
        group_addresses: the source addresses of its projects' calls.
    """

    block: str = ""
    containers: dict[str, ClusterAddress] = {}
    conditions: tuple[Condition, ...] = ()
    services_version: int = 0
    services_revision: int = 0
    silent_peers: tuple[str, ...] = ()
    group_addresses: tuple[GroupAddress, ...] = ()
