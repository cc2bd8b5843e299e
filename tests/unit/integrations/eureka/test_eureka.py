"""The Eureka API, with a client that applies deltas as the Java client does."""

import asyncio
import base64
import copy
import logging
import random
import time
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock
from xml.etree import ElementTree

import msgspec
import pytest

from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.api.http import log_limit
from discovery.base import limits
from discovery.base.command import Deregister, Evict, PutToken
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.validation import instance_rules
from discovery.client.servers import to_list
from discovery.cluster.store import Store
from discovery.integrations.eureka import fetches, listing, mapping, overflow
from harness.api.registry import MemoryRegistry
from harness.api.server import Client, serving
from harness.eureka.differential import LOOSE

JSON = {"Accept": "application/json"}
XML = {"Content-Type": "application/xml"}
APP = "/eureka/apps/ORDERS"
ONE = f"{APP}/one"
NATIVE = "/api/v1/namespaces/default/services/orders/instances/one"
XML_INSTANCE = """<instance><instanceId>one</instanceId><hostName>h</hostName><app>ORDERS</app>
<ipAddr>10.0.0.1</ipAddr><port enabled="false">80</port><securePort enabled="true">8443</securePort>
<dataCenterInfo class="c"><name>MyOwn</name></dataCenterInfo><metadata><a__b>1 &lt; 2</a__b></metadata></instance>"""


def instance(id: str = "one", app: str = "ORDERS", **fields: Any) -> dict[str, Any]:
    usual = {
        "instanceId": id,
        "app": app,
        "hostName": "host-1",
        "ipAddr": "10.0.0.1",
        "status": "UP",
        "port": {"$": 8080, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
        "lastDirtyTimestamp": "1000",
    }
    return {"instance": usual | fields}


async def register(client: Client, id: str = "one", app: str = "ORDERS", **fields: Any) -> None:
    response = await client.request("POST", f"/eureka/apps/{app.replace(' ', '%20')}", instance(id, app, **fields))
    assert response.status == 204, response.body


async def status_of(client: Client, method: str, path: str, body: Any = None) -> int:
    return (await client.request(method, path, body)).status


async def shown(client: Client, path: str = ONE) -> Any:
    return (await client.request("GET", path, headers=JSON)).json["instance"]


async def fetch(client: Client, path: str = "apps/") -> tuple[str, dict[tuple[str, str], Any]]:
    """Return the hash code of a list, and its instances by application and ID."""
    body = (await client.request("GET", f"/eureka/{path}", headers=JSON)).json["applications"]
    items = [item for app in body["application"] for item in app["instance"]]
    return body["apps__hashcode"], {(item["app"], item["instanceId"]): item for item in items}


async def apply_delta(client: Client, known: dict[tuple[str, str], Any]) -> None:
    """Apply a delta, and check that the result has its hash code and equals the full list."""
    hashcode, changes = await fetch(client, "apps/delta")
    for key, item in changes.items():
        known[key] = item
        if item["actionType"] == "DELETED":
            del known[key]
    counts = Counter(item["status"] for item in known.values())
    assert "".join(f"{status}_{count}_" for status, count in sorted(counts.items())) == hashcode
    assert known == (await fetch(client))[1]


def with_token(client: Client, registry: MemoryRegistry, name: str, *rules: str) -> Client:
    text, token = tokens.generate(name, rules)
    registry.apply(PutToken(token))
    return with_password(client, text)


def with_password(client: Client, password: str) -> Client:
    credentials = base64.b64encode(f"eureka:{password}".encode()).decode()
    return Client(client.session, client.port, client.server, {"Authorization": f"Basic {credentials}"})


def stored(registry: MemoryRegistry) -> Any:
    return registry.store.instance("default", "orders", "one")


def expire(registry: MemoryRegistry) -> None:
    lease = registry.store.lease(stored(registry).lease)
    registry.apply(Evict(1, ((lease.id, lease.version, None),)))
    assert stored(registry) is None


def edge_of(registry: MemoryRegistry, node: Client) -> Any:
    async def caught_up(history: str, revision: int) -> bool:
        return True

    replica: Any = copy.copy(registry)
    replica.node_id, replica.anonymous = "e1", "none"
    servers = to_list([f"http://127.0.0.1:{node.port}"])
    link = Link(Upstream(servers.order, servers), caught_up=caught_up)
    return serving(replica, "inherit", link=link, agent=AgentInfo("e1", "10.0.0.4", "edge"))


@pytest.fixture
def pass_time(registry, monkeypatch):
    """A function that advances the log time and the clock of the caches."""
    offset = [0.0]
    monkeypatch.setattr(fetches, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + offset[0]))

    def advance(seconds: float) -> None:
        offset[0] += seconds
        registry.now_ms += round(seconds * 1000)

    return advance


