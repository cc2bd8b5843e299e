"""The encoding of log entries, and the log time that they carry. No I/O.

A regular entry packs many callers' commands: ``0x00 | log time, u64 ms | msgpack [[wire id, command], ...]``. A no-op
is the single byte ``0x01``. The first byte is PySyncObj's command type.

*Log time* is the leader's timestamp on an entry. From feature level 12, an entry whose log time differs from the
leader's wall clock starts with the item ``[empty, wall clock as u64 ms]``. A *wire id* matches a command to the caller
that proposed it. Hazard numbers refer to ``docs/internals/raft.md``.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.command import Meta
from discovery.base.errors import InvalidInput
from discovery.cluster.raft.protocol.configuration import MEMBERSHIP, embedded_entry
from discovery.cluster.raft.protocol.messages import Entry, Item

REGULAR: Final = b"\x00"
NO_OP: Final = b"\x01"
ITEM_BYTES: Final = 32
"""An upper bound for the framing overhead of one command."""

NO_CALLER: Final = bytes(16)
"""The wire id of a command that nobody waits for."""

_HEADER_BYTES: Final = 9
_WALL_CLOCK: Final = b""
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(list[Item])


def pack(time_ms: int, items: list[Item], wall_ms: int = 0) -> bytes:
    """Encode a regular entry."""
    if wall_ms > 0 and wall_ms != time_ms:
        items = [(_WALL_CLOCK, wall_ms.to_bytes(8, "big")), *items]
    return REGULAR + time_ms.to_bytes(8, "big") + _encoder.encode(items)


def _regular(command: bytes) -> bytes:
    """Return the regular entry that an entry is or contains, or empty bytes."""
    if command.startswith(MEMBERSHIP):
        command = embedded_entry(command)
    return command if command.startswith(REGULAR) else b""


def unpack(command: bytes) -> tuple[int, list[Item]]:
    """Return the log time in ms and the items of an entry; ``(0, [])`` if it has no commands.

    Raises:
        InvalidInput: the entry cannot be decoded. The same bytes fail in the same way on every node.
    """
    if not (command := _regular(command)):
        return 0, []
    try:
        return time_of(command), _decoder.decode(memoryview(command)[_HEADER_BYTES:])
    except msgspec.MsgspecError as error:
        raise InvalidInput(f"cannot decode the commands in a log entry: {error}") from error


def apply_entry(
    entry: Entry, level: int, apply: Callable[[bytes, Meta], object], on_result: Callable[[bytes, object], None]
) -> int:
    """Apply an entry's commands and return their number. No content can block the next entry (hazard 13)."""
    command, index, term = entry
    try:
        time_ms, items = unpack(command)
    except InvalidInput:
        return 0
    wall_ms = int.from_bytes(items.pop(0)[1][:8], "big") if items and items[0][0] == _WALL_CLOCK else 0
    meta = Meta(index, term, time_ms, level, wall_ms)
    for wire_id, data in items:
        try:
            result = apply(data, meta)
        except MemoryError:
            raise
        except Exception as error:  # the same on every node, as the machine is deterministic
            result = error
        on_result(wire_id, result)
    return len(items)


def time_of(command: bytes) -> int:
    """Return the log time of an entry in ms; 0 if it has no commands."""
    return int.from_bytes(_regular(command)[1:_HEADER_BYTES], "big")


_NS_PER_MS: Final = 1_000_000
_NS_PER_S: Final = 1_000_000_000


class LogClock:
    """The leader's source of log time, which follows the wall clock at a limited rate.

    Between two entries, log time advances by 3/4 to 5/4 of the elapsed time, slewing toward the wall clock. The number
    of entries makes no difference. It never decreases, and it keeps advancing when the wall clock is behind. With a
    wall clock far ahead, ten minutes of log time still take at least eight minutes. See
    ``docs/decisions/010-log-time.md``.
    """

    def __init__(self, previous_ms: int, now: float) -> None:
        """Continue from the last entry.

        Args:
            previous_ms: its log time; 0 if there is none, in which case the wall clock is used.
            now: the monotonic time in seconds at which it arrived here, or later. Downtime is not counted.
        """
        self._log_ns = previous_ms * _NS_PER_MS
        self._at_ns = int(now * _NS_PER_S)

    def stamp(self, now: float, wall_ms: int) -> int:
        """Return the log time in ms for an entry created now."""
        at_ns, wall_ns = int(now * _NS_PER_S), wall_ms * _NS_PER_MS
        if self._log_ns:
            elapsed_ns = max(0, at_ns - self._at_ns)
            slowest, fastest = elapsed_ns - elapsed_ns // 4, elapsed_ns + elapsed_ns // 4
            self._log_ns += min(max(wall_ns - self._log_ns, slowest), fastest)
        else:
            self._log_ns = wall_ns
        self._at_ns = at_ns
        return self._log_ns // _NS_PER_MS
