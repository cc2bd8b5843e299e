"""Turn off the eviction brake for the instances that a drill lets expire.

The brake (``min_healthy``) keeps a fraction of a service's expired instances in DNS for a while. With a cluster-wide
default, the drill would report those instances as evicted late.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

from discovery.drill.cluster import PAGE_SIZE, ClusterError, RequestDenied, TargetCluster
from discovery.model import DEFAULTS_SERVICE

PREFIX: Final = "dead-"  # of the services whose instances stop heartbeating
_DEFAULTS_PATH: Final = "/api/v1/namespaces/{}/services/{}".format(*DEFAULTS_SERVICE)


async def exempt(target: TargetCluster, namespace: str, services: Iterable[str]) -> None:
    """Set ``min_healthy`` to 0 for ``services`` if the cluster has a default. Raises :class:`ClusterError`."""
    try:
        _, defaults = await target.request("GET", _DEFAULTS_PATH)
    except RequestDenied:
        return
    if not defaults.get("min_healthy"):
        return
    try:
        for service in services:
            await target.write("PUT", f"/api/v1/namespaces/{namespace}/services/{service}", {"min_healthy": 0})
    except RequestDenied as error:
        raise ClusterError(f"cannot exempt the drill's services from the default min_healthy: {error}") from error


async def remove_exemptions(target: TargetCluster, namespace: str) -> None:
    """Delete the service settings that :func:`exempt` created in this drill or an earlier one.

    Errors are ignored, because the next drill deletes any that remain.
    """
    path = f"/api/v1/namespaces/{namespace}/services"
    with contextlib.suppress(ClusterError):
        _, page = await target.request("GET", f"{path}?consistency=strong&limit={PAGE_SIZE}")
        services = page.get("services")
        for service in services if isinstance(services, list) else ():
            if service["name"].startswith(PREFIX) and not service["instances"]:
                await target.request("DELETE", f"{path}/{service['name']}")
