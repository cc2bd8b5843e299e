"""The two files through which the container tracker and the overlay process talk. No I/O.

The tracker has a token and no privilege, and the overlay process has the reverse. Each works from the other's last file
while the other is down. The two may be of different releases, so field names must not change.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.conditions import Condition
from discovery.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts

DIRECTORY: Final = "overlay"  # in the data directory
MEMBERSHIP: Final = "membership.json"
REPORT: Final = "report.json"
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


class ClusterAddress(msgspec.Struct, frozen=True):
    """What the overlay has done for one run of a container.

    Args:
        address: empty if the container gets none.
        ports: those that all callers reach, such as ``80/tcp``.
        instances: the namespace, service and id of each instance that the address is for.
    """

    started_at: str
    address: str = ""
    ports: tuple[str, ...] = ()
    instances: tuple[tuple[str, str, str], ...] = ()


class Report(msgspec.Struct, frozen=True):
    """What the overlay process has installed in the kernel. It keeps touching the file, as a sign of life.

    Args:
        block: empty while the host has no tunnel.
        containers: by full id.
    """

    block: str = ""
    containers: dict[str, ClusterAddress] = {}
    conditions: tuple[Condition, ...] = ()
