"""Keep clients from forging the metadata with which a container tracker reports a cluster address. No I/O.

Callers get that address in place of the registered ones, and a service address leads to it. A forged one would open a
way to another service's container.
"""

from typing import Final

from discovery.base.access.acl import Access
from discovery.base.errors import FieldError, Forbidden
from discovery.base.model import CONTAINER_HOST, Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.traffic import reach
from discovery.base.traffic.reach import CONTAINER_ID

_KEYS: Final = frozenset({reach.CLUSTER_ADDRESS, reach.CLUSTER_PORTS})
_RULE: Final = "may be set only by the container tracker of the instance's host"


def _is_same_container(spec: Instance, stored: Instance) -> bool:
    """Return whether the tracker would still take an instance for its own, and remove it with its container."""
    meta, stored_meta = dict(spec.meta), dict(stored.meta)
    has_same_owner = all(meta.get(key) == stored_meta.get(key) for key in (CONTAINER_ID, CONTAINER_HOST))
    return has_same_owner and spec.addresses == stored.addresses


def authorize(access: Access, spec: Instance, stored: InstanceRecord | None) -> None:
    """Check the metadata of a registration that would replace ``stored``. Raises Forbidden."""
    for key, value in spec.meta:
        if key not in _KEYS:
            continue
        is_repeated = stored is not None and (key, value) in stored.spec.meta and _is_same_container(spec, stored.spec)
        is_of_other_site = sites.is_mirror(spec.namespace)  # no caller gets the addresses of another overlay
        # An edge that did not join has a token that speaks for any host, as a node's does.
        may_be_tracker = access.owns(spec) or access.allows("register", PERMISSION_TARGET)
        if not (is_repeated or is_of_other_site or may_be_tracker):
            detail = f"the metadata {key} {_RULE}, because it leads calls into the overlay: remove that key"
            raise Forbidden(detail, (FieldError(f"meta.{key}", _RULE),))
