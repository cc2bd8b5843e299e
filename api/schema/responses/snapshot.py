"""The response types for a restore."""

import msgspec


class RestoredBackup(msgspec.Struct, gc=False):
    """The backup that was restored. ``counts`` has the number of rows in each of its sections."""

    revision: int
    history: str
    zone: str
    counts: dict[str, int]


class Restored(msgspec.Struct, gc=False):
    """The revision and history after a restore, the value of ``?undo=`` that reverses it, and the tokens it added."""

    revision: int
    history: str
    undo: str
    backup: RestoredBackup = msgspec.field(name="from")
    tokens_to_review: list[str]
