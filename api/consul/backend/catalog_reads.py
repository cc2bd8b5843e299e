"""The part of the catalog that a request may read, and the topics on which its blocking query waits."""

from __future__ import annotations

from discovery.access import acl
from discovery.api.consul.protocol.request import ConsulRequest, local_address
from discovery.catalog.index import ABSENT_SERVICE, service_topic
from discovery.catalog.reader import CatalogReader
from discovery.keys import consul_names
from discovery.registry import topics
from discovery.registry.topics import Topic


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
        agent_scoped=call.agent_scoped,
        site=request.site,
    )


def service_topics(request: ConsulRequest, name: str) -> tuple[Topic, ...]:
    """Return the topics that affect a query for one service. One that the client may not read seems to be absent."""
    labels = [label for label in consul_names.labels(name) if request.call.can_read(request.namespace, label)]
    if request.site:
        return tuple(topics.service(request.namespace, label) for label in labels) or (topics.NOTHING,)
    return tuple(map(service_topic, labels)) or (ABSENT_SERVICE,)


def list_topics(request: ConsulRequest, *local: Topic) -> tuple[Topic, ...]:
    """Return the topics of a query for more than one service. In another site, every change affects it."""
    if not request.site:
        return local
    is_readable = request.call.access.allows_any_in("read", request.namespace)
    return (topics.namespace(request.namespace) if is_readable else topics.NOTHING,)
