"""The fields of Kubernetes Services and EndpointSlices that the sync uses. All others are ignored. No I/O.

The sources are the APIs core/v1 (Service) and discovery.k8s.io/v1 (EndpointSlice). As specified there, a missing
``ready`` or ``serving`` condition means true, and a missing ``terminating`` condition means false.
"""

from typing import Final, Literal

import msgspec

from discovery.integrations.syncs.engine.model import WatchStatus

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"
"""The label of an EndpointSlice that names its Service."""
REGISTRY_LABEL: Final = "discovery/registry"
"""The label of every exported object. Its value is the ID of the registry that owns the object."""
OBJECT_ANNOTATION: Final = "discovery/object"
"""The annotation in which an exported object names itself. Users and Kubernetes copy labels to other objects."""

Resource = Literal["services", "endpointslices", "httproutes", "trafficsplits"]
KINDS: Final[dict[Resource, tuple[str, str]]] = {
    "services": ("v1", "Service"),
    "endpointslices": ("discovery.k8s.io/v1", "EndpointSlice"),
    "httproutes": ("gateway.networking.k8s.io/v1", "HTTPRoute"),
    "trafficsplits": ("split.smi-spec.io/v1alpha2", "TrafficSplit"),
}
"""The ``apiVersion`` and ``kind`` of each resource."""
CUSTOM_RESOURCES: Final[tuple[Resource, ...]] = ("httproutes", "trafficsplits")
"""The resources that a cluster has only if their CRD is installed."""


def object_path(kind: str, namespace: str, name: str) -> str:
    """Return the value of :data:`OBJECT_ANNOTATION`."""
    return f"{kind}/{namespace}/{name}"


class _Object(msgspec.Struct, frozen=True, rename="camel"):
    """Base class for Kubernetes objects, whose fields are camelCase and are omitted or null when empty."""


class Annotations(_Object, frozen=True):
    """The annotations of an object."""

    path: str = msgspec.field(name=OBJECT_ANNOTATION, default="")


class Metadata(_Object, frozen=True):
    """The identity of an object (ObjectMeta)."""

    name: str
    namespace: str = "default"
    resource_version: str = ""
    labels: dict[str, str] | None = None
    annotations: Annotations | None = None
    uid: str = ""

    def is_marked(self, kind: str) -> bool:
        """Return whether the export of any registry has marked this very object."""
        own = Annotations(object_path(kind, self.namespace, self.name))
        return self.annotations == own and bool((self.labels or {}).get(REGISTRY_LABEL))


class _Named(_Object, frozen=True):
    metadata: Metadata

    @property
    def key(self) -> tuple[str, str]:
        """Namespace and name."""
        return self.metadata.namespace, self.metadata.name


class ServicePort(_Object, frozen=True):
    """A port of a Service. The protocol is SCTP, TCP or UDP."""

    port: int
    name: str | None = None
    protocol: str = "TCP"


class ServiceSpec(_Object, frozen=True):
    """The ``spec`` of a Service."""

    type: str = "ClusterIP"
    cluster_ip: str | None = msgspec.field(name="clusterIP", default=None)
    cluster_ips: tuple[str, ...] | None = msgspec.field(name="clusterIPs", default=None)
    external_name: str | None = None
    ports: tuple[ServicePort, ...] | None = None
    publish_not_ready_addresses: bool | None = None
    selector: dict[str, str] | None = None


class Ingress(_Object, frozen=True):
    """An ingress point of a load balancer: an IP address or a host name."""

    ip: str | None = None
    hostname: str | None = None


class LoadBalancer(_Object, frozen=True):
    """The load balancer status of a Service."""

    ingress: tuple[Ingress, ...] | None = None


class ServiceStatus(_Object, frozen=True):
    """The ``status`` of a Service."""

    load_balancer: LoadBalancer | None = None


class Service(_Named, frozen=True):
    """core/v1 Service."""

    spec: ServiceSpec = ServiceSpec()
    status: ServiceStatus | None = None

    @property
    def is_exported(self) -> bool:
        """Whether it belongs to the export of any registry. With a selector, it is the user's."""
        return self.metadata.is_marked("Service") and not self.spec.selector


class Conditions(_Object, frozen=True):
    """The conditions of an endpoint."""

    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class Target(_Object, frozen=True):
    """The object behind an endpoint, usually a pod."""

    kind: str = ""
    name: str = ""
    uid: str = ""


class Endpoint(_Object, frozen=True):
    """An endpoint. The EndpointSlice specification tells clients to use only its first address."""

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


class EndpointSlice(_Named, frozen=True):
    """discovery.k8s.io/v1 EndpointSlice."""

    address_type: str = "IPv4"
    endpoints: tuple[Endpoint, ...] | None = None
    ports: tuple[EndpointPort, ...] | None = None

    @property
    def is_exported(self) -> bool:
        """Whether it belongs to the export of any registry."""
        return self.metadata.is_marked("EndpointSlice")

    @property
    def service(self) -> tuple[str, str] | None:
        """Namespace and name of its Service, or ``None`` if it has none."""
        name = (self.metadata.labels or {}).get(SERVICE_NAME_LABEL)
        return (self.metadata.namespace, name) if name else None


Object = Service | EndpointSlice
TYPES: Final[dict[Resource, type[Service] | type[EndpointSlice]]] = {
    "services": Service,
    "endpointslices": EndpointSlice,
}
for _type in TYPES.values():
    msgspec.json.Decoder(_type)  # prepares the type; its first use is not thread-safe


class ReflectorStatus(WatchStatus):
    """The state of the mirror of one resource in one namespace.

    Attributes:
        forbidden: the last list request was answered with 403.
        error: the reason why it is not connected, without secrets; otherwise, and before the first failure, ``""``.
        missing: the last list request showed that the CRD of the resource is not installed.
    """

    forbidden: bool = False
    error: str = ""
    missing: bool = False
