"""Two registries that answer DNS, behind one interface: a whole node, and CoreDNS with its etcd plugin.

Each runs one member with its data on disk, and holds the instances of the benchmark zone without leases.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from harness.bench.dns_peers import Server
from harness.bench.dns_sample import INSTANCES, SERVICES, SUFFIX, address
from harness.bench.runner import COREDNS, ETCD, program_version
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import HOST, running_node
from harness.sources.etcd import Etcd, coredns_process

TTL_S: Final = 5  # of our records by default, and therefore of CoreDNS's records and its cache
OURS, UNCACHED, CACHED = "discovery", "CoreDNS + etcd", f"CoreDNS + etcd, {TTL_S} s cache"
_PORT: Final = 8080
_BULK: Final = 100
_CHANGES: Final = 50
_POLL_S: Final = 0.001


class DnsRegistry(NamedTuple):
    """All processes of a registry, and a function that stores the address of the first instance of a service."""

    server: Server
    move: Callable[[int, str], object]


def versions() -> list[str]:
    """Return the names and versions of CoreDNS and etcd."""
    return [program_version(COREDNS, "-version").replace("coredns", "CoreDNS"), program_version(ETCD, "--version")]


def is_installed() -> bool:
    """Return whether both CoreDNS and etcd are installed."""
    return COREDNS.exists() and ETCD.exists()


@contextmanager
def _running_node(folder: Path) -> Iterator[DnsRegistry]:
    with running_node(folder) as node:

        def move(service: int, host: str) -> None:
            response = node.request("PUT", f"namespaces/default/services/svc{service}/instances/i0", _body(host))
            assert response.status == 200, response.body

        instances = [
            {"namespace": "default", "service": f"svc{service}", "id": f"i{n}", "body": _body(address(service, n))}
            for service, n in product(range(SERVICES), range(INSTANCES))
        ]
        for start in range(0, len(instances), _BULK):
            response = node.request("POST", "registrations", {"instances": instances[start : start + _BULK]})
            assert response.status == 200, response.body
        yield DnsRegistry(Server(OURS, node.dns_port, (node.supervisor,)), move)


def _body(host: str) -> dict[str, object]:
    return {"address": host, "ports": {"http": _PORT}, "ttl": None}


def _skydns(service: int, host: str, number: int = 0) -> dict[str, object]:
    """Return the key and the value of an instance in the format of CoreDNS's etcd plugin."""
    path = "/".join(reversed(f"i{number}.svc{service}.{SUFFIX}".split(".")))
    return {f"/skydns/{path}": {"host": host, "port": _PORT, "ttl": TTL_S}}


@contextmanager
def _running_coredns(name: str, plugins: tuple[str, ...], folder: Path) -> Iterator[DnsRegistry]:
    with ExitStack() as stack:
        etcd = Etcd(folder, program=str(ETCD))
        stack.callback(etcd.stop)
        etcd.launch()  # with its default timers; those of the tests would cost it CPU time
        etcd.wait_healthy()
        values: dict[str, object] = {}
        for service, number in product(range(SERVICES), range(INSTANCES)):
            values |= _skydns(service, address(service, number), number)
        etcd.write(values)
        (_, port), pid = stack.enter_context(coredns_process(etcd, folder, "cluster.local", plugins, str(COREDNS)))
        assert etcd.process is not None
        server = Server(name, port, (pid, etcd.process.pid))
        yield DnsRegistry(server, lambda service, host: etcd.write(_skydns(service, host)))


REGISTRIES: Final = {
    OURS: _running_node,
    UNCACHED: partial(_running_coredns, UNCACHED, ("loadbalance",)),
    CACHED: partial(_running_coredns, CACHED, ("loadbalance", f"cache {TTL_S}")),
}
"""By name: a context manager that runs the registry in an empty folder."""


def change_delays_s(registry: DnsRegistry) -> list[float]:
    """Change some addresses. Return the sorted times from sending a write until a DNS response has the new address.

    No name may be cached yet. All are queried first, and the changes are spread evenly over the TTL that follows. That
    is the situation of a name that clients query all the time, and that changes at a random moment.

    Raises:
        TimeoutError: DNS did not show a change.
    """

    def shows_change(service: int) -> bool:
        addresses = query_dns((HOST, registry.server.port), f"svc{service}.{SUFFIX}").addresses
        return addresses == sorted(address(service, number, moved=number == 0) for number in range(INSTANCES))

    if any(map(shows_change, range(_CHANGES))):
        raise RuntimeError(f"{registry.server.name} has the new addresses already")
    started, delays = time.monotonic(), list[float]()
    pending: dict[int, float] = {}  # by service: when its write was sent
    while len(delays) < _CHANGES:
        now, service = time.monotonic(), len(delays) + len(pending)
        if now > started + 10 * TTL_S:
            raise TimeoutError(f"{registry.server.name} did not show the changes of the services {list(pending)}")
        if service < _CHANGES and now >= started + TTL_S * service / _CHANGES:
            pending[service] = now
            registry.move(service, address(service, 0, moved=1))
        for shown in filter(shows_change, list(pending)):
            delays.append(time.monotonic() - pending.pop(shown))
        time.sleep(_POLL_S)
    return sorted(delays)
