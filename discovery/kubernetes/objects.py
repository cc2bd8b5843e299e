"""What is read of Kubernetes' Services and EndpointSlices; all other fields are passed over. Pure.

Source: Kubernetes API v1 (core/v1 Service) and discovery.k8s.io/v1 (EndpointSlice). A condition that is absent counts
as the specification says: ready and serving as true, terminating as false.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"
"""The label of an EndpointSlice that names its Service."""

Resource = Literal["services", "endpointslices"]


class _Object(msgspec.Struct, frozen=True, rename="camel"):
    """Kubernetes writes its fields in camelCase, and leaves out or sends null what is empty."""


class Metadata(_Object, frozen=True):
    """Who an object is."""

    name: str
    namespace: str = "default"
    resource_version: str = ""
    labels: dict[str, str] | None = None


class ServicePort(_Object, frozen=True):
    """A port of a Service; SCTP, TCP or UDP."""

    port: int
    name: str | None = None
    protocol: str = "TCP"


class ServiceSpec(_Object, frozen=True):
    """What a Service is meant to be."""

    type: str = "ClusterIP"
    cluster_ip: str | None = msgspec.field(name="clusterIP", default=None)
    cluster_ips: tuple[str, ...] | None = msgspec.field(name="clusterIPs", default=None)
    external_name: str | None = None
    ports: tuple[ServicePort, ...] | None = None
    publish_not_ready_addresses: bool | None = None


class Ingress(_Object, frozen=True):
    """A load balancer's way in: an address or a name."""

    ip: str | None = None
    hostname: str | None = None


class LoadBalancer(_Object, frozen=True):
    """The ways in through load balancers."""

    ingress: tuple[Ingress, ...] | None = None


class ServiceStatus(_Object, frozen=True):
    """What a Service came to be."""

    load_balancer: LoadBalancer | None = None


class Service(_Object, frozen=True):
    """core/v1 Service."""

    metadata: Metadata
    spec: ServiceSpec = ServiceSpec()
    status: ServiceStatus | None = None

    @property
    def key(self) -> tuple[str, str]:
        """Namespace and name."""
        return self.metadata.namespace, self.metadata.name


class Conditions(_Object, frozen=True):
    """How an endpoint fares."""

    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class Target(_Object, frozen=True):
    """What an endpoint is, mostly a pod."""

    kind: str = ""
    name: str = ""
    uid: str = ""


class Endpoint(_Object, frozen=True):
    """One endpoint; clients use its first address (the specification of EndpointSlice says so)."""

    addresses: tuple[str, ...] = ()
    conditions: Conditions | None = None
    hostname: str | None = None
    target_ref: Target | None = None
    node_name: str | None = None
    zone: str | None = None


class EndpointPort(_Object, frozen=True):
    """A port of all endpoints of a slice."""

    port: int | None = None
    name: str | None = None
    protocol: str | None = None


class EndpointSlice(_Object, frozen=True):
    """discovery.k8s.io/v1 EndpointSlice."""

    metadata: Metadata
    address_type: str = "IPv4"
    endpoints: tuple[Endpoint, ...] | None = None
    ports: tuple[EndpointPort, ...] | None = None

    @property
    def key(self) -> tuple[str, str]:
        """Namespace and name."""
        return self.metadata.namespace, self.metadata.name

    @property
    def service(self) -> tuple[str, str] | None:
        """Namespace and name of its Service; ``None`` for a slice of none."""
        name = (self.metadata.labels or {}).get(SERVICE_NAME_LABEL)
        return (self.metadata.namespace, name) if name else None


Object = Service | EndpointSlice
TYPES: Final[dict[Resource, type[Service] | type[EndpointSlice]]] = {
    "services": Service,
    "endpointslices": EndpointSlice,
}


class Page(_Object, frozen=True):
    """A list as the API server answers it, its items not looked at yet."""

    items: tuple[msgspec.Raw, ...] | None = None
    metadata: dict[str, Any] = {}


class WatchEvent(msgspec.Struct, frozen=True):
    """One line of a watch: ADDED, MODIFIED, DELETED, BOOKMARK or ERROR."""

    type: str
    object: msgspec.Raw = msgspec.Raw(b"{}")


class Failure(_Object, frozen=True):
    """A ``Status`` object: why the API server refuses."""

    code: int = 0
    message: str = ""
    reason: str = ""