# Registration


async def test_registration_is_a_native_instance_with_a_lease(client):
    lease = {"renewalIntervalInSecs": 5, "durationInSecs": 20}
    await register(client, leaseInfo=lease, metadata={"zone": "a", "management.port": 9000})
    native = (await client.request("GET", NATIVE)).json
    assert native["addresses"] == ["10.0.0.1"]
    assert native["ports"] == [{"name": "http", "port": 8080, "protocol": "tcp"}]
    assert native["lease"]["ttl"] == 20
    assert native["meta"]["management.port"] == "9000"


async def test_fields_come_back_as_registered(client):
    fields = {
        "hostName": "Host-1.example",
        "status": "STARTING",
        "port": {"$": 81, "@enabled": "false"},
        "securePort": {"$": 8443, "@enabled": "true"},
        "vipAddress": "Pay,shop",
        "homePageUrl": "http://host-1/",
        "countryId": 7,
        "metadata": {"a": "b"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": {"ami-id": "x"}},
    }
    await register(client, "my id/1", "MY APP.V2", **fields)
    result = await shown(client, "/eureka/apps/MY%20APP.V2/my%20id%2F1")
    assert {name: result[name] for name in fields} == fields
    assert result["app"] == "MY APP.V2"
    assert result["instanceId"] == "my id/1"
    assert await shown(client, "/eureka/v2/instances/my%20id%2F1") == result
    assert list((await fetch(client, "vips/shop"))[1]) == [("MY APP.V2", "my id/1")]
    assert (await fetch(client, "svips/shop"))[1] == {}


async def test_path_chooses_the_namespace(client, registry):
    assert await status_of(client, "POST", "/eureka/namespaces/shop/apps/ORDERS", instance()) == 204
    assert registry.store.instance("shop", "orders", "one") is not None
    assert (await fetch(client, "namespaces/shop/apps"))[0] == "UP_1_"
    assert (await fetch(client))[0] == ""


async def test_repeated_registration_changes_nothing(client, registry):
    await register(client)
    before, revision = stored(registry), registry.store.revision
    await register(client, lastDirtyTimestamp="2000")
    assert msgspec.structs.replace(stored(registry), registrant=before.registrant) == before
    assert registry.store.revision == revision
    assert await status_of(client, "PUT", f"{ONE}?status=UP&lastDirtyTimestamp=2000") == 200


async def test_overtaken_registration_is_ignored(client):
    await register(client, lastDirtyTimestamp="2000")
    await register(client, status="STARTING", lastDirtyTimestamp="1000")
    assert (await shown(client))["status"] == "UP"


async def test_heartbeat_asks_for_a_lost_change_of_status(client):
    await register(client, status="STARTING")
    assert await status_of(client, "PUT", f"{ONE}?status=UP&lastDirtyTimestamp=2000") == 404


async def test_heartbeat_waits_for_no_timer(client, monkeypatch):
    """A registrar that renews its instances in turn would wait once for each."""
    await register(client)
    sleep = mock.Mock(wraps=asyncio.sleep)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    assert await status_of(client, "PUT", ONE) == 200
    assert [call for call in sleep.call_args_list if call != mock.call(0)] == []


async def test_heartbeat_of_unknown_instance_gets_404_without_a_body(client):
    response = await client.request("PUT", ONE)
    assert response.status == 404
    assert response.body == b""


async def test_heartbeat_without_a_leader_gets_503(client, registry):
    registry.failure = NotApplied("no leader")
    assert await status_of(client, "PUT", ONE) == 503


async def test_clean_shutdown_is_no_loss_but_expiry_is(client, registry):
    await register(client)
    await register(client, status="DOWN", lastDirtyTimestamp="2000")
    assert await status_of(client, "DELETE", ONE) == 200
    assert await status_of(client, "DELETE", ONE) == 404
    assert list(registry.store.services_with_losses()) == []
    await register(client)
    expire(registry)
    assert [loss.count for _, loss in registry.store.services_with_losses()] == [1]


async def test_metadata_update_keeps_lease_and_drain(client, registry):
    await register(client, metadata={"a": "1"})
    lease = stored(registry).lease
    await client.request("PUT", f"{ONE}/status?value=OUT_OF_SERVICE")
    assert await status_of(client, "PUT", f"{ONE}/metadata?b=x%20y") == 200
    assert (await shown(client))["metadata"] == {"a": "1", "b": "x y"}
    assert stored(registry).lease == lease
    assert stored(registry).spec.status == "draining"
    assert await status_of(client, "PUT", f"{ONE}/metadata?eureka.vipAddress=other") == 200
    assert (await shown(client))["vipAddress"] == "orders"


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ([], "instance"),
        ({"instance": 1}, "instance"),
        (instance(hostName=None), "hostName"),
        (instance(app="OTHER"), "app"),
        (instance(metadata={"a": "x" * 70_000}), "metadata.a"),
        (instance(metadata={str(key): "x" * 1_000 for key in range(70)}), "metadata"),
        (instance(homePageUrl="x" * 70_000), "homePageUrl"),
        (instance(vipAddress="x" * 2000), "vipAddress"),
        (instance(leaseInfo=[1]), "leaseInfo"),
        (instance(dataCenterInfo=None), "dataCenterInfo"),
    ],
)
async def test_invalid_registration_names_the_field(client, body, field):
    response = await client.request("POST", APP, body)
    assert response.status == 400
    assert response.errors[0][0] == field


