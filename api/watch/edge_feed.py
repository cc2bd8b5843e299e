"""Encode the change feed, the stream that keeps edges up to date.

Changes are sent as frames in watch chunks, and a complete state as a file. An edge is a watcher of all topics
(:mod:`.manager`). Each revision is encoded once for all edges. An edge that does not read is skipped, and one that
reconnects resumes from the change log.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.api.watch import encoding
from discovery.api.watch.encoding import Chunk, Format
from discovery.base import limits
from discovery.base.access import host_tokens
from discovery.base.access.token_lifecycle import secrets_of
from discovery.base.errors import Compacted, Overloaded
from discovery.base.model import ChangeSet, Token
from discovery.base.reserved_keys import core_keys, edge_keys
from discovery.cluster.catalog.checks import custody
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.sized_cache import SizedCache
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import Converter

STEP: Final = 100  # changes encoded before yielding to the event loop: about a millisecond
BLOCK: Final = 32  # a frame ends at each multiple of this revision, so that edges that resume need the same frames
REUSE_S: Final = 5.0  # how long a state file or a frame is reused for other edges
_OVERSIZED: Final = "revision {} is too large to be sent as changes; read the state again"


class Audience(NamedTuple):
    """What a state file shows. Edges share a file if this is equal.

    Edges of the previous release cannot ask for the secrets of their checks, and pass the feed on to other such edges.
    So they share a feed with the secrets of them all, which has none once the last is upgraded. Its ``old_edge`` is
    empty, or the token of one more such edge whose agent's record does not show its release.

    Attributes:
        agents: the edges whose checks keep their secrets.
    """

    hides_keys: bool
    agents: frozenset[str]

    @classmethod
    def of(cls, store: Store, old_edge: str | None) -> Audience:
        """Return the audience for a reader. For an old edge, this reads the records of all hosts."""
        hosts = () if old_edge is None else store.keys(core_keys.NODES)
        names = (key.removeprefix(core_keys.NODES) for key, _ in hosts)
        return cls(edge_keys.are_withheld(store.key), frozenset(filter(_with_secrets(store, old_edge), names)))


def _with_secrets(store: Store, old_edge: str | None) -> custody.Agents:
    if old_edge is None:
        return custody.nobody
    return lambda agent: custody.cannot_ask(store, agent) or host_tokens.of_edge(agent) == old_edge


def _converter(hides_keys: bool, agents: custody.Agents) -> Converter:
    return custody.keeping(agents)._replace(tokens=secrets_of, hides_keys=hides_keys)


class ChangeSetEncoder:
    """Encoder of change sets as frames. A change set is never split across frames."""

    def __init__(self) -> None:
        self._oversized = ("", 0)  # the history and the revision of the latest change set that fit in no frame
        self._shared: Final[SizedCache[Hashable, list[Chunk]]] = SizedCache(limits.FEED_SHARED_BYTES_MAX)

    def encode(self, store: Store, change_sets: Sequence[ChangeSet], format: Format) -> Iterator[Chunk]:
        """Yield the frames of the change sets. One that is too large ends the feed, see :meth:`check_resumable`."""
        part: list[ChangeSet] = []
        size = 0
        encode_part = self._shared_part if len(change_sets) > BLOCK else self._encode_part
        for change_set in change_sets:
            part.append(change_set)
            size += len(change_set.changes)
            if size >= STEP or change_set.revision % BLOCK == 0 or change_set is change_sets[-1]:
                yield from encode_part(store, part, format)
                part, size = [], 0

    def _shared_part(self, store: Store, part: list[ChangeSet], format: Format) -> list[Chunk]:
        """Encode a part once for all edges that catch up at about the same time, as after an outage."""
        shared = self._shared.of(store)
        key = (store.history, part[0].revision, part[-1].revision, format, edge_keys.are_withheld(store.key))
        if (chunks := shared.get(key)) is None:
            if not shared.entries:
                asyncio.get_running_loop().call_later(REUSE_S, shared.clear)
            chunks = list(self._encode_part(store, part, format))
            shared.put(key, chunks, sum(len(chunk.data) for chunk in chunks))
        return chunks

    def _encode_part(self, store: Store, part: list[ChangeSet], format: Format) -> Iterator[Chunk]:
        revision = part[-1].revision
        convert = _converter(edge_keys.are_withheld(store.key), _with_secrets(store, format.old_edge))
        try:
            frame = edge_frames.change_sets_frame(store, part, convert)
        except frames.FeedError:
            if len(part) > 1:
                for change_set in part:
                    yield from self._encode_part(store, [change_set], format)
                return
            self._oversized = (store.history, revision)
            yield Chunk(end_chunk("compacted", _OVERSIZED.format(revision), format), revision, revision)
        else:
            yield Chunk(encoding.transfer_encode(frame, format), revision, revision)

    def check_resumable(self, store: Store, since: int) -> None:
        """Raise Compacted if a later revision is known to be too large, so that the edge reads the state instead."""
        history, revision = self._oversized
        if history == store.history and since < revision:
            raise Compacted(_OVERSIZED.format(revision))


def state_chunk(node: ServedRegistry, tokens: Mapping[str, Token] | None, format: Format, now: float) -> Chunk:
    """Encode the node's status. This frame has no revision and may be sent between any two others."""
    status = node.status()
    token_list = None if tokens is None else tuple(secrets_of(tokens.values()))
    frame = edge_frames.State(
        status.leader,
        status.term,
        node.staleness_ms(),
        status.level,
        tuple(status.members),
        token_list,
        int(now * 1000),
    )
    return Chunk(encoding.transfer_encode(frames.encode(frame), format), 0, 0, True)


