"""Arrange the endpoints of a service that has a policy, suspects or a weight of 0, or for gRPC (:mod:`.plan`).

Envoy gets the plan as endpoint weights, which it applies without any cluster option. Endpoints that must get no traffic
have the last priority, because Envoy moves traffic away from a priority that has unhealthy endpoints.
For the same reason, an instance that is suspect or has weight 0 stays healthy and gets a later priority.

gRPC ignores endpoint weights and requires weighted localities. It gets one locality per kind, and only endpoints that
may get traffic. It also skips a locality that is still connecting, so each tag of a split has a resource of its own,
in which its group comes before the others.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices
from discovery.base.model import InstanceRecord, Policy
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Position, Profile
from discovery.integrations.envoy.endpoints import groups as envoy_groups
from discovery.integrations.envoy.endpoints.groups import Chunks, Encoding, SortedParts, digest
from discovery.integrations.envoy.endpoints.plan import Kind, Role, plan
from discovery.integrations.envoy.endpoints.resources import Endpoint, Selector, socket_key, split_prefix

INLINE_KINDS_MAX: Final = 500  # a plan for more takes several milliseconds, and is made in a thread
_KIND_BYTES: Final = 2_500
_KEY_BYTES: Final = 200  # memory per endpoint whose key is not one of its instance's sockets
_VIRTUAL: Final = Role(Profile((), 0, 0), 0, 1)


class Member(msgspec.Struct, frozen=True, gc=False):
    """The endpoints that one instance contributes to an assignment.

    Args:
        sockets: each of its addresses with the selected port, even if another instance represents it.
        profile: its profile, if it is a candidate.
        kinds, keys: of each of its endpoints.

    A large service has many members, so they share their values with the cells and with ``sockets`` where possible.
    """

    sockets: tuple[str, ...]
    profile: Profile | None
    kinds: tuple[Kind, ...]
    keys: tuple[str, ...]


class _Cell:
    """The endpoints of one kind. They are stored without health and weight, which are cheap to add again.

    Attributes:
        kinds: only its kind, for the members that have one endpoint.
        plain: the endpoints that need no locality of their own.
        dual_stack: the others. The key of each has all its addresses and is the name of its locality.
    """

    __slots__ = ("_fields", "_rank", "dual_stack", "kinds", "plain", "size")

    def __init__(self, kind: Kind) -> None:
        self.kinds: Final = (kind,)
        self.plain: Final = SortedParts()
        self.dual_stack: Final = SortedParts()
        self.size = 0
        self._fields: Mapping[str, Any] = {}
        self._rank = 0

    def prepare(self, encoding: Encoding, rank: int, health: str, weight: int) -> int:
        """Set the priority, health and weight of the endpoints. Return the digest of the cell."""
        fields = {"health_status": health, "load_balancing_weight": weight}
        if fields != self._fields:
            self.plain.set_join(partial(_join_plain, encoding, fields))
        if (fields, rank) != (self._fields, self._rank):
            self.dual_stack.set_join(partial(_join_dual_stack, encoding, fields, rank))
        self._fields, self._rank = fields, rank
        return digest(f"{rank} {health} {weight} {self.plain.digest} {self.dual_stack.digest}".encode())


def _join_plain(encoding: Encoding, fields: Mapping[str, Any], block: Mapping[str, bytes]) -> bytes:
    return encoding.join([block[key] for key in sorted(block)], fields)


def _join_dual_stack(encoding: Encoding, fields: Mapping[str, Any], rank: int, block: Mapping[str, bytes]) -> bytes:
    chunks: Chunks = []
    for key in sorted(block):
        group = {"priority": rank, "locality": {"sub_zone": key}}
        chunks += encoding.group(group, [encoding.join([block[key]], fields)])
    return b"".join(chunks)


class PolicyLayout:
    """The endpoints of one resource, by kind.

    Attributes:
        policy: it may be replaced by one that gives every instance the same profile.
    """

    def __init__(self, selector: Selector, encoding: Encoding, position: Position, min_healthy_ppm: int) -> None:
        self.policy: Policy | None = selector.policy
        self._selector: Final = selector
        self._encoding: Final = encoding
        self._position: Final = position
        self._min_healthy_ppm: Final = min_healthy_ppm
        self._cells: Final[dict[Kind, _Cell]] = {}
        self._candidates: Final[Counter[Profile]] = Counter()
        self._claims: dict[str, set[Role]] = {}  # the roles at each socket, during an update that has shared ones
        self._mirrored: dict[str, set[Role]] = {}  # those of mirrored instances, which override the others
        self._key_count = 0

    @property
    def size(self) -> int:
        """The estimated memory in bytes, besides the encodings."""
        return len(self._cells) * _KIND_BYTES + self._key_count * _KEY_BYTES

    @property
    def fails_over(self) -> bool:
        """Whether the policy has ``failover`` and there is no candidate."""
        return self.policy is not None and bool(self.policy.failover) and not self._candidates

    def claim(self, record: InstanceRecord) -> None:
        """Note the role of an instance, for whichever instance represents its addresses."""
        if (role := self._role(record)) is not None:
            claims = self._claims if record.spec.mirror is None else self._mirrored
            for socket in self._selector.sockets(record):
                claims.setdefault(socket, set()).add(role)

    def _role(self, record: InstanceRecord) -> Role | None:
        if not self._selector.is_published(record):
            return None
        spec = self._selector.seen(record) or record.spec
        return Role(selection.profile(spec, self.policy, self._position), spec.priority, spec.weight)

    def add(
        self, id: str, record: InstanceRecord | None, sockets: tuple[str, ...], endpoints: Iterable[Endpoint]
    ) -> Member:
        """Add the endpoints of an instance after all claims, or the virtual IPs if there is no record."""
        role = _VIRTUAL if record is None else self._role(record) if sockets else None
        if record is not None and record.spec.mirror is None and all(map(self._mirrored.__contains__, sockets)):
            role = None
        profile = None if role is None else role.profile
        kinds: tuple[Kind, ...] = ()
        keys: tuple[str, ...] = ()
        for addresses, port, endpoint in endpoints:
            kind = Kind(self._roles(role, addresses, port), endpoint["health_status"])
            cell = self._cells.get(kind) or self._cells.setdefault(kind, _Cell(kind))
            key = socket_key(",".join(addresses), port)
            key = sockets[0] if (key,) == sockets else key
            self._parts(cell, key).add(key, self._encoding.fragment({"endpoint": endpoint["endpoint"]}))
            cell.size += 1
            kinds += cell.kinds
            keys += (key,)
            if kind.roles == (role,):
                profile = cell.kinds[0].roles[0].profile
        if keys == sockets:
            keys = sockets
        else:
            self._key_count += len(keys)
        if profile is not None:
            self._candidates[profile] += 1
        return Member(sockets, profile, kinds, keys)

    def _roles(self, own: Role | None, addresses: Iterable[str], port: int) -> tuple[Role, ...]:
        """Return the roles of all instances that have one of these addresses."""
        if not (self._claims or self._mirrored):
            return () if own is None else (own,)
        keys = (socket_key(host, port) for host in addresses)
        claims = (self._mirrored.get(key, self._claims.get(key, set())) for key in keys)
        return tuple(sorted({role for roles in claims for role in roles}))

    def remove(self, id: str, member: Member) -> None:
        """Undo :meth:`add`."""
        for kind, key in zip(member.kinds, member.keys, strict=True):
            cell = self._cells[kind]
            self._parts(cell, key).remove(key)
            cell.size -= 1
            if not cell.size:
                del self._cells[kind]
        if member.keys is not member.sockets:
            self._key_count -= len(member.keys)
        if member.profile is not None:
            self._candidates[member.profile] -= 1
            if not self._candidates[member.profile]:
                del self._candidates[member.profile]

    def _parts(self, cell: _Cell, key: str) -> SortedParts:
        return cell.dual_stack if "," in key and not self._selector.is_proxyless else cell.plain

    async def encode(self) -> tuple[Chunks, list[int]]:
        """Return the encoded groups and their digests."""
        self._claims, self._mirrored = {}, {}
        is_small = len(self._cells) + len(self._candidates) <= INLINE_KINDS_MAX
        levels, idle = self._plan() if is_small else await asyncio.to_thread(self._plan)
        groups: Chunks = []
        digests: list[int] = []
        if self._selector.is_proxyless:
            for rank, level in enumerate(levels):
                await self._encode_localities(rank, level, groups, digests)
        else:
            for rank, level in enumerate([*levels, idle]):
                await self._encode_priority(rank, level, level is idle, groups, digests)
        return groups, digests

    def _plan(self) -> tuple[list[dict[Kind, int]], dict[Kind, int]]:
        """Return the kinds of each priority, and those that get no traffic."""
        sizes = {kind: cell.size for kind, cell in self._cells.items()}
        candidates: dict[Profile, int] = self._candidates if sizes else {}
        decision = selection.decide(candidates, self.policy, self._position, self._min_healthy_ppm)
        levels_max = envoy_groups.PRIORITIES_MAX - 1
        levels = plan(sizes, decision, levels_max)
        for group in decision.groups:
            if self._selector.split == split_prefix(group.tag):
                own = plan(sizes, decision._replace(groups=(group,)), levels_max)[0]
                others = ({kind: weight for kind, weight in level.items() if kind not in own} for level in levels)
                levels = [own, *filter(None, others)]
        return levels, dict.fromkeys(sorted(set(sizes).difference(*levels)), 1)

    async def _encode_localities(
        self, rank: int, level: Mapping[Kind, int], groups: Chunks, digests: list[int]
    ) -> None:
        async for kind, weight in in_slices(level.items()):
            cell, name = self._cells[kind], f"{digest(msgspec.json.encode(kind)):016x}"
            group = {"priority": rank, "locality": {"sub_zone": name}, "load_balancing_weight": weight * cell.size}
            digests += cell.prepare(self._encoding, rank, kind.health, 1), digest(f"{name} {weight}".encode())
            groups += self._encoding.group(group, await _collect(cell.plain.chunks()))

    async def _encode_priority(
        self, rank: int, level: Mapping[Kind, int], is_idle: bool, groups: Chunks, digests: list[int]
    ) -> None:
        """Encode one priority. A healthy endpoint that the split excludes is draining: it keeps its connections."""
        plain: Chunks = []
        dual_stack: Chunks = []
        async for kind, weight in in_slices(level.items()):
            cell, health = self._cells[kind], "DRAINING" if is_idle and kind.roles else kind.health
            digests.append(cell.prepare(self._encoding, rank, health, weight))
            plain += await _collect(cell.plain.chunks())
            dual_stack += await _collect(cell.dual_stack.chunks())
        groups += self._encoding.group({"priority": rank}, plain) if plain else ()
        groups += dual_stack


async def _collect(blocks: Iterator[bytes]) -> Chunks:
    """Return the blocks, with a chance to pause after each, because it may have been encoded again."""
    chunks = []
    for block in blocks:
        chunks.append(block)
        await read_budget.checkpoint()
    return chunks
