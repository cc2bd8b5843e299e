"""Which topic a read is about: what its index is the index of.

These are called before a request begins to wait, so they also refuse what its handler would refuse afterwards.
"""

from __future__ import annotations

from discovery.api.handlers import kv
from discovery.api.request.context import Call
from discovery.api.request.pagination import page_of
from discovery.api.schema import codec, requests
from discovery.registry import topics
from discovery.registry.topics import Topic


def anything(_: Call) -> Topic:
    """What has no index of its own moves with the node's revision."""
    return topics.ANYTHING


def catalog(_: Call) -> Topic:
    """All namespaces."""
    return topics.CATALOG


def namespaces(call: Call) -> Topic:
    """A page of all namespaces."""
    page_of(call)
    return topics.CATALOG


def all_instances(call: Call) -> Topic:
    """A page of the instances of all namespaces."""
    _check_list(call)
    return topics.CATALOG


def instances(call: Call) -> Topic:
    """A page of the instances of a service."""
    _check_list(call)
    return service(call)


def _check_list(call: Call) -> None:
    page_of(call)
    status = call.option("status")
    if status is not None:
        requests.status(status)


def lease(call: Call) -> Topic:
    """A lease; it has no index of its own."""
    codec.lease_id("lease", call.parameters["lease"])
    return topics.ANYTHING


def services(call: Call) -> Topic:
    """A page of the services of a namespace."""
    page_of(call)
    namespace = requests.label("namespace", call.parameters["namespace"])
    return topics.namespace(namespace) if call.access.allows_any_in("read", namespace) else topics.NOTHING


def service(call: Call) -> Topic:
    """A service with its instances."""
    return topics.service(*requests.names(call.parameters["namespace"], call.parameters["service"])[:2])


def instance(call: Call) -> Topic:
    """One instance."""
    given = call.parameters
    return topics.instance(*requests.names(given["namespace"], given["service"], given["id"]))


def key(call: Call) -> Topic:
    """A key, or all that begin with it."""
    prefixed = kv.is_prefix(call)
    if prefixed:
        page_of(call)
    return (topics.prefix if prefixed else topics.key)(kv.key_of(call, prefixed))


def targets(call: Call) -> Topic:
    """Targets of a service, a namespace or all."""
    _check_list(call)
    return events(call)


def events(call: Call) -> Topic:
    """The events asked for: of a service, a namespace or all."""
    namespace, service = call.option("namespace"), call.option("service")
    if namespace is None:
        return topics.CATALOG
    named = requests.label("namespace", namespace)
    if service is None:
        return topics.namespace(named) if call.access.allows_any_in("read", named) else topics.NOTHING
    label = requests.label("service", service)
    return topics.service(named, label) if call.can_read(named, label) else topics.NOTHING
