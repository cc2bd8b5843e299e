"""The parts of the client library that do not depend on whether it blocks: settings, arguments and readable state."""

import atexit
import contextlib
import functools
import inspect
import json
import logging
import math
import os
import random
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Required, TypedDict, cast, get_args

from discovery.base import limits
from discovery.base.credentials import client_tls
from discovery.base.syntax import inputs
from discovery.base.system import host
from discovery.client import bulk, default_stop, errors, follower, http, profile
from discovery.client.balancer import Balancer
from discovery.client.cache_state import CacheState
from discovery.client.forks import Owned
from discovery.client.group_state import GroupState
from discovery.client.instance import Instance, Status, select, unique_id
from discovery.client.lock_state import LockState
from discovery.client.login import Login
from discovery.client.operations import SERVER_TIMEOUT_S, KeyValue, Operations
from discovery.client.own_ports import OwnPorts
from discovery.client.protocol import instance_path
from discovery.client.registration_state import Phase
from discovery.client.servers import split_servers, to_list
from discovery.client.service_names import Service
from discovery.client.service_state import Excluded, Selection, ServiceState, excluded
from discovery.client.stop_signal import Guard, exit_handlers, warn_under_uwsgi
from discovery.client.takeover import Start
from discovery.client.watch_state import KeyState, WatchState
from discovery.client.worker_file import WorkerFile
from discovery.client.worker_state import WorkerState

logger: Final = logging.getLogger("discovery.client")

type Duration = float | str | timedelta
TIMEOUT_S: Final = 10.0
TIMEOUT_S_MAX: Final = 300.0  # retries must end well before the servers forget an idempotency key
CALLED_SERVICES_MAX: Final = 256  # each has a cache, with a connection
LOCK_TTL_S: Final = 15.0
GROUP_TTL_S: Final = limits.LEASE_TTL_MS_DEFAULT / 1000
_BOOT_CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", None)
_NOT_AWAITED: Final = "is not awaited; pass a plain function, which may start a task or set an event"
_clients: Final[weakref.WeakSet[BaseClient]] = weakref.WeakSet()  # those that log in


@atexit.register  # at the import, so that it runs after the handlers that deregister
def _log_out_all() -> None:
    for client in list(_clients):
        client._log_out()


def clock() -> float:
    """Return monotonic seconds. On Linux they include the time that the machine was suspended."""
    return time.monotonic() if _BOOT_CLOCK is None else time.clock_gettime(_BOOT_CLOCK)


@contextlib.contextmanager
def _argument(name: str) -> Iterator[None]:
    try:
        yield
    except inputs.InvalidValue as error:
        raise errors.InvalidArgument(f"{name} {error}") from None


def seconds(name: str, value: Duration) -> float:
    """Return the argument ``name`` in seconds. Raises :class:`InvalidArgument`."""
    with _argument(name):
        return inputs.duration_s(value.total_seconds() if isinstance(value, timedelta) else value)


def valid_status(status: str) -> Status:
    """Return the status that ``status`` spells. Raises :class:`InvalidArgument`."""
    with _argument("status"):
        return inputs.choice(status, get_args(Status))  # type: ignore[return-value]


def valid_name(name: str, value: str) -> str:
    """Return ``value`` if it is text and not empty. The server checks the rest. Raises :class:`InvalidArgument`."""
    if not isinstance(value, str) or not value:
        raise errors.InvalidArgument(f"{name} must be a string that is not empty")
    return value


def chosen_namespace(given: str | None, default: str) -> str:
    """Return the namespace of a call. An empty one, as from an unset variable, raises :class:`InvalidArgument`."""
    return default if given is None else valid_name("namespace", given)


def valid_callback[C: Callable[..., object]](name: str, callback: C | None) -> C | None:
    """Return ``callback`` unless calling it would not run it. Raises :class:`InvalidArgument`."""
    if callback is not None and not callable(callback):
        raise errors.InvalidArgument(f"{name} must be a function")
    if inspect.iscoroutinefunction(callback):
        raise errors.InvalidArgument(f"{name} cannot be an async function, because it {_NOT_AWAITED}")
    return callback


def _call_back(callback: Callable[..., object], *arguments: object) -> None:
    """Call the application. Raises TypeError if an async function was hidden, as in a lambda."""
    result = callback(*arguments)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"the callback returned a coroutine, which {_NOT_AWAITED}")


def matching(
    instances: Iterable[Instance], status: Status | None, tags: str | Iterable[str], meta: Mapping[str, str] | None
) -> list[Instance]:
    """Return the instances that pass a caller's filter."""
    return select(instances, None if status is None else valid_status(status), tags, meta)