async def test_refusals_are_logged_at_a_limited_rate(client, caplog):
    for _ in range(log_limit.LINES_MAX + 5):
        await client.request("POST", APP, instance(hostName=None))
    records = [record for record in caplog.records if record.message == "refused a Eureka request"]
    assert len(records) == log_limit.LINES_MAX
    assert records[0].application == "ORDERS"
    assert records[0].field == "hostName"


async def test_final_slash_is_ignored(client):
    assert await status_of(client, "POST", f"{APP}/", instance()) == 204
    assert await status_of(client, "PUT", f"{ONE}/?status=UP") == 200
    assert await status_of(client, "DELETE", f"{ONE}/") == 200


# Loose fields


async def test_loose_bodies_are_accepted(client):
    for name, fields in LOOSE.items():
        assert await status_of(client, "POST", APP, instance(**fields)) == 204, name


@pytest.mark.parametrize(
    ("renewal_s", "duration_s", "ttl_s"),
    [(5, 5, 10), (5, 15, 15), (30, 90, 90), (30, 10, 60), (None, 10, 20), (None, 30, 60), (30, 90_000, 86_400)],
)
async def test_lease_lasts_two_renewal_intervals_and_shows_its_duration(client, renewal_s, duration_s, ttl_s):
    await register(client, leaseInfo={"renewalIntervalInSecs": renewal_s, "durationInSecs": duration_s})
    assert (await client.request("GET", NATIVE)).json["lease"]["ttl"] == ttl_s
    assert (await shown(client))["leaseInfo"]["durationInSecs"] == duration_s


@pytest.mark.parametrize(("renewal", "duration_s", "ttl_s"), [(30_000, 90, 90), (1000, 15, 30), (3600, 3600, 7200)])
async def test_renewal_interval_in_milliseconds_does_not_keep_a_dead_instance(client, renewal, duration_s, ttl_s):
    await register(client, leaseInfo={"renewalIntervalInSecs": renewal, "durationInSecs": duration_s})
    assert (await client.request("GET", NATIVE)).json["lease"]["ttl"] == ttl_s
    assert (await shown(client))["leaseInfo"]["renewalIntervalInSecs"] == renewal


@pytest.mark.parametrize(
    ("place", "ip_addr", "host_name", "address"),
    [
        ("remote", "127.0.0.1", "host-1", "10.0.0.9"),
        ("remote", "0.0.0.0", "host-1", "10.0.0.9"),
        ("remote", "cart", "cart", "10.0.0.9"),
        ("remote", "0:0:0:0:0:0:0:1", "localhost", "10.0.0.9"),
        ("remote", "169.254.172.2", "host-1", "10.0.0.9"),
        ("remote", "host.docker.internal", "host-1", "10.0.0.9"),
        ("remote", "kubernetes.docker.internal", "host-1", "10.0.0.9"),
        ("remote", "cart.localhost", "host-1", "10.0.0.9"),
        ("remote", "10.0.0.5:3000", "host-1", "10.0.0.5"),
        ("remote", "[2001:db8::5]:3000", "host-1", "2001:db8::5"),
        ("remote", "127.0.0.1", "10.0.0.5", "10.0.0.5"),
        ("remote", "::ffff:10.0.0.5", "host-1", "10.0.0.5"),
        ("remote", "2001:db8:0:0:0:0:0:5%eth0", "host-1", "2001:db8::5"),
        ("remote", "Cart.example", "host-1", "cart.example"),
        ("host", "127.0.0.1", "127.0.0.1", "10.0.0.4"),
        ("container", "cart", "cart", "172.17.0.2"),
        ("container", "127.0.0.1", "e1.example", "10.0.0.4"),
    ],
)
async def test_address_is_usable_and_shown_as_stated(client, registry, place, ip_addr, host_name, address):
    await client.add_edge("e1", "10.0.0.4")
    source = {"remote": "10.0.0.9", "host": "127.0.0.1", "container": "172.17.0.2"}[place]
    await register(client.via("e1", source, place), ipAddr=ip_addr, hostName=host_name)
    assert stored(registry).spec.addresses == (address,)
    assert (await shown(client))["ipAddr"] == ip_addr
    assert (await shown(client))["hostName"] == host_name


