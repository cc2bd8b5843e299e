"""The blocking client. Each registration, cache and lock has its own threads and connections."""

import atexit
import contextlib
import math
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self, Unpack

from discovery.client import base, default_stop, errors, http, stop_signal
from discovery.client.adapters.router import Router
from discovery.client.base import Duration, InstanceSpec, RegisterOptions
from discovery.client.cache_state import CacheState
from discovery.client.forks import PerProcess
from discovery.client.group_state import GroupState
from discovery.client.instance import Instance, Status, tag_set
from discovery.client.lock_state import LockState
from discovery.client.operations import SERVER_TIMEOUT_S, Fence, KeyValue, Operations
from discovery.client.protocol import Operation
from discovery.client.runner import Runner
from discovery.client.service_names import Service
from discovery.client.service_state import Selection, excluded
from discovery.client.watch_state import KeyState, WatchState
lazy from discovery.client.adapters import for_httpx, for_requests

IDLE_RUNNERS_MAX: Final = 8


@dataclass
class _Work:
    """The connections and the background work of a client in one process."""

    mutex: threading.RLock = field(default_factory=threading.RLock)
    idle: list[Runner] = field(default_factory=list)
    busy: set[Runner] = field(default_factory=set)
    closers: list[Callable[[], None]] = field(default_factory=list)
    registrations: weakref.WeakSet[ServiceRegistration] = field(default_factory=weakref.WeakSet)


