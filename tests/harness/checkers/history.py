"""Record the requests and responses of concurrent clients, with their times, for the linearizability checker.

An operation has one of three outcomes:

- *ok*: the response is known.
- *failed*: it definitely did not happen (503, or no connection). It is left out of the history, so if it takes effect
  anyway, the checker finds a value that was never written.
- *unknown*: it may have taken effect at any time since it was sent, or may still do so.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from harness.checkers.models import Input, Operation, Output


class History:
    """A recorder of operations, shared by all clients in one thread.

    Args:
        clock: returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock: Final = clock
        self._open: dict[int, Operation] = {}
        self._done: list[Operation] = []
        self._number = 0
        self.refused: list[Operation] = []
        self.outcomes: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._done)

    def invoke(self, client: int, call: Input) -> int:
        """Record that an operation is about to be sent, and return the number that identifies it."""
        self._number += 1
        self._open[self._number] = Operation(client, call, self._clock())
        return self._number

    def ok(self, number: int, output: Output, note: str = "") -> None:
        """Record an operation's response. ``note`` names the node that sent it."""
        operation = self._open.pop(number)
        self._done.append(msgspec.structs.replace(operation, returned=self._clock(), output=output, note=note))
        self.outcomes["ok"] += 1

    def failed(self, number: int) -> None:
        """Record that an operation definitely did not happen. It is listed in ``refused`` for debugging."""
        self.refused.append(msgspec.structs.replace(self._open.pop(number), returned=self._clock()))
        self.outcomes["failed"] += 1

    def unknown(self, number: int) -> None:
        """Record that an operation's outcome is unknown."""
        self._done.append(self._open.pop(number))
        self.outcomes["unknown"] += 1

    def operations(self) -> list[Operation]:
        """Return all operations that may have taken effect, by invocation time. Open ones count as unknown."""
        return sorted([*self._done, *self._open.values()], key=lambda operation: operation.invoked)


_encoder: Final = msgspec.json.Encoder()
_decoder: Final[msgspec.json.Decoder[Operation]] = msgspec.json.Decoder(Operation)


def save(path: Path, operations: Iterable[Operation]) -> None:
    """Write operations as JSON lines, for inspection or a later check."""
    path.write_bytes(_encoder.encode_lines(list(operations)))


def load(path: Path) -> list[Operation]:
    """Read a file written by :func:`save`. Raises :class:`msgspec.MsgspecError`."""
    return _decoder.decode_lines(path.read_bytes())
