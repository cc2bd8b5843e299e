"""Plan the writes that move a host's services from one agent to the other. No I/O.

An agent does not return the definitions of its checks. A check that the new agent lacks therefore becomes a TTL check
with the same ID and status, which lasts until its application reports to it or registers it again.

Nomad never registers a check again while its ID exists, not even after a restart. But every 30 s it registers each
service that differs from its own, and a task's service includes the checks. The copy of a Nomad service therefore has
one more metadata pair. Nomad then replaces the service and its checks in one request, and they keep their status.
"""

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.integrations.syncs.consul.objects import Check, Service, Weights, worst

COPY_META_KEY: Final = "discovery-handover"
"""Marks the copy of a Nomad service until Nomad replaces it."""
_COPY_NOTE: Final = "(copied by consul-handover)"  # ends the notes of a check until its application registers it again
_NODE_MAINTENANCE: Final = "_node_maintenance"
_SERVICE_MAINTENANCE: Final = "_service_maintenance:"
_NOMAD_TASK: Final = "_nomad-task-"
_NOMAD_AGENTS: Final = ("_nomad-client-", "_nomad-server-")
_NOMAD_CHECK: Final = "_nomad-check-"
_COPIED: Final = {"ID", "Address", "Tags", "Meta", "Weights", "TaggedAddresses", "EnableTagOverride"}
_FIRST_RELEASES: Final = {"SocketPath": (1, 10), "Locality": (1, 17), "Ports": (1, 22)}  # older ones reject the field


class Registrations(NamedTuple):
    """The services and checks of an agent, by ID."""

    services: dict[str, Service]
    checks: dict[str, Check]

    def checks_of(self, service_id: str) -> list[Check]:
        """Return the checks of a service, or with an empty ID those of the node."""
        return [check for check in self.checks.values() if check.service_id == service_id]

    def is_critical(self, service: Service) -> bool:
        """Return whether a check of a service or of the node fails."""
        return worst([*self.checks_of(""), *self.checks_of(service.id)]) == "critical"


class Step(NamedTuple):
    """A write to an agent, and its description for the user. Without a path it is only a notice."""

    text: str
    path: str = ""
    body: object = None


def is_nomads(service: Service) -> bool:
    """Return whether Nomad has registered a service, for a task or for itself."""
    return service.id.startswith((_NOMAD_TASK, *_NOMAD_AGENTS))


def unknown_fields(consul_version: str) -> frozenset[str]:
    """Return the fields of a service that a release of Consul does not have."""
    release = tuple(map(int, re.findall(r"[0-9]{1,6}", consul_version)[:2]))
    return frozenset(name for name, first in _FIRST_RELEASES.items() if release < first)


def steps(
    old: Registrations,
    new: Registrations,
    grace_s: float,
    *,
    back: bool = False,
    unknown: frozenset[str] = frozenset(),
) -> Iterator[Step]:
    """Yield the writes that give the new agent what only the old one has. Node checks come first.

    Args:
        back: the new agent is Consul's, and already has the port that applications use.
        unknown: the fields of a service that the new agent does not accept.
    """
    for check in old.checks.values():
        if check.check_id in new.checks and new.checks[check.check_id].notes.endswith(_COPY_NOTE):
            path = f"/v1/agent/check/update/{quote(check.check_id, safe='')}"
            yield Step(f"renew check {check.check_id}, which is still a copy", path, {"Status": check.known_status})
    yield from (_check_step(check, grace_s) for check in _missing(old.checks_of(""), new))
    for service in old.services.values():
        checks, present = old.checks_of(service.id), new.services.get(service.id)
        if not service.is_ordinary:
            yield Step(f"skip service {service.id}: the service mesh does not move")
            continue
        if _is_left_to_nomad(service, checks, back=back):
            if present is None:
                yield Step(f"leave service {service.id} to Nomad")
            elif _is_copy(present) and not back:
                path = f"/v1/agent/service/deregister/{quote(service.id, safe='')}"
                yield Step(f"remove the copy of service {service.id}, which has failed", path)
            continue
        missing = _missing(checks, new)
        if service.id.startswith(_NOMAD_AGENTS) or (present is not None and not _is_copy(present)):
            missing = [check for check in missing if not check.check_id.startswith(_NOMAD_CHECK)]  # it would stay
        if present is None:
            included = [check for check in missing if not check.check_id.startswith(_SERVICE_MAINTENANCE)]
            missing = [check for check in missing if check not in included]
            yield _service_step(service, included, grace_s, unknown)
        yield from (_check_step(check, grace_s) for check in missing)


