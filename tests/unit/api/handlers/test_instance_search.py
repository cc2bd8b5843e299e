"""The filters of the instance lists. The indexes find what a scan finds."""

import random

import msgspec
import pytest

from discovery.api.handlers import instance_search
from discovery.base.command import Deregister, Put, PutToken
from discovery.base.credentials import tokens
from discovery.base.model import STATUSES, Change, InstanceRecord
from discovery.base.reserved_keys import service_addresses
from harness.api.server import serving
from harness.commands import leased

ALL = "/api/v1/instances"
WEB = "/api/v1/namespaces/default/services/web/instances"


async def add(registry, id, address="10.0.0.9", **fields):
    lease = registry.store.revision + 1
    await registry.write(leased(id, addresses=(address,), new_lease=lease, status_given=True, **fields))


async def ids(client, path, headers=None):
    """Return the IDs on all pages of a list."""
    found, after = [], ""
    while True:
        page = (await client.request("GET", f"{path}&limit=2&after={after}", headers=headers or {})).json
        found += [each["id"] for each in page["instances"]]
        if not (after := page.get("next")):
            return found


async def add_agent(client):
    assert (await client.request("PUT", "/api/v1/agents/h1", {"address": "10.0.0.1"})).status in (200, 201)


@pytest.mark.parametrize("path", [ALL, WEB])
async def test_host_selects_by_name_and_by_address(registry, client, path):
    await add_agent(client)
    await add(registry, "named", host="h1")
    await add(registry, "node", node="H1")
    await add(registry, "unnamed", "10.0.0.1")
    await add(registry, "elsewhere", "10.0.0.1", host="h2")
    await add(registry, "nowhere")

    assert await ids(client, f"{path}?host=H1") == ["named", "node", "unnamed"]
    assert await ids(client, f"{path}?host=10.0.0.1") == ["elsewhere", "unnamed"]
    assert await ids(client, f"{path}?host=h3") == []


async def add_container(registry, id, host_address, cluster_address, **fields):
    meta = (("container.cluster_address", cluster_address), ("container.host_address", host_address))
    await add(registry, id, "172.17.0.2", meta=meta, **fields)


async def give_address(registry, address, obstacle=""):
    record = service_addresses.AddressRecord(address, obstacle=obstacle)
    await registry.write(Put(service_addresses.key("default", "web"), msgspec.json.encode(record)))


@pytest.mark.parametrize("candidates_max", [-1, 100], ids=["scan", "index"])
async def test_address_selects_an_instance_a_service_or_a_host(registry, client, monkeypatch, candidates_max):
    monkeypatch.setattr(instance_search, "CANDIDATES_MAX", candidates_max)
    await add_container(registry, "first", "10.0.0.1", "10.210.0.2")
    await add_container(registry, "second", "10.0.0.2", "10.210.1.2")
    await add(registry, "process", "10.0.0.1", service="db")
    await give_address(registry, "10.210.255.12")

    assert await ids(client, f"{ALL}?address=10.210.1.2") == ["second"]
    assert await ids(client, f"{ALL}?address=10.210.255.12") == ["first", "second"]
    assert await ids(client, f"{ALL}?address=10.210.255.1") == []
    assert await ids(client, f"{ALL}?address=10.0.0.1") == ["process", "first"]
    assert await ids(client, f"{ALL}?host=10.0.0.1") == ["process", "first"]
    assert await ids(client, f"{WEB}?address=172.17.0.2&host=10.0.0.2") == ["second"]


async def test_service_address_that_dns_no_longer_gives_is_shown_only_to_a_search_for_it(registry, client):
    await add(registry, "a")
    await give_address(registry, "10.210.255.1", obstacle="off")

    [listed] = (await client.request("GET", f"{WEB}?service_address=true")).json["instances"]
    assert "service_address" not in listed
    [found] = (await client.request("GET", f"{WEB}?service_address=true&address=10.210.255.1")).json["instances"]
    assert found["service_address"] == "10.210.255.1"