class _Closing:
    """A context manager that is closed at the end of its block."""

    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client(base.BaseClient, _Closing):
    """A thread-safe client. Leaving its ``with`` block deregisters its instances and releases its locks.

    See :class:`discovery.client.base.BaseClient` for the arguments.

    Attributes:
        kv: the key-value store.
    """

    def _setup(self) -> None:
        self.kv = KV(self._operations, self)
        self._work = PerProcess(_Work).get
        self._called: dict[Service, InstanceCache] = {}

    def register(self, service: str, **options: Unpack[RegisterOptions]) -> ServiceRegistration:
        """Register an instance and keep it registered until the result or the client is closed.

        Raises:
            RequestRejected: the server rejected the instance.
            Unavailable: no server could register it within the timeout, and ``wait`` is not false.
        """
        self._require_open()
        return ServiceRegistration(self, base.plan_registration(service, self.namespace, options))

    def register_many(
        self, instances: Iterable[InstanceSpec], *, ttl: Duration = base.GROUP_TTL_S
    ) -> RegistrationGroup:
        """Register instances in bulk under one lease, and keep them until the result or the client is closed.

        An instance that the server rejects does not affect the others. Check the ``failures`` of the result.

        Raises:
            RequestRejected: the server rejected the token or the TTL.
            Unavailable: no server could serve a request within the timeout.
        """
        self._require_open()
        return RegistrationGroup(self, self._group_state(instances, ttl))

    def instances(
        self,
        service: str,
        *,
        namespace: str | None = None,
        status: Status | None = "ready",
        tags: str | Iterable[str] = (),
        meta: Mapping[str, str] | None = None,
        strong: bool = False,
    ) -> list[Instance]:
        """Return this site's instances that have the status (any if ``None``), the tags and the metadata."""
        operation = self._operations.service(*self._service(service, namespace), strong)
        return base.matching(self._run(operation).instances, status, tags, meta)

    def pick(
        self,
        service: str,
        *,
        namespace: str | None = None,
        tags: str | Iterable[str] = (),
        meta: Mapping[str, str] | None = None,
        exclude: Instance | Iterable[Instance] = (),
    ) -> Instance:
        """Choose a ready instance by the service's policy, priority and weight. Raises :class:`NoInstances`."""
        tags = tag_set(tags)
        keys = excluded(exclude)
        operation = self._operations.service_with_failover(*self._service(service, namespace), tags, meta, exclude=keys)
        return base.pick(self._run(operation), tags, meta, keys)

    def select(
        self,
        service: str,
        *,
        namespace: str | None = None,
        tags: str | Iterable[str] = (),
        meta: Mapping[str, str] | None = None,
        strong: bool = False,
    ) -> Selection:
        """Return the groups that :meth:`pick` chooses from, and the effect of each rule of the policy."""
        tags = tag_set(tags)
        operation = self._operations.service_with_failover(*self._service(service, namespace), tags, meta, strong)
        return self._run(operation).select(tags, meta)

    def watch(
        self,
        service: str,
        *,
        namespace: str | None = None,
        wait: bool = True,
        on_change: Callable[[list[Instance]], object] | None = None,
    ) -> InstanceCache:
        """Return a cache that follows the instances of a service. With ``wait``, it is loaded when this returns.

        Args:
            on_change: called in a background thread with the ready instances, at first and whenever they change.
        """
        return InstanceCache(self, *self._service(service, namespace), wait, on_change)

    def mount(self, session: object, services: str | Iterable[str] = (), *, zone: str | None = None) -> None:
        """Make a session send URLs such as ``http://orders/`` to the instances of those services.

        Args:
            session: a ``requests.Session``, or a ``Client`` of httpx or httpx2. It keeps its settings.
            services: the host names that are services, each ``SERVICE`` or ``SERVICE.NAMESPACE``.
            zone: ``SERVICE.NAMESPACE.svc.ZONE`` is a service too, if it has instances. By default, the cluster's zone.
        """
        router = Router(self, services, zone)
        if isinstance(session, getattr(sys.modules.get("requests"), "Session", ())):
            for_requests.mount(session, router)  # type: ignore[arg-type]
        else:
            if for_httpx.library_of(session, "Client") is None:
                raise errors.InvalidArgument(
                    "Client.mount needs a requests.Session or an httpx.Client; with asyncio, use AsyncClient"
                )
            for_httpx.mount(session, router)
        router.start_caches()

    def httpx_mounts(
        self, services: str | Iterable[str] = (), *, zone: str | None = None, **options: Any
    ) -> dict[str, Any]:
        """Return ``mounts`` for an ``httpx.Client``, with a separate ``HTTPTransport`` that gets ``options``."""
        router = Router(self, services, zone)
        router.start_caches()
        return for_httpx.mounts(router, options, is_async=False)

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = base.LOCK_TTL_S,
        timeout: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Return a lock, to be acquired by ``with`` or :meth:`Lock.acquire`.

        Args:
            ttl: how long the lock outlasts a holder that has died.
            timeout: how long to wait for the lock; ``None`` waits forever.
            on_lost: called in a background thread when the lock may have been lost.
        """
        return Lock(self, name, ttl, timeout, on_lost)

    def close(self) -> None:
        """Deregister, release locks, stop threads and log out. Calls in other threads raise :class:`ClientClosed`."""
        work = self._work()
        with work.mutex:
            self._closed = True
            closers = work.closers[::-1]
            idle = work.idle
            work.idle = []
            for runner in work.busy:
                runner.stop()
        for runner in idle:
            runner.close()
        for registration in list(work.registrations):  # so that they drain at the same time
            registration._leave(registration._runner.wake)
        for closer in closers:
            closer()
        self._log_out()

    def _close_at_exit(self) -> None:
        """Close, and resume if a signal handler exits again, as that of a gunicorn worker does after SIGINT."""
        while True:
            with contextlib.suppress(SystemExit):
                self.close()
                return

    def _cache(self, service: Service) -> InstanceCache:
        """Return the cache that the adapters use for a service, and start it if needed. Raises ClientClosed."""
        with self._work().mutex:
            self._require_open()
            cache = self._called.pop(service, None)
            if cache is None:
                cache = InstanceCache(self, *service, wait=False)
            self._called[service] = cache  # the last one is the most recently used
            unused = None
            if len(self._called) > base.CALLED_SERVICES_MAX:
                unused = self._called.pop(next(iter(self._called)))
        if unused is not None:
            unused.close()
        return cache

    def _transport(self) -> http.Client:
        return http.Client(self._servers, self._token, token_file=self._token_file, tls_context=self._tls_context)

    def _runner(self) -> Runner:
        return Runner(self._transport())

    def _run[T](self, operation: Operation[T]) -> T:
        work = self._work()
        with work.mutex:
            self._require_open()
            runner = work.idle.pop() if work.idle else self._runner()
            work.busy.add(runner)
        try:
            return runner.run(operation)
        finally:
            with work.mutex:
                work.busy.remove(runner)
                if self._closed or len(work.idle) >= IDLE_RUNNERS_MAX:
                    runner.close()
                else:
                    work.idle.append(runner)

    def _adopt(self, start: Callable[[], object], closer: Callable[[], None]) -> None:
        """Start background work, and have ``closer`` called when the client is closed or the interpreter exits."""
        work = self._work()
        with work.mutex:
            self._require_open()
            start()
            if not work.closers:
                atexit.register(self._close_at_exit)
            work.closers.append(closer)

    def _forget(self, closer: Callable[[], None]) -> None:
        work = self._work()
        with work.mutex:
            work.closers = [other for other in work.closers if other != closer]
            if not work.closers:
                atexit.unregister(self._close_at_exit)


class KV:
    """The key-value store. Reads are linearizable unless ``strong`` is false."""

    def __init__(self, operations: Operations, client: Client) -> None:
        self._operations = operations
        self._client = client
        self._run = client._run

    def get(self, key: str, *, strong: bool = True) -> KeyValue | None:
        """Return a key, or ``None`` if it does not exist."""
        return self._run(self._operations.get(key, strong))

    def items(self, prefix: str = "", *, strong: bool = True) -> list[KeyValue]:
        """Return the keys with a prefix, in order."""
        return self._run(self._operations.items(prefix, strong))

    def put(self, key: str, value: bytes | str, *, if_revision: int | None = None, lock: Fence | None = None) -> int:
        """Set a key and return its new revision.

        Raises:
            RevisionMismatch: the key's revision is not ``if_revision``; 0 means that it must not exist.
            LockLost: the cluster does not consider ``lock`` held.
        """
        return self._run(self._operations.put(key, value, if_revision, lock))

    def delete(self, key: str, *, if_revision: int | None = None) -> bool:
        """Delete a key and return whether it existed. Raises :class:`RevisionMismatch`."""
        return self._run(self._operations.delete(key, if_revision))

    def watch(
        self, prefix: str = "", *, wait: bool = True, on_change: Callable[[list[KeyValue]], object] | None = None
    ) -> KeyCache:
        """Return a cache that follows the keys with a prefix. The options are those of :meth:`Client.watch`."""
        return KeyCache(self._client, prefix, wait, on_change)


class ServiceRegistration(base.BaseRegistration, _Closing):
    """An instance that a thread keeps registered."""

    def __init__(self, client: Client, plan: base.RegistrationPlan) -> None:
        state = client._registration_state(plan)
        super().__init__(plan, state)
        self._client = client
        self._runner = client._runner()
        self._own()
        try:
            if plan.wait:
                client._run(state.register_first(client._operations))
            client._adopt(self._start, self.close)
        except BaseException:
            with contextlib.closing(self._runner), contextlib.closing(state.workers):
                self._runner.run(state.remove())
            raise
        self._guard_stop(default_stop.Exit(state.leave, self._runner.wake, self._runner.has_ended))

    def _start(self) -> None:
        keep = self._state.keep(base.clock, self._plan.drain_s)
        self._runner.start("discovery-registration", keep, on_failure=self._state.fail, native=True)
        self._client._work().registrations.add(self)

    def set_status(self, status: Status) -> None:
        """Report a status in the background. It does not end an operator's drain."""
        self._require_own()
        self._state.set_status(base.valid_status(status))
        self._runner.wake()

    def close(self) -> None:
        """Drain if that was requested, and deregister. If no server responds, the instance expires after its TTL."""
        if self._is_inherited:
            return
        self._leave(self._runner.wake)
        self._runner.join(stop_signal.remaining_s())
        default_stop.discard(self)
        self._runner.stop()
        self._client._forget(self.close)