def pick(state: ServiceState, tags: str | Iterable[str], meta: Mapping[str, str] | None, exclude: Excluded) -> Instance:
    """Choose an instance at random, by the service's policy, priority and weight. Raises :class:`NoInstances`."""
    return state.pick(tags, meta, random.random(), exclude)  # noqa: S311 -- not used for security


class _InstanceOptions(TypedDict, total=False):
    """The arguments that describe an instance. ``None`` means the default."""

    port: int | None
    ports: Mapping[str, int] | None
    address: str | Sequence[str] | None
    id: str | None
    namespace: str | None
    status: Status | None
    tags: str | Sequence[str] | None
    meta: Mapping[str, str] | None
    weight: int | None
    priority: int | None
    host: str | None
    locality: str | None
    checks: Sequence[Mapping[str, object]] | None


class RegisterOptions(_InstanceOptions, total=False):
    """The keyword arguments of ``register``. All are optional, and ``None`` means the default."""

    ttl: Duration | None
    drain: Duration | None
    wait: bool


class InstanceSpec(_InstanceOptions, total=False):
    """One item of ``register_many``: ``service``, and the arguments of ``register`` that describe an instance."""

    service: Required[str]


@dataclass(frozen=True)
class RegistrationPlan:
    """The validated arguments of ``register``."""

    key: tuple[str, str, str]
    body: Mapping[str, object]
    ports: Sequence[int]
    ttl_s: float | None
    status: Status | None
    drain_s: float | None
    wait: bool

    @property
    def id(self) -> str:
        """The id of the instance."""
        return self.key[2]

    @property
    def path(self) -> str:
        """The API path of the instance."""
        return instance_path(self.key)

    def log(self, text: str, level: int = logging.WARNING) -> None:
        """Log a change in the state of the registration."""
        logger.log(level, "registration of instance %s: %s", self.id, text)


def _requested_ports(options: RegisterOptions) -> list[dict[str, Any]]:
    """Return the ports for the body of a registration, the unnamed one first. Raises :class:`InvalidArgument`."""
    ports: list[dict[str, Any]] = []
    unnamed = options.get("port")
    with _argument("port"):
        if unnamed is not None:
            ports.append({"port": inputs.port(unnamed)})
        for name, number in (options.get("ports") or {}).items():
            port: dict[str, Any] = {"port": inputs.port(number)}
            if name:
                port["name"] = name
            ports.append(port)
    return ports


def plan_registration(service: str, namespace: str, options: RegisterOptions) -> RegistrationPlan:
    """Validate the arguments of ``register``. Raises :class:`InvalidArgument`."""
    if unknown := options.keys() - RegisterOptions.__optional_keys__:
        raise TypeError(f"register() got an unexpected keyword argument {min(unknown)!r}")

    ports = _requested_ports(options)
    addresses = [str(address) for address in inputs.one_or_many(options.get("address") or None)]
    fields: dict[str, object] = {
        "addresses": addresses or None,
        "ports": ports,
        "tags": inputs.one_or_many(options.get("tags")) or None,
        "meta": dict(options.get("meta") or {}) or None,
        "weight": options.get("weight"),
        "priority": options.get("priority"),
        "host": options.get("host"),
        "locality": options.get("locality"),
        "checks": options.get("checks"),
    }
    body = {name: value for name, value in fields.items() if value is not None}
    try:
        json.dumps(body)
    except TypeError as error:
        raise errors.InvalidArgument(f"cannot encode the registration as JSON: {error}") from None

    numbers = [port["port"] for port in ports]
    id = options.get("id")
    if not id:
        address = addresses[0] if addresses else socket.gethostname()
        id = unique_id(address, numbers[0] if numbers else None)

    status = options.get("status")
    drain = options.get("drain")
    ttl = options.get("ttl")
    if ttl is None and "checks" in body:  # without a TTL, an instance with checks would get no lease
        ttl = limits.LEASE_TTL_MS_DEFAULT / 1000
    return RegistrationPlan(
        key=(chosen_namespace(options.get("namespace"), namespace), valid_name("service", service), id),
        body=body,
        ports=numbers,
        ttl_s=None if ttl is None else seconds("ttl", ttl),
        status=None if status is None else valid_status(status),
        drain_s=None if drain is None else seconds("drain", drain),
        wait=options.get("wait", True),
    )