async def test_cluster_on_loopback_keeps_a_loopback_address(registry):
    async with serving(registry, agent=AgentInfo("n1", "127.0.0.1")) as node:
        await register(node, ipAddr="127.0.0.2")
    assert stored(registry).spec.addresses == ("127.0.0.2",)


async def test_copy_with_a_placeholder_does_not_get_the_address_of_its_sender(client, registry):
    await register(client.remote("10.0.0.9"), ipAddr="0.0.0.0", leaseInfo={"registrationTimestamp": 1000})
    assert stored(registry).spec.addresses == ("host-1",)


@pytest.mark.parametrize("header", ["10.0.0.9, 10.0.0.8", "10.0.0.9:4711"])
async def test_placeholder_behind_a_proxy_becomes_the_address_of_its_client(registry, header):
    async with serving(registry, "none") as node, edge_of(registry, node) as edge:
        proxy = with_token(edge, registry, "proxy", "register")
        await proxy.request("POST", APP, instance(ipAddr="127.0.0.1"), {"X-Forwarded-For": header})
    assert stored(registry).spec.addresses == ("10.0.0.9",)


@pytest.mark.parametrize(
    ("address", "forwarded_for", "copied_ms", "host"),
    [
        ("10.0.0.5", "10.0.0.5", 0, "e2"),
        ("10.0.0.5", "", 1000, "e2"),
        ("10.0.0.9", "10.0.0.9", 0, ""),
        ("10.0.0.9", "", 1000, ""),
        ("10.0.0.4", "", 1000, "e1"),
        ("10.0.0.9", "127.0.0.1", 0, "e1"),
        ("10.0.0.9", "", 0, "e1"),
    ],
)
async def test_instance_does_not_get_the_host_of_a_proxy_or_a_copying_script(
    client, registry, address, forwarded_for, copied_ms, host
):
    await client.add_edge("e1", "10.0.0.4")
    await client.add_edge("e2", "10.0.0.5")
    body = instance(ipAddr=address, leaseInfo={"registrationTimestamp": copied_ms})

    await client.via("e1", "127.0.0.1", "host").request("POST", APP, body, {"X-Forwarded-For": forwarded_for})

    assert stored(registry).spec.host == host


async def test_first_heartbeat_through_a_proxy_corrects_a_copy_without_an_address(client, registry):
    await client.add_edge("e1", "10.0.0.4")
    proxy = client.via("e1", "127.0.0.1", "host")
    placeholders = {"ipAddr": "127.0.0.1", "hostName": "localhost"}
    forwarded = {"X-Forwarded-For": "10.0.0.9"}
    await register(proxy, **placeholders, leaseInfo={"registrationTimestamp": 1000})

    first = await proxy.request("PUT", ONE, None, forwarded)
    await proxy.request("POST", APP, instance(**placeholders), forwarded)
    second = await proxy.request("PUT", ONE, None, forwarded)

    assert first.status == 404
    assert second.status == 200
    assert stored(registry).spec.addresses == ("10.0.0.9",)
    assert stored(registry).spec.host == ""


