"""The routes for the overlay's blocks, and the tracker that uses them."""

import asyncio
import contextlib

import msgspec
import pytest

from discovery.base.access import host_tokens
from discovery.base.command import Delete, PutToken
from discovery.base.credentials import tokens
from discovery.base.reserved_keys.overlay_blocks import KEY, OverlayHosts
from discovery.base.system.state_file import StateFile
from discovery.cli.setup import overlay as setup
from discovery.cli.setup.errors import SetupError
from discovery.client.async_http import AsyncClient
from discovery.client.http import Client
from discovery.containers.model.overlay_files import MEMBERSHIP, Membership
from discovery.containers.network.process import membership as overlay_membership
from harness.api.server import serving
from harness.waiting import until

pytestmark = pytest.mark.usefixtures("agent_scope")

OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))
RANGE = "10.210.0.0/23"


@pytest.fixture
async def clients(registry):
    """The clients of three edges, of an application and of the operator."""
    rules = {f"joined-edge-w{number}": host_tokens.EDGE_RULES for number in (1, 2, 3)} | {"app": ("register:key:*",)}
    secrets = {"operator": OPERATOR}
    for name, allowed in rules.items():
        secrets[name.removeprefix("joined-edge-")], token = tokens.generate(name, allowed)
        registry.apply(PutToken(token))
    async with serving(registry, "none", OWN) as api, contextlib.AsyncExitStack() as stack:
        urls = [f"http://127.0.0.1:{api.port}"]
        found = {name: await stack.enter_async_context(AsyncClient(urls, secret)) for name, secret in secrets.items()}
        for number in (1, 2, 3):
            await found[f"w{number}"].send("PUT", f"/api/v1/agents/w{number}", body={"address": f"10.0.0.{number}"})
        yield found


def claim(clients, name, **fields):
    return clients[name].send("PUT", f"/api/v1/agents/{name}/overlay", body={"range": RANGE, **fields})


async def blocks(clients):
    response = await clients["operator"].send("GET", "/api/v1/overlay")
    return {host["name"]: host["block"] for host in response.value["hosts"]}


async def update(membership, clients):
    """Give a membership the present view, as its daemon does."""
    response = await clients["w1"].send("GET", "/api/v1/overlay")
    membership.offer(msgspec.convert(response.value, OverlayHosts))
    await membership.update()
    saving = asyncio.create_task(membership.saved.run())
    await until(lambda: StateFile(membership.saved._file.path, Membership()).value == membership.saved.value)
    saving.cancel()
    await asyncio.wait([saving])


async def test_concurrent_claims_get_distinct_blocks_until_the_range_is_full(clients):
    responses = await asyncio.gather(*(claim(clients, name) for name in ("w1", "w2", "w3")))

    [refused] = [response for response in responses if not response.ok]
    assert "409 the range 10.210.0.0/23 is full" in refused.error_text()
    assert sorted((await blocks(clients)).values()) == ["10.210.0.0/24", "10.210.1.0/24"]


@pytest.mark.parametrize("sender", ["w2", "app"])
async def test_only_its_own_token_changes_the_block_of_an_edge(clients, sender):
    send = clients[sender].send
    assert (await send("PUT", "/api/v1/agents/w1/overlay", body={"range": RANGE})).status == 403
    assert (await send("DELETE", "/api/v1/agents/w1/overlay")).status == 403
    assert (await send("PUT", f"/api/v1/kv/{KEY}", body={"value": "{}"})).status == 403


@pytest.mark.parametrize("fields", [{"range": "8.8.0.0/16"}, {"block": "10.0.0.0/24"}, {"block": RANGE}], ids=str)
async def test_invalid_claim_is_rejected(clients, fields):
    assert (await claim(clients, "w1", **fields)).status == 400


async def test_range_changes_only_after_all_hosts_have_left(clients):
    await claim(clients, "w1")
    await claim(clients, "w2")
    assert (await claim(clients, "w3", range="10.211.0.0/16")).status == 409

    await clients["w1"].send("DELETE", "/api/v1/agents/w1/overlay")
    await clients["operator"].send("DELETE", "/api/v1/agents/w2")

    assert await blocks(clients) == {}
    assert (await claim(clients, "w3", range="10.211.0.0/16")).ok


async def test_tracker_claims_its_saved_block_again_and_withdraws_if_it_is_taken(
    clients, registry, tmp_path, monkeypatch
):
    monkeypatch.setattr(overlay_membership, "SPREAD_S", 0)

    async def run_tracker():
        membership = overlay_membership.OverlayMembership(clients["w1"], tmp_path, "w1", RANGE, lambda: None)
        await update(membership, clients)
        return [condition.name for condition in membership.conditions()]

    await claim(clients, "w2")
    await run_tracker()
    registry.apply(Delete(KEY))
    assert await run_tracker() == []
    assert await blocks(clients) == {"w1": "10.210.1.0/24"}

    registry.apply(Delete(KEY))
    await claim(clients, "w3", block="10.210.1.0/24")
    assert await run_tracker() == ["overlay_block"]
    assert StateFile(tmp_path / MEMBERSHIP, Membership()).value.is_refused


