"""The listeners of gRPC clients without a proxy (gRFC A27). No I/O.

For the target ``xds:///NAME``, gRPC requests the listener ``NAME``. It has one route, to a cluster that is named after
the service. gRPC waits 15 s before it considers a resource missing, so every name gets a listener, and an unknown
service gets a cluster without endpoints. Calls then fail at once.

Under a split, the route has one weighted cluster per tag. Within a cluster, gRPC uses only the instances that it is
already connected to, so the first calls of a channel would ignore the shares.
"""

import re
from functools import lru_cache
from typing import Any, Final, NamedTuple

from discovery.base.model import Policy
from discovery.integrations.envoy.endpoints.resources import split_prefix
from discovery.integrations.envoy.xds.host_names import Service, service_of
from discovery.integrations.envoy.xds.messages import EncodedResource, encode_resource, pack
from discovery.integrations.envoy.xds.protos import HttpConnectionManager, Listener, Router

_DEFAULT_NAMESPACE: Final = "default"
_CACHED_MAX: Final = 4_096  # each new target of a client makes the server send all its listeners again
_TARGET: Final = re.compile(
    r"(?P<prefixes>(?:_instances\.|_ipv6\.){0,2}(?:_[\w-]{1,63}\._tcp\.)?)"
    r"(?P<host>[\w.-]{1,254})"
    r"(?::(?:\d{1,5}|(?P<port>[\w-]{1,63})))?",
    re.ASCII,
)
_FILTERS: Final = [{"name": "envoy.filters.http.router", "typed_config": pack(Router())}]


class Target(NamedTuple):
    """A parsed listener name.

    Attributes:
        prefixes: those of an endpoint resource name, each with its final dot.
        service: the service that ``host`` names if it is not an alias.
    """

    prefixes: str
    host: str
    service: Service | None

    def cluster(self, service: Service, split: str = "") -> str:
        """Return the name of a cluster, given the service that the host stands for."""
        return f"_proxyless.{split}{self.prefixes}{service[1]}.{service[0]}"

    def clusters(self, service: Service, policy: Policy | None) -> dict[str, int]:
        """Return the clusters that share the calls, with their weights."""
        split = policy.split if policy else ()
        clusters = {self.cluster(service, split_prefix(tag)): share for tag, share in split if share}
        return clusters if len(clusters) > 1 else {self.cluster(service): 1}


def parse_target(name: str, zone: str) -> Target | None:
    """Parse ``[PREFIXES]HOST[:PORT]``. A port number is ignored, because each instance has its own.

    A single label is always in the default namespace. If it could match others, traffic would move to another
    namespace as services come and go.
    """
    match = _TARGET.fullmatch(name.lower())
    if match is None:
        return None
    host = match["host"].removesuffix(".")
    prefixes = match["prefixes"] + (f"_{match['port']}._tcp." if match["port"] else "")
    return Target(prefixes, host, service_of(host, zone) if "." in host else (_DEFAULT_NAMESPACE, host))


@lru_cache(_CACHED_MAX)
def encode_listener(name: str, clusters: tuple[tuple[str, int], ...]) -> EncodedResource:
    """Encode a listener that divides the calls among weighted clusters. If there is none, the calls fail."""
    weighted = [{"name": cluster, "weight": {"value": weight}} for cluster, weight in clusters]
    action: dict[str, Any] = {"weighted_clusters": {"clusters": weighted}}
    if len(weighted) == 1:
        action = {"cluster": weighted[0]["name"]}
    host = {"name": name, "domains": ["*"], "routes": [{"match": {"prefix": ""}, "route": action}]}
    manager = HttpConnectionManager(
        route_config={"name": name, "virtual_hosts": [host] if clusters else []}, http_filters=_FILTERS
    )
    return encode_resource(Listener(name=name, api_listener={"api_listener": pack(manager)}))