async def test_originals_outlast_a_restart_in_every_format(client, registry):
    metadata = {"long": "é<" * 900, "eureka.status": "DOWN"} | {f"key{number}": "v" for number in range(80)}
    fields = {"ipAddr": "0.0.0.0", "port": {"$": -1, "@enabled": "true"}, "metadata": metadata, "status": "UP"}
    await register(client.remote("10.0.0.9"), **fields)
    await client.request("PUT", f"{ONE}/metadata?added=1")
    metadata["added"] = "1"
    registry.store = Store.load(registry.store.snapshot().chunks())

    async with serving(registry) as restarted:
        for path in ("apps", "apps/delta"):
            [item] = (await fetch(restarted, path))[1].values()
            assert {name: item[name] for name in fields} == fields
            root = ElementTree.fromstring((await restarted.request("GET", f"/eureka/{path}")).body)
            assert root.findtext(".//ipAddr") == "0.0.0.0"
            assert root.findtext(".//port") == "-1"
            assert {child.tag: child.text for child in root.find(".//metadata")} == metadata


async def test_short_pairs_that_policies_select_by_do_not_overflow(client, registry):
    build_info = {f"git.property{number}": "value" for number in range(80)}
    await register(client, metadata=build_info | {"version": "v2"})
    assert ("version", "v2") in stored(registry).spec.meta


def test_packed_metadata_is_valid_and_complete():
    for seed in range(100):
        rng = random.Random(seed)
        sizes = rng.choices([1, 1024, 1025], weights=[30, 1, 1], k=rng.randrange(120))
        meta = {f"key{number}": rng.choice('x"😀') * size for number, size in enumerate(sizes)} | {"pin": "1"}
        packed = overflow.pack(meta, {"pin"})
        assert instance_rules.meta(tuple(sorted(packed.items()))) == [], seed
        assert packed["pin"] == "1", seed
        assert overflow.unpack(packed.items(), {"pin"}) == meta, seed


@pytest.mark.parametrize("part", ["{", "[]", '{"a":1}', '{"":"x"}', '{"eureka.vipAddress":"pay"}'])
async def test_overflow_from_the_native_api_breaks_no_list_and_attracts_no_calls(client, part):
    await client.register("one", "orders", meta={"eureka.overflow.00": part, "eureka.lastDirtyTimestamp": "1"})
    assert await status_of(client, "PUT", f"{ONE}/metadata?b=1") == 200
    root = ElementTree.fromstring((await client.request("GET", ONE)).body)
    assert root.findtext("vipAddress") == "orders"


async def test_instance_as_0_9_0_stored_it_reads_the_same(client):
    meta = {"eureka.lastDirtyTimestamp": "1", "eureka.renewalIntervalInSecs": "5", "eureka.securePort": "70000"}
    await client.register("one", "orders", address="cart", ports={"http": 81}, ttl=5, meta=meta)
    result = await shown(client)
    assert result["ipAddr"] == "cart"
    assert result["hostName"] == "cart"
    assert result["leaseInfo"]["durationInSecs"] == 5
    assert result["securePort"] == {"$": 70_000, "@enabled": "false"}


# Drains


@pytest.mark.parametrize(
    ("path", "body"), [(f"{ONE}/status?value=OUT_OF_SERVICE", None), (f"{NATIVE}/status", {"status": "draining"})]
)
async def test_drain_outlasts_heartbeats_registrations_and_the_lease(client, registry, path, body):
    await register(client)
    assert await status_of(client, "PUT", path, body) == 200
    assert await status_of(client, "PUT", f"{ONE}?status=UP&lastDirtyTimestamp=1000") == 200
    await register(client, lastDirtyTimestamp="3000")
    assert (await shown(client))["status"] == "OUT_OF_SERVICE"
    expire(registry)
    assert await status_of(client, "PUT", f"{ONE}?status=UP&lastDirtyTimestamp=3000") == 404
    await register(client, lastDirtyTimestamp="4000")
    assert (await shown(client))["overriddenStatus"] == "OUT_OF_SERVICE"
    assert await status_of(client, "DELETE", f"{ONE}/status") == 200
    assert stored(registry).spec.status == "ready"


@pytest.mark.parametrize("is_drained", [False, True])
async def test_end_of_override_returns_to_the_status_of_the_client(client, is_drained):
    await register(client, status="DOWN")
    if is_drained:
        await client.request("PUT", f"{ONE}/status?value=OUT_OF_SERVICE")
    await client.request("DELETE", f"{ONE}/status")
    assert (await shown(client))["status"] == "DOWN"


async def test_client_ends_its_own_out_of_service(client):
    await register(client, status="OUT_OF_SERVICE")
    await register(client, lastDirtyTimestamp="2000")
    assert (await shown(client))["status"] == "UP"


