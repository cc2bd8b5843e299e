"""SRV records for ports without a name."""

import random

import dns.message

from discovery.base.model import Port, Service
from discovery.dns.server.responder import Responder
from harness.fakes.dns_case import Registry, instance, responder
from tests.unit.dns.lookup.test_underscores import answer

WEB = "web.default.svc.cluster.local"
# The ports of an instance, and those that the service's name lists for it.
PORTS = [({}, []), ({"": 1}, [1]), ({"": 2, "/udp": 3}, [2, 3]), ({"http": 4}, [4]), ({"http": 5, "": 6}, [5])]


def test_service_name_lists_unnamed_ports_of_instances_without_named_ones() -> None:
    rng, registry = random.Random(1), Registry().put(instance("web", "z", "10.0.0.9"))
    server, zone = responder(registry), registry.zone()
    server.install(zone)
    listed: dict[str, list[int]] = {}
    for _ in range(150):
        id, (ports, numbers) = rng.choice("abc"), rng.choice(PORTS)
        status = rng.choice(["ready", "ready", "ready", "draining"])
        zone.put_instance(instance("web", id, "10.0.0.1", ports=ports, priority=rng.choice([0, 0, 1]), status=status))
        listed[id] = numbers if status == "ready" else []
        expected = {(id, number) for id, numbers in listed.items() for number in numbers}
        assert targets(server, "SRV") == expected
        assert {id for id, _ in targets(server, "SVCB")} == {id for id, number in expected if number in (4, 5)}


def targets(server: Responder, rtype: str) -> set[tuple[str, int]]:
    """Return the first label of each target, with its port for SRV."""
    packet = dns.message.make_query(WEB, rtype).to_wire()
    [(reply, _)] = server.serve(((packet, ("127.0.0.1", 5353)),))
    records = [record for rrset in dns.message.from_wire(reply).answer for record in rrset]
    return {(record.target.labels[0].decode(), getattr(record, "port", 0)) for record in records}


def test_virtual_service_lists_unnamed_ports_unless_it_has_named_ones() -> None:
    for ports, number in (((Port(None, 80),), 80), ((Port(None, 80), Port("https", 443)), 443)):
        server = responder(Registry().put(Service("default", "web", "virtual", ("10.9.0.1",), ports)))
        assert answer(server, WEB, "SRV") == f"0 1 {number} {WEB}."


def test_unnamed_port_creates_no_name_below_the_service() -> None:
    server = responder(Registry().put(instance("web", "a", "db.example", ports={"": 5432})))
    assert answer(server, WEB, "SRV") == "0 1 5432 db.example."
    assert answer(server, f"_tcp.{WEB}") == answer(server, "_tcp.default.svc.cluster.local") == "NXDOMAIN"
