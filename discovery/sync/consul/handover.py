"""Move the services of one host between its Consul agent and its discovery agent, while both run.

An agent does not return the definitions of its checks. A check that the new agent lacks therefore becomes a TTL check
with the same ID and status, which lasts until its application reports to it or registers it again.
"""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec

from discovery.client.http import Client
from discovery.client.protocol import Unreachable
from discovery.sync.consul import copies, objects
from discovery.sync.consul.client import ConsulClient
from discovery.sync.consul.objects import Check, HealthEntry, Service
from discovery.sync.engine.model import SourceUnavailable

POLL_INTERVAL_S: Final = 0.2
_NODE_MAINTENANCE: Final = "_node_maintenance"
_SERVICE_MAINTENANCE: Final = "_service_maintenance:"
_LIVENESS_CHECK: Final = "serfHealth"
_HANDOVER_CHECK: Final = "_handover"  # on a released instance, until the sync has written it
_COPY_NOTE: Final = "(copied by consul-handover)"  # ends the notes of a check until its application registers it again
_COPIED: Final = {"ID", "Address", "Tags", "Meta", "Weights", "TaggedAddresses", "EnableTagOverride"}

_T = TypeVar("_T")


class _Settings(msgspec.Struct):
    consul_ids: str


class _Sync(msgspec.Struct):
    sync: str
    replicas: int
    stale: bool


class _Syncs(msgspec.Struct):
    syncs: list[_Sync]


_SETTINGS: Final = msgspec.json.Decoder(_Settings)
_SYNCS: Final = msgspec.json.Decoder(_Syncs)
_SERVICES: Final = msgspec.json.Decoder(dict[str, Service])
_CHECKS: Final = msgspec.json.Decoder(dict[str, Check])
_ANY: Final = msgspec.json.Decoder()


class HandoverError(Exception):
    """The handover cannot continue. It is safe to repeat."""


class Step(NamedTuple):
    """A write to an agent, and its description for the user."""

    text: str
    path: str
    body: object = None