def end_chunk(reason: str, detail: str, format: Format) -> bytes:
    """Encode the last frame of a feed."""
    return encoding.transfer_encode(frames.encode(edge_frames.End(reason, detail)), format)


class StateFile:
    """A complete state as a file. It is encoded once, at the pace of its fastest reader.

    Attributes:
        history, revision: the ID of the sequence of revisions and the position in it, which identify the state.
        audience: how its records differ from those of the store.
        created_at: monotonic seconds.
        readers: the number of current readers.
    """

    def __init__(self, store: Store, now: float, audience: Audience) -> None:
        self.audience: Final = audience
        self.history: Final = store.history
        self.revision: Final = store.revision
        self.created_at: Final = now
        self.readers = 0
        convert = _converter(audience.hides_keys, audience.agents.__contains__)
        self._source: Iterator[bytes] | None = edge_frames.pack(store.snapshot(), convert)
        self._chunks: Final[list[bytes]] = []
        self._lock: Final = asyncio.Lock()

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the file from its start."""
        position = 0
        while position < len(self._chunks) or await self._produce(position):
            yield self._chunks[position]
            position += 1

    async def _produce(self, position: int) -> bool:
        """Encode the chunk at ``position`` in a thread if necessary. Return whether it exists."""
        async with self._lock:
            if position == len(self._chunks) and self._source is not None:
                chunk = await asyncio.to_thread(next, self._source, b"")
                if chunk:
                    self._chunks.append(chunk)
                else:
                    self._source = None  # releases the copy of the state
        return position < len(self._chunks)


class StateFiles:
    """The state files that edges are reading. Edges that connect together, as after an outage, share one."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now: Final = now
        self._files: list[StateFile] = []

    def open(self, store: Store, old_edge: str | None = None) -> StateFile:
        """Return a recent file. The caller must :meth:`close` it. Raises Overloaded."""
        self._prune()
        audience = Audience.of(store, old_edge)
        newest = next((file for file in reversed(self._files) if file.audience == audience), None)
        resumable = newest is not None and newest.history == store.history and newest.revision >= store.floor
        if newest is None or not resumable or not self._is_recent(newest):
            if len(self._files) >= limits.FEED_STATES_MAX:
                raise Overloaded(f"at least {len(self._files)} edges are already downloading the state; retry later")
            newest = StateFile(store, self._now(), audience)
            self._files.append(newest)
        newest.readers += 1
        return newest

    def close(self, file: StateFile) -> None:
        """Release a file. It stays cached for other edges while it is recent."""
        file.readers -= 1
        self._prune()
        if file in self._files and not file.readers:
            asyncio.get_running_loop().call_later(REUSE_S, self._prune)

    def _prune(self) -> None:
        self._files = [file for file in self._files if file.readers or self._is_recent(file)]

    def _is_recent(self, file: StateFile) -> bool:
        return self._now() - file.created_at < REUSE_S
