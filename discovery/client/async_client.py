"""The asyncio client. Each registration, cache and lock has its own tasks and connections."""

import abc
import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from typing import Any, Self, Unpack

from discovery.client import async_http, base, default_stop, stop_signal
from discovery.client.adapters import for_aiohttp, for_httpx
from discovery.client.adapters.router import Router
from discovery.client.async_runner import AsyncRunner
from discovery.client.base import Duration, InstanceSpec, RegisterOptions
from discovery.client.cache_state import CacheState
from discovery.client.errors import InvalidArgument
from discovery.client.forks import Owned, PerProcess
from discovery.client.group_state import GroupState
from discovery.client.instance import Instance, Status, tag_set
from discovery.client.lock_state import LockState
from discovery.client.login import Login
from discovery.client.operations import Fence, KeyValue, Operations
from discovery.client.protocol import CONNECT_TIMEOUT_S, Operation
from discovery.client.service_names import Service
from discovery.client.service_state import Selection, excluded
from discovery.client.watch_state import KeyState, WatchState


class _Requests:
    """The runner of a client's own calls. Each process has its own connections."""

    def __init__(self, create: Callable[[], AsyncRunner]) -> None:
        self.runner = PerProcess(create).get

    async def run[T](self, operation: Operation[T]) -> T:
        """Run an operation and return its result."""
        return await self.runner().run(operation)


