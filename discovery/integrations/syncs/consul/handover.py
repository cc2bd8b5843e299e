"""Move the services of one host between its Consul agent and its discovery agent, while both run.

:mod:`.handover_plan` decides what to copy.
"""

import functools
import re
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.api.schema.responses.syncs import Syncs
from discovery.base.reserved_keys import catalog_names, mirrored
from discovery.client.http import Client
from discovery.client.problem import format_problem
from discovery.client.protocol import Unreachable
from discovery.integrations.syncs.consul import copies, handover_plan, objects
from discovery.integrations.syncs.consul.client import ConsulClient
from discovery.integrations.syncs.consul.handover_plan import Registrations
from discovery.integrations.syncs.consul.objects import Check, HealthEntry, Service
from discovery.integrations.syncs.engine.model import SourceUnavailable

POLL_INTERVAL_S: Final = 0.2
_HANDOVER_CHECK: Final = "_handover"  # on a released instance, until the sync has written it
_ANY_SERVICE: Final = "consul-handover-probe"  # only a token that may read all services may read this one
_ACL_REMEDY: Final = "use a token with the rules in docs/integrations/consul/sync.md"
_SYNCS: Final = msgspec.json.Decoder(Syncs)
_SERVICES: Final = msgspec.json.Decoder(dict[str, Service])
_CHECKS: Final = msgspec.json.Decoder(dict[str, Check])
_ANY: Final = msgspec.json.Decoder()


class HandoverError(Exception):
    """The handover cannot continue. It is safe to repeat."""


