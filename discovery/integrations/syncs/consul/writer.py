"""Keep copies of the registry's own instances in Consul.

All state is in the two catalogs, so any replica can continue after any other. A pass reads Consul first, and then each
service that it will write from the registry. What it writes is therefore at least as new as what it overwrites.
"""

import functools
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.base.reserved_keys import catalog_names
from discovery.client.protocol import Unreachable
from discovery.integrations.syncs.cluster.changes import instance_path
from discovery.integrations.syncs.cluster.follower import Follower
from discovery.integrations.syncs.cluster.remote import Json, Remote, parsing, rejection
from discovery.integrations.syncs.consul import copies, objects
from discovery.integrations.syncs.consul.client import ConsulClient
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.copies import Catalog, Change, Copy, NodeChanges, Operation, Place
from discovery.integrations.syncs.engine.model import Outage, SourceUnavailable
from discovery.integrations.syncs.engine.tasks import TaskContext, start_loop
from discovery.integrations.syncs.source_http import RequestFailed

VERIFY_INTERVAL_S: Final = 10.0  # between comparisons with Consul while the registry does not change
REFRESH_INTERVAL_S: Final = 300.0  # between reads of all services; a change of a node alone causes no event
PASS_GAP_S: Final = 0.2
READ_TIMEOUT_S: Final = 5.0
CHANGES_PER_TRANSACTION: Final = 31  # Consul allows 64 operations
CONFLICTS_MAX: Final = 5  # consecutive passes that another writer may spoil before that counts as a problem


class _Outcome(msgspec.Struct, rename="pascal"):
    results: list[dict[str, dict[str, object]]] | None = None
    errors: list[dict[str, object]] | None = None


_OUTCOME: Final = msgspec.json.Decoder(_Outcome)


class _Rejected(Exception):
    """Consul has refused a transaction."""


class _Changes:
    """The receiver of the registry's watch: the services whose own instances have changed. Thread-safe.

    Attributes:
        outage: why the registry cannot be followed.
    """

    def __init__(self) -> None:
        self.wakeup: Final = threading.Event()
        self.is_loaded = False
        self.outage: Final = Outage()
        self._lock = threading.Lock()
        self._own: set[str] = set()
        self._services: set[str] = set()

    @staticmethod
    def convert(view: Json) -> tuple[str, bool]:
        """Return the path of an instance, and whether it came from anywhere but Consul."""
        return instance_path(view), not view.get("mirror", {}).get("sync", "").startswith("consul/")

    def replace(self, entries: Iterable[tuple[str, bool]]) -> None:
        """Start again from a complete listing."""
        self.update(entries, list(self._own))

    def update(self, entries: Iterable[tuple[str, bool]] = (), deleted: Iterable[str] = ()) -> None:
        """Record changed and deleted instances."""
        with self._lock:
            for path, is_own in [*((path, False) for path in deleted), *entries]:
                if is_own or path in self._own:
                    self._services.add(path.partition("/")[0])
                (self._own.add if is_own else self._own.discard)(path)
            has_news = self.outage.end() or self._services or not self.is_loaded
            self.is_loaded = True
        if has_news:
            self.wakeup.set()

    def failed(self, reason: str) -> bool:
        """Record an outage, and return whether its reason is new."""
        is_first, is_new = not self.outage.reason, self.outage.failed(reason)
        if is_first:
            self.wakeup.set()
        return is_new

    def take(self) -> set[str]:
        """Return the services that have changed since the previous call."""
        with self._lock:
            services, self._services = self._services, set()
        return services


