"""Send the writes that the reconciler has decided on: under a lease, conditionally, and in bulk where possible."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from prometheus_client import Counter

from discovery.sync.engine.backlog import Backlog
from discovery.sync.engine.leases import Leases
from discovery.sync.engine.model import ActualState, DesiredState, Key, Version
from discovery.sync.engine.plan import DeleteInstance, PutInstance, SetClaim, SetSettings, Write
from discovery.sync.engine.registry import (
    InstanceDelete,
    InstancePut,
    LeaseExpired,
    PermanentError,
    Registry,
    WriteResult,
)

WRITE_LABELS: Final[dict[type[Write], str]] = {
    PutInstance: "register",
    DeleteInstance: "deregister",
    SetClaim: "claim",
    SetSettings: "settings",
}
Results = list[tuple[InstancePut | InstanceDelete, WriteResult]]


class Batched(NamedTuple):
    """A service whose writes have not been sent yet."""

    actual: ActualState
    puts: list[InstancePut]
    deletes: list[InstanceDelete]


class Writer:
    """The writes of one replica.

    Args:
        backlog: that of an adapter. It learns the result of each write in a namespace for which ``covers`` is true.
        counter: counts the writes by kind.
        keep_alive: called between requests.
        on_settings_write: called after each write of a claim or of settings, with the state before it.
    """

    def __init__(
        self, registry: Registry, leases: Leases, backlog: Backlog | None, counter: Counter, *,
        covers: Callable[[str], bool], keep_alive: Callable[[], None],
        on_settings_write: Callable[[Key, ActualState], None],
    ) -> None:  # fmt: skip
        self._registry = registry
        self._leases = leases
        self._backlog = backlog
        self._counter = counter
        self._covers = covers
        self._keep_alive = keep_alive
        self._on_settings_write = on_settings_write

    def prepare(self, key: Key, writes: Sequence[PutInstance | DeleteInstance], actual: ActualState) -> Batched:
        """Return the writes of a service's instances in the form for :meth:`send`."""
        puts = self._conditional(key, [write for write in writes if isinstance(write, PutInstance)], actual)
        removed = (write.id for write in writes if isinstance(write, DeleteInstance))
        return Batched(actual, puts, [InstanceDelete(key, id, actual.revisions[id]) for id in removed])

    def send(self, batch: Mapping[Key, Batched]) -> dict[Key, Results]:
        """Send the writes of several services together, and return those sent with their results.

        A service keeps its old instances until the new ones are registered or rejected. Raises TemporaryError.
        """
        results: dict[Key, Results] = {key: [] for key in batch}
        puts = [put for service in batch.values() for put in service.puts]
        for put, result in zip(puts, self._put(puts), strict=True):
            results[put.key].append((put, result))
        deletes = [delete for key, service in batch.items() if _is_final(results[key]) for delete in service.deletes]
        for delete, result in zip(deletes, self._delete(deletes), strict=True):
            results[delete.key].append((delete, result))
        return results

    def write(
        self, key: Key, writes: Sequence[Write], desired: DesiredState, actual: ActualState, level: int
    ) -> tuple[Version, list[str]]:
        """Send writes, and return the resulting version and the rejections. One does not hold back the others."""
        if desired.settings is not None:
            with contextlib.suppress(PermanentError):
                self._leases.for_service(key)  # the leader removes settings only after this lease has ended
        instances, claim_revision = actual.version.instances, actual.version.claim
        rejections: dict[type[Write], str] = {}  # the first of each kind
        for write in _group(writes):
            self._keep_alive()
            try:
                if isinstance(write, list):
                    for rejection in self._write_instances(key, write, actual, instances):
                        rejections.setdefault(type(write[0]), rejection)
                    continue
                if rejections.keys() & {SetClaim, SetSettings}:
                    continue  # settings must not exist without a claim
                if isinstance(write, SetClaim):
                    claim_revision = self._registry.set_claim(key, write.settings, claim_revision)
                else:
                    self._registry.set_settings(key, write.settings, actual.settings, level)
                self._on_settings_write(key, actual)
                self._counter.labels(WRITE_LABELS[type(write)]).inc()
            except PermanentError as error:
                rejections.setdefault(type(write[0] if isinstance(write, list) else write), str(error))
        return Version(instances, claim_revision, actual.ids), list(rejections.values())

    def _write_instances(
        self, key: Key, writes: Sequence[PutInstance | DeleteInstance], actual: ActualState, revisions: dict[str, int]
    ) -> list[str]:
        """Send writes of one kind, update ``revisions``, and return the rejections."""
        return record_results(self.send({key: self.prepare(key, writes, actual)})[key], revisions)

    def _conditional(self, key: Key, writes: Sequence[PutInstance], actual: ActualState) -> list[InstancePut]:
        """Assign leases to registrations, and make each depend on the revision in ``actual``."""
        puts = []
        for write in writes:
            moves = False
            if self._backlog is not None:
                current = self._backlog.lease_of(key, write.id)
                lease = current if current and self._leases.is_shared(current) else self._leases.for_new_instance()
                moves = current not in (None, lease)
            else:
                lease = self._leases.for_service(key)
            puts.append(InstancePut(key, write.id, write.body, lease, actual.revisions.get(write.id, 0), moves))
        return puts

    def _put(self, puts: Sequence[InstancePut]) -> list[WriteResult]:
        results = self._registry.put_instances(puts, self._keep_alive)
        for put, result in zip(puts, results, strict=True):
            self._on_result(put, result)
        for lease in {put.lease for put, result in zip(puts, results, strict=True) if isinstance(result, LeaseExpired)}:
            self._leases.lost(lease)
        return results

    def _delete(self, deletes: Sequence[InstanceDelete]) -> list[WriteResult]:
        results = []
        for delete, result in zip(deletes, self._registry.delete_instances(deletes, self._keep_alive), strict=True):
            self._on_result(delete, result)
            results.append(result)
        return results

    def _on_result(self, write: InstancePut | InstanceDelete, result: WriteResult) -> None:
        if isinstance(result, int):
            self._counter.labels(WRITE_LABELS[PutInstance if result else DeleteInstance]).inc()
        if self._backlog is not None and self._covers(write.key[0]):
            self._backlog.wrote(write, result)


def _group(writes: Sequence[Write]) -> Iterator[list[PutInstance | DeleteInstance] | SetClaim | SetSettings]:
    """Yield the writes in order, with consecutive registrations or removals as one list."""
    for _, run in itertools.groupby(writes, type):
        instances: list[PutInstance | DeleteInstance] = []
        for write in run:
            if isinstance(write, PutInstance | DeleteInstance):
                instances.append(write)
            else:
                yield write
        if instances:
            yield instances


def _is_final(results: Results) -> bool:
    """Return whether each write has succeeded or been rejected."""
    return all(isinstance(result, int | PermanentError) for _, result in results)


def record_results(results: Results, revisions: dict[str, int]) -> list[str]:
    """Update the revisions by ID, and return the rejections. Raises TemporaryError, ConcurrentWrite."""
    rejections = []
    for write, result in results:
        if isinstance(result, PermanentError):
            rejections.append(str(result))
        elif not isinstance(result, int):
            raise result
        elif isinstance(write, InstancePut):
            revisions[write.id] = result
        else:
            del revisions[write.id]
    return rejections
