"""The attendant's state for one container: registration, lease renewal and deregistration."""

import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from discovery.base.credentials import client_tls
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.retry.server_list import ServerList
from discovery.base.system import user_files
from discovery.base.system.host import source_address
from discovery.client import profile
from discovery.client.http import Client, Unreachable, path
from discovery.client.protocol import HEARTBEATS_PER_TTL
from discovery.client.registration import Registration
from discovery.client.servers import to_list
from discovery.containers.linux import liveness, netns
from discovery.containers.model import labels, services
from discovery.containers.model.desired import META_ID, MOVED
from discovery.integrations.hooks.records import Record, RecordDirectory

IDLE_S: Final = 3600.0  # the delay when there is nothing to do
ERROR_RETRY_S: Final = 5.0
DEREGISTER_RETRY_S: Final = 0.5
LogFunction = Callable[[str, int], None]
"""Receives a message and its level, as in :mod:`logging`."""


def _settings(servers: Sequence[str], token_file: str = "") -> profile.ConnectionSettings:
    """Complete a record's settings from the environment and the profile. Raises :class:`Unreachable`.

    The profile is read each time, because ``init`` or ``join`` may write it after the attendant has started.
    """
    try:
        return profile.resolve(servers, token_file=token_file)
    except ValueError as error:
        raise Unreachable(str(error)) from error


class ClientPool:
    """A cache of HTTP clients by thread and settings. A connection serves one request at a time."""

    def __init__(self) -> None:
        self._local = threading.local()
        self._servers: dict[tuple[str, ...], ServerList] = {}

    def client(self, servers: tuple[str, ...], token_file: str) -> Client:
        """Return the calling thread's client.

        Raises :class:`Unreachable` if the profile is invalid, or if the token file cannot be read initially.
        """
        settings = _settings(servers, token_file)
        clients: dict[profile.ConnectionSettings, Client] = self._local.__dict__.setdefault("clients", {})
        if settings not in clients:
            try:
                token = settings.credentials(lambda _: None)  # each registration logs its own failures
            except user_files.InvalidFile as error:
                raise Unreachable(f"cannot read the token file: {error}") from error
            shared = self._servers.setdefault(settings.servers, to_list(settings.servers, learns=True))
            tls_context = functools.partial(client_tls.context, settings.ca_file)
            clients[settings] = Client(shared, token, token_file=settings.token_file, tls_context=tls_context)
        return clients[settings]

    def close(self) -> None:
        """Close the calling thread's clients."""
        for client in self._local.__dict__.pop("clients", {}).values():
            client.close()


