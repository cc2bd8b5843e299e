"""Services with several ports: which one Consul's clients get, over HTTP, in DNS and in the copies of a sync."""

import pytest

from discovery.base.model import Port
from discovery.dns.zone.settings import DnsSettings
from harness.api.mounted import is_mounted
from harness.fakes.dns_case import Case, Registry, check, responder
lazy from discovery.integrations.syncs.consul import copies, objects
lazy from discovery.integrations.syncs.consul.convert import CopiedServices


async def assert_port(client, registry, port):
    """Check the port that every kind of Consul client gets for the only instance of ``web``."""
    health = await client.request("GET", "/v1/health/service/web")
    assert health.json[0]["Service"]["Port"] == port
    assert (await client.request("GET", "/v1/catalog/service/web")).json[0]["ServicePort"] == port
    [copy] = copies.desired(objects.HEALTH.decode(health.body), CopiedServices(), "old").values()
    assert copy.service.port == port
    [record] = registry.store.instances("default", "web").values()
    target = "0a000007.addr.dc1.consul."
    case = Case(
        "web.service.consul SRV", f"web.service.consul. 5 IN SRV 1 1 {port} {target}", extra=f"{target} 5 IN A 10.0.0.7"
    )
    check(responder(Registry().put(record.spec), DnsSettings(consul_zone="consul")), case)


def native(name, port, protocol="tcp"):
    return {"name": name, "port": port, "protocol": protocol}


@pytest.mark.skipif(not is_mounted("syncs"), reason="the syncs have been removed")
@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        ([native("admin", 9000), native("http", 8080)], 8080),
        ([native(None, 9000), native("http", 8080)], 8080),
        ([native("http", 443, "udp"), native("grpc", 9000), native("admin", 9001)], 9000),
        ([native("dns", 53, "udp"), native("syslog", 514, "udp")], 53),
        ([], 0),
    ],
)
async def test_native_instance_has_the_port_that_xds_prefers(client, registry, ports, expected):
    await client.register("a", ports=ports)
    await assert_port(client, registry, expected)


async def test_native_instance_lists_its_ports_if_it_has_several(client):
    await client.register(
        "a", ports=[native("http", 443, "udp"), native(None, 9000), native("http", 8080), native("dns", 53, "udp")]
    )
    await client.register("b", ports=[native("http", 8080)])
    expected = [
        {"Name": "http", "Port": 8080, "Default": True},
        {"Name": "9000", "Port": 9000, "Default": False},
        {"Name": "dns", "Port": 53, "Default": False},
    ]
    health = (await client.request("GET", "/v1/health/service/web")).json
    assert [entry["Service"].get("Ports") for entry in health] == [expected, None]
    catalog = (await client.request("GET", "/v1/catalog/service/web?filter=ServicePorts.Port==53")).json
    assert [entry["ServicePorts"] for entry in catalog] == [expected]


ADMIN, HTTP = {"Name": "admin", "Port": 9000}, {"Name": "http", "Port": 8080}


@pytest.mark.skipif(not is_mounted("syncs"), reason="the syncs have been removed")
@pytest.mark.parametrize("ids", ["agent", "cluster"])
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"Ports": [HTTP, ADMIN | {"Default": True}]}, 9000),
        ({"Ports": [HTTP], "Port": 9000}, 9000),
        ({"Ports": [ADMIN, HTTP]}, 8080),
    ],
)
async def test_registration_chooses_its_default_port(client, registry, ids, fields, expected):
    if ids == "agent":
        registry.enable_agents()
    await client.register_consul(Address="10.0.0.7", **fields)
    await assert_port(client, registry, expected)


async def test_default_port_comes_first_and_unusable_names_are_left_out(client, registry):
    ports = [{"Name": "Admin", "Port": 81}, {"Name": "http", "Port": 80, "Default": True}, {"Name": "a b", "Port": 82}]
    body = {"Name": "web", "Address": "10.0.0.7", "Ports": ports}
    assert (await client.request("PUT", "/v1/agent/service/register", body)).status == 200
    assert registry.store.instance("default", "web", "web").spec.ports == (Port("http", 80), Port("admin", 81))
    assert (await client.request("GET", "/v1/agent/service/web")).json["Port"] == 80
