"""Keep the history of each takeover in a key, so that the mirrored instance of a failed server does not return.

Sources such as etcd do not check their records, and the registration that did may be gone. The key has no lease. It
lasts as long as the record, and all replicas share it. :func:`.takeover.advance` has the rules.
"""

import functools
import itertools
import logging
from collections.abc import Iterable, Iterator, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.base.reserved_keys import core_keys
from discovery.integrations.syncs.engine import takeover
from discovery.integrations.syncs.engine.model import Key
from discovery.integrations.syncs.engine.registry import PermanentError, TemporaryError
from discovery.integrations.syncs.engine.source import ReplicaContext

logger: Final = logging.getLogger(__name__)

SAVED_MAX: Final = 100  # keys written per poll


class TakeoverHistories:
    """The stored histories of one sync, and this replica's changes to them. Not thread-safe."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._stored = context.observer.takeovers  # own writes go there too, so that they are not loaded again
        self._path = context.registry.owner.takeover_key
        self._services: dict[Key, dict[str, takeover.History]] = {}
        self._unsaved: dict[tuple[Key, str], None] = {}
        self._witnessed: set[tuple[Key, str]] = set()  # this process has seen the successor healthy
        self._logged: dict[tuple[Key, str], int] = {}  # the revision of the successor whose failure was logged
        self._is_refused = False

    @property
    def is_saving(self) -> bool:
        """Whether a change waits for the next poll."""
        return bool(self._unsaved) and not self._is_refused

    def services(self) -> Iterable[Key]:
        """Return the services that have histories."""
        return self._services.keys()

    def bodies(self, key: Key) -> Iterator[tuple[str, bytes]]:
        """Yield the ID and the packed body of each record of a service that has a history."""
        return ((id, history.body.encode()) for id, history in self._services.get(key, {}).items())

    def get(self, key: Key, id: str) -> takeover.History | None:
        """Return the history of a record."""
        return self._services.get(key, {}).get(id)

    def recent_body(self, key: Key, id: str) -> bytes | None:
        """Return the last known body of a record, if its server was healthy in the lifetime of this process."""
        history = self.get(key, id)
        return history.body.encode() if history and (key, id) in self._witnessed else None

    def load(self) -> list[tuple[Key, str]]:
        """Adopt what other processes have written since the last call, and return the affected records."""
        observer = self._context.observer
        changed, observer.changed_takeovers = sorted(observer.changed_takeovers), set()
        for name in changed:
            _, value = self._stored.get(name, (0, b""))
            self._unsaved.pop(name, None)
            self._set(*name, core_keys.decode(value, takeover.History))
        return changed

    def update(self, key: Key, records: Iterable[tuple[str, bytes | None, Sequence[takeover.Native]]]) -> None:
        """Advance the histories of some records. Raises the errors of the registry.

        Args:
            records: the ID of each, its packed body or ``None`` if it is gone, and the registrations of its server.
        """
        events = functools.cache(lambda: self._context.registry.events(key))
        for id, body, rivals in records:
            before = self.get(key, id)
            after = None if body is None else takeover.advance(before, body.decode(), rivals, events)
            if after != before:
                self._set(key, id, after)
                self._unsaved[key, id] = None
            if after and after.state == "serving":
                self._witnessed.add((key, id))
            elif after and after.state == "failed" and not rivals and self._logged.get((key, id)) != after.revision:
                self._logged[key, id] = after.revision
                logger.warning(
                    "withholding mirrored instance %s/%s/%s, because %s failed or expired; "
                    "to restore it, run: discovery kv delete %s",
                    *key,
                    id,
                    after.successor,
                    self._path(key, id),
                )

    def save(self) -> None:
        """Write the next changes. After an error they stay in effect, and the next call tries again."""
        try:
            for key, id in list(itertools.islice(self._unsaved, SAVED_MAX)):
                self._context.keep_alive()
                self._write(key, id)
                self._is_refused = False
        except TemporaryError:
            return
        except PermanentError as error:
            if not self._is_refused:
                logger.warning("cannot record a takeover, so a restart may restore a failed server: %s", error)
            self._is_refused = True

    def _write(self, key: Key, id: str) -> None:
        history, (revision, _) = self.get(key, id), self._stored.get((key, id), (0, b""))
        path = f"kv/{quote(self._path(key, id))}?if_revision={revision}"
        # 412: another process has written it, which the next poll loads.
        if history:
            value = msgspec.json.encode(history)
            if not (response := self._context.registry.request("PUT", path, value, allow=(412,))).ok:
                return
            self._stored[key, id] = response.json()["revision"], value
        elif revision:
            if self._context.registry.request("DELETE", path, allow=(404, 412)).status == 412:
                return
            del self._stored[key, id]
        del self._unsaved[key, id]

    def _set(self, key: Key, id: str, history: takeover.History | None) -> None:
        service = self._services.setdefault(key, {})
        if history:
            service[id] = history
            return
        service.pop(id, None)
        self._witnessed.discard((key, id))
        self._logged.pop((key, id), None)
        if not service:
            del self._services[key]