async def test_copy_of_an_overridden_instance_is_drained(client):
    await register(client, status="OUT_OF_SERVICE", overriddenStatus="OUT_OF_SERVICE")
    await register(client, lastDirtyTimestamp="2000")
    assert (await shown(client))["status"] == "OUT_OF_SERVICE"
    await client.request("DELETE", f"{ONE}/status")
    assert (await shown(client))["status"] == "UP"


# Other instances


@pytest.mark.parametrize(
    ("fields", "port", "secure_port"),
    [
        ({"port": 81}, 81, None),
        ({"ports": {"admin": 1, "http": 81, "https": 82}}, 81, None),
        ({"ports": {"admin": 1, "https": 82}}, None, 82),
        ({"port": 82, "meta": {"secure": "true"}}, None, 82),
        ({"port": "53/udp"}, None, None),
    ],
)
async def test_native_instance_has_what_a_load_balancer_needs(client, fields, port, secure_port):
    await client.register("one", "orders", **fields)
    result = await shown(client)
    enabled = {name: result[name]["$"] for name in ("port", "securePort") if result[name]["@enabled"] == "true"}
    assert result["hostName"] == "10.0.0.7"
    assert result["vipAddress"] == "orders"
    assert enabled.get("port") == port
    assert enabled.get("securePort") == secure_port


async def test_consul_service_keeps_its_spelling(client):
    await client.register_consul(Name="my_web", ID="w1", Address="10.0.0.9", Port=81)
    assert (await shown(client, "/eureka/apps/MY_WEB/w1"))["vipAddress"] == "my_web"


async def test_invalid_stored_fields_are_replaced_by_defaults(client):
    meta = {"eureka.countryId": "x", "eureka.status": "ODD", "eureka.instanceId": "two", "container.service": "pay"}
    await client.register("one", "orders", meta=meta, status="not_ready")
    result = await shown(client)
    assert result["countryId"] == 1
    assert result["status"] == "DOWN"
    assert result["instanceId"] == "one"
    assert result["app"] == "ORDERS"


# XML


async def test_xml_registration(client):
    assert (await client.request("POST", APP, XML_INSTANCE.encode(), XML)).status == 204
    result = await shown(client)
    assert result["securePort"] == {"$": 8443, "@enabled": "true"}
    assert result["metadata"] == {"a_b": "1 < 2"}


@pytest.mark.parametrize(
    "body",
    [
        '<!DOCTYPE instance [<!ENTITY e "h">]>' + XML_INSTANCE.replace(">h<", ">&e;<"),
        XML_INSTANCE.replace(">h<", ">&e;<"),
        '<?xml version="1.0" encoding="nonsense"?>' + XML_INSTANCE,
        "<a>" * 100 + "</a>" * 100,
        "<instance>",
    ],
)
async def test_xml_with_dtd_or_errors_is_refused(client, body):
    response = await client.request("POST", APP, body.encode(), XML)
    assert response.status == 400
    assert response.errors[0][0] == "body"


async def test_body_limit_applies(client):
    assert (await client.request("POST", APP, b" " * (limits.HTTP_BODY_BYTES_MAX + 1), XML)).status == 413


async def test_text_stays_text_in_xml(client):
    metadata = {"a><b": "</metadata>&\r", "1:é😀": "", "$": "x", "@id": "y"}
    await register(client, "<id>", metadata=metadata, homePageUrl="a\x01b")
    body = (await client.request("GET", "/eureka/instances/%3Cid%3E")).body
    root = ElementTree.fromstring(body)
    assert root.findtext("instanceId") == "<id>"
    assert root.findtext("homePageUrl") == "a\ufffdb"
    assert len(root.find("metadata")) == len(metadata)
    await client.request("DELETE", f"{APP}/%3Cid%3E")
    assert (await client.request("POST", APP, body, XML)).status == 204
    assert (await shown(client, f"{APP}/%3Cid%3E"))["metadata"] == metadata


# Deltas and caches


async def test_delta_has_only_recent_changes(client, registry, pass_time):
    await register(client, "old")
    await register(client, "my id", "A.B")
    _, known = await fetch(client)
    pass_time(listing.DELTA_S + 1)
    await register(client, "new", status="STARTING")
    await client.request("DELETE", "/eureka/apps/A.B/my%20id")
    assert set((await fetch(client, "apps/delta"))[1]) == {("ORDERS", "new"), ("A.B", "my id")}
    await apply_delta(client, known)
    pass_time(listing.DELTA_S + 1)
    assert await fetch(client, "apps/delta") == ("STARTING_1_UP_1_", {})


