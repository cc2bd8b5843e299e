"""The desk against a registry of a few lines: whatever fails or is contended, it ends as the containers are."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import pytest

from discovery.client.async_http import Response, Unreachable
from discovery.containers.agent import reconciler as room
from discovery.containers.agent.plan import DIED, Cause
from discovery.containers.agent.reconciler import Reconciler
from discovery.containers.agent.tasks import BackgroundTasks
from discovery.containers.agent.telemetry import Telemetry
from discovery.containers.model.desired import Claim, Key

WEB: Key = ("default", "web", "c1")
ENGINE = "/run/d.sock"


def claim(
    container: str = "c1", id: str = "", status: Any = "ready", host: str = "h1", address: str = "10.0.0.7"
) -> Claim:
    meta = {"container.id": container, "container.host": host, "container.engine": ENGINE, "container.name": container}
    body = {"addresses": [address], "meta": meta, "ttl": 0.3}
    return Claim(("default", "web", id or container), container, container, "1", body, status)


class Registry:
    """Instances by id, with leases and revisions, as the API keeps them."""

    def __init__(self) -> None:
        self.nonsense = False
        self.instances: dict[str, dict[str, Any]] = {}
        self.asked: list[tuple[str, str, dict[str, Any]]] = []
        self.away = False
        self.old = False  # knows no ?reason=
        self.revision = 0

    def names(self, method: str) -> list[str]:
        return [path for asked, path, _ in self.asked if asked == method]

    def put(self, one: Claim, lease: str = "") -> dict[str, Any]:
        """Somebody registers."""
        self.revision += 1
        lease = lease or f"L{self.revision}"
        found = {
            **one.body, "namespace": "default", "service": "web", "id": one.key[2], "status": one.status,
            "lease": {"id": lease, "ttl": one.body["ttl"]}, "revision": self.revision,
        }  # fmt: skip
        self.instances[one.key[2]] = found
        return found

    async def send(
        self, method: str, path: str, query: Any = None, body: Any = None, *, timeout_s: float = 1
    ) -> Response:
        await asyncio.sleep(0)
        query = {name: value for name, value in (query or {}).items() if value is not None}
        self.asked.append((method, path.rpartition("/")[2], query))
        if self.away:
            raise Unreachable("nobody answers")
        if self.nonsense:
            return Response(200, {"welcome": "here"}, "s")
        if path.endswith("/heartbeats"):
            return self.beats(body["instances"])
        parts = path.split("/")
        id = parts[8]
        answer: Callable[..., Response] = getattr(
            self, f"{method.lower()}_{'status' if path.endswith('/status') else 'instance'}"
        )
        return answer(id, query, body)

    def beats(self, items: list[list[str]]) -> Response:
        found = {"renewed": 0, "missing": [], "conflict": []}
        for namespace, service, id, lease in items:
            there = self.instances.get(id)
            kind = "missing" if there is None else "conflict" if there["lease"]["id"] != lease else ""
            if kind:
                found[kind].append([namespace, service, id])  # type: ignore[attr-defined]
        return Response(200, found, "s")

    def put_instance(self, id: str, query: Any, body: Any) -> Response:
        there = self.instances.get(id)
        if query["if_revision"] != (there["revision"] if there else 0):
            return Response(412, {"detail": "moved"}, "s")
        if body["addresses"] == ["bad"]:
            return Response(400, {"errors": [{"field": "addresses[0]", "rule": "must be an address"}]}, "s")
        one = Claim(
            ("default", "web", id), "", "", "", {k: v for k, v in body.items() if k != "status"}, body["status"]
        )
        same = there is not None and there["lease"]["id"] == query.get("lease")
        return Response(200 if there else 201, self.put(one, there["lease"]["id"] if there and same else ""), "s")

    def get_instance(self, id: str, query: Any, body: Any) -> Response:
        there = self.instances.get(id)
        return Response(200, there, "s") if there else Response(404, {}, "s")

    def put_status(self, id: str, query: Any, body: Any) -> Response:
        there = self.instances.get(id)
        if there is None or there["lease"]["id"] != query["lease"]:
            return Response(409 if there else 404, {}, "s")
        self.revision += 1
        there.update(status=body["status"], revision=self.revision)
        return Response(200, there, "s")

    def delete_instance(self, id: str, query: Any, body: Any) -> Response:
        if self.old and "reason" in query:
            return Response(400, {"errors": [{"field": "reason", "rule": "is not known here"}]}, "s")
        there = self.instances.get(id)
        if there is not None and there["lease"]["id"] != query["lease"]:
            return Response(409, {}, "s")
        self.instances.pop(id, None)
        return Response(204, None, "s")

    async def listed(self, meta: str) -> list[dict[str, Any]]:
        if self.away:
            raise Unreachable("nobody answers")
        key, _, value = meta.partition("=")
        return [one for one in self.instances.values() if one["meta"].get(key) == value]


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "RETRY_S_MIN", 0.001)
    monkeypatch.setattr(room, "RETRY_S_MAX", 0.01)
    monkeypatch.setattr(room, "ID_TAKEN_RETRY_S", 0.01)


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture
async def desk(registry: Registry) -> Any:
    tasks = BackgroundTasks()
    made = Reconciler(registry, "h1", Telemetry(), tasks)  # type: ignore[arg-type]
    tasks.start(made.run_heartbeats())
    yield made
    tasks.close()


async def until(condition: Callable[[], Any]) -> None:
    """Wait for a condition, generously."""
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)


def told(desk: Reconciler, kind: str) -> list[str]:
    return [one["detail"] for one in desk._telemetry.recent_events if one["kind"] == kind]


async def test_a_claim_is_registered_only_where_nobody_is(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    assert registry.asked[0] == ("PUT", "c1", {"if_revision": 0})
    assert desk.planner.registered[WEB].lease == "L1"


async def test_a_death_is_told_with_its_cause_and_under_the_lease(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    desk.set_claims("c1", [], Cause(DIED, "exit 137, OOM killed"))
    await until(lambda: not desk.planner.registered)
    assert registry.asked[-1] == (
        "DELETE", "c1", {"lease": "L1", "reason": "container_died", "detail": "exit 137, OOM killed"},
    )  # fmt: skip
    assert registry.instances == {}


async def test_a_server_that_knows_no_reason_is_told_without(desk: Reconciler, registry: Registry) -> None:
    registry.old = True
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    desk.set_claims("c1", [], Cause(DIED, "exit 1"))
    await until(lambda: not registry.instances)
    assert registry.asked[-1] == ("DELETE", "c1", {"lease": "L1"})


async def test_a_change_of_status_alone_keeps_the_registration(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    desk.set_claims("c1", [claim(status="draining")])
    await until(lambda: registry.instances["c1"]["status"] == "draining")
    desk.set_claims("c1", [claim(status="ready", address="10.0.0.8")])
    await until(lambda: registry.instances["c1"]["addresses"] == ["10.0.0.8"])
    assert registry.instances["c1"]["lease"]["id"] == "L1"


async def test_a_status_that_changes_all_the_time_postpones_no_heartbeat(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    statuses = itertools.cycle(("not_ready", "ready"))
    async with asyncio.timeout(10):
        while not registry.names("POST"):
            status = next(statuses)
            desk.set_claims("c1", [claim(status=status)])
            await until(lambda status=status: desk.planner.registered[WEB].status == status)  # type: ignore[misc]


async def test_who_comes_back_takes_up_his_own_registration_without_a_gap(desk: Reconciler, registry: Registry) -> None:
    registry.put(claim(), "old")
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    assert desk.planner.registered[WEB].lease == "old"
    assert registry.names("DELETE") == []


async def test_a_dead_predecessor_of_this_engine_makes_room_at_once(desk: Reconciler, registry: Registry) -> None:
    registry.put(claim("c0", id="web-0"))
    desk.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: registry.instances.get("web-0", {"meta": {}})["meta"].get("container.id") == "c1")
    assert [query["reason"] for method, _, query in registry.asked if method == "DELETE"] == ["container_died"]


async def test_after_a_restart_the_second_of_two_that_live_is_still_the_second(
    desk: Reconciler, registry: Registry
) -> None:
    registry.put(claim("c2", id="web-0"), "old")
    desk.set_claims("c1", [claim("c1", id="web-0")])
    desk.set_claims("c2", [claim("c2", id="web-0")])
    await until(lambda: desk.planner.registered)
    await until(lambda: not desk._wakeups)
    assert registry.instances["web-0"]["meta"]["container.id"] == "c2"
    assert desk.planner.registered["default", "web", "web-0"].lease == "old"


async def test_an_id_of_another_host_is_not_fought_over_but_taken_when_it_is_free(
    desk: Reconciler, registry: Registry
) -> None:
    registry.put(claim("c9", id="web-0", host="h2"), "theirs")
    desk.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: len(registry.names("GET")) > 3)
    assert registry.instances["web-0"]["lease"]["id"] == "theirs"
    assert told(desk, "refused") == ["id web-0 of web belongs to container c9 on host h2"]
    registry.instances.clear()
    await until(lambda: desk.planner.registered)


async def test_of_two_living_containers_here_the_second_is_refused_and_named(
    desk: Reconciler, registry: Registry
) -> None:
    desk.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: desk.planner.registered)
    desk.set_claims("c2", [claim("c2", id="web-0")])
    [refused] = [one for one in desk._telemetry.recent_events if one["kind"] == "refused"]
    assert (refused["container"], refused["detail"]) == ("c2", "id web-0 of web belongs to container c1, which lives")
    desk.set_claims("c1", [], Cause(DIED, "x"))
    await until(lambda: registry.instances.get("web-0", {"meta": {}})["meta"].get("container.id") == "c2")


async def test_a_container_whose_two_ids_are_taken_is_told_of_each_once(desk: Reconciler, registry: Registry) -> None:
    one, two = claim("c1", id="a"), claim("c1", id="b")
    for taken in ("a", "b"):
        registry.put(claim("c9", id=taken, host="h2"))
    desk.set_claims("c1", (one, two))
    await until(lambda: len(registry.names("GET")) > 8)
    refused = [event["detail"] for event in desk._telemetry.recent_events if event["kind"] == "refused"]
    assert sorted(text.split()[1] for text in refused) == ["a", "b"]
    del registry.instances["a"]
    await until(lambda: one.key in desk.planner.registered)
    await until(lambda: len(registry.names("GET")) > 16)
    assert b"discovery_containers_refused 1.0" in desk._telemetry.exposition(), "the other one still is"
    assert len([event for event in desk._telemetry.recent_events if event["kind"] == "refused"]) == 2


async def test_what_the_registry_refuses_is_told_once(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim(address="bad")])
    await until(lambda: told(desk, "refused"))
    assert told(desk, "refused") == ["the registry refuses it: 400 addresses[0] must be an address"]
    desk.set_claims("c1", [claim(address="10.0.0.7")])
    await until(lambda: desk.planner.registered)


async def test_while_no_server_answers_all_is_kept_and_done_afterwards(desk: Reconciler, registry: Registry) -> None:
    for name in ("c1", "c2"):
        desk.set_claims(name, [claim(name)])
    await until(lambda: len(desk.planner.registered) == 2)
    registry.away = True
    desk.set_claims("c1", [], Cause(DIED, "x"))
    desk.set_claims("c3", [claim("c3")])
    await until(lambda: len(registry.names("DELETE")) > 3 and len(registry.names("POST")) > 3)
    registry.away = False
    await until(lambda: set(registry.instances) == {"c2", "c3"})
    assert len(told(desk, "registry_away")) == 1


async def test_what_answers_nonsense_is_no_registry_and_tried_again(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    registry.nonsense = True
    desk.set_claims("c2", [claim("c2")])
    await until(lambda: len(registry.names("PUT")) > 3 and len(registry.names("POST")) > 3)
    registry.nonsense = False
    await until(lambda: set(registry.instances) == {"c1", "c2"} and len(desk.planner.registered) == 2)
    assert "none of a registry" in told(desk, "registry_away")[0]


async def test_heartbeats_go_together_and_what_is_missing_is_registered_again(
    desk: Reconciler, registry: Registry
) -> None:
    for name in ("c1", "c2", "c3"):
        desk.set_claims(name, [claim(name)])
    await until(lambda: len(desk.planner.registered) == 3)
    del registry.instances["c2"]
    await until(lambda: set(registry.instances) == {"c1", "c2", "c3"})
    registry.put(claim("c3", host="h2"), "theirs")
    await until(lambda: told(desk, "refused"))
    assert registry.instances["c3"]["lease"]["id"] == "theirs"
    puts = len(registry.names("PUT"))
    assert puts < 20


async def test_an_instance_that_moved_meanwhile_is_looked_at_before_it_is_changed(
    desk: Reconciler, registry: Registry
) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    registry.instances["c1"]["revision"] += 5
    desk.set_claims("c1", [claim(address="10.0.0.8")])
    await until(lambda: registry.instances["c1"]["addresses"] == ["10.0.0.8"])
    assert registry.names("GET") == ["c1"]


async def test_a_sweep_removes_the_dead_of_this_host_and_engine_only(desk: Reconciler, registry: Registry) -> None:
    desk.set_claims("c1", [claim()])
    await until(lambda: desk.planner.registered)
    registry.put(claim("dead"))
    registry.put(claim("lives"))
    registry.put(claim("elsewhere", host="h2"))
    other = claim("podman")
    other.body["meta"]["container.engine"] = "/run/p.sock"  # type: ignore[index]
    registry.put(other)
    assert await desk.sweep([ENGINE], ["lives"]) == 1
    assert set(registry.instances) == {"c1", "lives", "elsewhere", "podman"}
    assert registry.asked[-1][2]["reason"] == "container_died"


@pytest.mark.parametrize("failures", [1, 2, 5, 50, 5000])
def test_pauses_grow_and_end_at_a_limit(failures: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert 0.05 <= room.backoff_s(failures) <= 2.0