def is_awaited(service: Service, old: Registrations) -> bool:
    """Return whether a service must reach the new agent. A failing one of Nomad's may be an ended task."""
    return service.is_ordinary and not (is_nomads(service) and worst(old.checks_of(service.id)) == "critical")


def is_equivalent(old: Service, new: Service) -> bool:
    """Return whether two registrations have the same port, DNS names and share. Nomad corrects its own services."""

    def traits(service: Service) -> object:
        return service.default_port, {tag.lower() for tag in service.tags or ()}, service.weights or Weights()

    return is_nomads(old) or traits(old) == traits(new)


def _is_left_to_nomad(service: Service, checks: list[Check], *, back: bool) -> bool:
    """Return whether a service gets no copy, so that it is missing until Nomad registers it.

    On the way back Nomad reaches the new agent already, and the old one runs the real checks meanwhile. The service of
    a Nomad agent does not include its check, so its copy has none and must not stand in for a failing one.
    """
    if not (is_nomads(service) and checks and all(check.check_id.startswith(_NOMAD_CHECK) for check in checks)):
        return False
    return not _is_copy(service) if back else service.id.startswith(_NOMAD_AGENTS) and worst(checks) == "critical"


def _is_copy(service: Service) -> bool:
    return COPY_META_KEY in (service.meta or {})


def _missing(checks: list[Check], new: Registrations) -> list[Check]:
    return [check for check in checks if check.check_id not in new.checks and check.check_id != LIVENESS_CHECK]


def _service_step(service: Service, checks: list[Check], grace_s: float, unknown: frozenset[str]) -> Step:
    fields = {name: value for name, value in msgspec.to_builtins(service).items() if value}
    body = {name: value for name, value in fields.items() if name in {*_COPIED, *_FIRST_RELEASES} - unknown}
    body |= {"Name": service.service, "Checks": [_ttl_check(check, grace_s, "CheckID") for check in checks]}
    if "Ports" not in body:  # Consul accepts only one of the two
        body["Port"] = service.default_port
    text = f"copy service {service.id}"
    if dropped := sorted(unknown & fields.keys()):
        text += f" without {' and '.join(dropped)}, which this release of Consul lacks"
    if is_nomads(service):
        body["Meta"] = {**(service.meta or {}), COPY_META_KEY: "copy"}
        text += ", until Nomad registers it again"
    elif checks:
        text += f", with TTL checks of {grace_s:g}s: {', '.join(check.check_id for check in checks)}"
    return Step(text, "/v1/agent/service/register", body)


def _ttl_check(check: Check, grace_s: float, id_field: str) -> dict[str, Any]:
    notes = f"{check.notes.removesuffix(_COPY_NOTE).strip()} {_COPY_NOTE}".strip()
    fields = {"Name": check.name or check.check_id, "Notes": notes, "Status": check.known_status}
    return {id_field: check.check_id, **fields, "TTL": f"{grace_s:.3f}s"}


def _check_step(check: Check, grace_s: float) -> Step:
    query = f"enable=true&reason={quote(check.notes, safe='')}"
    if check.check_id == _NODE_MAINTENANCE:
        return Step("copy the maintenance of the node", f"/v1/agent/maintenance?{query}")
    if check.check_id.startswith(_SERVICE_MAINTENANCE):
        path = f"/v1/agent/service/maintenance/{quote(check.service_id, safe='')}?{query}"
        return Step(f"copy the maintenance of service {check.service_id}", path)
    body = {**_ttl_check(check, grace_s, "ID"), "ServiceID": check.service_id}
    return Step(f"copy check {check.check_id} as a TTL check of {grace_s:g}s", "/v1/agent/check/register", body)
