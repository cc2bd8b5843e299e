"""The filters of ``discovery instances``, and what it adds to the API's list: reasons and hints.

The modules of ``explain`` are imported late, because a list of healthy instances does not need them.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Hashable, Mapping, Sequence
from http import HTTPStatus
from typing import Final

from discovery.base import limits
from discovery.base.model import CONTAINER_HOST, STATUSES
from discovery.base.naming import environments
from discovery.base.traffic.reach import CLUSTER_ADDRESS, CONTAINER_ID, HOST_ADDRESS
from discovery.base.validation import address_rules
from discovery.cli.common import decoding, options, output
from discovery.client import http
from discovery.client.service_names import Service
lazy from discovery.api.schema.responses.agents import Agents
lazy from discovery.api.schema.responses.check_results import CheckResults
lazy from discovery.api.schema.responses.events import Events
lazy from discovery.api.schema.responses.instances import Instances, InstanceView
lazy from discovery.api.schema.responses.selection import Selection
lazy from discovery.api.schema.responses.services import Namespaces
lazy from discovery.cli.explain import collect, diagnosis, instances

type Filter = Callable[[InstanceView], bool]

EXPLAINED_SERVICES_MAX: Final = 20
REASON_CHARS_MAX: Final = 120
_NAMED_HOSTS_MAX: Final = 10
_IDS_PER_REQUEST: Final = 20
_IDLE_RULES: Final = ("split", "priority", "weight")
UI_STATUSES: Final[Mapping[str, Filter]] = {
    "passing": lambda instance: instance.status == "ready" and not _has_doubt(instance),
    "warning": lambda instance: instance.status == "ready" and _has_doubt(instance),
    "critical": lambda instance: instance.status == "not_ready",
    "drained": lambda instance: instance.status in ("draining", "maintenance"),
}
STATUS_WORDS: Final = (*STATUSES, *UI_STATUSES)


def _has_doubt(instance: InstanceView) -> bool:
    return bool(instance.warning or instance.suspect)


def on_host(client: http.Client, host: str) -> Filter:
    """Return a test for the instances of a host: those that name it, and those that name none and have its address."""
    host = host.strip().lower()

    @functools.cache  # most instances name their host, and the list of agents can be long
    def agent_addresses() -> set[str]:
        response = client.get(http.path("agents"))
        if not response.ok:
            output.hint("the agents cannot be listed, so instances that name no host are left out")
            return set()
        return {agent.address for agent in decoding.decode(response, Agents).agents if agent.name == host}

    def is_on_host(instance: InstanceView) -> bool:
        if host in instance.addresses or host == instance.meta.get(HOST_ADDRESS):
            return True
        named = instance.host or instance.node
        if named:
            return named.lower() == host
        return not agent_addresses().isdisjoint(instance.addresses)

    return is_on_host


def wanted_address(text: str) -> str:
    """Convert the value of an ``--address`` that selects instances. A network after ``@`` is ignored."""
    address = options.address(text)
    return address_rules.canonical_host(address if isinstance(address, str) else address["address"])


def at_address(address: str) -> Filter:
    """Return a test for the instances that ``?address=`` finds. They must be listed with their service addresses."""

    def is_at_address(instance: InstanceView) -> bool:
        meta = instance.meta
        others = (meta.get(CLUSTER_ADDRESS), meta.get(HOST_ADDRESS), instance.service_address)
        return address in instance.addresses or address in others

    return is_at_address


def host_of(instance: InstanceView) -> str:
    """Return the name of an instance's host, or "". A container has one even if its host has no agent."""
    return instance.host or instance.meta.get(CONTAINER_HOST, "")


def refuse_ambiguous(address: str, instances: Sequence[InstanceView]) -> None:
    """Exit if containers on several hosts have registered an address. Every host has its own 172.17.0.2."""
    containers = [each for each in instances if CONTAINER_ID in each.meta and address in each.addresses]
    by_host = {host_of(container): container for container in containers}
    if len(by_host) < 2:
        return
    places = []
    for host, container in sorted(by_host.items())[:_NAMED_HOSTS_MAX]:
        cluster_address = container.meta.get(CLUSTER_ADDRESS)
        suffix = f" at {cluster_address}" if cluster_address else ""
        places.append(f"{host} ({output.instance_name(container)}{suffix})")
    if len(by_host) > len(places):
        places.append("and more")
    output.fail(
        output.row([f"containers on {len(by_host)} hosts have the address {address}: {', '.join(places)}"]),
        hint=f"select one with `--address {address} --host NAME`, by its cluster address, or by its instance name",
    )