async def test_stale_server_refuses_deltas_and_marks_its_list(client, registry):
    registry.stale_ms = 5000

    assert (await client.request("GET", "/eureka/apps/delta")).status == 503
    assert (await client.request("GET", "/eureka/apps")).headers["X-Registry-Staleness-Ms"] == "5000"


async def test_delta_lists_deletions_last(client):
    await register(client, "one")
    await client.request("DELETE", ONE)
    await register(client, "two")
    assert [item["actionType"] for item in (await fetch(client, "apps/delta"))[1].values()] == ["ADDED", "DELETED"]


async def test_delta_has_a_replacement_from_a_long_outage(client, registry, pass_time):
    await register(client, "my id", "A.B")
    _, known = await fetch(client)
    await client.request("DELETE", "/eureka/apps/A.B/my%20id")
    await register(client, "new")
    pass_time(listing.DELTA_S + 1)
    await register(client, "later")
    await apply_delta(client, dict(known))
    registry.store = Store.load(registry.store.snapshot().chunks())
    async with serving(registry) as restarted:
        await apply_delta(restarted, known)


async def test_delta_has_everything_if_the_change_log_is_too_short(client, registry, monkeypatch):
    await register(client, "gone")
    _, known = await fetch(client)
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 2)
    for number in range(5):
        registry.register(f"web-{number}")
    registry.apply(Deregister("default", "orders", "gone"))
    async with serving(registry) as other:
        await apply_delta(other, dict(known))
    await apply_delta(client, known)


async def test_delta_bridges_a_replaced_state(client, registry, pass_time):
    await register(client, "old")
    backup = registry.store.snapshot().chunks()
    restored = Store.load(backup)
    await client.request("DELETE", f"{APP}/old")
    await register(client, "new")
    _, known = await fetch(client)
    pass_time(listing.DELTA_S + 1)
    registry.store = restored
    await apply_delta(client, known)


async def test_version_changes_with_every_change(client):
    versions = set()
    for id in ("one", "two"):
        await register(client, id)
        versions.add(
            (await client.request("GET", "/eureka/apps/delta", headers=JSON)).json["applications"]["versions__delta"]
        )
    assert len(versions) == 2


async def test_only_changed_instances_are_encoded_and_gzip_is_cached(client, registry, monkeypatch):
    for number in range(50):
        registry.register(f"web-{number}")
    first = await client.request("GET", "/eureka/apps/", headers=JSON)
    assert first.headers["Content-Encoding"] == "gzip"
    with monkeypatch.context() as patch:
        patch.delattr(fetches.Compressor, "compress")
        second = await client.request("GET", "/eureka/apps/", headers=JSON)
    assert second.body == first.body
    plain = await client.request("GET", "/eureka/apps/", headers=JSON | {"Accept-Encoding": "identity"})
    assert "Content-Encoding" not in plain.headers
    encoded, original = [], mapping.document
    monkeypatch.setattr(mapping, "document", lambda *arguments: encoded.append(arguments) or original(*arguments))
    await register(client)
    assert (await fetch(client))[0] == "UP_51_"
    assert len(encoded) == 1


# Tokens and edges


async def test_cached_responses_follow_the_token(registry):
    registry.register("web-0")
    async with serving(registry, "none") as node:
        wide = with_token(node, registry, "wide", "read:default")
        narrow = with_token(node, registry, "narrow", "register:default/orders")
        await register(narrow)
        for path in ("apps/", "apps/delta"):
            assert (await fetch(wide, path))[0] == "UP_2_"
            hashcode, instances = await fetch(narrow, path)
            assert hashcode == "UP_1_"
            assert list(instances) == [("ORDERS", "one")]
        for path in ("apps/WEB", "apps/WEB/web-0", "instances/web-0"):
            assert await status_of(wide, "GET", f"/eureka/{path}") == 200
            assert await status_of(narrow, "GET", f"/eureka/{path}") == 404
        assert await status_of(narrow, "GET", "/eureka/namespaces/shop/apps") == 403
        assert await status_of(narrow, "DELETE", "/eureka/apps/WEB/web-0") == 403
        assert await status_of(wide, "PUT", ONE) == 403


