"""Derive *rollouts* from a seed: services that start, are replaced and stop on hosts during an outage. No I/O.

The expectations state "Writes during an outage" in ``docs/reference/agents.md``, and share no code with the daemon.
"""

import enum
import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from harness.fleet.model import Kind
from harness.fleet.plan import EDGES, NAMES, NODES, Fault, FaultKind

WAVES: Final = (1, 2)
"""The groups of simultaneous changes during an outage. Wave 0 starts the services before it."""
EUREKA: Final = "eureka"
ONE_PER_API: Final = (Kind.HEARTBEAT, Kind.TTL, EUREKA)
_OTHER_KINDS: Final = (Kind.PLAIN, Kind.TCP, Kind.REAPED, Kind.REPORTED, Kind.PROBED, Kind.LEASED, Kind.PERMANENT)


class Change(enum.StrEnum):
    """What a provider does in one wave. Each new process has a new address."""

    NONE = "none"
    START = "start"
    STOP = "stop"  # deregister
    REPLACE = "replace"  # deregister, and register the same ID again
    MOVE = "move"  # register the same ID again without deregistering


@dataclass(frozen=True)
class Provider:
    """An instance ID, with its change and its resulting address in each wave. The address is empty while it is stopped.

    Args:
        kind: a :class:`Kind`, or ``EUREKA``.
        repeats: it repeats its last request after the outage. Otherwise only its agent can deliver the change.
    """

    id: str
    kind: str
    host: str
    service: str
    port: int
    changes: Sequence[Change]
    addresses: Sequence[str]
    repeats: bool

    def address_in_view(self, wave: int) -> str:
        """Return the address that its own host offers after a wave of the outage, or an empty string."""
        if self.kind is Kind.PERMANENT:  # it belongs to the registry, so its agent cannot even remove it
            return self.addresses[0]
        return self.addresses[wave]


@dataclass(frozen=True)
class Rollout:
    """An outage, and the providers on two of the hosts that it affects."""

    faults: Sequence[Fault]
    hosts: Sequence[str]
    providers: Sequence[Provider]

    @property
    def has_quorum(self) -> bool:
        """Whether the rest of the cluster keeps working."""
        return sum(fault.host in NODES for fault in self.faults) < 2

    def services(self, host: str) -> list[str]:
        """Return the services of a host's providers. No other host has instances of them."""
        return sorted({each.service for each in self.providers if each.host == host})

    def running(self, service: str, wave: int) -> set[str]:
        """Return the addresses that every host must offer once a wave has reached the cluster."""
        return {each.addresses[wave] for each in self.providers if each.service == service} - {""}

    def in_view(self, service: str, wave: int) -> set[str]:
        """Return the addresses that the service's own host must offer after a wave of the outage."""
        return {each.address_in_view(wave) for each in self.providers if each.service == service} - {""}

    def describe(self, address: str) -> str:
        """Name the provider of an address, for a failure report."""
        for each in self.providers:
            if address in each.addresses:
                wave = each.addresses.index(address)
                return f"{address} from wave {wave} of {each.id} ({', '.join(each.changes)})"
        return address


def bridge_address(host: str, number: int) -> str:
    """Return an address on the container bridge of a host. The host itself has number 1."""
    return f"10.10.{NAMES.index(host)}.{number}"


def generate_rollouts(seed: int) -> list[Rollout]:
    """Return a rollout during a cut and one during a lost quorum, each on a node and an edge."""
    rng = random.Random(seed)  # noqa: S311 -- no secret
    rollouts = []
    for outage in rng.sample(("cut", "quorum"), 2):
        hosts = [rng.choice(NODES), rng.choice(EDGES)]
        isolated = hosts if outage == "cut" else [name for name in NODES if name not in hosts]
        # The writes of a deaf host may reach the cluster, so nobody could tell which of them are undelivered.
        faults = [Fault(rng.choice((FaultKind.CUT, FaultKind.CUT, FaultKind.MUTE)), name) for name in isolated]
        providers = [each for host in hosts for each in _providers(rng, f"{outage}-{host}", host)]
        rollouts.append(Rollout(faults, hosts, providers))
    return rollouts


def _providers(rng: random.Random, prefix: str, host: str) -> Iterator[Provider]:
    """Yield providers that start, are replaced and stop through each API, and one of each other kind."""
    firsts = (Change.START, Change.REPLACE, Change.STOP)
    chosen = [*itertools.product(ONE_PER_API, firsts), *((kind, rng.choice(firsts)) for kind in _OTHER_KINDS)]
    free = (bridge_address(host, number) for number in itertools.count(2))
    for number, (kind, first) in enumerate(chosen):
        before = Change.NONE if first is Change.START else Change.START
        changes = (before, first, rng.choice(_second_changes(kind, first)))
        addresses = list(_addresses(changes, free))
        # A registration ends a loss of its service, and would hide a stop that counts as one.
        service = f"{prefix}-running" if addresses[-1] else f"{prefix}-stopped"
        must_repeat = kind is Kind.PERMANENT  # its agent queues nothing for it
        repeats = must_repeat or rng.random() < 0.3
        yield Provider(f"{prefix}-{kind}-{number}", kind, host, service, 6000 + number, changes, addresses, repeats)


def _second_changes(kind: str, first: Change) -> list[Change]:
    if first is not Change.STOP:
        return [Change.NONE, Change.STOP, Change.REPLACE, Change.MOVE]
    if kind is Kind.HEARTBEAT:  # every rollout needs a stopped instance whose lease can expire
        return [Change.NONE]
    return [Change.NONE, Change.START]


def _addresses(changes: Sequence[Change], free: Iterator[str]) -> Iterator[str]:
    address = ""
    for change in changes:
        if change is Change.STOP:
            address = ""
        elif change is not Change.NONE:
            address = next(free)
        yield address
