"""Names with underscores in both zones, through the caches and the fast path."""

import dnslib
import pytest

from discovery.base.reserved_keys import catalog_names
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder

MAIN, CONSUL = "my_db.default.svc.cluster.local", "my_db.service.consul"
NATIVE = instance("my_db", "a", "10.0.0.1", ports={"my_port": 80}, hostname="db_1")
FROM_CONSUL = instance(catalog_names.label("my_db"), "a", "10.0.0.2", ports={"": 81})


def answer(server: Responder, name: str, rtype: str = "A") -> str:
    """Return the records or the RCODE over UDP. The query is repeated, so that every cache and fast path sees it."""
    results = set()
    for _ in range(4):
        [(reply, _)] = server.serve(((query_packet(name, rtype), ("127.0.0.1", 5353)),))
        message = dnslib.DNSRecord.parse(reply)
        results.add(" ".join(str(record.rdata) for record in message.rr) or dnslib.RCODE[message.header.rcode])
    [result] = results
    return str(result)


@pytest.mark.parametrize("order", [(NATIVE, FROM_CONSUL), (FROM_CONSUL, NATIVE)], ids=["native", "consul"])
def test_each_zone_prefers_its_own_service_and_falls_back_to_the_other(order) -> None:
    registry = Registry().put(instance("web", "a", "10.0.0.9"))
    settings = DnsSettings(consul_zone="consul")
    server, zone = responder(registry, settings), registry.zone(settings)
    server.install(zone)
    first, second = order

    def both() -> list[str]:
        assert answer(server, "my-db.default.svc.cluster.local") == "NXDOMAIN"  # fills the NXDOMAIN cache
        return [answer(server, MAIN), answer(server, CONSUL)]

    assert both() == ["NXDOMAIN"] * 2
    zone.put_instance(first)
    assert both() == [*first.addresses] * 2
    zone.put_instance(second)
    assert both() == ["10.0.0.1", "10.0.0.2"]
    zone.drop_instance("default", first.service, "a")
    assert both() == [*second.addresses] * 2
    zone.drop_instance("default", second.service, "a")
    assert both() == ["NXDOMAIN"] * 2


def test_names_below_a_native_service_with_underscores() -> None:
    server = responder(Registry().put(NATIVE, FROM_CONSUL))
    assert answer(server, f"db_1.{MAIN}") == "10.0.0.1"
    assert answer(server, f"_my_port._tcp.{MAIN}", "SRV") == f"0 1 80 db_1.{MAIN}."
    assert answer(server, "_my_port._tcp.default.svc.cluster.local", "PTR") == f"db_1._my_port._tcp.{MAIN}."
    assert answer(server, "1.0.0.10.in-addr.arpa", "PTR") == f"db_1.{MAIN}."
    assert answer(server, f"a.{MAIN}") == "NXDOMAIN", "the instances of the two services are not mixed"


def test_names_below_a_consul_service_keep_its_stored_label_as_target() -> None:
    server = responder(Registry().put(FROM_CONSUL, instance(FROM_CONSUL.service, "a", "10.0.0.3", namespace="shop")))
    assert answer(server, f"a.{MAIN}") == "10.0.0.2"
    assert answer(server, MAIN, "SRV") == f"0 1 81 a.{FROM_CONSUL.service}.default.svc.cluster.local."
    assert answer(server, MAIN, "AAAA") == "NOERROR"
    assert answer(server, "my_db.shop.svc.cluster.local") == "NXDOMAIN"


def test_instance_id_with_underscore_keeps_its_address_label() -> None:
    server = responder(Registry().put(instance("web", "web_1", "10.0.0.7")))
    assert answer(server, "7.0.0.10.in-addr.arpa", "PTR") == "10-0-0-7.web.default.svc.cluster.local."