class _Transactions:
    """The reads and writes of one sync in Consul."""

    def __init__(self, client: ConsulClient, context: TaskContext) -> None:
        self.sync: Final = context.sync.partition("/")[2]
        self._client = client
        self._context = context

    def read(self) -> Catalog:
        """Return what the sync has written. Raises SourceUnavailable."""
        nodes = self._client.get("/v1/catalog/nodes").decode(objects.NODES)
        dump = self._client.get(objects.DUMP_PATH, {"filter": f'"{objects.SYNC_META_KEY}" in Meta'}).decode(
            objects.DUMP
        )
        if not nodes or self._client.unreadable([("node", "")]):
            raise SourceUnavailable('the Consul token may not read all nodes; allow "write" on node_prefix ""')
        return Catalog(self.sync, nodes, dump)

    def apply(self, catalog: Catalog, services: Mapping[str, Mapping[Place, Copy]]) -> tuple[bool, list[str]]:
        """Write the differences. Return whether there were any that Consul did not refuse, and the problems."""
        groups, problems = catalog.plan(services)
        indexes, is_busy = dict(catalog.indexes), False
        for node, changes in groups:
            allowed = [change for change in changes if self._context.may_write(change.action, change.target)]
            for start in range(0, len(allowed), CHANGES_PER_TRANSACTION):
                batch = NodeChanges(node, allowed[start : start + CHANGES_PER_TRANSACTION])
                is_busy |= self._send_batch(batch, indexes, problems)
        used = {group.node.node for group in groups}
        for change in catalog.unused_nodes():
            if change.target not in used and self._context.may_write(change.action, change.target):
                is_busy |= self.send(change, problems)
        return is_busy, problems

    def send(self, change: Change, problems: list[str]) -> bool:
        """Send one change. If Consul refuses it, add the reason to ``problems`` and return false."""
        try:
            self._commit(change.operations)
        except _Rejected as error:
            problems.append(f"Consul refused to write {change.target}: {error}")
            return False
        return True

    def _send_batch(self, batch: NodeChanges, indexes: dict[str, int], problems: list[str]) -> bool:
        node, changes = batch
        operations = [operation for change in changes for operation in change.operations]
        try:
            outcome = self._commit([copies.write_node(node, indexes.get(node.node, 0)), *operations])
        except _Rejected as error:
            if len(changes) == 1:
                problems.append(f"Consul refused to write {changes[0].target}: {error}")
                return False
            sent = [self._send_batch(NodeChanges(node, [change]), indexes, problems) for change in changes]
            return any(sent)
        for result in outcome.results or ():
            if isinstance(index := result.get("Node", {}).get("ModifyIndex"), int):
                indexes[node.node] = index
        return True

    def _commit(self, operations: Sequence[Operation]) -> _Outcome:
        """Run a transaction. It has no results if another writer was first, which the next pass sees."""
        try:
            response = self._client.request("PUT", "/v1/txn", body=operations, accept=[HTTPStatus.CONFLICT])
        except RequestFailed as error:
            if error.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE):
                raise _Rejected(str(error)) from error
            raise
        outcome = response.decode(_OUTCOME)
        reasons = [str(error.get("What", "")) for error in outcome.errors or ()]
        if any("index is stale" in reason for reason in reasons):
            return _Outcome()
        if reasons:
            raise _Rejected(reasons[0])
        return outcome