async def test_failed_claim_of_a_saved_block_is_reported(clients, registry, tmp_path, monkeypatch):
    monkeypatch.setattr(overlay_membership, "SPREAD_S", 0)
    membership = overlay_membership.OverlayMembership(clients["w1"], tmp_path, "w1", RANGE, lambda: None)
    await update(membership, clients)
    await clients["operator"].send("DELETE", "/api/v1/agents/w1")
    membership.offer(OverlayHosts(revision=registry.store.revision))

    assert not await membership.update()

    [condition] = membership.conditions()
    assert "cannot claim its block" in condition.what


async def report_bridges(clients, *bridges):
    body = {"address": "10.0.0.3", "network": {"bridges": bridges}}
    assert (await clients["w3"].send("PUT", "/api/v1/agents/w3", body=body)).ok


@pytest.mark.parametrize("bridge", [RANGE, "10.210.1.128/25", "10.208.0.0/12"])
async def test_range_that_overlaps_a_bridge_of_any_member_is_refused(clients, bridge):
    await report_bridges(clients, "fd00::/64", "172.17.0.0/16", bridge)

    response = await claim(clients, "w1")

    assert response.status == 409
    assert f"{bridge} of w3" in response.error_text()
    assert await blocks(clients) == {}
    await clients["operator"].send("DELETE", "/api/v1/agents/w3")
    assert (await claim(clients, "w1")).ok


async def test_later_overlap_is_reported_and_the_host_keeps_its_block(clients, registry, tmp_path, monkeypatch):
    monkeypatch.setattr(overlay_membership, "SPREAD_S", 0)
    membership = overlay_membership.OverlayMembership(clients["w1"], tmp_path, "w1", RANGE, lambda: None)
    await update(membership, clients)

    await report_bridges(clients, RANGE)
    await update(membership, clients)
    [condition] = membership.conditions()
    assert condition.name == "overlay_overlap"
    assert f"{RANGE} of w3" in condition.what

    registry.apply(Delete(KEY))  # as after a restore
    await update(membership, clients)
    assert await blocks(clients) == {"w1": "10.210.0.0/24"}
    assert not StateFile(tmp_path / MEMBERSHIP, Membership()).value.is_refused

    await report_bridges(clients, "10.210.2.0/24")
    await update(membership, clients)
    assert not membership.conditions()


async def test_setup_refuses_an_overlap_unless_the_host_has_a_block(clients, registry):
    await claim(clients, "w1")
    await report_bridges(clients, RANGE, "10.88.0.0/16")

    async with serving(registry, "none", OWN) as api:
        with Client([f"http://127.0.0.1:{api.port}"], OPERATOR) as client:
            await asyncio.to_thread(setup.check_bridges, client, "w1", RANGE)
            await asyncio.to_thread(setup.check_bridges, client, "w2", "10.211.0.0/16")
            with pytest.raises(SetupError, match=r"10\.88\.0\.0/16 of w3"):
                await asyncio.to_thread(setup.check_bridges, client, "w2", "10.88.0.0/20")


async def test_invalid_range_in_the_query_is_rejected(clients):
    response = await clients["w1"].send("GET", "/api/v1/overlay?range=x")
    assert response.status == 400
    assert "private IPv4 network" in response.error_text()


OPENING = "/api/v1/overlay/openings/web.shop/proxy"


async def openings(client):
    return (await client.send("GET", "/api/v1/overlay")).value["openings"]


async def test_opening_reaches_the_hosts_and_the_audit_trail_until_it_is_closed(clients):
    send = clients["operator"].send
    assert (await send("PUT", OPENING)).status == 204
    assert (await send("PUT", OPENING)).status == 204
    assert await openings(clients["w1"]) == [{"target": "web.shop", "caller": "proxy"}]

    assert (await send("DELETE", OPENING)).status == 204
    assert (await send("DELETE", OPENING)).status == 404
    assert await openings(clients["w1"]) == []

    records = (await send("GET", "/api/v1/audit?kind=setting&name=web")).value["records"]
    described = [(each["action"], each["name"], each["detail"]) for each in records]
    assert sorted(described) == [("closed", "web.shop", "to proxy"), ("opened", "web.shop", "to proxy")]


@pytest.mark.parametrize("sender", ["w1", "app"])
async def test_only_an_operator_opens_a_project(clients, sender):
    send = clients[sender].send
    assert (await send("PUT", OPENING)).status == 403
    assert (await send("DELETE", OPENING)).status == 403
    assert (await send("PUT", "/api/v1/kv/consul/opening/shop/proxy")).status == 403


@pytest.mark.parametrize("names", ["*/*", "a.b.c/proxy", "*.shop/proxy", "shop/web.proxy"])
@pytest.mark.parametrize("prefix", ["overlay/openings", "kv/consul/opening"])
async def test_invalid_opening_is_rejected(clients, prefix, names):
    assert (await clients["operator"].send("PUT", f"/api/v1/{prefix}/{names}")).status == 400


async def test_openings_are_limited(clients, monkeypatch):
    monkeypatch.setattr("discovery.base.limits.OVERLAY_OPENINGS_MAX", 1)
    send = clients["operator"].send
    await send("PUT", OPENING)

    assert (await send("PUT", "/api/v1/overlay/openings/*/monitoring")).status == 409
    assert (await send("PUT", OPENING)).status == 204
