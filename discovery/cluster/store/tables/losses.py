"""Losses: the instances that expired or crashed and have not been replaced, counted by service (feature level 13).

Without them, a service that has lost its last instance would look like one that was deregistered on purpose. Times are
those of the leader's wall clock, in Unix ms. Readers ignore a loss that has ended, so ending one needs no command.

A restart ends a loss, so feature level 14 also counts each service's *crashes*, which a registration does not reset. It
remembers the latest lost instances too, because their clients may yet report that the stop was planned.

An instance that is removed during the maintenance of its host is not lost. From feature level 15, its service is *away*
with that host until the maintenance ends.
"""

from collections import OrderedDict
from collections.abc import Collection, Set

import msgspec
from msgspec.structs import astuple, replace

from discovery.base import limits
from discovery.base.model import EventKind, Instance, InstanceRecord
from discovery.base.traffic.holds import Absence, is_same_process
from discovery.cluster.store.tables.brakes import ServiceKey


class Loss(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of instances that a service has lost, and the time until which they count.

    Args:
        since_revision: that of the first of these losses; 0 below feature level 14.
    """

    namespace: str
    service: str
    count: int
    until_ms: int
    since_revision: int = 0

    def row(self) -> tuple[object, ...]:
        """Return the stored form. Without a revision it is that of feature level 13."""
        return astuple(self) if self.since_revision else astuple(self)[:-1]


class Crashes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of times in a row that a service has crashed, and the time until which they count.

    Args:
        revision: that of the latest crash.
        was_down: one of them left the service without a ready instance.
    """

    key: ServiceKey
    count: int
    until_ms: int
    revision: int
    was_down: bool

    def is_loop(self, now_ms: int) -> bool:
        """Return whether the service is in a crash loop."""
        return self.count >= limits.CRASH_LOOP_MIN and now_ms < self.until_ms


class LostInstance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An unplanned removal, with what is needed to take it back.

    Args:
        was_replaced: its replacement was already there, so it added nothing to its service's loss.
        crashes_before: those of its service until then.
        absence: what identifies its process, if that may still run. ``None`` below feature level 15.
    """

    key: ServiceKey
    id: str
    lease: int
    kind: EventKind
    revision: int
    was_replaced: bool
    crashes_before: Crashes | None
    absence: Absence | None = None

    def row(self) -> tuple[object, ...]:
        """Return the stored form. Without an absence it is that of feature level 14."""
        return astuple(self) if self.absence else astuple(self)[:-1]


class Losses:
    """The losses and crashes of at most ``limits.LOSSES_MAX`` services. Each table has its oldest entry first."""

    __slots__ = ("away", "crashes", "instances", "services")

    def __init__(self) -> None:
        self.services: dict[ServiceKey, Loss] = {}
        self.crashes: dict[ServiceKey, Crashes] = {}
        self.instances: OrderedDict[tuple[ServiceKey, str], LostInstance] = OrderedDict()
        self.away: dict[ServiceKey, tuple[str, ...]] = {}  # sorted hosts

    def load(self, rows: list[Loss]) -> None:
        """Add the losses of a snapshot."""
        self.services.update(((loss.namespace, loss.service), loss) for loss in rows)

    def load_crashes(self, rows: list[Crashes]) -> None:
        """Add the crashes of a snapshot."""
        self.crashes.update((crashes.key, crashes) for crashes in rows)

    def load_instances(self, rows: list[LostInstance]) -> None:
        """Add the lost instances of a snapshot."""
        self.instances.update(((lost.key, lost.id), lost) for lost in rows)

    def add(self, key: ServiceKey, now_ms: int, revision: int = 0, *, is_down: bool) -> None:
        """Count a lost instance. ``is_down`` means that the service has no ready one left."""
        until_ms = now_ms + (limits.LOSS_DOWN_MS if is_down else limits.LOSS_MS)
        old = self.services.pop(key, None)
        if old is not None and old.until_ms > now_ms:
            self.services[key] = Loss(*key, old.count + 1, until_ms, old.since_revision)
        else:
            self.services[key] = Loss(*key, 1, until_ms, revision)
        if len(self.services) > limits.LOSSES_MAX:
            del self.services[next(iter(self.services))]

    def on_failure(
        self,
        record: InstanceRecord,
        kind: EventKind,
        now_ms: int,
        revision: int,
        absence: Absence | None,
        *,
        is_down: bool,
        is_replaced: bool,
    ) -> None:
        """Count an unplanned removal as a crash and, unless the instance is replaced already, as a loss."""
        key = (record.spec.namespace, record.spec.service)
        if not is_replaced:
            self.add(key, now_ms, revision, is_down=is_down)

        before = self.crashes.pop(key, None)
        until_ms = now_ms + limits.CRASH_GAP_MS
        if before is None or before.until_ms <= now_ms:
            after = Crashes(key, 1, until_ms, revision, is_down)
        elif record.create_revision > before.revision:
            after = Crashes(key, before.count + 1, until_ms, revision, before.was_down or is_down)
        else:  # instances that ran side by side count once, so that the failure of a host is no loop
            after = Crashes(key, before.count, before.until_ms, before.revision, before.was_down or is_down)
        self.crashes[key] = after
        if len(self.crashes) > limits.LOSSES_MAX:
            del self.crashes[next(iter(self.crashes))]

        id = record.spec.id
        self.instances[key, id] = LostInstance(key, id, record.lease, kind, revision, is_replaced, before, absence)
        if len(self.instances) > limits.LOSS_INSTANCES_MAX:
            self.instances.popitem(last=False)

    def take_back(self, lost: LostInstance) -> None:
        """Undo :meth:`on_failure` for an instance whose stop has turned out to be planned."""
        key = lost.key
        del self.instances[key, lost.id]
        loss = self.services.get(key)
        if loss is not None and loss.since_revision <= lost.revision and not lost.was_replaced:
            self._reduce(key, loss)
        self.take_back_crash(lost)

    def on_return(self, spec: Instance, holder: int) -> None:
        """Take back the crash of an expired instance if the same process registers: it was only out of reach.

        A failed check is not taken back here, because the client that returns may have outlived what it registers.
        """
        lost = self.instances.get(((spec.namespace, spec.service), spec.id))
        if lost is None or lost.kind != "expired":
            return
        if lost.absence is None:  # it expired below feature level 15
            has_survived = holder != 0 and holder == lost.lease
        else:
            has_survived = is_same_process(lost.absence, spec, names_lease=bool(holder), has_restarted=False)
        if has_survived:
            self.take_back_crash(lost)

    def take_back_crash(self, lost: LostInstance) -> None:
        """Stop counting a removal as a crash. It remains a loss until the instance is back."""
        key = lost.key
        crashes = self.crashes.get(key)
        is_latest_crash = crashes is not None and crashes.revision == lost.revision
        if not is_latest_crash:
            return
        if lost.crashes_before is None:
            del self.crashes[key]
        else:
            self.crashes[key] = lost.crashes_before

    def on_put(self, key: ServiceKey, now_ms: int, *, is_new: bool, is_ready: bool) -> bool:
        """Let a new instance replace a lost one, and return whether it did. A ready one makes the others end sooner."""
        loss = self.services.get(key)
        if loss is None:
            return False
        if is_ready:
            loss = replace(loss, until_ms=min(loss.until_ms, now_ms + limits.LOSS_MS))
            self.services[key] = loss
        if is_new:
            self._reduce(key, loss)
        return is_new and loss.until_ms > now_ms

    def _reduce(self, key: ServiceKey, loss: Loss) -> None:
        if loss.count == 1:
            del self.services[key]
        else:
            self.services[key] = replace(loss, count=loss.count - 1)

    def add_away(self, key: ServiceKey, hosts: Collection[str]) -> None:
        """Remember that an instance of a service was removed during the maintenance of these hosts."""
        self.away[key] = tuple(sorted({*self.away.get(key, ()), *hosts}))
        if len(self.away) > limits.LOSSES_MAX:
            del self.away[next(iter(self.away))]

    def keep_away(self, in_maintenance: Set[str]) -> None:
        """Forget the hosts whose maintenance has ended."""
        for key, hosts in list(self.away.items()):
            self.away[key] = tuple(host for host in hosts if host in in_maintenance)
            if not self.away[key]:
                del self.away[key]

    def forget(self, key: ServiceKey) -> None:
        """Drop the loss and the crashes of a service."""
        self.services.pop(key, None)
        self.crashes.pop(key, None)
