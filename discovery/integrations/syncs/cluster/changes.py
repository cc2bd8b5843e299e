"""Turn the lines of a namespace's watch into a complete listing, followed by updates. No I/O."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import msgspec

from discovery.client.watch_cursor import Batch, WatchCursor


class Receiver[T](Protocol):
    """A copy of a namespace, such as the engine's :class:`discovery.integrations.syncs.engine.adapter.Sink`."""

    def replace(self, entries: Iterable[T]) -> None:
        """Replace all entries."""

    def update(self, entries: Iterable[T] = (), deleted: Iterable[str] = ()) -> None:
        """Store entries, and delete those with the given :func:`instance_path` or :func:`settings_path`."""


def instance_path(view: Mapping[str, Any]) -> str:
    """Return the text that identifies an instance within its namespace."""
    return f"{view['service']}/{view['id']}"


def settings_path(service: str) -> str:
    """Return the text that identifies the settings of a service. No instance has this path."""
    return f"{service}/"


class Changes[T]:
    """The position of a watch, and the changes that its receiver has not seen yet.

    Changes are held back until the stream has caught up. The receiver therefore sees neither a partial listing nor the
    intermediate states of an outage.

    Args:
        convert: converts an instance from the API to an entry.
        convert_settings: converts the name and the settings of a service to an entry. Without it, they are ignored.

    Attributes:
        synced: whether the current stream has caught up.
    """

    def __init__(
        self,
        namespace: str,
        convert: Callable[[Mapping[str, Any]], T],
        convert_settings: Callable[[str, Mapping[str, Any]], T] | None = None,
    ) -> None:
        self._convert_settings = convert_settings
        self._namespace = namespace
        self._convert = convert
        self.restart()

    def restart(self) -> None:
        """Forget the position, so that the next stream starts with the complete state."""
        self.cursor = WatchCursor({"namespace": self._namespace}, None, self._on_batch, msgspec.json.decode)
        self.synced = False
        self._loaded = False
        self._due = False
        self._pending: dict[str, T | None] = {}

    def start(self, history: str) -> None:
        """Start a new stream."""
        self.synced = False
        self.cursor.start(history)

    def _on_batch(self, batch: Batch) -> None:
        for _, message in batch:
            if message["kind"] == "synced":
                self.synced = self._due = True
            elif message.get("resource") == "instance":
                entry = self._convert(message["instance"]) if message["kind"] == "put" else None
                self._pending[instance_path(message)] = entry
                self._due = True
            elif message.get("resource") == "service" and self._convert_settings:
                name = message["service"]
                entry = self._convert_settings(name, message["settings"]) if message["kind"] == "put" else None
                self._pending[settings_path(name)] = entry
                self._due = True

    def flush(self, receiver: Receiver[T]) -> None:
        """Pass on the complete revisions that have arrived, if the stream has caught up."""
        if not (self.synced and self._due):
            return
        entries = [entry for entry in self._pending.values() if entry is not None]
        if self._loaded:
            receiver.update(entries, [path for path, entry in self._pending.items() if entry is None])
        else:
            receiver.replace(entries)
        self._pending, self._loaded, self._due = {}, True, False
