"""The Compose projects, and the hosts of their services."""

from typing import Annotated

import msgspec

from discovery.api.schema.responses.enums import known


class CopyView(msgspec.Struct):
    """What one host has of a service.

    Args:
        host: empty for instances that name none.
        role: a ``standby`` is inactive, and has a priority above 0. What is ``apart`` is not registered.
        status: the best own status of its instances; null if none is registered.
    """

    host: str
    role: Annotated[str, known("active", "standby", "inactive", "apart")]
    status: str | None


class ServiceHosts(msgspec.Struct):
    """A service of a project, or another one that has an active host.

    Args:
        is_unconfirmed: it ran on several hosts before the upgrade, and nobody has said yet that those are replicas.
    """

    namespace: str
    name: str
    active_host: str | None
    is_unconfirmed: bool
    copies: list[CopyView]


class ProjectView(msgspec.Struct):
    """A Compose project.

    Args:
        name: its namespace.
        host: the host that it belongs to; null if it is shared, or no host has it yet.
        hosts: those that have containers of that name.
    """

    name: str
    is_shared: bool
    host: str | None
    hosts: list[str]


class ProjectList(msgspec.Struct):
    """The projects and their services, in name order."""

    projects: list[ProjectView]
    services: list[ServiceHosts]