class AsyncClient(base.BaseClient):
    """A client for one event loop. Leaving its ``async with`` block deregisters its instances and releases its locks.

    It has the arguments and methods of :class:`discovery.client.Client`, with an adapter for aiohttp in place of
    the one for requests.

    Attributes:
        kv: the key-value store.
    """

    def _setup(self) -> None:
        self._requests = _Requests(self._runner)
        self._closers: PerProcess[list[Callable[[], Awaitable[None]]]] = PerProcess(list)
        self._registrations: PerProcess[weakref.WeakSet[AsyncServiceRegistration]] = PerProcess(weakref.WeakSet)
        self.kv = AsyncKV(self._operations, self._requests)
        self.kv._client = self
        self._called: PerProcess[dict[Service, AsyncInstanceCache]] = PerProcess(dict)
        self._evictions: set[asyncio.Task[None]] = set()

    def register(self, service: str, **options: Unpack[RegisterOptions]) -> AsyncServiceRegistration:
        """Return a registration, which starts with ``async with`` or ``await``."""
        return AsyncServiceRegistration(self, base.plan_registration(service, self.namespace, options))

    def register_many(
        self, instances: Iterable[InstanceSpec], *, ttl: Duration = base.GROUP_TTL_S
    ) -> AsyncRegistrationGroup:
        """Return a bulk registration under one lease, which starts with ``async with`` or ``await``."""
        return AsyncRegistrationGroup(self, self._group_state(instances, ttl))

    async def instances(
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
        state = await self._requests.run(operation)
        return base.matching(state.instances, status, tags, meta)

    async def pick(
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
        return base.pick(await self._requests.run(operation), tags, meta, keys)

    async def select(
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
        state = await self._requests.run(operation)
        return state.select(tags, meta)

    def watch(
        self,
        service: str,
        *,
        namespace: str | None = None,
        wait: bool = True,
        on_change: Callable[[list[Instance]], object] | None = None,
    ) -> AsyncInstanceCache:
        """Return a cache of the instances of a service, which starts with ``async with`` or ``await``.

        Args:
            on_change: called with the ready instances, at first and whenever they change. It cannot be async.
        """
        return AsyncInstanceCache(self, *self._service(service, namespace), wait, on_change)

    def mount(self, session: object, services: str | Iterable[str] = (), *, zone: str | None = None) -> None:
        """Make an ``AsyncClient`` of httpx or httpx2 call services, like :meth:`discovery.client.Client.mount`."""
        if for_httpx.library_of(session, "AsyncClient") is None:
            raise InvalidArgument(
                "AsyncClient.mount needs an httpx.AsyncClient; use aiohttp_middleware for aiohttp, "
                "and Client for a blocking session"
            )
        for_httpx.mount(session, self._router(services, zone))

    def aiohttp_middleware(
        self, services: str | Iterable[str] = (), *, zone: str | None = None
    ) -> for_aiohttp.Middleware:
        """Return a middleware for an ``aiohttp.ClientSession``, like :meth:`mount`. List it last."""
        return for_aiohttp.Middleware(self._router(services, zone))

    def httpx_mounts(
        self, services: str | Iterable[str] = (), *, zone: str | None = None, **options: Any
    ) -> dict[str, Any]:
        """Return ``mounts`` for an ``httpx.AsyncClient``, with a separate transport that gets ``options``."""
        return for_httpx.mounts(self._router(services, zone), options, is_async=True)

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = base.LOCK_TTL_S,
        timeout: Duration | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Return a lock, to be acquired by ``async with`` or :meth:`AsyncLock.acquire`. ``on_lost`` cannot be async."""
        return AsyncLock(self, name, ttl, timeout, on_lost)

    async def close(self) -> None:
        """Deregister, release locks, end tasks and log out. Calls in other tasks raise :class:`ClientClosed`."""
        self._closed = True
        for registration in self._registrations.get():  # so that they drain at the same time
            registration._leave(registration._runner.wake)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._log_out_async)  # the stack runs it last
            for closer in (*self._closers.get(), self._requests.runner().stop):
                stack.push_async_callback(closer)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _router(self, services: str | Iterable[str], zone: str | None) -> Router:
        router = Router(self, services, zone)
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return router  # its first call starts the caches
        router.start_caches()
        return router

    def _cache(self, service: Service) -> AsyncInstanceCache:
        """Return the cache that the adapters use for a service, and start it if needed. Raises ClientClosed."""
        self._require_open()
        called = self._called.get()
        cache = called.pop(service, None)
        if cache is None:
            cache = AsyncInstanceCache(self, *service, wait=False)
            self._adopt(cache.close)
            cache._own()
            cache._follow()
        called[service] = cache  # the last one is the most recently used
        if len(called) > base.CALLED_SERVICES_MAX:
            least_recent = called.pop(next(iter(called)))
            eviction = asyncio.create_task(least_recent.close())
            self._evictions.add(eviction)
            eviction.add_done_callback(self._evictions.discard)
        return cache

    def _runner(self) -> AsyncRunner:
        token_file = str(self._token_file or "")
        transport = async_http.AsyncClient(self._servers, self._token, token_file, self._tls_context, CONNECT_TIMEOUT_S)
        return AsyncRunner(transport)

    async def _log_out_async(self) -> None:
        if isinstance(self._token, Login):
            async with async_http.AsyncClient(self._servers, tls_context=self._tls_context) as transport:
                await AsyncRunner(transport).run(self._token.log_out())

    def _adopt(self, closer: Callable[[], Awaitable[None]]) -> None:
        self._require_open()
        self._closers.get().append(closer)

    def _forget(self, closer: Callable[[], Awaitable[None]]) -> None:
        closers = self._closers.get()
        closers[:] = [other for other in closers if other != closer]


class AsyncKV:
    """The key-value store, as in :class:`discovery.client.KV`."""

    _client: AsyncClient

    def __init__(self, operations: Operations, runner: _Requests) -> None:
        self._operations = operations
        self._run = runner.run

    async def get(self, key: str, *, strong: bool = True) -> KeyValue | None:
        """Return a key, or ``None`` if it does not exist."""
        return await self._run(self._operations.get(key, strong))

    async def items(self, prefix: str = "", *, strong: bool = True) -> list[KeyValue]:
        """Return the keys with a prefix, in order."""
        return await self._run(self._operations.items(prefix, strong))

    async def put(
        self, key: str, value: bytes | str, *, if_revision: int | None = None, lock: Fence | None = None
    ) -> int:
        """Set a key and return its new revision. Raises :class:`RevisionMismatch` or :class:`LockLost`."""
        return await self._run(self._operations.put(key, value, if_revision, lock))

    async def delete(self, key: str, *, if_revision: int | None = None) -> bool:
        """Delete a key and return whether it existed. Raises :class:`RevisionMismatch`."""
        return await self._run(self._operations.delete(key, if_revision))

    def watch(
        self, prefix: str = "", *, wait: bool = True, on_change: Callable[[list[KeyValue]], object] | None = None
    ) -> AsyncKeyCache:
        """Return a cache of the keys with a prefix, which starts with ``async with`` or ``await``."""
        return AsyncKeyCache(self._client, prefix, wait, on_change)


class _Background(Owned, abc.ABC):
    """Background work that starts once, with ``await`` or ``async with``."""

    _client: AsyncClient

    @abc.abstractmethod
    async def _start(self) -> None: ...

    @abc.abstractmethod
    async def _stop(self) -> None: ...

    async def close(self) -> None:
        """End the work, and deregister any instances. If no server responds, they expire after their TTL."""
        if not self._is_inherited:
            try:
                await self._stop()
            finally:
                self._client._forget(self.close)

    async def __aenter__(self) -> Self:
        self._require_own()
        if not self._pid:  # not started yet
            self._client._adopt(self.close)
            self._own()
            try:
                await self._start()
            except BaseException:
                await self.close()
                raise
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _exit(leave: Callable[[], object], wake: Callable[[], object], task: asyncio.Task[Any]) -> default_stop.Exit:
    """Return the calls with which another thread ends the registration that a task keeps."""
    return default_stop.Exit(leave, lambda: task.get_loop().call_soon_threadsafe(wake), task.done, needs_loop=True)


class AsyncServiceRegistration(base.BaseRegistration, _Background):
    """An instance that a task keeps registered."""

    def __init__(self, client: AsyncClient, plan: base.RegistrationPlan) -> None:
        super().__init__(plan, client._registration_state(plan))
        self._client = client
        self._runner = client._runner()
        self._task: asyncio.Task[object] | None = None

    async def _start(self) -> None:
        if self._plan.wait:
            await self._runner.run(self._state.register_first(self._client._operations))
        keep = self._state.keep(base.clock, self._plan.drain_s)
        self._task = self._runner.start("discovery-registration", keep, on_failure=self._state.fail)
        self._client._registrations.get().add(self)
        self._guard_stop(_exit(self._state.leave, self._runner.wake, self._task))

    def set_status(self, status: Status) -> None:
        """Report a status in the background. It does not end an operator's drain."""
        self._require_own()
        self._state.set_status(base.valid_status(status))
        self._runner.wake()

    async def _stop(self) -> None:
        self._leave(self._runner.wake)
        try:
            if self._task is None:  # a failed start may still have registered the instance
                self._task = self._runner.start("discovery-registration", self._state.remove())
            await asyncio.wait([self._task], timeout=stop_signal.remaining_s())
        finally:
            default_stop.discard(self)
            with contextlib.closing(self._state.workers):
                await self._runner.stop()


class AsyncRegistrationGroup(base.BaseGroup, _Background):
    """Instances that one task keeps registered."""

    def __init__(self, client: AsyncClient, state: GroupState) -> None:
        super().__init__(state)
        self._client = client
        self._runner = client._runner()
        self._task: asyncio.Task[None] | None = None

    async def _start(self) -> None:
        await self._runner.run(self._state.register_first())
        self._task = self._runner.start("discovery-group", self._state.keep(), on_failure=self._state.fail)
        default_stop.add(self, _exit(self._state.leave, self._runner.wake, self._task))

    async def _stop(self) -> None:
        self._state.leave()
        self._runner.wake()
        try:
            if self._task is None:  # a failed start may still have registered some instances
                self._task = self._runner.start("discovery-group", self._state.remove())
            await asyncio.wait([self._task])
        finally:
            default_stop.discard(self)
            await self._runner.stop()


class _Watch[W: WatchState](base.BaseWatch[W], _Background):
    """A cache that a task keeps current."""

    def __init__(self, client: AsyncClient, wait: bool, on_change: Callable[[Any], object] | None) -> None:
        self._settled = asyncio.Event()
        self._on_change = base.valid_callback("on_change", on_change)
        self._client = client
        self._runner = client._runner()
        self._wait = wait

    def _follow(self) -> None:
        follow = self._state.follow(warns=True)
        self._runner.start("discovery-watch", follow, self._settled.set, on_failure=self._state.fail)

    async def _start(self) -> None:
        self._follow()
        if self._wait:
            await self._wait_until_loaded()

    async def _wait_until_loaded(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._client._operations.timeout_s):
                await self._settled.wait()
        self._client._require_open()
        self._require_loaded()

    async def _stop(self) -> None:
        await self._runner.stop()
        self._state.connected = False


class AsyncInstanceCache(_Watch[CacheState], base.BaseCache):
    """The instances of a service, kept current by a task. It keeps the last known ones through an outage."""

    def __init__(
        self,
        client: AsyncClient,
        namespace: str,
        service: str,
        wait: bool,
        on_change: Callable[[list[Instance]], object] | None = None,
    ) -> None:
        super().__init__(client, wait, on_change)
        self._state = CacheState(client._operations, namespace, service, self._settled.set, self._changed)


class AsyncKeyCache(_Watch[KeyState], base.BaseKeyCache):
    """The keys with a prefix, kept current by a task. It keeps the last known ones through an outage."""

    def __init__(
        self, client: AsyncClient, prefix: str, wait: bool, on_change: Callable[[list[KeyValue]], object] | None
    ) -> None:
        super().__init__(client, wait, on_change)
        self._state = KeyState(client._operations, prefix, self._settled.set, self._changed)


class AsyncLock(base.BaseLock):
    """A distributed lock for one contender. It is not reentrant, and can be acquired again after a release."""

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        ttl: Duration,
        timeout: Duration | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        super().__init__(name, ttl, timeout, on_lost)
        self._lost = asyncio.Event()
        self._client = client
        self._runner: AsyncRunner | None = None

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lock may have been lost, before another client can acquire it."""
        if self._is_inherited:
            self._lost = asyncio.Event()
            self._lost.set()
        return self._lost

    async def acquire(self) -> Self:
        """Wait for the lock. Contenders get it in the order of their arrival. Raises :class:`LockTimeout`."""
        if self._runner is not None and not self._is_inherited:
            raise self._in_use()
        self._client._adopt(self.release)
        self.lost.clear()
        self._own()
        state = self._state = self._client._lock_state(self.name, self._ttl_s)
        runner = self._runner = self._client._runner()
        try:
            runner.start("discovery-lock", state.keep(), runner.wake, on_failure=state.fail)
            await runner.run(state.acquire(self._timeout_s))
            runner.start(
                "discovery-lock-monitor",
                state.monitor(),
                lambda: self._report_loss(state, self.lost.set),
                on_failure=state.fail,
            )
        except BaseException:
            await self._release(state)
            raise
        return self

    async def release(self) -> None:
        """Release the lock, if it was acquired. If no server responds, it is passed on after its TTL."""
        if self._state is not None and not self._is_inherited:
            await self._release(self._state)

    async def _release(self, state: LockState) -> None:
        if self._state is not state or self._runner is None:
            return
        runner = self._runner
        self._runner = None
        state.stop()
        self._client._forget(self.release)
        await runner.stop()

        revoker = self._client._runner()
        try:
            await revoker.run(state.revoke())
        finally:
            await revoker.stop()

    async def __aenter__(self) -> Self:
        return await self.acquire()

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self.release()
        self._raise_if_lost(kind)
