"""Turn the kernel's counts, which have addresses, into tallies, which have names and reasons. No I/O."""

import shlex
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from discovery.base.conditions import Condition
from discovery.base.traffic import balancing, projects, reach
from discovery.base.traffic.calls import OTHER_PORTS, CallerName, Reason, Tally
from discovery.base.traffic.container_names import UNKNOWN_PROJECT
from discovery.base.traffic.projects import EVERY, CallerGroup, Opening, PrivateContainer
from discovery.containers.model import compose
from discovery.containers.model.container import Inspected
from discovery.containers.model.overlay_files import BalancedService
from discovery.containers.network.model.plan import KernelPlan, destinations, gateway
from discovery.containers.network.model.targets import Caller, Target

ADVICE_REFUSALS_MIN: Final = 10
ADVICE_S: Final = 600.0
ADVICES_MAX: Final = 3
FENCED_S: Final = 60.0


class Call(NamedTuple):
    """The calls that the kernel counts together. A port is written like ``80/tcp``."""

    source: str
    called: str
    port: str


class Callee(NamedTuple):
    """The registered container that has a cluster address."""

    namespace: str
    service: str
    meta: Mapping[str, str]


class _Owner(NamedTuple):
    name: CallerName
    group: CallerGroup | None = None


@dataclass(frozen=True)
class Situation:
    """A host while one plan was in force. ``containers`` and ``targets`` are by the container's ID.

    Args:
        inactive: the services of the inactive copies, by bridge address. They have no instance there.
    """

    plan: KernelPlan
    containers: Mapping[str, Inspected]
    targets: Mapping[str, Target]
    callers: Mapping[Caller, CallerGroup | None]
    services: Mapping[str, BalancedService]
    openings: Collection[Opening]
    inactive: Mapping[str, BalancedService] = field(default_factory=dict)

    def service_at(self, address: str) -> BalancedService | None:
        """Return the service that a call to an address means, unless that is the address of an instance."""
        return self.services.get(address) or self.inactive.get(address)

    @cached_property
    def owners(self) -> dict[str, _Owner]:
        """The caller at each source address."""
        own = self.plan.tunnel.own
        owners = dict.fromkeys((gateway(own), own.address), _Owner(CallerName("host")))
        groups = {caller.address: group for caller, group in self.callers.items() if group != UNKNOWN_PROJECT}
        for id, inspected in self.containers.items():
            container = inspected.container
            for network in () if container.network_owner else container.networks:
                group = groups.get(network.ipv4)
                member = compose.registered_as(container.labels, own.environment)
                if group is not None and member is not None:
                    owners[network.ipv4] = _Owner(CallerName("service", *member, group.project), group)
                elif id in self.targets:
                    namespace, service, _ = self.targets[id].instances[0]
                    owners[network.ipv4] = _Owner(CallerName("service", namespace, service))
        return owners

    def is_to_host(self, call: Call) -> bool:
        """Return whether a call went to a host's own address in the overlay, as a probe does."""
        is_of_service = reach.block_of(call.called) in self.plan.services.blocks or call.called in self.inactive
        return call.called.endswith(".1") and not is_of_service

    def reached(self, call: Call) -> str:
        """Return an address that a call was led to, or an empty string. Replicas have the same access."""
        service = self.service_at(call.called)
        if service is None:
            return call.called
        backends = service.ports.get(call.port) or service.ports.get(balancing.ANY_PORT, ())
        return backends[0].address if backends else ""


