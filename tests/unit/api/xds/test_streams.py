"""Streams of xDS: what is told, when, and what acceptance and refusal change."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest

from discovery import limits
from discovery.api.xds import server
from discovery.api.xds.messages import CLUSTER, ENDPOINTS
from discovery.command import DropToken, PutToken, SetService, StartHistory, encode
from discovery.model import Service
from discovery.security import tokens
from discovery.store import Store

HEALTHY, UNHEALTHY, DRAINING = 1, 2, 3


async def test_endpoints_are_told_and_every_change_of_them(xds: Any, services: Any) -> None:
    await services.put("web", "a")
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default", "db.default")
    first = await envoy.hear()
    assert (first.type_url, first.nonce, first.node) == (ENDPOINTS, "1", "n1")
    assert first.resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)], "db.default": []}
    envoy.accept(first, "web.default", "db.default")
    await services.drain("web", "a")
    second = await envoy.hear()
    assert second.resources == {"web.default": [(0, "10.0.0.1", 80, DRAINING)]}, "only what has changed"
    assert second.version != first.version
    envoy.accept(second, "web.default", "db.default")
    await services.remove("web", "a")
    assert (await envoy.hear()).resources == {"web.default": []}


async def test_what_others_do_is_told_to_nobody_else(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.accept(await envoy.hear(), "web.default")
    await services.put("db", "a")
    assert await envoy.receives_nothing()


async def test_one_response_is_under_way_at_a_time_and_the_next_has_the_last_state(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    first = await envoy.hear()
    for number in range(1, 6):
        await services.put("web", "a", f"10.0.0.{number}")
    assert await envoy.receives_nothing()
    envoy.accept(first, "web.default")
    assert (await envoy.hear()).resources == {"web.default": [(0, "10.0.0.5", 80, HEALTHY)]}


async def test_a_refused_response_is_logged_with_its_cause_and_not_repeated(
    xds: Any, services: Any, caplog: pytest.LogCaptureFixture
) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default", node="edge-7")
    first = await envoy.hear()
    with caplog.at_level(logging.WARNING):
        envoy.say(ENDPOINTS, "web.default", nonce=first.nonce, error="malformed IP address: x")
        assert await envoy.receives_nothing()
    [told] = [one.getMessage() for one in caplog.records if one.name.startswith("discovery.api.xds")]
    assert "edge-7" in told
    assert "ClusterLoadAssignment" in told
    assert "malformed IP address" in told
    assert xds.server.rejections == {ENDPOINTS: 1}
    await services.put("web", "a")
    assert (await envoy.hear()).resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}


async def test_what_was_refused_together_is_told_again_one_by_one(xds: Any, services: Any) -> None:
    """So one service that the client does not take holds back none of the others."""
    names = ["bad.default", "db.default", "web.default"]
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, *names)
    heard = []
    for _ in range(4):
        response = await envoy.hear()
        heard.append(list(response.resources))
        if "bad.default" in response.resources:
            envoy.say(ENDPOINTS, *names, nonce=response.nonce, error="bad.default is bad")
        else:
            envoy.accept(response, *names)
    assert heard == [names, *([name] for name in names)]
    assert await envoy.receives_nothing()
    await services.put("bad", "a")
    await services.put("web", "a")
    response = await envoy.hear()
    assert list(response.resources) == ["bad.default"], "who was refused alone stays alone"
    envoy.say(ENDPOINTS, *names, nonce=response.nonce, error="bad.default is bad")
    assert list((await envoy.hear()).resources) == ["web.default"]


async def test_names_that_come_are_told_and_those_that_went_no_more(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    first = await envoy.hear()
    envoy.accept(first, "web.default")
    envoy.accept(first, "db.default")
    second = await envoy.hear()
    assert second.resources == {"db.default": []}
    envoy.accept(second, "db.default")
    await services.put("web", "a")
    assert await envoy.receives_nothing()
    envoy.accept(second, "web.default")
    assert (await envoy.hear()).resources == {"web.default": [(0, "10.0.0.1", 80, HEALTHY)]}


async def test_a_request_that_did_not_know_the_last_response_is_passed_over(xds: Any, services: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    first = await envoy.hear()
    envoy.accept(first, "web.default")
    await services.put("web", "a")
    second = await envoy.hear()
    envoy.accept(first, "web.default", "db.default")
    assert await envoy.receives_nothing()
    envoy.accept(second, "web.default", "db.default")
    assert (await envoy.hear()).resources == {"db.default": []}


async def test_who_asks_again_for_the_same_is_told_again(xds: Any) -> None:
    """An Envoy does so when it made a cluster anew: without an answer it would have no endpoints."""
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    first = await envoy.hear()
    envoy.accept(first, "web.default")
    envoy.accept(first, "web.default")
    assert (await envoy.hear()).resources == {"web.default": []}


async def test_a_version_is_the_same_on_every_stream_and_node(xds: Any, services: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    step, whole = await xds.envoy(), await xds.envoy()
    step.say(ENDPOINTS, "web.default")
    first = await step.hear()
    step.accept(first, "web.default", "db.default")
    whole.say(ENDPOINTS, "db.default", "web.default", version=first.version)
    assert (await step.hear()).version == (await whole.hear()).version != first.version


async def test_a_cluster_is_told_for_every_service_and_no_other(xds: Any, services: Any) -> None:
    await services.registry.write(SetService(Service("default", "far", type="external", external_name="x.example")))
    await services.put("web", "a")
    envoy = await xds.envoy()
    envoy.say(CLUSTER)
    first = await envoy.hear()
    assert set(first.resources) == {"web.default"}
    envoy.accept(first)
    await services.put("web", "b", "10.0.0.2")
    assert await envoy.receives_nothing(), "its endpoints are another matter"
    await services.put("db", "a")
    second = await envoy.hear()
    assert set(second.resources) == {"web.default", "db.default"}
    envoy.accept(second)
    await services.remove("db", "a")
    third = await envoy.hear()
    assert (set(third.resources), third.version) == ({"web.default"}, first.version)


async def test_clusters_can_be_named(xds: Any, services: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    envoy = await xds.envoy()
    names = ("_http._tcp.web.default", "nothing.default", "no name")
    envoy.say(CLUSTER, *names)
    first = await envoy.hear()
    assert set(first.resources) == {"_http._tcp.web.default"}
    envoy.accept(first, *names)
    await services.put("nothing", "a")
    second = await envoy.hear()
    assert set(second.resources) == {"_http._tcp.web.default", "nothing.default"}
    envoy.accept(second)
    assert (await envoy.hear()).resources == {}, "who named some and names none any more follows none"


async def test_a_stream_of_one_type_needs_no_type_and_takes_no_other(xds: Any) -> None:
    path = next(path for path, type_url in server.METHODS.items() if type_url == ENDPOINTS)
    envoy = await xds.envoy(path)
    envoy.say("", "web.default")
    assert (await envoy.hear()).type_url == ENDPOINTS
    envoy.say(CLUSTER)
    trailers = await envoy.end()
    assert trailers["grpc-status"] == "3"
    assert ENDPOINTS in trailers["grpc-message"]


async def test_a_node_that_knows_nothing_yet_says_nothing(xds: Any, registry: Any) -> None:
    known, registry.store = registry.store, Store()
    envoy = await xds.envoy()
    envoy.say(CLUSTER)
    envoy.say(ENDPOINTS, "web.default")
    assert await envoy.receives_nothing()
    registry.store = known
    registry.waiting.replaced()
    assert {(await envoy.hear()).type_url for _ in range(2)} == {CLUSTER, ENDPOINTS}


async def test_another_state_is_told_where_it_differs(xds: Any, registry: Any, services: Any) -> None:
    await services.put("web", "a")
    envoy = await xds.envoy()
    names = ("web.default", "db.default")
    envoy.say(ENDPOINTS, *names)
    envoy.accept(await envoy.hear(), *names)
    envoy.say(CLUSTER)
    envoy.accept(await envoy.hear())
    registry.store = Store()
    registry._apply(encode(StartHistory("h2")))
    registry.waiting.replaced()
    heard = [await envoy.hear() for _ in range(2)]
    assert {one.type_url: one.resources for one in heard} == {CLUSTER: {}, ENDPOINTS: {"web.default": []}}


async def test_a_name_that_is_none_costs_the_others_nothing(xds: Any, caplog: pytest.LogCaptureFixture) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web", "web.default")
    assert set((await envoy.hear()).resources) == {"web.default"}
    assert "'web': the name must be SERVICE.NAMESPACE" in caplog.text


async def test_a_client_is_told_only_what_it_may_read(xds_for: Any, services: Any, caplog: Any) -> None:
    for name in ("web", "db"):
        await services.put(name, "a")
    async with xds_for("read:default/web") as xds:
        envoy = await xds.envoy()
        envoy.say(CLUSTER)
        envoy.accept(await envoy.hear(), "db.default", "web.default")
        named = await envoy.hear()
        envoy.say(ENDPOINTS, "db.default", "web.default")
        endpoints = await envoy.hear()
    assert set(named.resources) == set(endpoints.resources) == {"web.default"}
    assert "'db.default': it lacks the right" in caplog.text


async def test_who_may_read_nothing_gets_no_stream(xds_for: Any) -> None:
    async with xds_for("") as xds:
        trailers = await (await xds.envoy()).end()
    assert (trailers["grpc-status"], "takes a token" in trailers["grpc-message"]) == ("16", True)


async def test_a_token_is_shown_as_metadata_and_ends_its_streams_with_itself(xds_for: Any, services: Any) -> None:
    text, token = tokens.generate("envoys", ("read:default/web",))
    await services.registry.write(PutToken(token))
    async with xds_for("") as xds:
        stranger, envoy = await xds.connect(), await xds.connect()
        stranger.open(authorization=f"Bearer {text}x")
        assert (await stranger.end())["grpc-status"] == "16"
        envoy.open(authorization=f"Bearer {text}")
        envoy.say(ENDPOINTS, "web.default", "db.default")
        assert set((await envoy.hear()).resources) == {"web.default"}
        await services.registry.write(DropToken("envoys"))
        trailers = await envoy.end()
    assert (trailers["grpc-status"], "revoked" in trailers["grpc-message"]) == ("16", True)


async def test_more_endpoints_than_a_response_holds_come_in_several(
    xds: Any, services: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "XDS_RESPONSE_BYTES", 1_000)
    names = [f"s{number}.default" for number in range(60)]
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, *names)
    found: list[str] = []
    while len(found) < len(names):
        response = await envoy.hear()
        found += response.resources
        envoy.accept(response, *names)
    assert (sorted(found), int(response.nonce) > 2) == (sorted(names), True)


async def test_a_client_that_owes_an_answer_is_cut_off_and_told_why(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    await envoy.hear()
    xds.now += limits.XDS_ANSWER_S_MAX
    trailers = await envoy.end()
    assert (trailers["grpc-status"], "neither accepted nor refused" in trailers["grpc-message"]) == ("8", True)
    assert xds.server.ends == {"slow_reader": 1}
    assert xds.server.book.followed == 0


async def test_a_client_that_does_not_read_is_cut_off_though_a_response_is_half_sent(xds: Any, services: Any) -> None:
    for number in range(800):
        await services.put("web", f"i{number}", hostname=f"{number}".rjust(60, "h"))
    envoy = await xds.envoy()
    envoy.reading = False
    envoy.say(ENDPOINTS, "web.default")
    while len(envoy.data) < 65_535:  # the window that it began with
        await envoy.listen()
    assert await envoy.receives_nothing()
    xds.now += limits.XDS_ANSWER_S_MAX
    assert (await envoy.end())["grpc-status"] == "8"


async def test_streams_end_when_the_node_has_lost_its_leader_and_new_ones_are_served(xds: Any, registry: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.accept(await envoy.hear(), "web.default")
    registry.stale_ms = int(limits.XDS_STALE_S_MAX * 1000)
    xds.now += limits.XDS_STALE_S_MAX
    trailers = await envoy.end()
    assert (trailers["grpc-status"], "another may know more" in trailers["grpc-message"]) == ("14", True)
    again = await xds.envoy()
    again.say(ENDPOINTS, "web.default")
    assert (await again.hear()).resources == {"web.default": []}


@pytest.mark.parametrize("type_url", [CLUSTER, ENDPOINTS])
async def test_who_knows_something_is_told_nothing_old(xds: Any, registry: Any, services: Any, type_url: str) -> None:
    """What he has from another node may be newer than the state of one that has no leader."""
    await services.put("web", "a")
    registry.stale_ms = int(limits.XDS_STALE_S_MAX * 1000)
    envoy = await xds.envoy()
    envoy.say(type_url, "web.default", version="00000000000000aa")
    assert (await envoy.end())["grpc-status"] == "14"
    assert (envoy.data, xds.server.ends) == (b"", {"stale": 1})
    fresh = await xds.envoy()
    fresh.say(type_url, "web.default")
    assert "web.default" in (await fresh.hear()).resources


async def test_the_end_of_the_node_sends_clients_to_another(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    await envoy.hear()
    await xds.server.stop()
    assert (await envoy.end())["grpc-status"] == "14"


async def test_who_leaves_is_forgotten(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.say(CLUSTER)
    await envoy.hear()
    assert (xds.server.stream_count, xds.server.connection_count, xds.server.book.followed) == (1, 1, 1)
    envoy.writer.close()
    async with asyncio.timeout(20):
        while xds.server.stream_count or xds.server.connection_count or xds.server.book.followed:
            await asyncio.sleep(0)
    assert xds.server.unread_bytes == 0