@pytest.mark.parametrize("query", ["host=h1", "address=10.0.0.1", "service_address=true"])
async def test_list_has_no_etag_if_it_depends_on_an_agent_or_a_service_address(client, query):
    assert "etag" in (await client.request("GET", ALL)).headers
    assert "etag" not in (await client.request("GET", f"{ALL}?{query}")).headers


async def test_limited_token_learns_neither_other_services_nor_the_address_of_an_agent(registry, client):
    await add_agent(client)
    await add(registry, "named", namespace="shop", host="h1")
    await add(registry, "unnamed", "10.0.0.1", namespace="shop")
    await add(registry, "secret", namespace="bank", host="h1")
    text, token = tokens.generate("shop", ("read:shop",), 0)
    await registry.write(PutToken(token))

    async with serving(registry, "none") as secured:
        assert await ids(secured, f"{ALL}?host=h1", {"Authorization": f"Bearer {text}"}) == ["named"]


async def test_namespace_site_id_and_impaired_narrow_a_list(registry, client):
    await add(registry, "a")
    await add(registry, "b", status="draining")
    await add(registry, "c", namespace="shop", warning=True)
    await add(registry, "d", namespace="shop@east")

    assert await ids(client, f"{ALL}?namespace=shop") == ["c"]
    assert await ids(client, f"{ALL}?site=east") == ["d"]
    assert await ids(client, f"{ALL}?impaired=true") == ["b", "c"]
    assert await ids(client, f"{WEB}?id=x,b") == ["b"]
    events = (await client.request("GET", "/api/v1/events?id=a,c")).json["events"]
    assert [event["id"] for event in events] == ["a", "c"]


@pytest.mark.parametrize(
    "query", ["host=", "host=+", "address=", "service_address=maybe", "impaired=maybe", "namespace=a+b", "site=a+b"]
)
async def test_invalid_filter_is_rejected_before_a_blocking_query_waits(client, query):
    response = await client.request("GET", f"{ALL}?{query}&index=1")
    assert response.status == 400
    assert response.json["errors"][0]["field"] == query.partition("=")[0]


@pytest.mark.parametrize("seed", range(3))
async def test_indexes_find_what_a_scan_finds(registry, client, monkeypatch, seed):
    draw = random.Random(seed).choice
    await add_agent(client)
    for _ in range(60):
        place = draw([{}, {"host": "h1"}, {"host": "h2", "node": "h1"}, {"node": "H1"}, {"node": "10.0.0.2"}])
        fields = {"service": draw(["web", "db"]), "status": draw(STATUSES), "meta": (("container.host", draw("xy")),)}
        await add(registry, draw("abcdefgh"), draw(["10.0.0.1", "10.0.0.2"]), **place, **fields)
        await registry.write(Deregister("default", "web", draw("abcdefghijklmnop")))
    queries = ["host=h1", "host=10.0.0.2", "status=draining", "meta=container.host=x", "host=h1&impaired=true"]
    paths = [f"{path}?{query}" for path in (ALL, WEB) for query in queries]

    monkeypatch.setattr(instance_search, "SLICE", 0)
    indexed = [await ids(client, path) for path in paths]
    monkeypatch.setattr(instance_search, "CANDIDATES_MAX", -1)

    assert any(indexed)
    assert indexed == [await ids(client, path) for path in paths]


async def test_view_of_a_host_leaves_the_indexes_of_the_store_alone(registry):
    await add(registry, "a", "10.0.0.1")
    await add(registry, "b", "10.0.0.1")
    moved = leased("a", addresses=("10.0.0.2",), status="not_ready").instance
    record = InstanceRecord(spec=moved, lease=0, create_revision=1, mod_revision=1, version=1)
    change = Change(kind="put", resource="instance", namespace="default", service="web", name="a", record=record)

    view = registry.store.layered([change], {})

    assert view.names_at("10.0.0.2") == {("default", "web", "a")}
    assert ("default", "web", "b") in view.names_at("10.0.0.1")
    assert view.impaired == {("default", "web", "a")}
    assert len(registry.store.names_at("10.0.0.1")) == 2
    assert not registry.store.names_at("10.0.0.2")
    assert not registry.store.impaired