def _group_item(namespace: str, spec: InstanceSpec) -> tuple[bulk.Item, Sequence[int]]:
    if unknown := spec.keys() - _InstanceOptions.__optional_keys__ - {"service"}:
        raise errors.InvalidArgument(f"an item of register_many() has the unexpected key {min(unknown)!r}")
    options = cast(RegisterOptions, {name: value for name, value in spec.items() if name != "service"})
    plan = plan_registration(spec.get("service", ""), namespace, options)
    namespace, service, id = plan.key
    key = (namespace.lower(), service.lower(), id)  # as a heartbeat response spells it
    body = plan.body if plan.status is None else {**plan.body, "status": plan.status}
    return bulk.Item(key, body), plan.ports


class BaseClient:
    """The settings of a client. Each comes from its argument, or else the environment, or else the profile.

    Args:
        servers: one or more server URLs. The client learns the cluster's members from them.
        token: an API token.
        token_file: a file with the token. It is read for every request, so the token can be rotated.
        jwt_file: a file with a platform's JWT. The client logs in with it, and renews the token that it gets.
        ca_file: the CA certificates that HTTPS servers are verified with, instead of the system's. It is read for
            every new connection, so the CA can be rotated.
        namespace: the namespace of calls that name none.
        timeout: how long a call keeps retrying while no server can serve it.

    Raises:
        InvalidArgument: an argument, a file or the profile is invalid.
    """

    def __init__(
        self,
        servers: str | Iterable[str] = (),
        *,
        token: str = "",
        token_file: str | os.PathLike[str] | None = None,
        jwt_file: str | os.PathLike[str] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        namespace: str = "default",
        timeout: Duration = TIMEOUT_S,
    ) -> None:
        timeout_s = seconds("timeout", timeout)
        if not 0 < timeout_s <= TIMEOUT_S_MAX:
            raise errors.InvalidArgument(f"timeout must be more than 0 and at most {TIMEOUT_S_MAX:g} seconds")

        servers = split_servers(servers)
        try:
            settings = profile.resolve(servers, token=token, token_file=token_file, jwt_file=jwt_file, ca_file=ca_file)
            self._token = settings.credentials(lambda text: logger.warning("login with a JWT: %s", text))
            self._tls_context = functools.cache(functools.partial(client_tls.context, settings.ca_file))
            if settings.ca_file or any(url.startswith("https:") for url in settings.servers):
                self._tls_context().refresh()
        except (ValueError, OSError) as error:
            raise errors.InvalidArgument(str(error)) from error
        if not settings.token.isascii() or not settings.token.isprintable():
            raise errors.InvalidArgument("the token must contain only printable ASCII characters")

        self.servers = settings.servers
        # Workers that start at different times must agree on this, although the servers of a profile change.
        self._cluster_name = servers or os.environ.get(profile.SERVER_VARIABLE) or str(profile.find())
        self.namespace = valid_name("namespace", namespace)
        # A server may change its working directory.
        self._token_file = None if settings.token_file is None else settings.token_file.absolute()
        self._servers = to_list(self.servers, learns=True, clock=clock)
        self._operations = Operations(clock, timeout_s, SERVER_TIMEOUT_S, settings.token_note, self._servers)
        self._balancer = Balancer(clock, random.random)
        self._overdue: Service | None = None  # the last service for which an adapter has waited in vain
        self._closed = False

        if settings.login_profile is not None:
            follower.shared(settings.login_profile.absolute()).follow(self)
        if isinstance(self._token, Login):
            _clients.add(self)
            exit_handlers.add(_log_out_all)
        self._setup()

    def _setup(self) -> None:
        """Create the state of a subclass."""

    def _service(self, name: str, namespace: str | None) -> Service:
        """Return the service that a call names. Raises :class:`InvalidArgument`."""
        return Service(chosen_namespace(namespace, self.namespace), valid_name("service", name))

    def _log_out(self) -> None:
        """Revoke the tokens of a login, with blocking I/O."""
        with http.Client(self._servers, self._token, tls_context=self._tls_context) as transport:
            transport.log_out()

    def _require_open(self) -> None:
        if self._closed:
            raise errors.ClientClosed("the client is closed")

    def _registration_state(self, plan: RegistrationPlan) -> WorkerState:
        warn_under_uwsgi()
        workers = WorkerFile([self._cluster_name, plan.key, plan.body.get("addresses"), plan.ports], plan.ports)
        state = WorkerState(plan.path, plan.body, plan.ttl_s, plan.log, workers, host.has_address)
        state.log_success = functools.partial(plan.log, level=logging.INFO)
        if not plan.wait:  # a program that waits cannot start its server before it is registered
            ports = OwnPorts(plan.ports, cast(list[str], plan.body.get("addresses", [])))
            state.start = Start(ports, clock) if ports.are_visible else None
        return state

    def _group_state(self, specs: Iterable[InstanceSpec], ttl: Duration) -> GroupState:
        warn_under_uwsgi()
        items: dict[tuple[str, str, str], bulk.Item] = {}
        ports: set[int] = set()
        for spec in specs:
            item, numbers = _group_item(self.namespace, spec)
            ports.update(numbers)
            if item.key in items:
                raise errors.InvalidArgument(f"instance {'/'.join(item.key)} is given twice; give each item its own id")
            items[item.key] = item
        if len(items) > limits.LEASE_ATTACHMENTS_MAX:
            raise errors.InvalidArgument(f"register_many() takes at most {limits.LEASE_ATTACHMENTS_MAX} instances")

        identity = [(key, items[key].body.get("addresses"), items[key].body.get("ports")) for key in sorted(items)]
        workers = WorkerFile([self._cluster_name, identity], ports)
        return GroupState(self._operations, list(items.values()), seconds("ttl", ttl), workers, host.has_address)

    def _lock_state(self, name: str, ttl_s: float) -> LockState:
        return LockState(self._operations, name, ttl_s, f"{socket.gethostname()} pid {os.getpid()}")


