"""A Kubernetes cluster as the source of the reconciler: the cache of its objects, and the comparison of services."""

import heapq
import logging
import queue
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final

import msgspec
from prometheus_client.core import Metric

from discovery.base.kubernetes.transport import ApiConfig, ApiServerError
from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.integrations.syncs.engine import takeover
from discovery.integrations.syncs.engine.model import (
    ActualState,
    Claim,
    Coverage,
    DesiredState,
    InstanceEvent,
    Key,
    SourceHealth,
    SourceIdentity,
    SourceUnavailable,
)
from discovery.integrations.syncs.engine.plan import NEWEST_CLAIM
from discovery.integrations.syncs.engine.source import Comparison, ReplicaContext, Source, States
from discovery.integrations.syncs.engine.telemetry import log_incomplete_takeover, watch_metrics
from discovery.integrations.syncs.engine.trust import RECHECK_S
from discovery.integrations.syncs.kubernetes.convert import AnswerMode, desired_state, located
from discovery.integrations.syncs.kubernetes.objects import EndpointSlice, Object, ReflectorStatus, Resource, Service
from discovery.integrations.syncs.kubernetes.reflector import Reflector, read_service

logger: Final = logging.getLogger(__name__)

RESOURCES: Final[tuple[Resource, ...]] = ("services", "endpointslices")
SHARDS: Final = 16  # leases, since one holds few instances; replicas of all releases must assign services alike
API_SERVICE: Final = ("default", "kubernetes")  # every cluster has it, but not every sync may list it
UIDS_MAX: Final = 128  # of the Services by which a cluster is recognized

Objects = tuple[Service | None, Sequence[EndpointSlice]]


