"""The records that a daemon and its container process keep each other informed of. No I/O.

The two may be of different releases, so fields must keep their names, and :data:`RECORDS` its order.
"""

from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.model import PortFinding
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic.calls import HostCalls
from discovery.base.traffic.projects import CallerGroup
from discovery.base.traffic.roles import Roles
from discovery.containers.model.host_names import HostNames
from discovery.containers.model.overlay_files import InstalledNetwork, Milestone, Services
from discovery.containers.model.settings import TrackerSettings

DOUBTS_MAX: Final = 128


class Greeting(msgspec.Struct, frozen=True):
    """From the daemon, once its API is up: what the process needs in order to start.

    Args:
        token: valid until the daemon's main process ends.
        names: the last ones that the daemon has heard of.
    """

    settings: TrackerSettings
    token: str = ""
    names: HostNames = HostNames()


class Peers(msgspec.Struct, frozen=True):
    """From the daemon: the members with the overlay. Its hosts are apart, so that only the changed ones travel."""

    rest: OverlayHosts
    hosts: dict[str, OverlayHost] = {}

    @classmethod
    def of(cls, cluster: OverlayHosts) -> Peers:
        """Return the message for a view of the cluster."""
        return cls(msgspec.structs.replace(cluster, hosts=()), {host.block: host for host in cluster.hosts})

    def cluster(self) -> OverlayHosts:
        """Return the view of the cluster."""
        hosts = sorted(self.hosts.values(), key=lambda host: host.name)
        return msgspec.structs.replace(self.rest, hosts=tuple(hosts))


class Status(msgspec.Struct, frozen=True):
    """From the process, as its sign of life. The first one says that its containers' registrations are current."""

    conditions: tuple[Condition, ...] = ()


class Doubts(msgspec.Struct, frozen=True):
    """From the process: the namespace, service and ID of each instance whose container seems dead or hung."""

    doubts: tuple[tuple[tuple[str, str, str], PortFinding], ...] = ()


class Answering(msgspec.Struct, frozen=True):
    """From the daemon: its DNS workers serve. That holds until :class:`Bye`, or the end of the connection."""


class Bye(msgspec.Struct, frozen=True):
    """From the daemon: it is about to stop. From the process, in response: it has renewed its leases."""


class LeasedInstance(msgspec.Struct, frozen=True, array_like=True):
    """The namespace, service and ID of a container's instance, and its lease."""

    key: tuple[str, str, str]
    lease: str
    ttl_s: float


class WatchedContainer(msgspec.Struct, frozen=True):
    """A run of a container.

    Args:
        pid, identity: those of its main process. See :attr:`discovery.containers.linux.pidfd.ProcessWatch.identity`.
        instances: those whose calls the kernel would pass to no other container.
        callers: the group of each of its addresses.
    """

    pid: int
    identity: int
    instances: tuple[LeasedInstance, ...] = ()
    callers: dict[str, CallerGroup] = {}

    def is_same_run(self, other: WatchedContainer | None) -> bool:
        """Return whether another record has the same process."""
        return other is not None and (self.pid, self.identity) == (other.pid, other.identity)


class Watched(msgspec.Struct, frozen=True):
    """From the process: what the daemon needs in order to keep the containers callable without it.

    Args:
        pid_space: where the pids are valid.
        containers: by ID.
        shared_callers: the group of each source of queries that is no single container.
    """

    pid_space: str = ""
    containers: dict[str, WatchedContainer] = {}
    shared_callers: dict[str, CallerGroup] = {}


class RenewalPass(msgspec.Struct, frozen=True):
    """From the daemon: what the process needs in order to renew its leases without it.

    Args:
        servers: the URLs of the other nodes.
        cas: their CAs as PEM, or empty for those of the system.
    """

    key: str = ""
    servers: tuple[str, ...] = ()
    cas: str = ""


RECORDS: Final[tuple[type[msgspec.Struct], ...]] = (
    Greeting,
    Roles,  # before the peers and the services, so that no rule opens an inactive copy
    Peers,
    Services,
    HostNames,
    InstalledNetwork,
    Doubts,
    HostCalls,
    Status,
    Answering,
    Bye,
    Milestone,  # after the records that it dates
    Watched,
    RenewalPass,
)
"""Records that are due together travel in this order."""
