"""The catalog as one request sees it: its reader, writer, nodes and scope of IDs, and the topics that it waits on."""

import itertools
from typing import Final

from msgspec.structs import replace

from discovery.api.consul_wire.request import ConsulRequest, local_address
from discovery.api.request.pagination import in_slices
from discovery.base.access import acl
from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_names, mirrored
from discovery.base.reserved_keys.agents import FILE_CLIENT
from discovery.base.reserved_keys.catalog_records import find_node
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.index import ABSENT_SERVICE, CatalogIndex, service_topic
from discovery.cluster.catalog.ownership import IdKind
from discovery.cluster.catalog.reader import CatalogNodes, CatalogReader
from discovery.cluster.catalog.scope import AgentScope
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic

_REFUSAL_SCAN_MAX: Final = 10_000  # the scan cannot pause; an ID that it misses is treated as unknown


def reader_for(request: ConsulRequest) -> CatalogReader:
    """Return a reader limited to the permissions of the request."""
    call, namespace = request.call, request.namespace

    def can_read(label: str) -> bool:
        """Allow nodes to any client that may read some service in the namespace."""
        return call.can_read(namespace, label) if label else call.access.allows_any_in("read", namespace)

    return CatalogReader(
        call.store,
        lambda: call.registry.status().members,
        local_address(request),
        None if call.access is acl.FULL else can_read,
        call.app.agent.datacenter,
        site=request.site,
    )


async def nodes_for(request: ConsulRequest) -> CatalogNodes:
    """Return the nodes of the requested datacenter. The first request for another site indexes its instances."""
    call, index = request.call, CatalogIndex.of(request.call.registry.waiting)
    namespace = request.namespace
    while not (mirrors := index.mirrors(namespace)).is_loaded:  # it starts again if the state is replaced
        store = call.store
        labels = list(store.services(namespace))
        locations = ((label, id) for label in labels for id in list(store.instances(namespace, label)))
        async for location in in_slices(locations):
            if (record := store.instance(namespace, *location)) is not None:
                mirrors.update(location, record.spec)
        mirrors.is_loaded = True
    return CatalogNodes(reader_for(request), mirrors)


def writer_for(request: ConsulRequest) -> CatalogWriter:
    """Return a writer with the identity and permissions of the client."""
    return CatalogWriter(request.call.registry, request.call.actor, request.call.access)


def scope_for(request: ConsulRequest) -> AgentScope:
    """Return the scope of the service and check IDs in a request."""
    call = request.call
    caller = call.caller
    if caller.address == FILE_CLIENT and caller.place == "host":
        caller = replace(caller, address="127.0.0.1", from_file=True)
    return AgentScope(caller, call.app.agent)


def service_topics(request: ConsulRequest, name: str) -> tuple[Topic, ...]:
    """Return the topics that affect a query for one service. One that the client may not read seems to be absent."""
    labels = [label for label in catalog_names.labels(name) if request.call.can_read(request.namespace, label)]
    if request.site:
        return tuple(topics.service(request.namespace, label) for label in labels) or (topics.NOTHING,)
    return tuple(map(service_topic, labels)) or (ABSENT_SERVICE,)


def list_topics(request: ConsulRequest, *local: Topic) -> tuple[Topic, ...]:
    """Return the topics of a query for more than one service. In another site, every change affects it."""
    if not request.site:
        return local
    is_readable = request.call.access.allows_any_in("read", request.namespace)
    return (topics.namespace(request.namespace) if is_readable else topics.NOTHING,)


def mirror_refusal(request: ConsulRequest, node: str, kind: IdKind | None = None, id: str = "") -> str:
    """Return why a client cannot change a mirrored service or check, or node if there is no ``kind``.

    The result is empty if the node has no such mirrored entry that the client may read.
    """
    call = request.call
    mirrors = CatalogIndex.of(call.registry.waiting).mirrors(catalog_names.NAMESPACE)
    for label, instance in itertools.islice(mirrors.instances(node), _REFUSAL_SCAN_MAX):
        record = call.store.instance(catalog_names.NAMESPACE, label, instance)
        if record is None or record.spec.mirror is None or not call.can_read(catalog_names.NAMESPACE, label):
            continue
        if kind is None or _has_id(record.spec, kind, id):
            subject = f'Node "{node}"' if kind is None else f'{kind.title()} ID "{id}" on node "{node}"'
            return (
                f"{subject} is mirrored by the sync {record.spec.mirror.sync}: "
                "change it in the source, or register the service here to take it over"
            )
    return ""


def _has_id(spec: Instance, kind: IdKind, id: str) -> bool:
    if kind == "service":
        return mirrored.service_id(spec) == id
    checks = (spec.mirror or mirrored.UNKNOWN).checks
    return any(check.id == id for check in checks) or id == f"service:{mirrored.service_id(spec)}"


def reject_if_mirrored(request: ConsulRequest, node: str, kind: IdKind | None = None, id: str = "") -> None:
    """Reject a write to an entry for which there is a :func:`mirror_refusal`."""
    if text := mirror_refusal(request, node, kind, id):
        reject(text, 409)


def require_writable_node(request: ConsulRequest, name: str) -> None:
    """Reject a catalog write to the cluster node, or to a member that is not registered as an agent."""
    is_member = request.call.registry.is_member(name)
    node = find_node(request.call.store.key, name) if is_member else None
    if name == catalog_names.CLUSTER_NODE or (is_member and not (node and node.role)):
        reject(f"Node name {name} is reserved for the cluster: choose another name")


def require_removable_node(request: ConsulRequest, name: str) -> None:
    """Reject the deregistration of a cluster member."""
    is_member = request.call.registry.is_member(name)
    node = find_node(request.call.store.key, name)
    if is_member and (node is None or node.role):
        reject(f"Node {name} is a member of the cluster: remove it with `discovery members remove`")