class ObjectCache:
    """The Services and EndpointSlices reported by the reflectors. Thread-safe.

    Args:
        scopes: the watched namespaces, or ``("",)`` for all.
        excluded: namespaces whose objects are ignored.
        on_change: receives the Services whose objects have changed.

    Attributes:
        api_uid: the UID of :data:`API_SERVICE`, if it was listed.
        uids: some UIDs from the last list of each scope's Services. It is replaced as a whole.
    """

    def __init__(
        self,
        scopes: Iterable[str] = ("",),
        excluded: Collection[str] = (),
        on_change: Callable[[Iterable[Key]], None] = lambda keys: None,
    ) -> None:
        self.scopes: Final = tuple(scopes)
        self.excluded: Final = frozenset(excluded)
        self.api_uid = ""
        self.uids: dict[str, list[str]] = {}
        self._on_change = on_change
        self._unlisted = {(resource, scope) for scope in self.scopes for resource in RESOURCES}
        self._services: dict[Key, Service] = {}
        self._slices: dict[Key, EndpointSlice] = {}
        self._slices_by_service: dict[Key, set[Key]] = {}
        self._lock = threading.RLock()

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        """Replace all objects of a resource in a scope with the result of a list request."""
        cached: dict[Key, Service] | dict[Key, EndpointSlice]
        cached = self._services if resource == "services" else self._slices
        with self._lock:
            listed = {obj.key: obj.metadata.uid for obj in objects}
            if resource == "services":
                self.api_uid = listed.get(API_SERVICE, self.api_uid)
                count = max(1, UIDS_MAX // len(self.scopes))
                self.uids = self.uids | {scope: heapq.nsmallest(count, listed.values())}  # every replica picks these
            for obj in [obj for key, obj in cached.items() if key not in listed and scope in ("", key[0])]:
                self.delete(obj)
            for obj in objects:
                self.put(obj)
            if (resource, scope) in self._unlisted:
                self._unlisted.remove((resource, scope))
                self._on_change([key for key in self._services if scope in ("", key[0])])

    def put(self, obj: Object) -> None:
        """Add or update an object. Contents are compared, because versions repeat after a restore of etcd."""
        if obj.metadata.namespace in self.excluded:
            return
        with self._lock:
            if isinstance(obj, Service):
                if self.uids.get(obj.key[0]) == []:  # the namespace was empty when it was listed
                    self.uids = self.uids | {obj.key[0]: [obj.metadata.uid]}
                if self._services.get(obj.key) != obj:
                    self._services[obj.key] = obj
                    self._on_change([obj.key])
                return
            previous = self._slices.get(obj.key)
            if previous == obj:
                return
            if previous is not None and previous.service != obj.service:
                self.delete(previous)
            self._slices[obj.key] = obj
            if obj.service is not None:
                self._slices_by_service.setdefault(obj.service, set()).add(obj.key)
                self._on_change([obj.service])

    def delete(self, obj: Object) -> None:
        """Remove an object."""
        with self._lock:
            if isinstance(obj, Service):
                if self._services.pop(obj.key, None) is not None:
                    self._on_change([obj.key])
                return
            cached = self._slices.pop(obj.key, None)
            if cached is not None and cached.service is not None:
                siblings = self._slices_by_service[cached.service]
                siblings.remove(obj.key)
                if not siblings:
                    del self._slices_by_service[cached.service]
                self._on_change([cached.service])

    def is_listed(self, namespace: str) -> bool:
        """Return whether both resources have been listed for a watched namespace."""
        with self._lock:
            return self._unlisted.isdisjoint((resource, scope) for resource in RESOURCES for scope in ("", namespace))

    def is_empty(self) -> bool:
        """Return whether there is no Service."""
        with self._lock:  # a list may be half stored
            return not self._services

    def services(self) -> list[Key]:
        """Return the keys of all Services."""
        with self._lock:
            return list(self._services)

    def get(self, key: Key) -> tuple[Service | None, list[EndpointSlice]]:
        """Return a Service, or ``None`` if it does not exist, and its slices."""
        with self._lock:
            slice_keys = sorted(self._slices_by_service.get(key, ()))
            return self._services.get(key), [self._slices[slice_key] for slice_key in slice_keys]


class Cluster:
    """The connection to an API server, which fills ``cache`` once it is started."""

    def __init__(self, config: ApiConfig, cache: ObjectCache, selector: str) -> None:
        self.url: Final = config.url
        self._config = config
        self._selector = selector
        self._reflectors = [
            Reflector(
                config, resource, cache, _report, namespace=scope, selector=selector if resource == "services" else ""
            )
            for scope in cache.scopes
            for resource in RESOURCES
        ]

    def start(self) -> None:
        """Start to list and watch."""
        for reflector in self._reflectors:
            reflector.start()

    def statuses(self) -> list[ReflectorStatus]:
        """Return the state of each watch."""
        return [reflector.status for reflector in self._reflectors]

    def read(self, key: Key) -> Objects:
        """Read a Service and its slices from the API server. Raises ApiServerError."""
        return read_service(self._config, *key, self._selector)


def _report(text: str) -> None:
    logger.warning("Kubernetes API server: %s", text)


@dataclass(eq=False)
class KubernetesSource(Source):
    """The desired state of each Service, and the metrics of the watches.

    Args:
        name: the name of the Kubernetes cluster, an RFC 1123 label. It is part of every instance ID.
        grace_s: how long a namespace that was selected by name may be forbidden before it is given up.
        region: the region of the endpoints' zones; empty if instances inherit their locality from their host.
        selector: the label selector with which the cluster lists Services.
    """

    cluster: Cluster
    cache: ObjectCache
    name: str
    answer_mode: AnswerMode
    grace_s: float
    region: str = ""
    selector: str = ""
    clock: Callable[[], float] = time.monotonic
    _forbidden_since: dict[str, float] = field(default_factory=dict)
    _given_up: set[str] = field(default_factory=set)
    _withdrawn: frozenset[str] = frozenset()
    _reader: threading.Thread | None = None

    def comparison(self, context: ReplicaContext) -> ServiceComparison:
        """Return the comparison of the Services with the registry."""
        return ServiceComparison(self, context)

    def start(self) -> None:
        """Start to list and watch."""
        self.cluster.start()

    def coverage(self) -> Coverage:
        """Return the selected namespaces, except those that have been forbidden for longer than the grace period.

        A RoleBinding is deleted with its namespace, so 403 is all that a sync with such a role learns of the deletion.
        """
        if "" in self.cache.scopes:
            return Coverage(None, tuple(sorted(self.cache.excluded)))
        now, statuses = self.clock(), self.cluster.statuses()
        forbidden = {status.namespace for status in statuses if status.forbidden}
        self._forbidden_since = {namespace: self._forbidden_since.get(namespace, now) for namespace in forbidden}
        self._given_up &= {status.namespace for status in statuses if not status.connected}
        for namespace, since in self._forbidden_since.items():
            if now - since >= self.grace_s and namespace not in self._given_up:
                logger.warning("namespace %s is still forbidden; giving up its services until it is listed", namespace)
                self._given_up.add(namespace)
        return Coverage(tuple(sorted(set(self.cache.scopes) - self._given_up)))

    def identity(self) -> SourceIdentity | None:
        """Return the UIDs of some Services, since a cluster has no ID that the sync may read.

        The address counts only without :data:`API_SERVICE`: pods and `kubectl proxy` have the same for any cluster.
        """
        if not self._is_identified():
            return None
        name = self.cache.api_uid
        ids = [uid for uids in self.cache.uids.values() for uid in uids]
        identity = SourceIdentity.of(name, ids if name else [*ids, self.cluster.url], [self.cluster.url])
        identity = identity.filtered(namespace=self.cache.scopes, selector=[self.selector])
        return msgspec.structs.replace(identity, matches_nothing=self.is_empty())

    def _is_identified(self) -> bool:
        """Return whether a Service has been listed, or no further list can have one."""
        uids = self.cache.uids
        return any(uids.values()) or all(s.namespace in uids or s.forbidden for s in self.cluster.statuses())

    def is_empty(self) -> bool:
        """Return whether no Service is cached."""
        return self.cache.is_empty()

    def services(self) -> list[Key]:
        """Return the cached Services."""
        return self.cache.services()

    def has(self, key: Key) -> bool:
        """Return whether a Service is cached."""
        return self.cache.get(key)[0] is not None

    def cached(self, key: Key) -> DesiredState | None:
        """Return the desired state according to the cache, or ``None`` until its namespace is listed."""
        if "" in self._withdrawn or key[0] in self._withdrawn:
            return DesiredState(withdrawn=True)
        if not (self.cache.is_listed(key[0]) and self._is_identified()):
            return None
        return self._convert(self.cache.get(key))

    def fetch(self, key: Key, timeout_s: float) -> DesiredState:
        """Return the desired state according to the API server. Raises SourceUnavailable.

        The read runs in a thread, because neither a slow response nor a credential plugin may outlast the timeout.
        """
        if self._reader is not None and self._reader.is_alive():
            raise SourceUnavailable("the API server did not respond in time")
        results: queue.SimpleQueue[Objects | ApiServerError] = queue.SimpleQueue()

        def read() -> None:
            try:
                results.put(self.cluster.read(key))
            except ApiServerError as error:
                results.put(error)

        self._reader = threading.Thread(target=read, name="read-service", daemon=True)
        self._reader.start()
        self._reader.join(timeout_s)
        if results.empty():
            raise SourceUnavailable("the API server did not respond in time")
        if isinstance(result := results.get(), ApiServerError):
            is_local = result.status == HTTPStatus.FORBIDDEN and "" not in self.cache.scopes
            raise SourceUnavailable(str(result), key[0] if is_local else "") from result
        return self._convert(result)

    def _convert(self, objects: Objects) -> DesiredState:
        service, slices = objects
        if service is None:
            return DesiredState()
        return located(desired_state(self.name, self.answer_mode, service, slices), self.region)

    def health(self) -> SourceHealth:
        """Return the state of the watches. A forbidden namespace is no outage, since it may have been deleted."""
        statuses = self.cluster.statuses()
        down = [s for s in statuses if not s.connected and not (s.forbidden and s.namespace)]
        return SourceHealth(
            connected=not down,
            outage=next((status.error for status in down if status.error), ""),
            followed=frozenset(s.namespace for s in statuses) - {s.namespace for s in statuses if not s.connected},
            failing=frozenset(status.namespace for status in down if status.error),
        )

    def withdraw(self, parts: frozenset[str]) -> None:
        """Treat exactly these namespaces as empty. An empty name stands for all."""
        self._withdrawn = parts

    def problems(self) -> Collection[str]:
        """Return a line for each watch that is not running."""
        return [
            f"{status.resource} in {f'namespace {status.namespace}' if status.namespace else 'all namespaces'}: "
            f"{status.error or 'not listed yet'}"
            for status in self.cluster.statuses()
            if not status.connected
        ]

    def collect(self) -> Iterator[Metric]:
        """Return the metrics of the watches."""
        return watch_metrics(self.cluster.statuses())


class ServiceComparison(Comparison):
    """A comparison of whole services, with their settings. It reads each from the registry when it is queued."""

    resync_interval_s = 300.0  # settings change without an event
    may_stand_by = False  # the other replicas may watch other namespaces

    def __init__(self, source: KubernetesSource, context: ReplicaContext) -> None:
        self._source = source
        self._context = context
        self._registry, self._observer, self._trust = context.registry, context.observer, context.trust
        self._incomplete: dict[Key, dict[str, takeover.Outcome]] = {}  # the takeovers that have been logged

    def observe(self, events: Sequence[InstanceEvent], failing: Collection[Key]) -> None:
        """Queue the service of each event, unless that is the last write which this replica has seen or sent.

        The instances of other clients matter only in the cluster's Services, where they may take over.
        """
        own = [e for e in events if self._registry.owner.owns_id(e.id)]
        unknown = (e for e in own if self._trust.revision(e.key, e.id) != (0 if e.is_removal else e.revision))
        shared = filter(self._source.has, {e.key for e in events if not self._registry.owner.owns_id(e.id)})
        self._context.queue.add(sorted({*shared, *(e.key for e in unknown), *(e.key for e in own if e.key in failing)}))

    def resync(self, existing: Sequence[Key] | None) -> None:
        """Queue every service that the cluster has or the owner has written."""
        keys = {*(existing or ()), *self._observer.claimed(), *self._trust.services(), *self._source.services()}
        self._context.queue.add(sorted(keys), background=True)

    def select(self, key: Key, *, everything: bool = False) -> States | None:
        """Return both states of a whole service, or ``None`` until its namespace is listed."""
        if (desired := self._source.cached(key)) is None:
            return None
        self._context.telemetry.set_warnings(key, desired.warnings)
        actual = self.read(key, with_settings=desired.settings is not None)
        return self._without_replaced(key, desired, actual), actual

    def reread(self, key: Key, cached: DesiredState) -> States:
        """Read a service with its settings, which the API server may want although the cache does not."""
        return cached, self.read(key, with_settings=True)

    def fetch(self, key: Key, actual: ActualState, timeout_s: float) -> tuple[DesiredState, bool]:
        """Return the desired state according to the API server, and whether the cache differs."""
        desired = self._source.fetch(key, timeout_s)
        return self._without_replaced(key, desired, actual), desired != self._source.cached(key)

    def _without_replaced(self, key: Key, desired: DesiredState, actual: ActualState) -> DesiredState:
        """Leave out the pods whose own registrations take over."""
        outcomes, logged = takeover.outcomes(desired.instances, actual.others), self._incomplete.pop(key, {})
        for id, outcome in outcomes.items():
            if outcome.missing:
                self._incomplete.setdefault(key, {})[id] = outcome
                if outcome != logged.get(id):
                    log_incomplete_takeover(key, id, outcome)
        kept = {id: body for id, body in desired.instances.items() if not (id in outcomes and outcomes[id].is_replaced)}
        return msgspec.structs.replace(desired, instances=kept)

    def read(self, key: Key, *, with_settings: bool = False) -> ActualState:
        """Read a service. Its settings and claims are skipped if they are neither requested nor known to be claimed."""
        actual = self._registry.read_instances(key)
        name = self._registry.owner.name
        late_settings = self._trust.late_settings(key)
        if not (with_settings or late_settings or name in self._observer.claimants.get(key, ())):
            return actual
        settings = self._registry.read_settings(key)
        if any(late != settings.managed for late in late_settings):
            self._context.retry(key, RECHECK_S)
        claims = self._registry.read_claims(key, sorted({name, *self._observer.claimants.get(key, ())}))
        if not claims and settings.managed != ManagedSettings():
            self._observer.refresh_keys()  # another owner may have claimed them since the last poll
            claims = self._registry.read_claims(key, self._observer.claimants.get(key, ()))
        claim = claims.pop(name, None)
        if claim is None and settings.managed != ManagedSettings() and settings.managed in late_settings:
            claim = Claim(None, NEWEST_CLAIM, 0)  # they are the owner's, although their claim is gone
        return msgspec.structs.replace(actual, settings=settings, claim=claim, other_claims=tuple(claims.values()))

    def lease_for(self, key: Key, id: str) -> tuple[str, bool]:
        """Return the lease of the service's shard."""
        return self._context.leases.for_shard(_shard(key)), False

    def has_lease(self, key: Key, lease: str) -> bool:
        """Return whether a lease is that of the service's shard."""
        return self._context.leases.is_of_shard(lease, _shard(key))


def _shard(key: Key) -> int:
    return zlib.crc32("/".join(key).encode()) % SHARDS