class AgentApi:
    """The ``/v1`` API of either agent. Its methods raise HandoverError."""

    def __init__(self, client: ConsulClient | Client) -> None:
        self.system: Final = "Consul" if isinstance(client, ConsulClient) else "discovery"
        self._client = client

    def send(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request that must succeed, and return the body of its response."""
        try:
            if isinstance(self._client, ConsulClient):
                result = self._client.request(method, path, body=body)
                if result.filtered:
                    raise HandoverError(f"Consul's ACLs hide part of {path}; {_ACL_REMEDY}")
                return result.body
            response = self._client.get(path) if method == "GET" else self._client.write(method, path, body)
        except (SourceUnavailable, Unreachable) as error:
            raise HandoverError(str(error)) from error
        if response.status != HTTPStatus.OK:
            if not path.startswith("/v1/"):
                raise HandoverError(format_problem(response))
            text = response.body[:300].decode(errors="replace").strip()
            raise HandoverError(f"discovery at {response.server} returned {response.status} for {path}: {text}")
        return response.body

    def read[T](self, path: str, decoder: msgspec.json.Decoder[T]) -> T:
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

    def unknown_fields(self) -> frozenset[str]:
        """Return the fields of a service that the agent does not accept."""
        match self.system, self.read("/v1/agent/self", _ANY):
            case "Consul", {"Config": {"Version": str(version)}}:
                return handover_plan.unknown_fields(version)
        return frozenset()

    def require_readable(self, *resources: tuple[str, str]) -> None:
        """Refuse a token that may not read all services, or these resources of Consul. Lists would omit them."""
        if not isinstance(self._client, ConsulClient):
            self.send("GET", f"/api/v1/namespaces/{catalog_names.NAMESPACE}/services/{_ANY_SERVICE}/instances")
            return
        try:
            denied = self._client.unreadable([("service", ""), *resources])
        except SourceUnavailable as error:
            raise HandoverError(str(error)) from error
        for resource, name in denied:
            raise HandoverError(f"the Consul token lacks read on {resource} {name!r}; {_ACL_REMEDY}")

    def registrations(self) -> Registrations:
        """Return the agent's services and checks."""
        return Registrations(self.read("/v1/agent/services", _SERVICES), self.read("/v1/agent/checks", _CHECKS))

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
        HandoverError: from any method, if the names of the agents do not match, and if the token may not read all that
            the old agent has.
    """

    def __init__(
        self, consul: AgentApi, discovery: AgentApi, *, back: bool, sync: str, report: Callable[[str], None]
    ) -> None:
        self._consul, self._discovery = consul, discovery
        self._old, self._new = (discovery, consul) if back else (consul, discovery)
        self._back = back
        self._sync = sync
        self._report = report
        name = consul.node.lower()
        if discovery.node not in (name.partition(".")[0], re.sub(r"[^a-z0-9]", "-", name)):
            raise HandoverError(
                f"the Consul agent is {consul.node!r}, but the discovery agent is {discovery.node!r}; "
                "run this command on one host, and give its discovery agent the Consul node name as --id"
            )
        self._old.require_readable(("node", consul.node))

    def require_no_sessions(self) -> None:
        """Refuse to continue if the old agent has sessions, whose users would take their locks again elsewhere."""
        self._old.require_readable(("session", self._old.node))
        if sessions := self._old.read(f"/v1/session/node/{quote(self._old.node, safe='')}", _ANY):
            names = ", ".join(sorted(session.get("Name") or session["ID"] for session in sessions))
            raise HandoverError(
                f"the {self._old.system} agent has sessions, which do not move: {names}. Their locks could get a "
                "second holder. Stop their users or point them at a server first; "
                "see docs/integrations/consul/migration.md"
            )

    def require_applied_files(self) -> None:
        """Refuse to continue if the discovery agent cannot register its files, because copies of them would expire."""
        match self._discovery.read("/v1/agent/self", _ANY):
            case {"Stats": {"agent": {"definition_errors": count}}} if count != "0":
                raise HandoverError(
                    "the discovery agent has errors in its service files, so their checks would not run; see its log. "
                    "If it lacks a permission, give each definition a token; see docs/guides/service-files.md"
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
        old, new = self._old.registrations(), self._new.registrations()
        if mesh := [id for id, item in old.services.items() if handover_plan.is_nomads(item) and not item.is_ordinary]:
            raise HandoverError(
                f"Nomad runs tasks of the service mesh, which does not move: {', '.join(sorted(mesh))}. "
                "Move these jobs to other hosts first, or remove their connect blocks"
            )
        for step in handover_plan.steps(old, new, grace_s, back=self._back, unknown=self._new.unknown_fields()):
            self._report(step.text)
            if step.path and not dry_run:
                self._new.send("PUT", step.path, step.body)

    def wait_for_copies(self, timeout_s: float) -> None:
        """Wait until Consul has the sync's copy of each service, so that its own agent can leave."""
        remedy = f"check that the sync {self._sync!r} runs with --direction both and selects them, or pass --one-way"
        node = copies.node_name(self._discovery.node, self._sync)
        self._wait(lambda service, old: _is_as_healthy(self._consul.entry(node, service), old), timeout_s, remedy)

    def wait_for_new_agent(self, timeout_s: float) -> None:
        """Wait until the new agent's catalog has an equivalent of each service, as healthy as on the old one."""

        def has_arrived(service: Service, old: Registrations) -> bool:
            entry = self._new.entry(self._new.node, service)
            if entry is None or entry.service.mirror or not handover_plan.is_equivalent(service, entry.service):
                return False
            has_check = any(check.service_id for check in entry.checks or ())
            if self._back and old.checks_of(service.id) and not has_check:  # Nomad registers its own check separately
                return False
            return _is_as_healthy(entry, old)

        remedy = f"check their health, ports, tags and weights on the {self._new.system} agent"
        self._wait(has_arrived, timeout_s, f"{remedy}, and that Nomad runs if it owns them" if self._back else remedy)

    def release(self, timeout_s: float) -> None:
        """Replace each service of the discovery agent with a mirrored instance, and wait until the sync has it."""
        released = self._discovery.registrations().services
        for service in released.values():
            self._report(f"release service {service.id} to the sync")
            path = f"/v1/agent/service/deregister/{quote(service.id, safe='')}?mirror=consul/{self._sync}"
            self._discovery.send("PUT", path)

        def is_mirrored(service: Service, _: Registrations) -> bool:
            entry = self._discovery.entry(self._consul.node, service)
            if entry is None:
                return service.id not in released  # the sync need not select a service that never moved
            return bool(entry.service.mirror) and all(check.check_id != _HANDOVER_CHECK for check in entry.checks or ())

        remedy = f"check that the sync {self._sync!r} mirrors them, and that nothing registers with the discovery agent"
        # Consul's list includes the services that an earlier attempt released.
        self._wait(is_mirrored, timeout_s, remedy, self._consul)

    def _wait(
        self,
        is_done: Callable[[Service, Registrations], bool],
        timeout_s: float,
        remedy: str,
        agent: AgentApi | None = None,
    ) -> None:
        """Wait until a condition has held for each service that an agent still has, by default the old one."""
        deadline = time.monotonic() + timeout_s
        done: set[str] = set()
        while True:
            current = (agent or self._old).registrations()
            awaited = {id: item for id, item in current.services.items() if handover_plan.is_awaited(item, current)}
            done |= {id for id, service in awaited.items() if id not in done and is_done(service, current)}
            if not (waiting := sorted(awaited.keys() - done)):
                return
            if time.monotonic() > deadline:
                raise HandoverError(f"timed out waiting for the services {', '.join(waiting)}; {remedy}")
            time.sleep(POLL_INTERVAL_S)


def _is_as_healthy(entry: HealthEntry | None, old: Registrations) -> bool:
    if entry is None:
        return False
    checks = [check for check in entry.checks or () if check.name != mirrored.NO_TRAFFIC]
    return objects.worst(checks) != "critical" or old.is_critical(entry.service)
