"""The query parameters and headers of Consul that are not implemented.

Ignoring ``?ns=`` would let one team overwrite another's keys, and ignoring ``?peer=`` would pass local instances off
as another cluster's, so they are refused. Like Consul, the API ignores parameters that it does not know. It also
ignores those that cannot change a result here, such as ``cached`` and ``merge-central-config``.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote_plus

from multidict import MultiMapping, istr

from discovery.api.http.problem import BadRequest


class _Feature(NamedTuple):
    """A feature that is not implemented.

    Attributes:
        reason: what is missing, and what to do.
        harmless: the values, in lower case, that do not ask for it.
        route: the pattern of the only route on which the parameter has this meaning; empty for all routes.
    """

    reason: str
    harmless: tuple[str, ...] = ("",)
    route: str = ""


_FALSE: Final = ("", "0", "f", "false")
_NAMESPACES: Final = _Feature("Consul namespaces are not implemented; remove it, or use default", ("", "default"))
_PARTITIONS: Final = _Feature("admin partitions are not implemented; remove it, or use default", ("", "default"))
_SAMENESS: Final = _Feature("sameness groups are not implemented; use a prepared query with Failover")
_PARAMETERS: Final[Mapping[str, _Feature]] = {
    "ns": _NAMESPACES,
    "namespace": _NAMESPACES,
    "partition": _PARTITIONS,
    "ap": _PARTITIONS,
    "sameness-group": _SAMENESS,
    "sg": _SAMENESS,
    "peer": _Feature("cluster peering is not implemented; mirror the other cluster as a site, and use dc"),
    "connect": _Feature("Consul Connect is not implemented; remove it", _FALSE, "/v1/query/{id+}/execute"),
    "segment": _Feature("network segments are not implemented; remove it", ("", "_all"), "/v1/agent/members"),
    "wan": _Feature("there is no WAN pool; remove it", _FALSE, "/v1/agent/force-leave/{name+}"),
    "filter": _Feature("events cannot be filtered; use name", route="/v1/event/list"),
}
_HEADERS: Final = ((istr("X-Consul-Namespace"), _NAMESPACES), (istr("X-Consul-Partition"), _PARTITIONS))


def check(route: str, raw_query: str, headers: MultiMapping[str]) -> None:
    """Check a request to the route with this pattern. Raises BadRequest."""
    for header, tenancy in _HEADERS:
        if header in headers and any(value.lower() not in tenancy.harmless for value in headers.getall(header)):
            raise BadRequest(f"The header {header} is not supported: {tenancy.reason}")
    for part in raw_query.split("&") if raw_query else ():
        name, _, value = part.partition("=")
        name = unquote_plus(name) if "%" in name else name
        feature = _PARAMETERS.get(name)
        if feature and feature.route in ("", route) and unquote_plus(value).lower() not in feature.harmless:
            raise BadRequest(f"The parameter {name} is not supported: {feature.reason}")
