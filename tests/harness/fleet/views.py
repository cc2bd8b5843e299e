"""Read what each host shows through each interface, and compare it with the model."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from http.client import HTTPConnection
from typing import Any, Final

from harness.fleet.model import BEATING, CONSUL, Entry, Model
from harness.fleet.site import Host

ZONES: Final = ("default.svc.cluster.local.", "service.consul.")
READ_TIMEOUT_S: Final = 12.0
WATCH_S: Final = 0.1
WATCH_CUT_S: Final = 0.02
WATCH_TIMEOUT_S: Final = 1.0


class Unavailable(OSError):
    """A host did not answer a read."""


def resolve(host: Host, name: str, timeout_s: float = 5.0) -> frozenset[str]:
    """Return the addresses of a name at a host. Raises :class:`OSError` unless the host answers."""
    response = host.query(name, timeout_s=timeout_s)
    if response.message.header.tc:
        response = host.query(name, timeout_s=timeout_s, tcp=True)
    if response.rcode not in ("NOERROR", "NXDOMAIN"):
        raise Unavailable(f"{host}: {name}: {response.rcode}")
    return frozenset(response.answers)


def resolve_all(host: Host, services: Collection[str]) -> dict[str, set[str]]:
    """Return the addresses of all services at a host, by zone."""
    return {
        f"DNS {zone}": {address for service in services for address in resolve(host, f"{service}.{zone}")}
        for zone in ZONES
    }


def read(host: Host, path: str, connection: HTTPConnection | None = None) -> tuple[Any, Mapping[str, str]]:
    """Return the body and headers of a read. Raises :class:`OSError` unless it succeeds."""
    response = host.request("GET", path, token=host.operator_token, connection=connection)
    if response.status != 200:
        raise Unavailable(f"{host}: GET {path}: {response.status} {response.body[:200]!r}")
    return response.json(), response.headers


def live_agents(host: Host) -> set[str]:
    """Return the agents that a host lists as alive."""
    checks, _ = read(host, "/v1/health/state/passing?stale")
    return {check["Node"] for check in checks if check["CheckID"] == "serfHealth"}


@dataclass
class View:
    """What one host shows. Sets hold the addresses of entries, by interface."""

    position: tuple[str, int]  # history and revision
    alive: dict[str, set[str]] = field(default_factory=dict)
    listed: dict[str, set[str]] = field(default_factory=dict)
    own: dict[str, set[str]] = field(default_factory=dict)  # lists of only this host's Consul services
    leases: dict[str, str] = field(default_factory=dict)


def native_view(host: Host, *, strong: bool = False) -> View:
    """Return what a host shows through the native API."""
    body, headers = read(host, "/api/v1/instances" + "?consistency=strong" * strong)
    instances = {item["addresses"][0]: item for item in body["instances"] if item["namespace"] == "default"}
    return View(
        (headers["x-registry-history"], body["revision"]),
        {"native API": {address for address, item in instances.items() if item["status"] == "ready"}},
        {"native list": set(instances)},
        leases={address: (item.get("lease") or {}).get("id", "") for address, item in instances.items()},
    )


def full_copy(host: Host, services: Collection[str]) -> View:
    """Return what a host shows through all interfaces."""
    view = native_view(host)
    view.alive |= resolve_all(host, services)
    with host.agent.connect(READ_TIMEOUT_S) as connection:  # a TLS handshake costs more than a read

        def items(path: str) -> list[Any]:
            return [item for name in services for item in read(host, path.format(name), connection)[0]]

        view.alive["Consul health"] = {i["Service"]["Address"] for i in items("/v1/health/service/{}?passing&stale")}
        view.listed["Consul catalog"] = {i["ServiceAddress"] for i in items("/v1/catalog/service/{}?stale")}
    view.own["agent/services"] = {item["Address"] for item in read(host, "/v1/agent/services")[0].values()}
    return view


def differences(model: Model, views: Mapping[str, View], leases: Mapping[str, str], *, expired: bool) -> list[str]:
    """Describe each difference between the views and the model. ``leases`` has the lease that each client was given."""
    lines = []
    alive = {f"{host} {name}": shown for host, view in views.items() for name, shown in view.alive.items()}
    listed = {f"{host} {name}": shown for host, view in views.items() for name, shown in view.listed.items()}
    for entry in model:
        own = views[entry.host].own if entry.kind in CONSUL and entry.host in views else {}
        lines += compare(entry, "alive", entry.alive, alive)
        lines += compare(entry, "registered", entry.listed(expired=expired), listed | own)
        shown = {view.leases[entry.address] for view in views.values() if entry.address in view.leases}
        if entry.alive and entry.kind not in CONSUL and shown - {leases[entry.id]}:
            lines.append(f"{entry.id} must have the lease {leases[entry.id]!r}, but has {sorted(shown)}")
    return lines


def compare(entry: Entry, what: str, expected: bool | None, sets: Mapping[str, set[str]]) -> list[str]:
    """Describe where an entry is not as ``expected``. If both outcomes are allowed, the sets must still agree."""
    having = [name for name, addresses in sets.items() if entry.address in addresses]
    wrong = [name for name in sets if (name in having) != bool(having if expected is None else expected)]
    if not wrong:
        return []
    where = "everywhere" if len(wrong) == len(sets) else f"in {', '.join(wrong)}"
    rule = {True: f"must be {what}, but is not", False: f"must not be {what}, but is", None: f"is {what}, but not"}
    return [f"{entry.id} ({entry.service}, {entry.address}) {rule[expected]} {where}"]


class Watcher:
    """A check of every DNS answer: a dead entry must not reappear, and a cut host must not lose a live one.

    Args:
        guard: the lock of the model.
        report: takes each violation.
    """

    def __init__(self, model: Model, guard: threading.RLock, report: Callable[[str], None]) -> None:
        self.answers = 0
        self.cut: Collection[str] = ()
        self.restarting: Collection[str] = ()
        """Hosts that may serve an older state from their disk."""
        self.copied: Collection[str] = ()
        """Hosts that have a clone. No host may stop resolving their live entries that need no heartbeats."""
        self._model, self._guard, self._report = model, guard, report
        self._absent: dict[tuple[str, str], int] = {}  # by host and entry, the epoch in which it was seen dead

    def observe(
        self,
        host: str,
        service: str,
        addresses: Collection[str],
        sent: float,
        pinned: set[str],
        hidden: Collection[str] = (),
    ) -> None:
        """Check an answer.

        Args:
            pinned: the entries that were pinned when the query was sent.
            hidden: the dead entries that only a suspect mark keeps out of the answer. It may end before their lease.
        """
        self.answers += 1
        for entry in self._model:
            if entry.service != service:
                continue
            key, present = (host, entry.id), entry.address in addresses
            if not present and entry.pinned and entry.id in pinned:
                self._check_loss(host, entry)
            if host in self.restarting:
                self._absent.pop(key, None)
            elif present and self._absent.pop(key, None) == entry.epoch:
                self._report(f"the dead entry {entry.id} reappeared in the DNS of {host}")
            elif not present and entry.must_stay_dead(sent) and entry.id not in hidden:
                self._absent[key] = entry.epoch

    def _check_loss(self, host: str, entry: Entry) -> None:
        if entry.host == host:
            entry.pinned = False
            self._report(f"{host} stopped resolving its live entry {entry.id} during or after its fault")
        elif entry.host in self.copied and entry.kind not in BEATING and host not in self.restarting:
            entry.pinned = False
            self._report(f"{host} stopped resolving the live entry {entry.id}, whose host has a clone")

    @contextlib.contextmanager
    def watching(self, hosts: Sequence[Host], services: Collection[str]) -> Iterator[None]:
        """Query all hosts for the duration of the block."""
        stop = threading.Event()
        threads = [threading.Thread(target=self._watch, args=(host, services, stop)) for host in hosts]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def _watch(self, host: Host, services: Collection[str], stop: threading.Event) -> None:
        for zone, service in itertools.cycle(itertools.product(ZONES, services)):
            if stop.wait(WATCH_CUT_S if host.name in self.cut else WATCH_S):
                return
            with self._guard:
                sent, pinned = time.monotonic(), {entry.id for entry in self._model if entry.pinned}
            with contextlib.suppress(OSError):
                addresses = resolve(host, f"{service}.{zone}", WATCH_TIMEOUT_S)
                hidden = self._hidden(host, service, addresses, sent)
                with self._guard:
                    self.observe(host.name, service, addresses, sent, pinned, hidden)

    def _hidden(self, host: Host, service: str, addresses: Collection[str], sent: float) -> set[str]:
        """Return the dead entries that have just left an answer, but keep their own names, which no mark hides."""
        with self._guard:
            dead = [entry for entry in self._model if entry.service == service and entry.must_stay_dead(sent)]
            unconfirmed = [entry for entry in dead if self._absent.get((host.name, entry.id)) != entry.epoch]
        absent = [entry for entry in unconfirmed if entry.address not in addresses]
        return {entry.id for entry in absent if resolve(host, f"{entry.id}.{service}.{ZONES[0]}", WATCH_TIMEOUT_S)}
