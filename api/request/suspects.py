"""Tell whether the selection rule for suspect instances matters to a request. No I/O."""

from discovery.api.request import local_reads
from discovery.api.request.context import Call
from discovery.base import limits
from discovery.base.traffic import marks, selection
from discovery.base.traffic.reach import Viewpoint
from discovery.cluster.store import Store


def exist(store: Store, namespace: str, service: str, viewpoint: Viewpoint | None = None) -> bool:
    """Return whether a service may have a suspect instance for a caller. This takes constant time while all is well."""
    if viewpoint is not None and viewpoint.silent_peers:
        hosts = (marks.host_of(record.spec) for record in store.instances(namespace, service).values())
        if not set(viewpoint.silent_peers).isdisjoint(hosts):
            return True
    if not store.suspects:
        return False
    instances = store.instances(namespace, service)
    if len(instances) < len(store.suspects):
        return any(record.spec.is_suspect for record in instances.values())
    return any(names[:2] == (namespace, service) for names in store.suspects)


def are_ignored(call: Call) -> bool:
    """Return whether a request must hide nothing, because this server would not learn that a mark has ended.

    A caller on this host reads the host's view instead, which has only the marks that still count.
    """
    if not call.store.suspects or call.registry.staleness_ms() < limits.STALE_AFTER_S * 1000:
        return False
    return not local_reads.follows_view(call)


def min_healthy_ppm(call: Call, namespace: str, service: str) -> int:
    """Return the share of a service's group that marks must leave in the response to a request."""
    return selection.KEEP_ALL_PPM if are_ignored(call) else call.store.min_healthy_ppm(namespace, service)