class RegistrationGroup(base.BaseGroup, _Closing):
    """Instances that one thread keeps registered."""

    def __init__(self, client: Client, state: GroupState) -> None:
        super().__init__(state)
        self._client = client
        self._runner = client._runner()
        self._own()
        try:
            client._run(state.register_first())
            client._adopt(
                lambda: self._runner.start("discovery-group", state.keep(), on_failure=state.fail, native=True),
                self.close,
            )
        except BaseException:
            with contextlib.closing(self._runner):
                self._runner.run(state.remove())
            raise
        default_stop.add(self, default_stop.Exit(state.leave, self._runner.wake, self._runner.has_ended))

    def close(self) -> None:
        """Deregister the instances. If no server responds, they expire after the TTL."""
        if self._is_inherited:
            return
        self._state.leave()
        self._runner.wake()
        self._runner.join()
        default_stop.discard(self)
        self._client._forget(self.close)


class _Watch[W: WatchState](base.BaseWatch[W], _Closing):
    """A cache that a thread keeps current."""

    _settled: threading.Event

    def _open(self, client: Client, state: W, wait: bool) -> None:
        self._client = client
        self._state = state
        self._is_closed = False
        self._reload_deadline = 0.0
        self._start()
        try:
            if wait:
                self._wait_until_loaded()
        except BaseException:
            self.close()
            raise

    def _wait_until_loaded(self) -> None:
        self._settled.wait(self._client._operations.timeout_s)
        self._client._require_open()
        self._require_loaded()

    def _start(self) -> None:
        runner = self._runner = self._client._runner()
        follow = self._state.follow(warns=True)
        self._client._adopt(
            lambda: runner.start("discovery-watch", follow, self._settled.set, on_failure=self._state.fail), self.close
        )
        self._own()

    def _revive(self, deadline: float = math.inf) -> bool:
        """Restart the watch at its first use after a fork, and wait briefly for the changes since the fork."""
        if self._is_inherited:
            with self._client._work().mutex:
                if self._is_closed or self._client._closed:
                    return not self._is_inherited
                if self._is_inherited:  # unless another thread has restarted it meanwhile
                    self._settled = threading.Event()
                    self._state = self._state.successor(self._settled.set)
                    self._reload_deadline = base.clock() + SERVER_TIMEOUT_S
                    self._start()
        if self._reload_deadline:
            self._settled.wait(max(0.0, min(deadline, self._reload_deadline) - base.clock()))
            self._reload_deadline = 0.0
        return True

    def close(self) -> None:
        """Stop the watch."""
        self._is_closed = True
        if not self._is_inherited:
            self._runner.stop()
            self._state.connected = False
            self._client._forget(self.close)


