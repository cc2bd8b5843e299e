"""The zones and queries that compare answers under a selection policy with plain answers."""

import random
import socket
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.model import InstanceRecord, Policy, Service, ServiceRecord
from discovery.dns.zone.packed import PACKED_UPDATES_MAX
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.bench.dns_peers import Server
from harness.bench.dns_sample import INSTANCES, QUERIES, SERVICES, SUFFIX, address
from harness.fakes.dns_case import Registry, instance, instance_record, query_packet, responder, service_record

POSITION: Final[dict[str, object]] = {"locality": "eu/a"}
_CHANGED_SERVICES: Final = 20
_SPLIT: Final = (("v1", 9000), ("v2", 1000))
_EVERY_RULE: Final = Policy(("host", "zone"), 1, use_priority=True, use_weight=True, split=_SPLIT)


class PolicyCase(NamedTuple):
    """A zone in which every answer has ``records`` records, and the queries for it.

    Args:
        prefix: the labels in front of the service.
        other: the fields of a second set of instances in each service, if it has one.
    """

    label: str
    policy: Policy | None = None
    other: dict[str, object] | None = None
    prefix: str = ""
    rtype: str = "A"
    records: int = INSTANCES

    @property
    def _services(self) -> int:
        return SERVICES * INSTANCES // self.records

    def contents(self) -> tuple[list[InstanceRecord], list[ServiceRecord]]:
        """Return the instances and the service settings."""
        first: dict[str, object] = {"tags": ("v1", "eu"), "locality": "eu/a"}
        kinds = [first] if self.other is None else [first, first | self.other]
        instances = [
            instance(
                f"svc{service}", f"i{number}", address(service, number), ports={"http": 8080}, weight=1 + number % 5,
                **kinds[number // self.records],
            )
            for service in range(self._services)
            for number in range(self.records * len(kinds))
        ]  # fmt: skip
        settings = [Service("default", f"svc{service}", policy=self.policy) for service in range(self._services)]
        return list(map(instance_record, instances)), list(map(service_record, settings))

    def packets(self) -> list[bytes]:
        """Return queries for random services."""
        distinct = [query_packet(f"{self.prefix}svc{n}.{SUFFIX}", self.rtype) for n in range(self._services)]
        return random.Random(1).choices(distinct, k=QUERIES)  # noqa: S311 -- not used for secrets

    def change_costs(self) -> Iterator[float]:
        """Yield, for each round, the CPU time in microseconds of one change and the query that follows it.

        It is measured in this process, without the kernel. A round includes the periodic rebuild of the indexes.
        """
        instances, settings = self.contents()
        registry = Registry().put(*[record.spec for record in instances], *[record.spec for record in settings])
        server = responder(registry, DnsSettings(locality=str(POSITION["locality"])))
        zone = server.catalog
        assert isinstance(zone, Zone)
        changed = [record.spec for record in instances if record.spec.id == "i0"][:_CHANGED_SERVICES]
        packets = [query_packet(f"{self.prefix}{spec.service}.{SUFFIX}", self.rtype) for spec in changed]
        steps = [
            (replace(spec, addresses=(f"172.16.{number}.{turn}",)), packet)
            for turn in range(PACKED_UPDATES_MAX + 1)
            for number, (spec, packet) in enumerate(zip(changed, packets, strict=True))
        ]
        while not server.errors:
            start = time.process_time()
            for spec, packet in steps:
                zone.put_instance(spec)
                server.handle_datagram(packet)
            yield 1e6 * (time.process_time() - start) / len(steps)
        raise RuntimeError(f"internal error in the case {self.label}")

    def check(self, server: Server) -> None:
        """Query each service, and raise ``RuntimeError`` unless its answer has the expected number of records."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.connect(("127.0.0.1", server.port))
            sock.settimeout(5)
            for packet in dict.fromkeys(self.packets()):
                sock.send(packet)
                reply = sock.recv(4096)
                if reply[2] & 2 or int.from_bytes(reply[6:8], "big") != self.records:
                    raise RuntimeError(f"unexpected response {reply.hex()} for the case {self.label}")


_CANARY: Final[dict[str, object]] = {"tags": ("v2", "eu")}
COMPARISONS: Final = (
    (
        PolicyCase("plain A"),
        PolicyCase("A, locality", Policy(prefer=("host", "zone")), {"locality": "eu/b"}),
        PolicyCase("A, priority", Policy(use_priority=True), {"priority": 1}),
        PolicyCase("A, weights", Policy(use_weight=True)),
        PolicyCase("A, split", Policy(split=_SPLIT), _CANARY),
        PolicyCase("A, all rules", _EVERY_RULE, _CANARY),
        PolicyCase("A, query for two tags", None, _CANARY, "v2.eu._tag."),
    ),
    (
        PolicyCase("plain SRV", prefix="_http._tcp.", rtype="SRV"),
        PolicyCase("SRV, all rules", _EVERY_RULE, _CANARY, "_http._tcp.", "SRV"),
    ),
    (
        PolicyCase("plain A, 20 records", records=20),
        PolicyCase("A, 20 records, all rules", _EVERY_RULE, _CANARY, records=20),
    ),
)
"""Sets of cases. The first of each is the plain answer that the others are compared with."""