class BaseRegistration(Owned):
    """The readable state of a registration. ``id`` is the id of the instance."""

    def __init__(self, plan: RegistrationPlan, state: WorkerState) -> None:
        self.id = plan.id
        self._plan = plan
        self._guard: Guard | None = None
        self._is_leaving = False
        self._state = state
        if plan.status is not None:
            state.set_status(plan.status)

    def _guard_stop(self, exit: default_stop.Exit) -> None:
        """Make SIGTERM end the registration, after a drain if the plan has one."""
        if self._plan.drain_s is None:
            default_stop.add(self, exit)
        else:
            self._guard = Guard(self._state, self._plan.drain_s, exit.wake)

    def _leave(self, wake: Callable[[], object]) -> None:
        """Start to drain and deregister, without waiting for that."""
        if self._guard is not None:
            self._guard.close()
        # Without a main thread the interpreter is exiting, and has printed any uncaught exception.
        error = sys.exception() if threading.main_thread().is_alive() else getattr(sys, "last_value", None)
        self._state.leave(failure=type(error).__name__ if isinstance(error, Exception) else "")
        if not self._is_leaving:  # a second wake-up would cut a pause short
            self._is_leaving = True
            wake()

    @property
    def state(self) -> Phase:
        """``registering``, ``registered``, ``retrying``, ``superseded`` or ``closed``."""
        return "closed" if self._is_inherited else self._state.phase

    @property
    def error(self) -> str | None:
        """The reason why the state is ``retrying`` or ``superseded``, or has become ``closed`` by itself."""
        if self._is_inherited:
            return str(self._fork_error())
        return self._state.error or None

    @property
    def instance(self) -> Instance | None:
        """The instance as the server stored it at the last registration, with its address."""
        return self._state.instance


class BaseGroup(Owned):
    """The readable state of the instances of ``register_many``."""

    def __init__(self, state: GroupState) -> None:
        self._state = state

    @property
    def results(self) -> list[Instance | errors.DiscoveryError]:
        """For each item, the instance as the server first stored it, or the reason why it was refused."""
        return list(self._state.results)

    @property
    def failures(self) -> list[errors.DiscoveryError]:
        """The errors among :attr:`results`. Their items are not tried again."""
        return [result for result in self._state.results if isinstance(result, errors.DiscoveryError)]

    @property
    def error(self) -> str | None:
        """The reason why the last heartbeat, or the registration of a lost instance, failed."""
        if self._is_inherited:
            return str(self._fork_error())
        return self._state.error or None


class BaseWatch[W: WatchState](Owned):
    """The readable state of a cache. Reading it sends no request."""

    _state: W
    _on_change: Callable[[Any], object] | None
    _reported: object = None

    @property
    def connected(self) -> bool:
        """Whether the cache follows a node that is in contact with the leader."""
        return self._revive() and self._state.connected

    @property
    def staleness(self) -> float:
        """Seconds since the instances were last known to be current; infinite before the first load."""
        self._revive()
        return self._state.staleness_s

    @property
    def error(self) -> errors.DiscoveryError | None:
        """The reason why the cache is not connected."""
        return self._state.error if self._revive() else self._fork_error()

    def _revive(self, deadline: float = math.inf) -> bool:
        """Return whether the cache works in this process. A subclass may restart one that was inherited."""
        return not self._is_inherited

    def _followed(self, deadline: float = math.inf) -> W:
        """Return the state, which a watch of this process keeps current. Raises :class:`ClientClosed`."""
        if not self._revive(deadline):
            raise self._fork_error()
        return self._state

    def _require_loaded(self) -> None:
        if not self._state.loaded:
            raise self._state.error or errors.Unavailable(f"timed out loading {self._state.subject}")

    def _report(self, contents: Callable[[], Sequence[object]]) -> None:
        """Give the contents to the callback, unless it has seen them."""
        if self._on_change is None:
            return
        current = tuple(contents())
        if current != self._reported:
            self._reported = current
            try:
                _call_back(self._on_change, list(current))
            except Exception:
                logger.exception("the on_change callback for %s failed", self._state.subject)


