"""Apply the selection rule for suspect instances in interfaces that ignore the rest of a policy. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from discovery.model import Instance
from discovery.store import Store
from discovery.traffic import selection
from discovery.traffic.selection import Position, Profile


def exist(store: Store, namespace: str, service: str) -> bool:
    """Return whether a service has a suspect instance. This takes constant time while the cluster has none."""
    if not store.suspects:
        return False
    instances = store.instances(namespace, service)
    if len(instances) < len(store.suspects):
        return any(record.spec.is_suspect for record in instances.values())
    return any(names[:2] == (namespace, service) for names in store.suspects)


def profile(spec: Instance) -> Profile:
    """Return the profile that an instance has without a policy."""
    return selection.profile(spec, None, Position())


def hidden(counts: Mapping[Profile, int], min_healthy_ppm: int) -> frozenset[Profile]:
    """Return the profiles to leave out, given the number of candidates of each :func:`profile`."""
    groups = selection.decide(counts, None, Position(), min_healthy_ppm).groups
    return groups[0].hidden if groups else frozenset()
