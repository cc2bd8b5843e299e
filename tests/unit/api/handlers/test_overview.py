"""The overview of the web UI is sorted, counted and searched by the node, and follows changes without a scan."""

import random
from urllib.parse import urlencode

import pytest

from discovery.api.request import listing
from discovery.api.request.listing import Listing
from discovery.api.request.listing_cache import ListingCache, SharedListing, keep
from discovery.api.request.search import Search
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.model import Change, Event, Instance, InstanceRecord
from discovery.base.traffic import holds
from harness.api.server import serving


def path_of(name):
    namespace, service, id = name.split("/")
    return f"/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"


async def add(client, name, **fields):
    response = await client.request("PUT", path_of(name), {"address": "10.0.0.7", "ttl": None, **fields})
    assert response.status in (200, 201), response.body


async def crash(client, name):
    await add(client, name)
    await client.request("DELETE", f"{path_of(name)}?reason=container_died&detail=OOM")


async def read(client, overview="instances", headers=None, **query):
    path = f"/api/v1/instances?{urlencode({'overview': overview, **query})}"
    response = await client.request("GET", path, headers=headers or {})
    assert response.status == 200, response.body
    return response.json


def ids(body):
    return [each["id"] for each in body["failures"] + body["instances"]]


async def test_pages_start_with_the_most_urgent_rows(client, monkeypatch):
    monkeypatch.setattr(listing, "STEP_ROWS", 2)
    await add(client, "n/a/drained", status="draining")
    await add(client, "n/b/web-10")
    await add(client, "n/b/web-2")
    await add(client, "n/b/web-30", status="not_ready")
    await crash(client, "n/b/web-40")
    await add(client, "n/c/down", status="not_ready")
    await client.request("PUT", "/api/v1/namespaces/n/services/empty", {})

    pages = [await read(client, limit=1)]
    while "next" in pages[-1]:
        pages.append(await read(client, limit=1, after=pages[-1]["next"]))
    assert [ids(page) for page in pages] == [["down"], ["web-40"], ["web-30"], ["web-2"], ["web-10"], ["drained"], []]
    assert pages[0]["totals"] == {"passing": 2, "warning": 0, "critical": 2, "drained": 1, "failed": 1}

    first = await read(client, "services", limit=3)
    second = await read(client, "services", after=first["next"])
    assert [each["name"] for each in first["services"] + second["services"]] == ["c", "b", "a", "empty"]


async def test_page_stays_when_the_urgency_of_its_service_changes(client):
    for id in "abc":
        await add(client, f"n/web/{id}")
    after = (await read(client, limit=2))["next"]

    await add(client, "n/web/a", status="not_ready")
    assert ids(await read(client, after=after)) == ["c"]


async def test_evicted_listing_leaves_no_timer():
    cache = ListingCache(0, copies=1)
    keep(cache, "old", SharedListing())
    timer = cache.entries["old"].timer

    keep(cache, "new", SharedListing())
    assert timer.cancelled()


async def test_failed_container_keeps_its_name_and_address(client):
    meta = {"container.name": "shop-web-1", "container.cluster_address": "10.210.3.2"}
    await add(client, "shop/web/3f2a", address="172.17.0.2", meta=meta)
    await client.request("DELETE", f"{path_of('shop/web/3f2a')}?reason=container_died")
    await crash(client, "shop/web/process")

    for search in ("shop-web-1", "10.210.3.2"):
        assert ids(await read(client, search=search)) == ["3f2a"], search
    events = (await client.request("GET", "/api/v1/events?namespace=shop")).json["events"]
    container = {"name": "shop-web-1", "address": "10.210.3.2"}
    assert [event.get("container") for event in events] == [container, container, None, None]


def test_search_finds_inactive_copies():
    spec = Instance("shop", "db", "a", ("10.0.0.1",))
    inactive = holds.served(spec, holds.Intent(), is_inactive=True)

    for search in map(Search.parse, ("inactive", "status:inactive")):
        assert search.matches(InstanceRecord(inactive, 0, 1, 1, 1))
        assert not search.matches(InstanceRecord(spec, 0, 1, 1, 1))


async def test_search_finds_each_field(client):
    fields = {"hostname": "till", "host": "rack7", "locality": "eu/a", "tags": ["Blue"], "meta": {"Owner": "Zoë"}}
    await add(client, "shop/cart/First", address="10.9.9.9", ports={"grpc": 9000}, status="draining", **fields)
    await client.request("PUT", "/api/v1/namespaces/shop/services/cart", {"aliases": ["basket.cluster.local"]})
    await add(client, "n/other/copy", mirror={"sync": "consul/dc1"})
    await crash(client, "n/other/gone")

    words = "shop cart FIRST till rack7 eu/a blue owner=zoë 9.9.9 grpc:9000 basket draining drained status:drain"
    for search in [*words.split(), words]:
        assert ids(await read(client, search=search)) == ["First"], search
    for search in ("consul/dc1", "status:passing", "status:ready"):
        assert ids(await read(client, search=search)) == ["copy"], search
    assert ids(await read(client, search="oom status:failed")) == ["gone"]
    assert ids(await read(client, search="oom", **{"from": "2100-01-01T00:00:00Z"})) == []
    assert ids(await read(client, search="cart other")) == []