class CatalogWriter:
    """The task that writes to Consul.

    Args:
        remote: the registry.
    """

    name: Final = "the copy in Consul"

    def __init__(self, client: ConsulClient, remote: Remote, selection: CopiedServices) -> None:
        self._client = client
        self._remote = remote
        self._selection = selection
        self._changes = _Changes()
        self._follower: threading.Thread | None = None
        self._desired: dict[str, dict[Place, Copy]] = {}
        self._pending: set[str] = set()
        self._refresh_at = time.monotonic() + REFRESH_INTERVAL_S
        self._stale_mark = (0, 0.0)  # the index of the stale node, and when this replica first saw it

    def run(self, context: TaskContext) -> None:
        """Write until ``context.stopped`` is set. Raises SourceUnavailable."""
        self._start_follower(context.stopped)
        consul = _Transactions(self._client, context)
        while not context.stopped.is_set():
            if reason := self._changes.outage.reason:
                problems = [] if context.settings.once else self._keep_stale(consul, context)
                context.completed(problems, outage=f"cannot read the registry: {reason}")
            elif self._changes.is_loaded:
                context.completed(self._converge(consul, context))
            self._wait(context.stopped)

    def _start_follower(self, stopped: threading.Event) -> None:
        if self._follower is None:
            follower = Follower(self._remote, catalog_names.NAMESPACE, _Changes.convert)
            follow = functools.partial(follower.follow, self._changes, stopped)
            self._follower = start_loop("the registry", follow, self._changes.failed, stopped)

    def _wait(self, stopped: threading.Event) -> None:
        """Wait for a change in the registry, or for the next comparison."""
        deadline = time.monotonic() + VERIFY_INTERVAL_S
        stopped.wait(PASS_GAP_S)
        while not stopped.is_set() and time.monotonic() < deadline and not self._changes.wakeup.wait(PASS_GAP_S):
            pass
        self._changes.wakeup.clear()

    def _converge(self, consul: _Transactions, context: TaskContext) -> list[str]:
        """Repeat passes until one has nothing to write, and return the problems."""
        if time.monotonic() >= self._refresh_at:
            self._pending.update(self._desired)
            self._refresh_at = time.monotonic() + REFRESH_INTERVAL_S
        changes = 0
        for _ in range(CONFLICTS_MAX):
            self._pending |= (changed := self._changes.take())
            changes += bool(changed)
            catalog = consul.read()
            labels = self._desired.keys() | catalog.copies.keys()
            self._pending.update(label for label in labels if self._desired.get(label) != catalog.copies.get(label))
            services = {label: self._read(label, consul.sync, context) for label in sorted(self._pending)}
            self._desired = {label: found for label, found in (self._desired | services).items() if found}
            self._pending.clear()
            is_busy, problems = consul.apply(catalog, services)
            if not is_busy or context.stopped.wait(PASS_GAP_S):
                return problems
        if changes > 1:  # the registry is busy, so the differences are no sign of a conflict
            self._changes.wakeup.set()
            return problems
        return [*problems, "another writer keeps changing the copies; give each cluster its own --name"]

    def _read(self, label: str, sync: str, context: TaskContext) -> dict[Place, Copy]:
        """Return the copies that a service needs now. Only the Consul API has its original names and IDs."""
        if not self._selection.includes_name(label):
            return {}
        try:
            response = context.client.send("GET", f"/v1/health/service/{label}?consistent", timeout_s=READ_TIMEOUT_S)
        except Unreachable as error:
            raise SourceUnavailable(f"cannot read the registry: {' '.join(str(error).split())}") from error
        if not response.ok:
            raise SourceUnavailable(f"cannot read the registry: {rejection(response)}")
        with parsing(response.server):
            return copies.desired(objects.HEALTH.decode(response.body), self._selection, sync)

    def _keep_stale(self, consul: _Transactions, context: TaskContext) -> list[str]:
        """Mark the copies as stale, and remove them once the mark is older than ``--keep-stale``.

        A replica that can read the registry deletes the mark, like any node without services.
        """
        catalog, node, problems = consul.read(), copies.stale_node(consul.sync), list[str]()
        index = catalog.indexes.get(node.node, 0)
        if index != self._stale_mark[0]:
            self._stale_mark = index, time.monotonic()
        if index and time.monotonic() - self._stale_mark[1] >= context.settings.keep_stale_s:
            return consul.apply(catalog, {label: {} for label in catalog.copies})[1]
        if not index and catalog.copies and context.may_write("consul-mark-stale", node.node):
            consul.send(Change("consul-mark-stale", node.node, [copies.write_node(node, 0)]), problems)
        return problems


class CatalogCleaner:
    """The task that deletes all that a sync has written to Consul. It does not use the registry."""

    name: Final = "the removal from Consul"

    def __init__(self, client: ConsulClient) -> None:
        self._client = client

    def run(self, context: TaskContext) -> None:
        """Delete the copies and then their nodes. Raises SourceUnavailable."""
        consul = _Transactions(self._client, context)
        for _ in range(CONFLICTS_MAX):
            catalog = consul.read()
            is_busy, problems = consul.apply(catalog, {label: {} for label in catalog.copies})
            if not is_busy:
                return context.completed(problems)
            context.stopped.wait(PASS_GAP_S)
        return context.completed(["the copies keep coming back; stop all replicas of the sync first"])
