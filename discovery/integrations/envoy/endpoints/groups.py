"""The encoded endpoint groups of a ClusterLoadAssignment, which can be changed one instance at a time. No I/O.

An encoding is a list of *chunks*, so that a large part is not copied into each message that encloses it. Digests are
the XOR of those of the parts. They can be updated in constant time, and do not depend on the order of the changes.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

BLOCK_PARTS_MAX: Final = 256
PRIORITIES_MAX: Final = 128  # per cluster; Envoy rejects the entire response if there are more

Chunks = list[bytes]


def digest(data: bytes) -> int:
    """Return a digest of 64 bits that is the same on every node."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


class Encoding(msgspec.Struct, frozen=True):
    """The encoders of one wire format. Each returns an item of a repeated field, and items can be concatenated.

    Args:
        endpoint: takes the JSON form of an LbEndpoint.
        group: takes the other fields of a LocalityLbEndpoints, and its encoded endpoints.
        assignment: takes the name of a ClusterLoadAssignment, and its encoded groups.
        fragment: takes some fields of an LbEndpoint. It returns no item, but an argument for ``join``.
        join: takes fragments and the fields that they all lack, and returns the concatenated items.
    """

    endpoint: Callable[[Mapping[str, Any]], bytes]
    group: Callable[[Mapping[str, Any], Chunks], Chunks]
    assignment: Callable[[str, Chunks], Chunks]
    fragment: Callable[[Mapping[str, Any]], bytes]
    join: Callable[[Sequence[bytes], Mapping[str, Any]], bytes]


def _concatenate(block: Mapping[str, bytes]) -> bytes:
    return b"".join([block[key] for key in sorted(block)])


class SortedParts:
    """Byte strings that are concatenated in the order of their keys. A change concatenates one block of them again."""

    __slots__ = ("_blocks", "_bounds", "_join", "_joined", "digest")

    def __init__(self) -> None:
        self._blocks: Final[list[dict[str, bytes]]] = [{}]
        self._bounds: Final[list[str]] = []  # the lowest possible key of each block after the first
        self._joined: Final[list[bytes | None]] = [None]
        self._join: Callable[[Mapping[str, bytes]], bytes] = _concatenate
        self.digest = 0

    def __bool__(self) -> bool:
        return bool(self._blocks[0])

    def add(self, key: str, part: bytes) -> None:
        """Add a part under a new key."""
        index = bisect_right(self._bounds, key)
        block = self._blocks[index]
        block[key] = part
        self._joined[index] = None
        self.digest ^= digest(part)
        if len(block) > BLOCK_PARTS_MAX:
            upper = sorted(block)[len(block) // 2 :]
            self._blocks.insert(index + 1, {key: block.pop(key) for key in upper})
            self._bounds.insert(index, upper[0])
            self._joined.insert(index, None)

    def remove(self, key: str) -> None:
        """Remove the part with this key."""
        index = bisect_right(self._bounds, key)
        self.digest ^= digest(self._blocks[index].pop(key))
        self._joined[index] = None
        if not self._blocks[index] and self._bounds:
            del self._blocks[index], self._joined[index], self._bounds[max(index - 1, 0)]

    def set_join(self, join: Callable[[Mapping[str, bytes]], bytes]) -> None:
        """Replace the function that concatenates the parts of a block, which it gets by key."""
        self._join = join
        self._joined[:] = [None] * len(self._joined)

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield the keys and parts in no particular order."""
        for block in self._blocks:
            yield from block.items()

    def chunks(self) -> Iterator[bytes]:
        """Yield the concatenated parts, one block at a time."""
        for index, block in enumerate(self._blocks):
            joined = self._joined[index]
            if joined is None:
                joined = self._joined[index] = self._join(block) if block else b""
            if joined:
                yield joined


class Tier:
    """The groups of one priority: first that of the endpoints without a locality, then one for each locality."""

    def __init__(self, encoding: Encoding) -> None:
        self._encoding: Final = encoding
        self._rank = 0
        self._plain: Final = SortedParts()
        self._localities: Final[dict[str, dict[str, bytes]]] = {}
        self._changed: Final[dict[str, None]] = {}
        self._groups: Final = SortedParts()  # of the localities, in the order of their first instances
        self._group_keys: Final[dict[str, str]] = {}

    def __bool__(self) -> bool:
        return bool(self._plain or self._localities)

    @property
    def locality_count(self) -> int:
        """The number of groups that have a locality."""
        return len(self._localities)

    def add(self, locality: str, id: str, endpoints: bytes) -> None:
        """Add the encoded endpoints that an instance has in a locality. The empty name stands for none."""
        if locality:
            self._localities.setdefault(locality, {})[id] = endpoints
            self._changed[locality] = None
        else:
            self._plain.add(id, endpoints)

    def remove(self, locality: str, id: str) -> None:
        """Undo :meth:`add`."""
        if not locality:
            self._plain.remove(id)
            return
        del self._localities[locality][id]
        if not self._localities[locality]:
            del self._localities[locality]
        self._changed[locality] = None

    def items(self) -> Iterator[tuple[str, str, bytes]]:
        """Yield the arguments of each :meth:`add` that is in effect."""
        for id, endpoints in self._plain.items():
            yield "", id, endpoints
        for locality, group in self._localities.items():
            for id, endpoints in group.items():
                yield locality, id, endpoints

    def prepare(self, rank: int) -> Iterator[str]:
        """Encode the localities that have changed, for Envoy's priority ``rank``. Yield each, to allow a pause."""
        if rank != self._rank:
            self._rank = rank
            self._changed.update(dict.fromkeys(self._localities))
        for locality in self._changed:
            self._encode_locality(locality)
            yield locality
        self._changed.clear()

    def _encode_locality(self, locality: str) -> None:
        if locality in self._group_keys:
            self._groups.remove(self._group_keys.pop(locality))
        if group := self._localities.get(locality):
            ids, fields = sorted(group), {"priority": self._rank, "locality": {"sub_zone": locality}}
            key = self._group_keys[locality] = f"{ids[0]} {locality}"
            self._groups.add(key, b"".join(self._encoding.group(fields, [group[id] for id in ids])))

    def encoded(self) -> tuple[Chunks, int]:
        """Return the groups and their digest, after :meth:`prepare`."""
        plain = self._encoding.group({"priority": self._rank}, list(self._plain.chunks())) if self._plain else []
        return [*plain, *self._groups.chunks()], self._plain.digest ^ self._groups.digest
