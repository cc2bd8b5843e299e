"""Decide which callers reach every port of this host's private containers, and how its own callers appear. No I/O.

The rule is in :mod:`discovery.base.traffic.projects`. A call to another host has one of these sources in the caller's
block:

- ``.1``: a container outside the projects.
- ``.255``: the host itself.
- ``.0``: a container that its host has not identified yet. Its calls to private ports wait, instead of failing.
- an address from the ledger: a group of a project's containers, one replica (:mod:`.sources`), or all the containers
  whose projects are apart.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from ipaddress import IPv4Network
from typing import Final

import msgspec

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.syntax.inputs import IPV4
from discovery.base.traffic.projects import CallerGroup, GroupAddress, Opening
from discovery.base.traffic.reach import block_of
from discovery.containers.network.model.ledger import Ledger
from discovery.containers.network.model.targets import Caller, Target

UNIDENTIFIED, OUTSIDER, HOST = 0, 1, 255
_GROUP_START: Final = "{"  # of an ID in the ledger; that of a container is hexadecimal


class Access(msgspec.Struct, frozen=True):
    """The rules of a host with private projects. Each set has the bridge addresses of private containers.

    Args:
        local: what each container of this host reaches on every port.
        remote: the same for each source address of another host.
        sources: the source address of each local container's calls to other hosts.
        open_to_all: what everybody reaches on every port.
    """

    local: dict[Caller, frozenset[str]] = {}
    remote: dict[str, frozenset[str]] = {}
    sources: dict[Caller, str] = {}
    open_to_all: frozenset[str] = frozenset()


def source(host: OverlayHost, position: int) -> str:
    """Return one of a host's fixed source addresses."""
    return str(IPv4Network(host.block)[position])


def ledger_id(group: CallerGroup) -> str:
    """Return the ID under which the ledger has the address of a group."""
    return msgspec.json.encode(group).decode()


def group_addresses(ledger: Ledger, block: str) -> Iterator[GroupAddress]:
    """Yield the addresses of the groups. Those in quarantine count, so that a restarted container calls at once."""
    for id in sorted(ledger.positions):
        if id.startswith(_GROUP_START):
            yield GroupAddress(ledger.address(block, id), msgspec.json.decode(id, type=CallerGroup))


def plan_access(
    own: OverlayHost,
    peers: Iterable[OverlayHost],
    targets: Collection[Target],
    callers: Mapping[Caller, CallerGroup | None],
    openings: Collection[Opening],
    own_sources: Mapping[Caller, str] = {},
) -> Access:
    """Return the rules for this host.

    Args:
        own: with the addresses of its groups alone.
        peers: with all their source addresses.
        callers: this host's running containers. One outside the projects has no group.
        own_sources: the callers that use their own cluster address.
    """

    @cache
    def reached_by(group: CallerGroup | None) -> frozenset[str]:
        addresses: set[str] = set()
        for target in targets:
            if target.private is not None and target.private.opens_every_port(group, openings):
                addresses.update(each.address for each in target.attachments)
        return frozenset(addresses)

    # A group that reaches nothing is listed too, to be refused at once. An unlisted one may be new, so its calls wait.
    if all(target.private is None for target in targets):
        peers = ()  # no rule asks who calls
    remote = {}
    for peer in peers:
        fixed = {source(peer, position) for position in (UNIDENTIFIED, OUTSIDER, HOST)}
        for each in peer.group_addresses:
            if IPV4.fullmatch(each.address) and block_of(each.address) == peer.block and each.address not in fixed:
                remote[each.address] = reached_by(each.group)
        remote[source(peer, OUTSIDER)] = remote[source(peer, HOST)] = frozenset()

    address_of: dict[CallerGroup | None, str] = {each.group: each.address for each in own.group_addresses}
    sources = {caller: address_of.get(group, source(own, OUTSIDER)) for caller, group in callers.items()}
    return Access(
        local={caller: reached_by(group) for caller, group in callers.items()},
        remote=remote,
        sources=sources | dict(own_sources),
        open_to_all=reached_by(None),
    )
