"""Which hosts of URLs may be services. Free of I/O."""

import re
from collections.abc import Iterable
from typing import Final

from discovery.base import limits
from discovery.client.errors import InvalidArgument
from discovery.client.service_names import Service

DEFAULT_ZONE: Final = "cluster.local"
_SHORT_NAME: Final = re.compile(rf"(?P<service>{limits.NAME_PATTERN})(?:\.(?P<namespace>{limits.NAME_PATTERN}))?")
_FULL_NAME: Final = re.compile(
    rf"(?P<service>{limits.NAME_PATTERN})\.(?P<namespace>{limits.NAME_PATTERN})\.svc\.(?P<zone>.+)"
)


def normalize(host: str) -> str:
    """Return a host in the form in which hosts are compared."""
    return host.lower().removesuffix(".")


def parse_listed(names: str | Iterable[str], namespace: str) -> dict[str, Service]:
    """Return the service of each ``SERVICE`` or ``SERVICE.NAMESPACE``, by host. Raises :class:`InvalidArgument`."""
    listed = {}
    for name in [names] if isinstance(names, str) else names:
        host = normalize(name)
        match = _SHORT_NAME.fullmatch(host)
        if match is None:
            raise InvalidArgument(f"{name!r} is not the name of a service: write SERVICE or SERVICE.NAMESPACE")
        listed[host] = Service(match["namespace"] or namespace, match["service"])
    return listed


def parse_full_name(host: str) -> tuple[Service, str] | None:
    """Return the service and the zone of ``SERVICE.NAMESPACE.svc.ZONE``, or ``None`` for any other host."""
    match = _FULL_NAME.fullmatch(normalize(host))
    if match is None:
        return None
    return Service(match["namespace"], match["service"]), match["zone"]