def reasons(client: http.Client, page: Instances, *, is_one_service: bool) -> dict[str, str]:
    """Return why instances get no traffic or have a warning, by their full names. It takes few requests."""
    found = _health_reasons(client, page.instances)
    ready: dict[Service, list[InstanceView]] = {}
    for instance in page.instances:
        if instance.status == "ready":
            ready.setdefault(Service(instance.namespace, instance.service), []).append(instance)
    services = [service for service, members in ready.items() if _may_be_idle(members, page, is_one_service)]
    for service in services[:EXPLAINED_SERVICES_MAX]:
        for name, reason in _idle_reasons(client, service, ready[service]).items():
            found[name] = f"{found[name]}; {reason}" if name in found else reason
    return found


def _kind(instance: InstanceView) -> Hashable:
    """Return all that decides whether a ready instance of a service is idle."""
    return frozenset(instance.tags), instance.priority, instance.weight > 0


def _may_be_idle(members: Sequence[InstanceView], page: Instances, is_one_service: bool) -> bool:
    """Return whether it is worth asking the server about these ready instances of a service."""
    if any(instance.weight == 0 for instance in members):
        return True
    if not is_one_service:  # such a list has no settings
        return len(set(map(_kind, members))) > 1
    return bool(page.settings and (page.settings.split or page.settings.use_priority))


def _idle_reasons(client: http.Client, service: Service, members: Sequence[InstanceView]) -> dict[str, str]:
    """Ask the server about one instance of each kind. The list may lack the instances that keep these idle."""
    examples = {_kind(instance): instance.id for instance in members}
    details: dict[str, str] = {}
    for ids in itertools.batched(examples.values(), _IDS_PER_REQUEST, strict=False):
        # With an empty locality, the result does not depend on where this command runs.
        body = decoding.read_optional(
            client, service.path("selection"), Selection, id=",".join(ids), limit=1, locality=""
        )
        if body and body.outcomes:
            details |= {outcome.id: outcome.detail for outcome in body.outcomes if outcome.rule in _IDLE_RULES}
    by_kind = {kind: details[id] for kind, id in examples.items() if id in details}
    return {output.instance_name(each): by_kind[_kind(each)] for each in members if _kind(each) in by_kind}


def _health_reasons(client: http.Client, entries: Sequence[InstanceView]) -> dict[str, str]:
    """Return why instances are not ready, are suspect or have a warning."""
    found = {}
    by_service: dict[Service, list[InstanceView]] = {}
    for instance in entries:
        if instance.status != "ready" or _has_doubt(instance):
            by_service.setdefault(Service(instance.namespace, instance.service), []).append(instance)
            name = output.instance_name(instance)
            found[name] = f"see `discovery explain {name}`"
    for service, members in list(by_service.items())[:EXPLAINED_SERVICES_MAX]:
        first = {instance.id: instance for instance in members[: instances.LISTED_MAX]}
        results = decoding.read_optional(client, service.path("checks"), CheckResults, id=",".join(first))
        query = {"namespace": service.namespace, "service": service.name}
        recent = decoding.read_optional(client, http.path("events"), Events, **query)
        for result in results.instances if results else ():
            instance = first[result.id]
            _, reason = instances.why(instance, result, recent.events if recent else [])
            found[output.instance_name(instance)] = output.shortened(reason, REASON_CHARS_MAX)
    return found


def environment_hint(client: http.Client, namespace: str) -> str:
    """Return a hint if environments have the containers of a namespace under other names, or an empty string."""
    page = decoding.read_optional(client, http.path("namespaces"), Namespaces, limit=limits.LIST_LIMIT_MAX)
    variants = environments.variants(namespace, page.namespaces if page else ())
    return f"environments have their containers of {namespace} in {', '.join(variants)}" if variants else ""


def hint_if_unknown(client: http.Client, service: Service) -> None:
    """If a service does not exist, say what became of it or which names are similar, as ``explain`` does."""
    with contextlib.suppress(http.Unreachable):
        if client.get(service.path()).status == HTTPStatus.NOT_FOUND:
            if hint := environment_hint(client, service.namespace):
                output.hint(hint)
            found = diagnosis.diagnose(collect.Collector(client.get).collect(str(service), service.namespace))
            for finding in found.findings[:1]:
                output.hint(f"{finding.message} {finding.remedy}")
