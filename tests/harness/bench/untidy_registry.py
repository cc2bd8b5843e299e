"""Fill a cluster through its API with data that is seeded, but as uneven as a company's.

Most services have a few instances, and some have thousands. A few namespaces have most of the services. Some instances
are not ready, held or lost, and some services are down.
"""

import base64
import itertools
import math
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from harness.cluster.installations import Host

WEB_SIZE: Final = 5
INSTANCES_PER_HOST: Final = 25  # on average
_SEED: Final = 1
_BATCH_SIZE: Final = 1000
_TXN_SIZE: Final = 128
_CONNECTIONS: Final = 4
_TEAMS: Final = ("shop", "billing", "search", "data", "mail", "video", "ads", "infra")
_ROLES: Final = ("api", "worker", "db", "cache", "gateway", "indexer", "scheduler", "frontend", "queue", "exporter")
_PORTS: Final = {"grpc": 9000, "metrics": 9100, "admin": 8081}
_LOCALITIES: Final = ("eu/a", "eu/b", "eu/c", "us/a")

Item = dict[str, Any]  # of POST /api/v1/registrations
_Write = tuple[str, str, object]  # the method, the path and the JSON body


class Subjects(NamedTuple):
    """What a user asks about, besides ``default/web``, which has the same size in every registry.

    Args:
        largest: the largest service, as NAMESPACE/SERVICE.
        host: the host with the median number of instances.
        address: the address of one instance.
    """

    largest: str
    host: str
    address: str


def fill(node: Host, count: int) -> Subjects:
    """Register ``count`` instances, and store a tenth as many keys."""
    rng = random.Random(_SEED)  # noqa: S311 -- no secret
    items = list(_instances(rng, count))
    batches = itertools.batched(rng.sample(items, count), _BATCH_SIZE, strict=False)
    _write(node, (("POST", "registrations", {"instances": batch}) for batch in batches))
    _write(node, _keys(rng, items[::10]))
    _write(node, _troubles(rng, items[WEB_SIZE:]))
    sizes = Counter(f"{item['namespace']}/{item['service']}" for item in items)
    hosts = Counter(item["body"]["host"] for item in items).most_common()
    return Subjects(sizes.most_common(1)[0][0], hosts[len(hosts) // 2][0], items[0]["body"]["address"])


def _services(rng: random.Random, count: int) -> Iterator[tuple[str, str, int]]:
    """Yield the namespace, name and size of services with ``count`` instances in all."""
    yield "default", "web", WEB_SIZE
    namespaces = ["default", *(f"{rng.choice(_TEAMS)}-{number}" for number in range(math.isqrt(count) // 2))]
    popularity = [1 / rank for rank in range(1, len(namespaces) + 1)]
    size_max = max(count // 20, 30)
    left = count - WEB_SIZE
    while left:
        size = min(int(rng.paretovariate(0.9)), size_max, left)
        [namespace] = rng.choices(namespaces, popularity)
        yield namespace, f"{rng.choice(_TEAMS)}-{rng.choice(_ROLES)}-{left:x}", size
        left -= size


def _instances(rng: random.Random, count: int) -> Iterator[Item]:
    hosts = count // INSTANCES_PER_HOST
    addresses = (f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}" for n in rng.sample(range(1, 2**24), count))
    for namespace, service, size in _services(rng, count):
        ports = {"http": 8080, **dict(rng.sample(sorted(_PORTS.items()), rng.randrange(3)))}
        meta = {f"label-{number}": f"{rng.getrandbits(32):x}" for number in range(rng.randrange(5))}
        ttl = rng.choice((3600, 3600, 7200, None))  # nothing sends heartbeats
        is_down = service != "web" and size < 10 and rng.random() < 0.01
        for number in range(size):
            host = int(rng.triangular(0, hosts, 0))
            version = rng.choice(("v1", "v1", "v1", "v2"))
            body = {
                "address": next(addresses),
                "ports": ports,
                "ttl": ttl,
                "status": "not_ready" if is_down or rng.random() < 0.02 else "ready",
                "tags": [version, *(["canary"] if rng.random() < 0.001 else [])],
                "meta": {**meta, "version": version},
                "host": f"host-{host}",
                "locality": _LOCALITIES[host % len(_LOCALITIES)],
            }
            id = f"web-{number}" if service == "web" else f"{service}-{rng.getrandbits(40):010x}"
            yield {"namespace": namespace, "service": service, "id": id, "body": body}


def _keys(rng: random.Random, items: list[Item]) -> Iterator[_Write]:
    puts = []
    for item in items:
        value = rng.randbytes(int(rng.lognormvariate(4, 1)))
        key = f"config/{item['namespace']}/{item['service']}/{item['id']}"
        puts.append({"put": {"key": key, "value_base64": base64.b64encode(value).decode()}})
    for batch in itertools.batched(puts, _TXN_SIZE, strict=False):
        yield "POST", "txn", {"then": batch}


def _troubles(rng: random.Random, items: list[Item]) -> Iterator[_Write]:
    """Yield the writes that hold or lose one instance in a hundred."""
    endings = [("PUT", "/holds/drain"), ("PUT", "/holds/maintenance"), ("DELETE", "?reason=container_died")]
    for item in rng.sample(items, math.ceil(len(items) / 100)):
        method, ending = rng.choice(endings)
        yield method, f"namespaces/{item['namespace']}/services/{item['service']}/instances/{item['id']}{ending}", None


def _write(node: Host, writes: Iterable[_Write]) -> None:
    def send(write: _Write) -> None:
        response = node.request(*write, timeout_s=120)
        assert response.status < 300, response.body[:500]
        if write[1] == "registrations":  # it succeeds even if its items fail
            assert b'"problem":' not in response.body, response.body.partition(b'"problem":')[2][:500]

    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        list(pool.map(send, writes))
