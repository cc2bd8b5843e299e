"""The records of the overlay that are also saved, each by its owner and only for its next start. No I/O.

The daemon owns :class:`Services`, and the container process owns :class:`Membership` and :class:`InstalledNetwork`.
Fields must keep their names and their order.
"""

from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic.container_meta import Unmapped
from discovery.base.traffic.projects import GroupAddress, PrivateContainer
from discovery.base.traffic.roles import Role

DIRECTORY: Final = "overlay"  # in the data directory
MEMBERSHIP: Final = "membership.json"
ROLES: Final = "roles.json"
TAKEOVER: Final = "takeover.json"  # from `service promote --local`, until the process has read it
REPORT: Final = "report.json"
SERVICES: Final = "services.json"
WATCHED: Final = "watched.json"
CONFIRMED_S_MAX: Final = limits.OVERLAY_QUARANTINE_S - 60
"""How long a cluster address certainly has no new owner. The margin covers the time until a failure is noticed."""
UNCONFIRMED_S_MAX: Final = CONFIRMED_S_MAX - 15
"""When such an address is dropped. The kernel refuses all service addresses if that has not happened in time."""
BLOCK_REFUSED: Final = "overlay_block"  # the name of a condition
LOG_HINT: Final = "`journalctl -u discovery-overlay` (without systemd, discovery.log)"


class Membership(msgspec.Struct, frozen=True):
    """What the container process has last learned from the cluster.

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
    """A service with an address, and the instances for each of its ports, such as ``80/tcp``.

    Args:
        active_host: the only host that may get its calls, or empty.
        is_last_resort: none of the instances is ready, so only the containers of its own project may call it.
    """

    namespace: str
    name: str
    ports: dict[str, tuple[Backend, ...]] = {}
    active_host: str = ""
    is_last_resort: bool = False

    def backends(self) -> list[Backend]:
        """Return the instances of all ports."""
        return [backend for port in self.ports.values() for backend in port]


class Services(msgspec.Struct, frozen=True):
    """The service addresses, as the daemon wants them on this host.

    Args:
        version: differs from that of every earlier record.
        revision: the highest of the addresses' revisions.
        confirmed_s: the Unix time at which the record last agreed with a current registry.
        failed_s: the Unix time at which each failed agent was last known to be alive.
        suspect_hosts: the hosts that the cluster has marked.
        history: that of the registry.
        is_saved_copy: the daemon has just started, and the process may already have newer ones.
        boot: the one in which the record was made.
    """

    version: int = 0
    revision: int = 0
    confirmed_s: float = 0
    failed_s: dict[str, float] = {}
    suspect_hosts: tuple[str, ...] = ()
    history: str = ""
    by_address: dict[str, BalancedService] = {}
    is_saved_copy: bool = False
    boot: str = ""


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
        role: that of this host in its project and service.
        unmapped: why it has no address.
    """

    started_at: str
    address: str = ""
    ports: tuple[str, ...] = ()
    instances: tuple[tuple[str, str, str], ...] = ()
    private: PrivateContainer | None = None
    role: Role = "active"
    unmapped: Unmapped | None = None


class Milestone(msgspec.Struct, frozen=True):
    """A state of the registry. The daemon sends it after the roles, the peers and the services of that state."""

    history: str = ""
    revision: int = 0


class InstalledNetwork(msgspec.Struct, frozen=True):
    """What the container process has installed in the kernel.

    Args:
        block: empty while the host has no tunnel.
        containers: by full id. The daemon does not get them.
        services_version, services_revision: those of the installed :class:`Services`.
        silent_peers: the names of the hosts from which the tunnel gets no response.
        group_addresses: the source addresses of its calls through the tunnel.
        milestone: the last one whose rules are all in the kernel; ``None`` from a process of the previous release.
        taken: the services that it serves because of `service promote --local`, as ``NAMESPACE/SERVICE``.
    """

    block: str = ""
    containers: dict[str, ClusterAddress] = {}
    conditions: tuple[Condition, ...] = ()
    services_version: int = 0
    services_revision: int = 0
    silent_peers: tuple[str, ...] = ()
    group_addresses: tuple[GroupAddress, ...] = ()
    milestone: Milestone | None = None
    taken: tuple[str, ...] = ()
