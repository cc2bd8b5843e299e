"""One container that is attended to: from its record to its registration and back."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from discovery.client.http import DEFAULT_SERVER, Client, Response, Unreachable, path
from discovery.client.registration import HEARTBEATS_PER_TTL, Registration
from discovery.containers.hooks.records import Record, RecordDirectory
from discovery.containers.linux import liveness, netns
from discovery.containers.model import labels, services

IDLE_S: Final = 3600.0
ADDRESS_RETRY_S_MIN: Final = 0.05
ADDRESS_RETRY_S_MAX: Final = 2.0
ERROR_RETRY_S: Final = 5.0
DEREGISTER_RETRY_S: Final = 0.5
LogFunction = Callable[[str], None]


class ClientPool:
    """HTTP clients by their servers, each thread with its own: a connection serves one at a time."""

    def __init__(self) -> None:
        self._local = threading.local()

    def client(self, servers: tuple[str, ...], token_file: str) -> Client:
        """That of the thread. Raises :class:`Unreachable` when the first token cannot be read."""
        known: dict[tuple[tuple[str, ...], str], Client] = self._local.__dict__.setdefault("known", {})
        if (servers, token_file) not in known:
            try:
                token = Path(token_file).read_text("ascii").strip() if token_file else ""
            except (OSError, UnicodeDecodeError) as problem:
                raise Unreachable(f"the token file cannot be read: {problem}") from problem
            known[servers, token_file] = Client(servers, token, token_file=Path(token_file) if token_file else None)
        return known[servers, token_file]


class ThreadLocalSender:
    """What a registration sends through: the client of the thread that it is in just now."""

    def __init__(self, clients: ClientPool, record: Record) -> None:
        self._clients = clients
        self._client_key = (tuple(record.servers), record.token_file)

    def send(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None, *,
        timeout_s: float | None = None,
    ) -> Response:  # fmt: skip
        """As :meth:`Client.send`."""
        return self._clients.client(*self._client_key).send(method, path, body, headers, timeout_s=timeout_s)


class TrackedContainer:
    """A container, of one service or several. :meth:`step` and :meth:`deregister` may come from different threads.

    Args:
        leases: under which it is registered, by path, when that was so before.

    Attributes:
        finished: it will not come back, and is forgotten once it is deregistered.
        away: it is not registered, or not for long.
        watchable: whether its process could be watched at the last attempt.
        cause: for the event of its end: its kind, and a line for people.
    """

    def __init__(
        self,
        key: str,
        record: Record,
        records: RecordDirectory,
        clients: ClientPool,
        log: LogFunction,
        leases: Mapping[str, str],
    ) -> None:
        self.key = key
        self.record = record
        self.finished = False
        self.inactive = False
        self.watchable = True
        self.cause = ("deregistered", "")
        self._records = records
        self._clients = clients
        self._log = log
        self._lock = threading.Lock()
        self._leases = dict(leases)
        self._registrations: list[Registration] = []
        self._due: list[float] = []
        self._address_failures = 0
        self._deregister_deadline: float | None = None

    def log(self, text: str) -> None:
        """Of this container. A folder that is full ends nothing: that would cost all the others their heartbeats."""
        self._log(f"{self.key}: {text}")
        with suppress(OSError):
            self._records.write_message(self.key, text)

    def step(self) -> float:
        """Register it or renew its leases. Returns the seconds until the next step is due."""
        with self._lock:
            if self.inactive:
                return IDLE_S
            if not self._registrations and (due := self._prepare()) > 0:
                return due
            for position, registration in enumerate(self._registrations):
                began = time.monotonic()
                if self._due[position] <= began:
                    self._due[position] = began + registration.step()
            self._save_leases()
            return max(0.0, min(self._due) - time.monotonic())

    def _save_leases(self) -> None:
        """Once all of it is registered."""
        held = {one.path: one.lease for one in self._registrations if one.lease is not None}
        if held != self._leases and len(held) == len(self._registrations):
            self._leases = held
            self._records.write_leases(self.key, held, self.record.began)

    def _prepare(self) -> float:
        """Make the registrations. Returns 0, or the seconds after which to try again."""
        try:
            wanted = services.parse_services(self.record.labels)
        except labels.InvalidLabels as problem:
            self.log(f"not registered, its labels make no sense: {problem}")
            return IDLE_S
        made = []
        for one in wanted:
            addresses, trouble = self._find_addresses(one)
            if not addresses:
                return self._address_retry_s(trouble)
            made.append(self._new_registration(one, addresses))
        self._registrations, self._due = made, [0.0] * len(made)
        return 0.0 if made else IDLE_S

    def _address_retry_s(self, trouble: str) -> float:
        self._address_failures += 1
        if self._address_failures == 1:
            self.log(f"no address yet: {trouble}")
        return min(ADDRESS_RETRY_S_MIN * 2.0 ** min(self._address_failures, 10), ADDRESS_RETRY_S_MAX)

    def _new_registration(self, wanted: labels.ServiceSpec, addresses: Sequence[str]) -> Registration:
        where = path(
            "namespaces", wanted.namespace, "services", wanted.service, "instances", wanted.id or self.record.id
        )
        turns = ThreadLocalSender(self._clients, self.record)
        made = Registration(turns, where, wanted.body(tuple(addresses)), None, self.log, only_new=True)
        made.lease = self._leases.get(where)
        return made

    def _find_addresses(self, wanted: labels.ServiceSpec) -> tuple[list[str], str]:
        """The addresses to register, and why there are none."""
        if wanted.address_mode == labels.PUBLISHED:
            return [], "discovery.address=published is for engines that publish ports"
        told = list(wanted.addresses) or ([] if wanted.address_mode else list(self.record.addresses))
        if told:
            return told, ""
        space = self.record.netns or f"/proc/{self.record.pid}/ns/net"
        if wanted.address_mode == labels.HOST or liveness.netns_id(space) == liveness.netns_id("/proc/self/ns/net"):
            server = urlsplit((self.record.servers or [DEFAULT_SERVER])[0])
            mine = netns.source_address(server.hostname or "", server.port or 80)
            return [mine] if mine else [], "the host has none towards a server of its own: set discovery.address"
        try:
            found = netns.addresses(space, wanted.network)
        except OSError as problem:
            return [], f"its network namespace: {problem.strerror}"
        return found, f"its network namespace has none{f' on {wanted.network}' if wanted.network else ''}"

    def deregister(self) -> float | None:
        """Deregister it. ``None`` when that is done, or its lease has run out; else seconds until the next attempt.

        Also ``None`` when it is back: what is left of its registration is renewed.
        """
        with self._lock:
            if not (self.inactive or self.finished):
                self._deregister_deadline = None
                return None
            if not self._registrations and self._leases:  # it died while nobody attended: addresses do not matter
                self._registrations = [
                    self._new_registration(one, ["192.0.2.1"]) for one in services.parse_services(self.record.labels)
                ]
            done = [one.deregister(*self.cause) for one in self._registrations]
            if not all(done):
                now = time.monotonic()
                if self._deregister_deadline is None:
                    longest_s = max(one.interval_s for one in self._registrations)
                    self._deregister_deadline = now + longest_s * HEARTBEATS_PER_TTL
                if now < self._deregister_deadline:
                    return DEREGISTER_RETRY_S
            self._reset()
            return None

    def _reset(self) -> None:
        """Whether it comes back or not: from the beginning."""
        self._leases, self._deregister_deadline, self._registrations = {}, None, []
        if self.finished and self._records.read(self.key) in (None, self.record):
            self._records.remove(self.key)

    def reactivate(self) -> None:
        """It lives after all. Does not wait for a farewell under way, after which it is registered anew."""
        self.inactive = False