class BaseCache(BaseWatch[CacheState]):
    """The instances of a service."""

    def instances(
        self, *, status: Status | None = "ready", tags: str | Iterable[str] = (), meta: Mapping[str, str] | None = None
    ) -> list[Instance]:
        """Return the last known instances that have the status (any if ``None``), the tags and the metadata."""
        return matching(self._followed().current.instances, status, tags, meta)

    def pick(
        self,
        *,
        tags: str | Iterable[str] = (),
        meta: Mapping[str, str] | None = None,
        exclude: Instance | Iterable[Instance] = (),
    ) -> Instance:
        """Choose a ready instance by the service's policy, priority and weight. Raises :class:`NoInstances`."""
        return pick(self._followed().current, tags, meta, excluded(exclude))

    def select(self, *, tags: str | Iterable[str] = (), meta: Mapping[str, str] | None = None) -> Selection:
        """Return the groups that :meth:`pick` chooses from, and the effect of each rule of the policy."""
        return self._followed().current.select(tags, meta)

    def _changed(self) -> None:
        self._report(lambda: select(self._state.current.instances, "ready", (), None))


class BaseKeyCache(BaseWatch[KeyState]):
    """The keys with a prefix."""

    def get(self, key: str) -> KeyValue | None:
        """Return the last known version of a key, given in full, or ``None``."""
        return self._followed().current.get(key)

    def items(self) -> list[KeyValue]:
        """Return the last known keys, in order."""
        return list(self._followed().current.values())

    def _changed(self) -> None:
        self._report(lambda: list(self._state.current.values()))


class BaseLock(Owned):
    """The readable state of a lock. It describes the last acquisition."""

    def __init__(
        self, name: str, ttl: Duration, timeout: Duration | None, on_lost: Callable[[], object] | None
    ) -> None:
        self.name = valid_name("name", name)
        self._ttl_s = seconds("ttl", ttl)
        if not limits.LEASE_TTL_MS_MIN <= self._ttl_s * 1000 <= limits.LEASE_TTL_MS_MAX:
            raise errors.InvalidArgument("ttl must be between 1 second and 24 hours")
        self._timeout_s = None if timeout is None else seconds("timeout", timeout)
        self._on_lost = valid_callback("on_lost", on_lost)
        self._state: LockState | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is held. It is computed from the clock, so it is also right after a pause of the process."""
        return self._state is not None and self._state.held and not self._is_inherited

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder. Raises :class:`LockLost`."""
        return self._acquired().token

    @property
    def key(self) -> str:
        """The key that represents the holder. Raises :class:`LockLost`."""
        return self._acquired().key

    def _acquired(self) -> LockState:
        if self._is_inherited:
            raise errors.LockLost(f"lock {self.name!r} is not held: {self._fork_error()}")
        if self._state is None or not self._state.token:
            raise errors.LockLost(f"lock {self.name!r} has not been acquired")
        return self._state

    def check(self) -> None:
        """Raise :class:`LockLost` unless the lock is held."""
        if not self._acquired().held:
            raise errors.LockLost(f"lock {self.name!r} is not held: {self._acquired().loss or 'it was released'}")

    def _raise_if_lost(self, error: object) -> None:
        """Report at the end of a ``with`` block that the lock was not held throughout, unless the block failed."""
        if error is None and self._acquired().loss:
            self.check()

    def _in_use(self) -> errors.InvalidArgument:
        return errors.InvalidArgument(f"this object for lock {self.name!r} is in use; call lock() for each contender")

    def _report_loss(self, state: LockState, signal: Callable[[], object]) -> None:
        if not state.loss:
            return
        signal()
        try:
            if self._on_lost is not None:
                _call_back(self._on_lost)
        except Exception:
            logger.exception("the on_lost callback of lock %r failed", self.name)
        logger.warning("lock %r may have been lost: %s", self.name, state.loss)
