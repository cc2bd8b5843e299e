"""Describe a mirrored instance in Consul's terms: its node, its service ID and its checks. No I/O."""

from typing import Final, NamedTuple

from discovery.base.model import Instance, Mirror
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.base.reserved_keys.catalog_records import LIVENESS_OUTPUT, MAINTENANCE, CheckRecord, NodeRecord, Status

UNKNOWN: Final = Mirror("")
"""The origin of an instance that a client wrote into a mirror namespace by hand."""
SERVICE_MAINTENANCE: Final = "_service_maintenance:"
NO_TRAFFIC: Final = "No Traffic"
"""The name of the check by which the health lists show an idle instance. It says nothing about its health."""
NODE_MAINTENANCE: Final = "_node_maintenance"


class MirroredNode(NamedTuple):
    """A node as one instance describes it. If the instances of a node disagree, the smallest value describes it.

    Args:
        is_guessed: the source gave no address, so this is the address of the instance.
        checks: the ID, name and status of each node check.
    """

    name: str
    is_guessed: bool
    address: str
    meta: tuple[tuple[str, str], ...]
    checks: tuple[tuple[str, str, Status], ...]

    def record(self) -> NodeRecord:
        """Return the node. It has an ID and tagged addresses only if it is an agent in the source."""
        if not any(id == LIVENESS_CHECK for id, _, _ in self.checks):
            return NodeRecord(self.name, self.address, meta=dict(self.meta), external=True)
        return NodeRecord(self.name, self.address, meta=dict(self.meta), role="mirror")

    def check_records(self) -> list[CheckRecord]:
        """Return the checks of the node."""
        return [
            CheckRecord(self.name, id, "", self.name, name, status, output=_output(id, status), kind=_kind(id))
            for id, name, status in self.checks
        ]


def _output(id: str, status: Status) -> str:
    return LIVENESS_OUTPUT.get(status, "") if id == LIVENESS_CHECK else ""


def _kind(id: str) -> str:
    return MAINTENANCE if id == NODE_MAINTENANCE or id.startswith(SERVICE_MAINTENANCE) else ""


def node_name(spec: Instance) -> str:
    """Return the node of an instance: that in its source, else its host, else the cluster node."""
    if spec.mirror is not None and spec.mirror.node:
        return spec.mirror.node
    site = sites.split(spec.namespace)[1]
    host = spec.host.removesuffix(f".{site}") if site else spec.host  # the sync of a site appends its name
    return host or catalog_names.CLUSTER_NODE


def node(spec: Instance) -> MirroredNode:
    """Return the node as this instance describes it."""
    mirror = spec.mirror or UNKNOWN
    checks = tuple((check.id, check.name, check.status) for check in mirror.checks if check.of_node)
    address = mirror.node_address or spec.addresses[0]
    return MirroredNode(node_name(spec), not mirror.node_address, address, mirror.node_meta, checks)


def service_name(spec: Instance) -> str:
    """Return the service name as the source spells it."""
    if spec.mirror is not None and spec.mirror.name:
        return spec.mirror.name
    name = dict(spec.meta).get(catalog_names.SPELLING_META) if spec.meta else None
    return name if name and catalog_names.label(name) == spec.service else spec.service


def service_id(spec: Instance) -> str:
    """Return the service ID, which is unique on the node."""
    mirror = spec.mirror or UNKNOWN
    return mirror.id or (spec.id if mirror.node else f"{spec.service}:{spec.id}")


def service_checks(spec: Instance) -> list[CheckRecord]:
    """Return the checks that the source reports for the service itself."""
    node, id, name = node_name(spec), service_id(spec), service_name(spec)
    return [
        CheckRecord(
            node,
            check.id,
            spec.service,
            spec.id,
            check.name,
            check.status,
            service_id=id,
            service_name=name,
            kind=_kind(check.id),
        )
        for check in (spec.mirror or UNKNOWN).checks
        if not check.of_node
    ]


def checks_explain_status(spec: Instance) -> bool:
    """Return whether the checks from the source show the status. Otherwise the instance needs a synthetic check."""
    mirror = spec.mirror or UNKNOWN
    statuses = {check.status for check in mirror.checks}
    if spec.status != "ready":
        return "critical" in statuses
    return "warning" in statuses if spec.warning else bool(statuses or mirror.node)