class TrackedContainer:
    """A container with one or more services. :meth:`step` and :meth:`deregister` may run in different threads.

    Args:
        leases: the lease ids by API path, if a previous attendant registered the container.

    Attributes:
        finished: the container will not return. Its files are removed after deregistration.
        inactive: the container is deregistered, or is about to be.
        watchable: whether the last attempt to open a pidfd succeeded.
        cause: the reason and detail of the deregistration event, and whether it was planned.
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
        self.cause: tuple[str, str, bool | None] = ("deregistered", "", None)
        self._records = records
        self._clients = clients
        self._log = log
        self._lock = threading.Lock()
        self._leases = dict(leases)
        self._registrations: list[Registration] = []
        self._due: list[float] = []
        self._found: list[tuple[labels.ServiceSpec, list[str]]] = []  # the addresses of the registrations
        self._address_failures = 0
        self._deregister_deadline: float | None = None

    def log(self, text: str, level: int = logging.WARNING) -> None:
        """Log a message about this container and store it in ``KEY.said``.

        Write errors are ignored, so that a full disk does not stop the heartbeats of other containers.
        """
        self._log(f"{self.key}: {text}", level)
        with suppress(OSError):
            self._records.write_message(self.key, text)

    def step(self) -> float | None:
        """Register the container or renew its leases. Return the seconds until the next step.

        Return ``None`` if the container is inactive. The attendant schedules it again if it becomes active.
        """
        if self.inactive:  # do not wait for the lock, which a deregistration holds during its requests
            return None
        with self._lock:
            if self.inactive:
                return None
            if self._has_lost_address():
                done = [registration.deregister("deregistered", MOVED) for registration in self._registrations]
                if not all(done):
                    return DEREGISTER_RETRY_S
                self._reset()
            if not self._registrations and (delay_s := self._prepare()) > 0:
                return delay_s
            for position, registration in enumerate(self._registrations):
                now = time.monotonic()
                if self._due[position] <= now:
                    self._due[position] = now + registration.step()
            self._save_leases()
            return max(0.0, min(self._due) - time.monotonic())

    def _has_lost_address(self) -> bool:
        """Return whether an address has left the network namespace. No OCI hook reports a change of networks."""
        for spec, addresses in self._found:
            if spec.overrides_address or self.record.addresses:
                continue
            with suppress(OSError):  # the attendant notices by itself if the container is gone
                if not set(addresses) <= set(netns.addresses(self._netns_path)):
                    return True
        return False

    @property
    def _netns_path(self) -> str:
        return self.record.netns or f"/proc/{self.record.pid}/ns/net"

    def _save_leases(self) -> None:
        """Store the leases once all of the container's services are registered."""
        leases = {
            registration.path: registration.lease
            for registration in self._registrations
            if registration.lease is not None
        }
        if leases != self._leases and len(leases) == len(self._registrations):
            self._leases = leases
            self._records.write_leases(self.key, leases, self.record.start_time)

    def _prepare(self) -> float:
        """Create the registrations. Return 0 on success, otherwise the seconds until the next attempt."""
        try:
            specs = services.parse_hook_services(self.record.labels)
        except labels.InvalidLabels as error:
            self.log(f"not registered: invalid labels: {error}")
            return IDLE_S
        found = []
        for spec in specs:
            addresses, reason = self._find_addresses(spec)
            if not addresses:
                return self._address_retry_s(reason)
            found.append((spec, addresses))
        self._found = found
        self._registrations = [self._new_registration(spec, addresses) for spec, addresses in found]
        self._due = [0.0] * len(found)
        return 0.0 if found else IDLE_S

    def _address_retry_s(self, reason: str) -> float:
        self._address_failures += 1
        if self._address_failures == 1:
            self.log(f"no address yet: {reason}")
        return retry_delay_s(self._address_failures)

    def _new_registration(self, spec: labels.ServiceSpec, addresses: Sequence[str]) -> Registration:
        instance_path = path(
            "namespaces", spec.namespace, "services", spec.service, "instances", spec.id or self.record.id
        )
        get_client = functools.partial(self._clients.client, tuple(self.record.servers), self.record.token_file)
        body = spec.body(tuple(addresses))
        body.setdefault("meta", {})[META_ID] = self.record.id  # the token of an edge may register only containers
        registration = Registration(get_client, instance_path, body, None, self.log, only_new=True)
        registration.log_success = functools.partial(self.log, level=logging.INFO)
        registration.lease = self._leases.get(instance_path)
        return registration

    def _find_addresses(self, spec: labels.ServiceSpec) -> tuple[list[str], str]:
        """Return the addresses to register, and the reason to report if there are none."""
        if spec.address_mode == labels.PUBLISHED:
            return [], "discovery.address=published is only supported by `discovery track`"
        explicit = list(spec.addresses) or ([] if spec.address_mode else list(self.record.addresses))
        if explicit:
            return explicit, ""
        netns_path = self._netns_path
        if spec.address_mode == labels.HOST or liveness.netns_id(netns_path) == liveness.netns_id("/proc/self/ns/net"):
            servers = map(urlsplit, _settings(self.record.servers).servers)
            sources = (source_address(server.hostname or "", server.port or 80) for server in servers)
            reason = "the host has no non-loopback route to a server; set discovery.address"
            return list(filter(None, sources))[:1], reason
        try:
            addresses = netns.addresses(netns_path, spec.network)
        except OSError as error:
            return [], f"cannot read the network namespace: {error.strerror}"
        return addresses, f"the network namespace has no address{f' on {spec.network}' if spec.network else ''}"

    def deregister(self) -> float | None:
        """Deregister the container. Return the seconds until the next attempt, or ``None`` if none is needed.

        No further attempt is needed after success, after the leases have expired, or after the container was
        reactivated. In the last case its remaining registrations are renewed.
        """
        with self._lock:
            if not (self.inactive or self.finished):
                self._deregister_deadline = None
                return None
            # A previous attendant registered it. Deregistration sends no address, so a placeholder will do.
            if not self._registrations and self._leases:
                specs = services.parse_services(self.record.labels)
                self._registrations = [self._new_registration(spec, ["192.0.2.1"]) for spec in specs]
            done = [registration.deregister(*self.cause) for registration in self._registrations]
            if not all(done):
                now = time.monotonic()
                if self._deregister_deadline is None:
                    longest_s = max(registration.interval_s for registration in self._registrations)
                    self._deregister_deadline = now + longest_s * HEARTBEATS_PER_TTL
                if now < self._deregister_deadline:
                    return DEREGISTER_RETRY_S
            self._reset()
            return None

    def _reset(self) -> None:
        """Discard the registration state, and remove the files if the container is finished."""
        self._leases = {}
        self._deregister_deadline = None
        self._registrations = []
        self._found = []
        if self.finished and self._records.read(self.key) in (None, self.record):
            self._records.remove(self.key)
