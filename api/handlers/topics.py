"""Map each read to its topic: the part of the state whose changes advance its index.

These functions run before a blocking query starts to wait, so they also reject what the handler would reject
afterwards.
"""

from discovery.api.handlers import instance_search, kv
from discovery.api.request.context import Call
from discovery.api.request.pagination import page_of
from discovery.api.schema import codec, requests
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic


def anything(_: Call) -> Topic:
    """Return the topic of reads without an index of their own. It advances with the node's revision."""
    return topics.ANYTHING


def catalog(_: Call) -> Topic:
    """Return the topic of all namespaces."""
    return topics.CATALOG


def namespaces(call: Call) -> Topic:
    """Return the topic of a page of namespaces."""
    page_of(call)
    return topics.CATALOG


def all_instances(call: Call) -> Topic:
    """Return the topic of a page of instances in all namespaces."""
    page_of(call)
    instance_search.list_filters(call)
    instance_search.requested_namespaces(call)
    return topics.CATALOG


def instances(call: Call) -> Topic:
    """Return the topic of a page of one service's instances."""
    instance_search.list_filters(call)
    return service_page(call)


def service_page(call: Call) -> Topic:
    """Return the topic of a service, and check the parameters that its list and its selection share."""
    _check_list(call)
    instance_search.requested_ids(call)
    return service(call)


def _check_list(call: Call) -> None:
    page_of(call)
    instance_search.common_filters(call)


def lease(call: Call) -> Topic:
    """Return the topic of a lease, which has no index of its own."""
    codec.lease_id("lease", call.parameters["lease"])
    return topics.ANYTHING


def services(call: Call) -> Topic:
    """Return the topic of a page of one namespace's services."""
    page_of(call)
    namespace = requests.name("namespace", call.parameters["namespace"])
    return topics.namespace(namespace) if call.access.allows_any_in("read", namespace) else topics.NOTHING


def service(call: Call) -> Topic:
    """Return the topic of a service and its instances."""
    return topics.service(*call.service_in_path())


def service_with_address(call: Call) -> Topic:
    """Return the topic of a service and its service address."""
    return topics.service_with_address(*call.service_in_path())


def instance(call: Call) -> Topic:
    """Return the topic of one instance."""
    return topics.instance(*call.instance_in_path())


def key(call: Call) -> Topic:
    """Return the topic of a key or key prefix."""
    prefixed = call.flag("prefix")
    if prefixed:
        page_of(call)
    return (topics.prefix if prefixed else topics.key)(kv.key_of(call, prefixed))


def targets(call: Call) -> Topic:
    """Return the topic of Prometheus targets: a service, a namespace or all namespaces."""
    _check_list(call)
    return events(call)


def events(call: Call) -> Topic:
    """Return the topic of the requested events: a service, a namespace or all namespaces."""
    if (namespace := call.name_option("namespace")) is None:
        return topics.CATALOG
    if (service := call.name_option("service")) is None:
        return topics.namespace(namespace) if call.access.allows_any_in("read", namespace) else topics.NOTHING
    return topics.service(namespace, service) if call.can_read(namespace, service) else topics.NOTHING
