"""The route configuration with which Envoy selects a service by host name (envoy.config.route.v3). No I/O.

Each service is one virtual host. A route names one cluster and does not depend on the selection policy, which is part
of the endpoints. A split therefore changes in a single update.

Envoy rejects the entire configuration if a domain occurs twice. The table assigns each domain to one service by itself,
so this holds even while it has processed only some of the changes.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from discovery.base.model import Port
from discovery.integrations.envoy.bootstrap import ROUTES_NAME
from discovery.integrations.envoy.documents import RETRIES, extension
from discovery.integrations.envoy.endpoints.groups import Chunks, digest
from discovery.integrations.envoy.xds.host_names import Service, service_names, service_of
from discovery.integrations.envoy.xds.messages import ROUTES, EncodedResource, assemble_resource, serialize
from discovery.integrations.envoy.xds.protos import RetryPolicy, RouteConfiguration, VirtualHost, from_json

_GRPC_PORT_NAME: Final = "grpc"

# An instance that has died stays registered until its lease expires. Only requests that it cannot have processed are
# retried: on other instances, and after three attempts on those that the policy would fall back to.
_FALLBACK: Final = extension(
    "previous_priorities", "retry.priority.previous_priorities.v3.PreviousPrioritiesConfig", update_frequency=3
)
_RETRY_POLICY: Final = from_json(RetryPolicy, **RETRIES, retry_priority=_FALLBACK)
_HEAD: Final = serialize(RouteConfiguration(name=ROUTES_NAME, ignore_port_in_host_matching=True))


class Destination(NamedTuple):
    """The properties of a service that its virtual host depends on.

    Attributes:
        is_routed: if false, its names get status 404, and do not fall to the wildcard alias of another service.
    """

    aliases: tuple[str, ...]
    has_grpc_port: bool
    is_routed: bool = True


def has_grpc_port(ports: Sequence[Port]) -> bool:
    """Return whether one of the ports is the TCP port named ``grpc``."""
    return any(port.name == _GRPC_PORT_NAME and port.protocol == "tcp" for port in ports)


def grpc_cluster_name(service: Service) -> str:
    """Return the name of the HTTP/2 cluster that receives the gRPC requests of a service."""
    return f"_{_GRPC_PORT_NAME}._tcp.{service[1]}.{service[0]}"


def encode_routes(hosts: Iterable[EncodedResource]) -> Chunks:
    """Encode the route configuration with these virtual hosts as a field of a response."""
    return assemble_resource(ROUTES, [_HEAD, *[host.data for host in hosts]])


class RouteTable:
    """The encoded virtual host of each service.

    Attributes:
        grpc_services: the services that have a route for gRPC.
        version: the XOR of all digests, which is the same on every node.
    """

    def __init__(self, zone: str) -> None:
        self._zone: Final = zone
        self._destinations: Final[dict[Service, Destination]] = {}
        self._claims: Final[dict[str, list[Service]]] = {}  # has two services while an alias moves between them
        self.hosts: Final[dict[Service, EncodedResource]] = {}
        self.grpc_services: Final[dict[Service, None]] = {}
        self.version = 0

    def set(self, service: Service, destination: Destination | None) -> bool:
        """Add, change or remove the virtual host of a service. Return whether that changed the table."""
        previous = self._destinations.get(service)
        if destination == previous:
            return False
        domains = service_names(service, self._zone)
        if previous is not None:
            del self._destinations[service]
            self.grpc_services.pop(service, None)
            domains += previous.aliases
            for alias in previous.aliases:
                self._claims[alias].remove(service)
                if not self._claims[alias]:
                    del self._claims[alias]
        if destination is not None:
            self._destinations[service] = destination
            if destination.has_grpc_port:
                self.grpc_services[service] = None
            domains += destination.aliases
            for alias in destination.aliases:
                self._claims.setdefault(alias, []).append(service)
        for affected in {service, *(other for domain in domains for other in self._claims.get(domain, ()))}:
            self._encode(affected)
        return True

    def _encode(self, service: Service) -> None:
        if (previous := self.hosts.pop(service, None)) is not None:
            self.version ^= previous.digest
        if (destination := self._destinations.get(service)) is None:
            return
        domains = service_names(service, self._zone)
        domains += [alias for alias in dict.fromkeys(destination.aliases) if self._owns(service, alias)]
        # The default timeout of 15 s would end streams, long polls and downloads.
        routes = [{"match": {"prefix": "/"}, "route": {"cluster": domains[0], "timeout": {}}}]
        if destination.has_grpc_port:
            action = {"cluster": grpc_cluster_name(service), "timeout": {}}
            routes.insert(0, {"match": {"prefix": "/", "grpc": {}}, "route": action})
        routing = {"routes": routes, "retry_policy": _RETRY_POLICY} if destination.is_routed else {}
        host = VirtualHost(name=domains[0], domains=domains, **routing)
        data = serialize(RouteConfiguration(virtual_hosts=[host]))
        encoded = self.hosts[service] = EncodedResource(data, digest(data))
        self.version ^= encoded.digest

    def _owns(self, service: Service, alias: str) -> bool:
        """Return whether a service gets an alias. The name of a service, such as ``db.internal``, takes precedence."""
        return service == min(self._claims[alias]) and service_of(alias, self._zone) not in self._destinations