class InstanceCache(_Watch[CacheState], base.BaseCache):
    """The instances of a service, kept current by a thread. It keeps the last known ones through an outage."""

    def __init__(
        self,
        client: Client,
        namespace: str,
        service: str,
        wait: bool,
        on_change: Callable[[list[Instance]], object] | None = None,
    ) -> None:
        self._settled = threading.Event()
        self._on_change = base.valid_callback("on_change", on_change)
        self._open(client, CacheState(client._operations, namespace, service, self._settled.set, self._changed), wait)


class KeyCache(_Watch[KeyState], base.BaseKeyCache):
    """The keys with a prefix, kept current by a thread. It keeps the last known ones through an outage."""

    def __init__(
        self, client: Client, prefix: str, wait: bool, on_change: Callable[[list[KeyValue]], object] | None
    ) -> None:
        self._settled = threading.Event()
        self._on_change = base.valid_callback("on_change", on_change)
        self._open(client, KeyState(client._operations, prefix, self._settled.set, self._changed), wait)


class Lock(base.BaseLock):
    """A distributed lock for one contender. It is not reentrant, and can be acquired again after a release."""

    def __init__(
        self, client: Client, name: str, ttl: Duration, timeout: Duration | None, on_lost: Callable[[], object] | None
    ) -> None:
        super().__init__(name, ttl, timeout, on_lost)
        self._lost = threading.Event()
        self._client = client
        self._runners: tuple[Runner, ...] = ()

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the lock may have been lost, before another client can acquire it."""
        if self._is_inherited:
            self._lost = threading.Event()
            self._lost.set()
        return self._lost

    def acquire(self) -> Self:
        """Wait for the lock. Contenders get it in the order of their arrival. Raises :class:`LockTimeout`."""
        client = self._client
        state = client._lock_state(self.name, self._ttl_s)
        waiter = client._runner()
        keeper = client._runner()
        monitor = client._runner()
        runners = (waiter, keeper, monitor)

        def start() -> None:
            if self._runners and not self._is_inherited:
                raise self._in_use()
            self.lost.clear()
            self._own()
            self._state = state
            self._runners = runners
            keeper.start("discovery-lock", state.keep(), monitor.wake, on_failure=state.fail)

        client._adopt(start, self.release)
        try:
            waiter.run(state.acquire(self._timeout_s))
            with client._work().mutex:
                if self._runners is not runners:
                    raise errors.ClientClosed(f"lock {self.name!r} was released while it was being acquired")
                monitor.start(
                    "discovery-lock-monitor",
                    state.monitor(),
                    lambda: self._report_loss(state, self._lost.set),
                    on_failure=state.fail,
                )
        except BaseException:
            self._release(state)
            self._revoke(state)  # a lease that was granted while another thread released the lock
            raise
        finally:
            waiter.close()
        return self

    def release(self) -> None:
        """Release the lock, if it was acquired. If no server responds, it is passed on after its TTL."""
        if self._state is not None and not self._is_inherited:
            self._release(self._state)

    def _release(self, state: LockState) -> None:
        with self._client._work().mutex:
            if self._state is not state or not self._runners:
                return
            runners = self._runners
            self._runners = ()
            state.stop()
            self._client._forget(self.release)
        for runner in runners:
            runner.stop()
        self._revoke(state)

    def _revoke(self, state: LockState) -> None:
        with self._client._transport() as transport:
            Runner(transport).run(state.revoke())

    def __enter__(self) -> Self:
        return self.acquire()

    def __exit__(self, kind: object, *_: object) -> None:
        self.release()
        self._raise_if_lost(kind)
