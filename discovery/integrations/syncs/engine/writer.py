"""Send the writes that the reconciler has decided on: under a lease, conditionally, and in bulk where possible."""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.integrations.syncs.engine.model import ActualState, DesiredState, Key, Version
from discovery.integrations.syncs.engine.plan import (
    DeleteInstance,
    PutInstance,
    SetClaim,
    SetSettings,
    Write,
    unfinished,
)
from discovery.integrations.syncs.engine.registry import (
    InstanceDelete,
    InstancePut,
    LeaseExpired,
    PermanentError,
    WriteResult,
)
from discovery.integrations.syncs.engine.source import Comparison, ReplicaContext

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
    """The writes of one replica."""

    def __init__(self, context: ReplicaContext, comparison: Comparison, clock: Callable[[], float]) -> None:
        self._context = context
        self._registry = context.registry
        self._comparison = comparison
        self._clock = clock

    def prepare(self, key: Key, writes: Sequence[PutInstance | DeleteInstance], actual: ActualState) -> Batched:
        """Return the writes of a service's instances in the form for :meth:`send`."""
        puts = []
        for write in writes:
            if isinstance(write, PutInstance):
                lease, moves = self._comparison.lease_for(key, write.id)
                puts.append(InstancePut(key, write.id, write.body, lease, actual.revisions.get(write.id, 0), moves))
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
        self, key: Key, writes: Sequence[Write], desired: DesiredState, actual: ActualState
    ) -> tuple[Version, list[str]]:
        """Send writes, and return the resulting version and the rejections. One does not hold back the others."""
        if writes:
            self._context.trust.wrote(key, desired)
        if desired.settings is not None:
            with contextlib.suppress(PermanentError):
                self._comparison.lease_for(key, "")  # the leader removes settings only after this lease has ended
        instances, claim_revision = actual.version.instances, actual.version.claim
        rejections: dict[type[Write], str] = {}  # the first of each kind
        for write in _group(writes):
            self._context.keep_alive()
            try:
                if isinstance(write, list):
                    for rejection in record_results(self.send({key: self.prepare(key, write, actual)})[key], instances):
                        rejections.setdefault(type(write[0]), rejection)
                    continue
                if rejections.keys() & {SetClaim, SetSettings}:
                    continue  # settings must not exist without a claim
                if isinstance(write, SetClaim):
                    claim_revision = self._registry.set_claim(key, write.settings, claim_revision)
                else:
                    self._registry.set_settings(key, write.settings, actual.settings)
                if (late := unfinished(actual)) is not None:
                    self._context.trust.expect_late(key, late, self._clock())
                self._context.retry(key, 0.0)  # another replica may be writing the claim or the settings too
                self._context.telemetry.writes.labels(WRITE_LABELS[type(write)]).inc()
            except PermanentError as error:
                rejections.setdefault(type(write[0] if isinstance(write, list) else write), str(error))
        return Version(instances, claim_revision, actual.ids), list(rejections.values())

    def _put(self, puts: Sequence[InstancePut]) -> list[WriteResult]:
        results = self._registry.put_instances(puts, self._context.keep_alive)
        self._record(PutInstance, puts, results)
        for lease in {put.lease for put, result in zip(puts, results, strict=True) if isinstance(result, LeaseExpired)}:
            self._context.leases.lost(lease)
        return results

    def _delete(self, deletes: Sequence[InstanceDelete]) -> list[WriteResult]:
        results = []
        for delete, result in zip(
            deletes, self._registry.delete_instances(deletes, self._context.keep_alive), strict=True
        ):
            self._record(DeleteInstance, [delete], [result])
            results.append(result)
        return results

    def _record(
        self, kind: type[Write], writes: Sequence[InstancePut | InstanceDelete], results: Sequence[WriteResult]
    ) -> None:
        if count := sum(isinstance(result, int) for result in results):
            self._context.telemetry.writes.labels(WRITE_LABELS[kind]).inc(count)
        covered = set(filter(self._context.covers, {write.key[0] for write in writes}))
        for write, result in zip(writes, results, strict=True):
            if write.key[0] in covered:
                self._comparison.wrote(write, result)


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