async def test_token_cannot_attract_the_calls_of_another_service(registry):
    async with serving(registry, "none") as node:
        text, token = tokens.generate("orders", ("register:default/orders",))
        registry.apply(PutToken(token))
        own = Client(node.session, node.port, node.server, {"Authorization": f"Bearer {text}"})
        meta = {"eureka.vipAddress": "orders,pay"}
        assert await status_of(own, "POST", APP, instance(vipAddress="orders,pay")) == 403
        assert await status_of(own, "PUT", NATIVE, {"address": "10.0.0.1", "meta": meta}) == 403
        await own.register_consul(Name="orders", ID="one", Address="10.0.0.1", Meta=meta)
        assert (await shown(own))["vipAddress"] == "orders"


async def test_dotted_vip_can_be_another_application_and_needs_the_logged_rule(registry, caplog):
    async with serving(registry, "none") as node:
        await register(with_token(node, registry, "other", "register"), app="ORDERS.V2")
        own = with_token(node, registry, "own", "register:default/orders")
        assert await status_of(own, "POST", APP, instance(vipAddress="orders.v2")) == 403
        [record] = [record for record in caplog.records if record.message == "refused a Eureka request"]
        assert record.field == "vipAddress"
        rule = record.error.split()[-1]
        await register(with_token(node, registry, "both", "register:default/orders", rule), vipAddress="orders.v2")


async def test_basic_works_only_here_and_is_not_logged(registry, caplog):
    caplog.set_level(logging.INFO)
    async with serving(registry, "none") as node:
        reader = with_token(node, registry, "reader", "read")
        assert await status_of(reader, "GET", "/eureka/apps") == 200
        assert await status_of(reader, "GET", "/api/v1/instances") == 401
        refused = await with_password(node, "reader.wrong-secret").request("GET", "/eureka/apps")
        malformed = await node.request("GET", "/eureka/apps", headers={"Authorization": "Basic !"})
    assert refused.status == 401
    assert refused.headers["WWW-Authenticate"].startswith("Bearer")
    assert malformed.status == 400
    assert "access denied" in caplog.text
    assert "wrong-secret" not in caplog.text


async def test_missing_token_is_explained_for_a_eureka_client(registry):
    async with serving(registry, "none") as node:
        response = await node.request("GET", "/eureka/apps")
    assert "password in the URL" in response.json["detail"]


async def test_edge_forwards_writes_and_serves_reads(registry):
    async with serving(registry, "none") as node, edge_of(registry, node) as edge:
        own = with_token(edge, registry, "orders", "register:default/orders")
        assert await status_of(edge, "POST", APP, instance()) == 401
        assert await status_of(own, "PUT", ONE) == 404
        await register(own)
        assert await status_of(own, "PUT", ONE) == 200
        assert (await fetch(own))[0] == "UP_1_"
        assert await status_of(own, "DELETE", ONE) == 200


async def test_lookups_equal_the_full_list_after_random_writes(client: Client) -> None:
    rng = random.Random(1)
    for _ in range(40):
        id = rng.choice(["one", "two"])
        app = rng.choice(["ORDERS", "STOCK"])
        if rng.random() < 0.4:
            await client.request("DELETE", f"/eureka/apps/{app}/{id}")
        else:
            await register(client, id, app, vipAddress=rng.choice(["a", "b", "a,b"]), secureVipAddress=rng.choice("ab"))
        _, everything = await fetch(client)
        for route, field in (("vips", "vipAddress"), ("svips", "secureVipAddress")):
            _, found = await fetch(client, f"{route}/a")
            assert found == {key: item for key, item in everything.items() if "a" in item[field].split(",")}
        exists = any(item["instanceId"] == id for item in everything.values())
        assert await status_of(client, "GET", f"/eureka/instances/{id}") == (200 if exists else 404)


@pytest.mark.parametrize(
    ("body", "headers", "field"),
    [
        (instance(), {"Host": "eureka.example.com:8761"}, "Host"),
        (instance(), {}, "quota"),
        (b"{", {}, "body"),
        (XML_INSTANCE.replace("1 &lt; 2", "x" * 1_000_000).encode(), XML, "metadata.a_b"),
        (instance(metadata={str(key): "x" * 100_000 for key in range(10)}), {}, "metadata"),
        (instance(dataCenterInfo={"metadata": {"ami": "x" * 70_000}}), {}, "dataCenterInfo.metadata.ami"),
    ],
    ids=["host", "quota", "syntax", "xml", "many keys", "aws"],
)
async def test_log_names_what_was_refused(client, caplog, monkeypatch, body, headers, field):
    monkeypatch.setattr(limits, "INSTANCES_MAX", 0)
    await client.request("POST", APP, body, headers)
    [record] = [record for record in caplog.records if record.message == "refused a Eureka request"]
    assert record.field == field