class Counted(NamedTuple):
    """The new connections of one kind of call, while ``situation`` held. ``owner`` has made them."""

    call: Call
    connections: int
    refused: int
    situation: Situation
    owner: _Owner
    at_ms: int

    @property
    def may_be_refused(self) -> bool:
        """The kernel counts only the refusals of TCP. One UDP flow can get any number of them, or none."""
        return bool(self.refused) or not self.call.port.endswith("/tcp")

    @property
    def address_to_look_up(self) -> str:
        """The cluster address whose container :meth:`tally` must know, or an empty string."""
        if self.call.called in self.situation.services and not self.may_be_refused:
            return ""
        return self.situation.reached(self.call)

    def tally(self, callee: Callee | None) -> Tally:
        """Return the calls with names and a reason."""
        named = self.situation.service_at(self.call.called)
        namespace, service, address = "", "", self.call.called
        if named is not None:
            namespace, service, address = named.namespace, named.name, ""
        elif callee is not None:
            namespace, service, address = callee.namespace, callee.service, ""

        reason = self._reason(named, callee) if self.may_be_refused else "closed"
        is_known = named is not None or callee is not None
        is_refused_udp = is_known and not self.call.port.endswith("/tcp") and reason != "closed"
        refused = self.connections if is_refused_udp else self.refused
        reasons = {reason: refused} if refused else {}
        refused_ms = self.at_ms if refused else 0
        name = self.owner.name
        port = self.call.port if reach.is_port(self.call.port) else OTHER_PORTS
        return Tally(namespace, service, port, name, address, self.connections, reasons, self.at_ms, refused_ms)

    def _reason(self, service: BalancedService | None, callee: Callee | None) -> Reason:
        call, situation = self.call, self.situation
        members = situation.plan.last_resorts.get(call.called)
        if members is not None and all(member.address != call.source for member in members):
            return "no_instance"
        if service is not None and not situation.reached(call):
            return "port_not_open" if service.ports else "no_instance"
        number, _, protocol = call.port.partition("/")
        slots = situation.plan.balancing.slots.get(call.called, {})
        if service is not None and not destinations(slots, (int(number), protocol)):  # as when their host is dead
            return "no_instance"
        if callee is None:  # a service address can lead to a program outside the overlay
            return "no_instance" if service is None else "closed"

        is_on_this_host = situation.reached(call) in situation.plan.targets
        if is_on_this_host and self.owner.name.kind == "host":
            return "closed"
        if private := projects.from_meta(callee.meta):
            verdict = projects.decide(self.owner.group, private, call.port, situation.openings)
            return verdict if verdict in ("private", "other_network") else "closed"
        is_open = call.port in callee.meta.get(reach.CLUSTER_PORTS, "").split(",")
        return "closed" if is_open or is_on_this_host else "port_not_open"


def counted(
    connections: Mapping[Call, int], refusals: Mapping[Call, int], before: Situation, now: Situation, at_ms: int
) -> Iterator[Counted]:
    """Yield the calls that were made under one plan. A container that the next plan is for may have called already."""
    for call in connections.keys() | refusals.keys():
        if not before.is_to_host(call):
            owner = before.owners.get(call.source) or now.owners.get(call.source) or _Owner(CallerName("container"))
            yield Counted(call, connections.get(call, 0), refusals.get(call, 0), before, owner, at_ms)


class Refusals:
    """The callers that private projects keep refusing. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, PrivateContainer], tuple[int, float]] = {}  # by the caller's project

    def note(self, tally: Tally, callee: Callee | None, now_s: float) -> None:
        """Note new calls."""
        private = None if callee is None else projects.from_meta(callee.meta)
        if private is not None and "private" in tally.reasons:
            key = tally.caller.project, private
            count, _ = self._counts.get(key, (0, 0))
            self._counts[key] = count + tally.reasons["private"], now_s

    def conditions(self, openings: Collection[Opening], now_s: float) -> Iterator[Condition]:
        """Yield advice for the callers that have been refused often and recently, and still would be."""
        self._counts = {
            (caller, private): (count, last_s)
            for (caller, private), (count, last_s) in self._counts.items()
            if now_s - last_s < ADVICE_S and not private.is_open_to(caller or EVERY, openings)
        }
        frequent = (key for key, (count, _) in self._counts.items() if count >= ADVICE_REFUSALS_MIN)
        pairs = sorted({(caller, f"{private.service}.{private.group.project}") for caller, private in frequent})
        for caller, target in pairs[:ADVICES_MAX]:
            who = f"the project {caller}" if caller else "a caller outside the projects"
            command = shlex.join(["discovery", "overlay", "open", target, "--to", caller])
            # Only '*' would open the service to a caller without a project, and so to everybody.
            way_in = f"run `{command}` on a node" if caller else "give the service the label discovery.port"
            what = f"runs {who}, whose calls to the private service {target} keep being refused"
            remedy = f"if it should get in, {way_in}; `discovery calls {target}` lists the refusals"
            yield Condition("refused_calls", what, remedy, "advice")


class FencedCalls:
    """The inactive copies whose neighbors are refused, because their calls cannot be forwarded."""

    def __init__(self) -> None:
        self._refused_s: dict[str, float] = {}  # monotonic, by bridge address

    def note(self, counted: Counted, now_s: float) -> None:
        """Note new calls."""
        if counted.call.called in counted.situation.inactive:
            self._refused_s[counted.call.called] = now_s

    def conditions(self, situation: Situation, now_s: float) -> Iterator[Condition]:
        """Yield a problem for each service that has recently been refused at a copy that is still inactive."""
        self._refused_s = {address: at_s for address, at_s in self._refused_s.items() if now_s - at_s < FENCED_S}
        services = filter(None, map(situation.inactive.get, self._refused_s))
        for name in sorted({f"{each.name}.{each.namespace}" for each in services})[:ADVICES_MAX]:
            what = f"refuses the calls to its inactive copy of {name}, because it cannot forward them"
            remedy = (
                f"give it a service address with `discovery service set {name} --service-address`, and a network that "
                f"is not internal; or remove the copy. `discovery calls {name}` lists the callers"
            )
            yield Condition("fenced_calls", what, remedy)
