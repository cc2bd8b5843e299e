"""What a request may do to the own status of a native instance that has checks. No I/O.

Only its checks make such an instance ready. The one exception is a first registration that asks for ``ready``.
"""

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic.health import hold_of


def after_registration(spec: Instance, old: Instance | None, *, asks_for_status: bool) -> Instance:
    """Return a registered instance with the status that its checks allow.

    Args:
        spec: has the status of the request, or else that of ``old``.
        old: the instance that it replaces, without holds.
    """
    if spec.checks is None or hold_of(spec.status):
        return spec
    if old is not None and _probes(spec) <= _probes(old):
        if hold_of(old.status):  # no result is stored beside such a status
            return replace(spec, status="not_ready", status_is_reported=False)
        return replace(spec, status=old.status, warning=old.warning, status_is_reported=False)
    status = spec.status if asks_for_status else "not_ready"
    return replace(spec, status=status, warning=False, status_is_reported=False)


def _probes(spec: Instance) -> set[object]:
    """Return what the checks ask. A result stays valid if only their timing or their credentials change."""
    checks = () if spec.checks is None else spec.checks.items
    return {
        (spec.addresses[check.place], check.target, check.port, check.type, check.path, check.service, check.alias)
        for check in checks
    }