@pytest.mark.parametrize(
    ("text", "kinds"),
    [
        ("expired", ["expired"]),
        ("no heartbeat", ["expired"]),
        ("died", ["container_died"]),
        ("failed its check", ["check_failed"]),
        ("failed", ["expired", "container_died", "check_failed"]),
    ],
)
def test_search_finds_failures_by_the_words_that_the_ui_shows(text, kinds):
    events = [Event(kind, "n", "web", "a", 1, 0, "") for kind in ("expired", "container_died", "check_failed")]

    assert [event.kind for event in events if Search.parse(text).matches(event)] == kinds


async def test_search_finds_consul_names(client):
    service = {"Node": "rds", "Address": "10.0.9.1", "Service": {"Service": "My_Service", "ID": "Odd#Id"}}
    assert (await client.request("PUT", "/v1/catalog/register", service)).status == 200

    body = await read(client, search="my_service odd#id rds")
    assert body["services"][0]["consul_name"] == "My_Service"
    assert body["instances"][0]["consul"]["id"] == "Odd#Id"


async def test_hosts_count_the_instances_that_they_list(client):
    await add(client, "default/a/named", host="h1")
    await add(client, "default/a/other", host="h2")
    await add(client, "default/b/copy", status="not_ready", mirror={"sync": "consul/dc1", "node": "h1"})

    counts = await read(client, "hosts")
    assert counts["hosts"] == {"h1": 2, "h2": 1}
    assert counts["critical_hosts"] == {"h1": 1}
    assert [each["id"] for each in (await read(client, "hosts", host="h1"))["instances"]] == ["copy", "named"]


@pytest.mark.parametrize("seed", range(3))
async def test_followed_listing_equals_a_new_one(client, registry, monkeypatch, seed):
    monkeypatch.setattr(listing, "STEP_ROWS", 2)
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    rng = random.Random(seed)
    queries = [{}, {"search": "red"}, {"overview": "hosts"}, {"namespace": "n", "service": "a"}]
    for _ in range(10):
        for _ in range(rng.randrange(10)):
            service = rng.choice("ab")
            name = f"n/{service}/{rng.randrange(5)}"
            match rng.randrange(6):
                case 0:
                    await crash(client, name)
                case 1:
                    await client.request("DELETE", path_of(name))
                case 2:
                    aliases = rng.choice([[], [f"red-{service}.cluster.local"]])
                    await client.request("PUT", f"/api/v1/namespaces/n/services/{service}", {"aliases": aliases})
                case _:
                    status = rng.choice(["ready", "not_ready", "draining"])
                    await add(client, name, status=status, tags=[rng.choice(["red", "blue"])], host=rng.choice("xy"))
        async with serving(registry) as fresh:
            for query in queries:
                assert await read(client, **query) == await read(fresh, **query)


async def test_change_examines_only_its_instance(client, monkeypatch):
    for number in range(20):
        await add(client, f"n/a/{number}")
    await read(client, search="10.0")
    examined = set()
    matches = Search.matches
    monkeypatch.setattr(Search, "matches", lambda search, row: examined.add(row.spec.id) or matches(search, row))

    await add(client, "n/a/new")
    assert "new" in ids(await read(client, search="10.0"))
    assert examined == {"new"}


async def test_listing_shows_the_view_of_a_host_only_to_its_readers(client, registry):
    await add(client, "n/a/stopped")
    store = registry.store
    view = store.layered([Change("delete", "instance", "n", "a", "stopped", None)], {})
    shared = Listing((), Search(), acl.FULL)

    list(shared.refresh(store, {}, set(), view, {("n", "a", "stopped")}))
    assert shared.totals.passing == 0
    list(shared.refresh(store, {}, set(), store, set()))
    assert shared.totals.passing == 1


async def test_token_sees_nothing_of_what_another_has_read(client, registry):
    await add(client, "shop/cart/a")
    await add(client, "bank/vault/a", host="vault")
    await crash(client, "bank/vault/b")
    headers = {}
    for name, rule in {"all": "read", "shop": "read:shop"}.items():
        text, token = tokens.generate(name, (rule,), 0)
        await registry.write(PutToken(token))
        headers[name] = {"Authorization": f"Bearer {text}"}

    async with serving(registry, "none") as secured:
        for query in ({}, {"search": "a"}, {"overview": "hosts"}, {"overview": "hosts", "host": "vault"}):
            assert "vault" in str(await read(secured, headers=headers["all"], **query))
            assert "vault" not in str(await read(secured, headers=headers["shop"], **query))
        assert sum((await read(secured, headers=headers["shop"]))["totals"].values()) == 1


@pytest.mark.parametrize(
    ("query", "error"),
    [
        ("search=a", "requires overview"),
        ("overview=all", "must be services, instances or hosts"),
        ("overview=services&tag=a", "cannot be combined"),
        ("overview=services&service=a", "requires namespace"),
        ("overview=services&search=" + "+".join(map(str, range(33))), "at most 32 words"),
    ],
)
async def test_invalid_query_is_rejected(client, query, error):
    response = await client.request("GET", f"/api/v1/instances?{query}")
    assert response.status == 400
    assert error in response.json["detail"]