class Agent:
    """The ``/v1`` API of either agent. Its methods raise HandoverError."""

    def __init__(self, client: ConsulClient | Client) -> None:
        self.system: Final = "Consul" if isinstance(client, ConsulClient) else "discovery"
        self._client = client

    def send(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request that must succeed, and return the body of its response."""
        try:
            if isinstance(self._client, ConsulClient):
                return self._client.request(method, path, body=body).body
            response = self._client.get(path) if method == "GET" else self._client.write(method, path, body)
        except (SourceUnavailable, Unreachable) as error:
            raise HandoverError(str(error)) from error
        if response.status != HTTPStatus.OK:
            text = response.body[:300].decode(errors="replace").strip()
            raise HandoverError(f"discovery at {response.server} returned {response.status} for {path}: {text}")
        return response.body

    def read(self, path: str, decoder: msgspec.json.Decoder[_T]) -> _T:
        """Read and decode a response."""
        try:
            return decoder.decode(self.send("GET", path))
        except ValueError as error:
            raise HandoverError(f"cannot decode the response of {self.system} for {path}: {error}") from None

    @functools.cached_property
    def node(self) -> str:
        """The agent's node name."""
        match self.read("/v1/agent/self", _ANY):
            case {"Config": {"NodeName": str(name)}}:
                return name
        raise HandoverError(f"the {self.system} agent did not return its name")

    def services(self) -> dict[str, Service]:
        """Return the agent's services by ID."""
        return self.read("/v1/agent/services", _SERVICES)

    def checks(self) -> dict[str, Check]:
        """Return the agent's checks by ID."""
        return self.read("/v1/agent/checks", _CHECKS)

    def entry(self, node: str, service: Service) -> HealthEntry | None:
        """Return a service of a node as the catalog has it."""
        entries = self.read(f"/v1/health/service/{quote(service.service, safe='')}", objects.HEALTH)
        return next((e for e in entries if (e.node.node.lower(), e.service.id) == (node.lower(), service.id)), None)


class Handover:
    """The move of one host.

    Args:
        sync: the name of the running sync.
        report: receives a line of text for each step.

    Raises:
        HandoverError: from any method, if the names of the agents do not match, and if Consul IDs are cluster-wide.
    """

    def __init__(
        self, consul: Agent, discovery: Agent, *, back: bool, sync: str, report: Callable[[str], None]
    ) -> None:
        self._consul, self._discovery = consul, discovery
        self._old, self._new = (discovery, consul) if back else (consul, discovery)
        self._sync = sync
        self._report = report
        name = consul.node.lower()
        if discovery.read("/api/v1/settings", _SETTINGS).consul_ids != "agent":
            raise HandoverError(
                "the cluster has cluster-wide Consul IDs, so hosts that share a service ID would overwrite each other; "
                "run `discovery settings --consul-ids agent` first"
            )
        if discovery.node not in (name.partition(".")[0], re.sub(r"[^a-z0-9]", "-", name)):
            raise HandoverError(
                f"the Consul agent is {consul.node!r}, but the discovery agent is {discovery.node!r}; "
                "run this command on one host, and give its discovery agent the Consul node name as --id"
            )

    def require_no_sessions(self) -> None:
        """Refuse to continue if the old agent has sessions, whose users would take their locks again elsewhere."""
        if sessions := self._old.read(f"/v1/session/node/{quote(self._old.node, safe='')}", _ANY):
            names = ", ".join(sorted(session.get("Name") or session["ID"] for session in sessions))
            raise HandoverError(
                f"the {self._old.system} agent has sessions, which do not move: {names}. Their locks could get a "
                "second holder. Stop their users or point them at a server first; see docs/guides/migration.md"
            )

    def require_sync(self) -> None:
        """Refuse to continue without the sync, because the instances that :meth:`release` leaves would expire."""
        syncs = self._discovery.read("/api/v1/syncs", _SYNCS).syncs
        if not any(item.sync == f"consul/{self._sync}" and item.replicas and not item.stale for item in syncs):
            raise HandoverError(
                f"the sync {self._sync!r} is not running or is stale; check `discovery sync status` and --name"
            )

    def copy(self, grace_s: float, *, dry_run: bool) -> None:
        """Register the services and checks that the new agent lacks, and renew those of an earlier attempt."""
        old, new = (self._old.services(), self._old.checks()), (self._new.services(), self._new.checks())
        for service in old[0].values():
            if not service.is_ordinary:
                self._report(f"skip service {service.id}: the service mesh does not move")
        for step in steps(*old, *new, grace_s):
            self._report(step.text)
            if not dry_run:
                self._new.send("PUT", step.path, step.body)

    def wait_for_copies(self, timeout_s: float) -> None:
        """Wait until Consul has the sync's copy of each service, so that its own agent can leave."""
        remedy = f"check that the sync {self._sync!r} runs with --direction both and selects them, or pass --one-way"
        node = copies.node_name(self._discovery.node, self._sync)
        self._wait(lambda service: self._is_as_healthy(service, self._consul.entry(node, service)), timeout_s, remedy)

    def wait_for_new_agent(self, timeout_s: float) -> None:
        """Wait until the new agent's catalog has each service with the same port, and as healthy as on the old one."""

        def has_arrived(service: Service) -> bool:
            entry = self._new.entry(self._new.node, service)
            if entry is None or entry.service.mirror or entry.service.default_port != service.default_port:
                return False
            return self._is_as_healthy(service, entry)

        self._wait(has_arrived, timeout_s, f"check their health and ports on the {self._new.system} agent")

    def release(self, timeout_s: float) -> None:
        """Replace each service of the discovery agent with a mirrored instance, and wait until the sync has it."""
        released = self._discovery.services()
        for service in released.values():
            self._report(f"release service {service.id} to the sync")
            path = f"/v1/agent/service/deregister/{quote(service.id, safe='')}?mirror=consul/{self._sync}"
            self._discovery.send("PUT", path)

        def is_mirrored(service: Service) -> bool:
            entry = self._discovery.entry(self._consul.node, service)
            if entry is None:
                return service.id not in released  # the sync need not select a service that never moved
            return bool(entry.service.mirror) and all(check.check_id != _HANDOVER_CHECK for check in entry.checks or ())

        remedy = f"check that the sync {self._sync!r} mirrors them, and that nothing registers with the discovery agent"
        # Consul's list includes the services that an earlier attempt released.
        self._wait(is_mirrored, timeout_s, remedy, self._consul)

    def _is_as_healthy(self, service: Service, entry: HealthEntry | None) -> bool:
        if entry is None:
            return False
        checks = [check for check in self._old.checks().values() if check.service_id in ("", service.id)]
        return entry.status != "critical" or objects.worst(checks) == "critical"

    def _wait(
        self, is_done: Callable[[Service], bool], timeout_s: float, remedy: str, agent: Agent | None = None
    ) -> None:
        """Wait until a condition holds for each service of an agent, by default the old one."""
        deadline = time.monotonic() + timeout_s
        waiting = [service for service in (agent or self._old).services().values() if service.is_ordinary]
        while waiting := [service for service in waiting if not is_done(service)]:
            if time.monotonic() > deadline:
                ids = ", ".join(sorted(service.id for service in waiting))
                raise HandoverError(f"timed out waiting for the services {ids}; {remedy}")
            time.sleep(POLL_INTERVAL_S)


def steps(
    services: dict[str, Service], checks: dict[str, Check], new_services: dict[str, Service],
    new_checks: dict[str, Check], grace_s: float,
) -> Iterator[Step]:  # fmt: skip
    """Yield the writes that give the new agent what only the old one has. Node checks come first."""
    missing: dict[str, list[Check]] = {}
    for check in checks.values():
        if check.check_id not in new_checks and check.check_id != _LIVENESS_CHECK:
            missing.setdefault(check.service_id, []).append(check)
        elif check.check_id in new_checks and new_checks[check.check_id].notes.endswith(_COPY_NOTE):
            path = f"/v1/agent/check/update/{quote(check.check_id, safe='')}"
            yield Step(f"renew check {check.check_id}, which is still a copy", path, {"Status": check.known_status})
    yield from (_check_step(check, grace_s) for check in missing.get("", ()))
    for service in services.values():
        if not service.is_ordinary:
            continue
        remaining = missing.get(service.id, [])
        if service.id not in new_services:
            included = [check for check in remaining if not check.check_id.startswith(_SERVICE_MAINTENANCE)]
            remaining = [check for check in remaining if check not in included]
            body = {name: value for name, value in msgspec.to_builtins(service).items() if value and name in _COPIED}
            body |= {"Name": service.service, "Port": service.default_port}
            body["Checks"] = [_ttl_check(check, grace_s, "CheckID") for check in included]
            note = f", with TTL checks of {grace_s:g}s: {', '.join(c.check_id for c in included)}" if included else ""
            yield Step(f"copy service {service.id}{note}", "/v1/agent/service/register", body)
        yield from (_check_step(check, grace_s) for check in remaining)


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
