"""The reconciler against a fake registry: it converges despite failures and conflicts."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import pytest

from discovery.client.async_http import Response, Unreachable
from discovery.containers.agent import reconciler as reconciler_module
from discovery.containers.agent.plan import DIED, Cause
from discovery.containers.agent.reconciler import Reconciler
from discovery.containers.agent.tasks import BackgroundTasks
from discovery.containers.agent.telemetry import Telemetry
from discovery.containers.model.desired import Claim, Key
from harness.waiting import until

WEB: Key = ("default", "web", "c1")
ENGINE = "/run/d.sock"


def claim(
    container: str = "c1", id: str = "", status: Any = "ready", host: str = "h1", address: str = "10.0.0.7"
) -> Claim:
    meta = {"container.id": container, "container.host": host, "container.engine": ENGINE, "container.name": container}
    body = {"addresses": [address], "meta": meta, "ttl": 0.3}
    return Claim(("default", "web", id or container), container, container, "1", body, status)


class FakeRegistry:
    """A fake registry that stores instances with leases and revisions."""

    def __init__(self) -> None:
        self.malformed = False
        self.instances: dict[str, dict[str, Any]] = {}
        self.requests: list[tuple[str, str, dict[str, Any]]] = []
        self.unreachable = False
        self.old_version = False  # rejects ?reason= and bulk registrations
        self.revision = 0

    def paths(self, method: str) -> list[str]:
        return [path for request_method, path, _ in self.requests if request_method == method]

    def put(self, source: Claim, lease: str = "") -> dict[str, Any]:
        """Register an instance directly, as another client would."""
        self.revision += 1
        lease = lease or f"L{self.revision}"
        instance = {
            **source.body, "namespace": "default", "service": "web", "id": source.key[2], "status": source.status,
            "lease": {"id": lease, "ttl": source.body["ttl"]}, "revision": self.revision,
        }  # fmt: skip
        self.instances[source.key[2]] = instance
        return instance

    async def send(
        self, method: str, path: str, query: Any = None, body: Any = None, *, timeout_s: float = 1
    ) -> Response:
        await asyncio.sleep(0)
        query = {name: value for name, value in (query or {}).items() if value is not None}
        self.requests.append((method, path.rpartition("/")[2], query))
        if self.unreachable:
            raise Unreachable("no server responded")
        if self.malformed:
            return Response(200, {"welcome": "here"}, "s")
        if path.endswith("/heartbeats"):
            return self.heartbeats(body["instances"])
        if path.endswith("/registrations"):
            return self.registrations(body["instances"])
        parts = path.split("/")
        id = parts[8]
        handler: Callable[..., Response] = getattr(
            self, f"{method.lower()}_{'status' if path.endswith('/status') else 'instance'}"
        )
        return handler(id, query, body)

    def heartbeats(self, items: list[list[str]]) -> Response:
        result = {"renewed": 0, "missing": [], "conflict": []}
        for namespace, service, id, lease in items:
            existing = self.instances.get(id)
            kind = "missing" if existing is None else "conflict" if existing["lease"]["id"] != lease else ""
            if kind:
                result[kind].append([namespace, service, id])  # type: ignore[attr-defined]
        return Response(200, result, "s")

    def registrations(self, items: list[dict[str, Any]]) -> Response:
        if self.old_version:
            return Response(404, {"detail": "no such path"}, "s")
        responses = [self.put_instance(item["id"], item, item["body"]) for item in items]
        results = [{"status": item.status, "instance" if item.ok else "problem": item.value} for item in responses]
        return Response(200, {"results": results}, "s")

    def put_instance(self, id: str, query: Any, body: Any) -> Response:
        existing = self.instances.get(id)
        if query["if_revision"] != (existing["revision"] if existing else 0):
            return Response(412, {"detail": "moved"}, "s")
        if body["addresses"] == ["bad"]:
            return Response(400, {"errors": [{"field": "addresses[0]", "rule": "must be an address"}]}, "s")
        source = Claim(
            ("default", "web", id), "", "", "", {k: v for k, v in body.items() if k != "status"}, body["status"]
        )
        same = existing is not None and existing["lease"]["id"] == query.get("lease")
        return Response(
            200 if existing else 201, self.put(source, existing["lease"]["id"] if existing and same else ""), "s"
        )

    def get_instance(self, id: str, query: Any, body: Any) -> Response:
        existing = self.instances.get(id)
        return Response(200, existing, "s") if existing else Response(404, {}, "s")

    def put_status(self, id: str, query: Any, body: Any) -> Response:
        existing = self.instances.get(id)
        if existing is None or existing["lease"]["id"] != query["lease"]:
            return Response(409 if existing else 404, {}, "s")
        self.revision += 1
        existing.update(status=body["status"], revision=self.revision)
        return Response(200, existing, "s")

    def delete_instance(self, id: str, query: Any, body: Any) -> Response:
        if self.old_version and "reason" in query:
            return Response(400, {"errors": [{"field": "reason", "rule": "is not known here"}]}, "s")
        existing = self.instances.get(id)
        if existing is not None and existing["lease"]["id"] != query["lease"]:
            return Response(409, {}, "s")
        self.instances.pop(id, None)
        return Response(204, None, "s")

    async def list_instances(self, meta: str) -> list[dict[str, Any]]:
        if self.unreachable:
            raise Unreachable("no server responded")
        key, _, value = meta.partition("=")
        return [instance for instance in self.instances.values() if instance["meta"].get(key) == value]


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler_module, "retry_delay_s", lambda failures: min(0.001 * 2 ** (failures - 1), 0.01))
    monkeypatch.setattr(reconciler_module, "ID_TAKEN_RETRY_S", 0.01)


@pytest.fixture
def registry() -> FakeRegistry:
    return FakeRegistry()


@pytest.fixture
async def reconciler(registry: FakeRegistry) -> Any:
    tasks = BackgroundTasks()
    instance = Reconciler(registry, "h1", Telemetry(), tasks)  # type: ignore[arg-type]
    tasks.start(instance.run_heartbeats())
    yield instance
    tasks.close()


def event_details(reconciler: Reconciler, kind: str) -> list[str]:
    return [event["detail"] for event in reconciler._telemetry.recent_events if event["kind"] == kind]


async def test_registration_requires_free_id(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    assert registry.requests[0] == ("PUT", "c1", {"if_revision": 0})
    assert reconciler.planner.registered[WEB].lease == "L1"


@pytest.mark.parametrize("old_version", [False, True])
async def test_concurrent_registrations_share_a_request_and_fail_alone(
    reconciler: Reconciler, registry: FakeRegistry, old_version: bool
) -> None:
    registry.old_version, registry.unreachable = old_version, True
    registry.put(claim("other", id="c1", host="h2"))
    for number in range(20):
        reconciler.set_claims(f"c{number}", [claim(f"c{number}", address="10.0.0.7" if number else "bad")])
    await until(lambda: registry.requests)
    assert registry.requests[0][:2] == ("POST", "registrations")
    registry.unreachable = False
    await until(lambda: len(reconciler.planner.registered) == 18 and len(event_details(reconciler, "refused")) == 2)
    assert {key[2]: item.lease for key, item in reconciler.planner.registered.items()} == {
        id: instance["lease"]["id"] for id, instance in registry.instances.items() if id != "c1"
    }
    assert len(set(registry.paths("PUT"))) == 20 or not old_version


async def test_deregistration_sends_cause_and_lease(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c1", [], Cause(DIED, "exit 137, OOM killed"))
    await until(lambda: not reconciler.planner.registered)
    assert registry.requests[-1] == (
        "DELETE", "c1", {"lease": "L1", "reason": "container_died", "detail": "exit 137, OOM killed"},
    )  # fmt: skip
    assert registry.instances == {}


async def test_rejected_cause_is_omitted_from_deregistration(reconciler: Reconciler, registry: FakeRegistry) -> None:
    registry.old_version = True
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c1", [], Cause(DIED, "exit 1"))
    await until(lambda: not registry.instances)
    assert registry.requests[-1] == ("DELETE", "c1", {"lease": "L1"})


async def test_status_and_address_changes_keep_the_lease(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c1", [claim(status="draining")])
    await until(lambda: registry.instances["c1"]["status"] == "draining")
    reconciler.set_claims("c1", [claim(status="ready", address="10.0.0.8")])
    await until(lambda: registry.instances["c1"]["addresses"] == ["10.0.0.8"])
    assert registry.instances["c1"]["lease"]["id"] == "L1"


async def test_flapping_status_does_not_postpone_heartbeats(reconciler: Reconciler, registry: FakeRegistry) -> None:
    """A status change does not renew the lease, so postponing the heartbeat would get the container evicted."""
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    statuses = itertools.cycle(("not_ready", "ready"))
    async with asyncio.timeout(10):
        while not registry.paths("POST"):
            status = next(statuses)
            reconciler.set_claims("c1", [claim(status=status)])
            await until(lambda status=status: reconciler.planner.registered[WEB].status == status)  # type: ignore[misc]


async def test_restarted_agent_adopts_its_registration_without_gap(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    registry.put(claim(), "old")
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    assert reconciler.planner.registered[WEB].lease == "old"
    assert registry.paths("DELETE") == []


@pytest.mark.parametrize(("host", "swept"), [("0123456789ab", True), ("0123456789ab-01234567", True), ("h2", False)])
async def test_registration_under_previous_host_name_is_adopted_without_gap(
    reconciler: Reconciler, registry: FakeRegistry, host: str, swept: bool
) -> None:
    for name in ("c1", "c2"):
        registry.put(claim(name, host=host), f"old-{name}")
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 2 or event_details(reconciler, "refused"))
    instance = registry.instances["c1"]
    assert (instance["lease"]["id"], instance["meta"]["container.host"]) == ("old-c1", "h1")
    assert registry.paths("DELETE") == []
    assert reconciler.predecessors.qsize() == swept, "only a name that no other host can have is swept, and only once"


async def test_sweep_of_previous_agent_removes_only_its_exited_containers(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    exited, running, elsewhere, podman = (digit * 12 for digit in "abcd")
    for id, host in ((exited, "old"), (running, "old"), (elsewhere, "h2"), (podman, "old"), ("../info", "old")):
        registry.put(claim(id, host=host))
    registry.instances[podman]["meta"]["container.engine"] = "/run/p.sock"

    async def is_running(id: str) -> bool:
        return id == running

    await reconciler.sweep_predecessor(reconciler_module.Predecessor("old", ENGINE, ENGINE), is_running)
    assert set(registry.instances) == {running, elsewhere, podman, "../info"}


async def test_exited_predecessor_on_same_engine_is_replaced(reconciler: Reconciler, registry: FakeRegistry) -> None:
    registry.put(claim("c0", id="web-0"))
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: registry.instances.get("web-0", {"meta": {}})["meta"].get("container.id") == "c1")
    assert [query["reason"] for method, _, query in registry.requests if method == "DELETE"] == ["container_died"]


async def test_restarted_agent_keeps_previous_holder_of_contested_id(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    registry.put(claim("c2", id="web-0"), "old")
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    reconciler.set_claims("c2", [claim("c2", id="web-0")])
    await until(lambda: reconciler.planner.registered)
    await until(lambda: not reconciler._wakeups)
    assert registry.instances["web-0"]["meta"]["container.id"] == "c2"
    assert reconciler.planner.registered["default", "web", "web-0"].lease == "old"


async def test_id_held_on_another_host_is_taken_only_when_free(reconciler: Reconciler, registry: FakeRegistry) -> None:
    registry.put(claim("c9", id="web-0", host="h2"), "theirs")
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: len(registry.paths("GET")) > 3)
    assert registry.instances["web-0"]["lease"]["id"] == "theirs"
    assert event_details(reconciler, "refused") == [
        "instance id web-0 of service web is in use by container c9 on host h2"
    ]
    registry.instances.clear()
    await until(lambda: reconciler.planner.registered)


async def test_duplicate_id_on_same_host_is_refused_and_reported(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c2", [claim("c2", id="web-0")])
    [refused] = [event for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]
    assert refused["container"] == "c2"
    assert refused["detail"] == "instance id web-0 of service web is in use by running container c1"
    reconciler.set_claims("c1", [], Cause(DIED, "x"))
    await until(lambda: registry.instances.get("web-0", {"meta": {}})["meta"].get("container.id") == "c2")


async def test_each_conflicting_id_is_reported_once(reconciler: Reconciler, registry: FakeRegistry) -> None:
    first, second = claim("c1", id="a"), claim("c1", id="b")
    for taken in ("a", "b"):
        registry.put(claim("c9", id=taken, host="h2"))
    reconciler.set_claims("c1", (first, second))
    await until(lambda: len(registry.paths("GET")) > 8)
    refused = [event["detail"] for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]
    assert sorted(text.split()[2] for text in refused) == ["a", "b"]
    del registry.instances["a"]
    await until(lambda: first.key in reconciler.planner.registered)
    await until(lambda: len(registry.paths("GET")) > 16)
    assert b"discovery_containers_refused 1.0" in reconciler._telemetry.exposition(), "the second id is still refused"
    assert len([event for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]) == 2


async def test_rejected_registration_is_reported_once(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim(address="bad")])
    await until(lambda: event_details(reconciler, "refused"))
    assert event_details(reconciler, "refused") == ["rejected by the registry: 400 addresses[0] must be an address"]
    reconciler.set_claims("c1", [claim(address="10.0.0.7")])
    await until(lambda: reconciler.planner.registered)


async def test_changes_are_applied_after_registry_outage(reconciler: Reconciler, registry: FakeRegistry) -> None:
    for name in ("c1", "c2"):
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 2)
    registry.unreachable = True
    reconciler.set_claims("c1", [], Cause(DIED, "x"))
    reconciler.set_claims("c3", [claim("c3")])
    await until(lambda: len(registry.paths("DELETE")) > 3 and len(registry.paths("POST")) > 3)
    registry.unreachable = False
    await until(lambda: set(registry.instances) == {"c2", "c3"})
    assert len(event_details(reconciler, "registry_away")) == 1


async def test_malformed_response_is_retried(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    registry.malformed = True
    reconciler.set_claims("c2", [claim("c2")])
    await until(lambda: len(registry.paths("PUT")) > 3 and len(registry.paths("POST")) > 3)
    registry.malformed = False
    await until(lambda: set(registry.instances) == {"c1", "c2"} and len(reconciler.planner.registered) == 2)
    assert "malformed response from the registry" in event_details(reconciler, "registry_away")[0]


async def test_instance_missing_from_heartbeat_is_registered_again(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    for name in ("c1", "c2", "c3"):
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 3)
    del registry.instances["c2"]
    await until(lambda: set(registry.instances) == {"c1", "c2", "c3"})
    registry.put(claim("c3", host="h2"), "theirs")
    await until(lambda: event_details(reconciler, "refused"))
    assert registry.instances["c3"]["lease"]["id"] == "theirs"
    puts = len(registry.paths("PUT"))
    assert puts < 20


async def test_revision_conflict_rereads_instance_before_update(reconciler: Reconciler, registry: FakeRegistry) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    registry.instances["c1"]["revision"] += 5
    reconciler.set_claims("c1", [claim(address="10.0.0.8")])
    await until(lambda: registry.instances["c1"]["addresses"] == ["10.0.0.8"])
    assert registry.paths("GET") == ["c1"]


async def test_sweep_removes_only_exited_containers_of_this_host_and_engine(
    reconciler: Reconciler, registry: FakeRegistry
) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    registry.put(claim("dead"))
    registry.put(claim("lives"))
    registry.put(claim("elsewhere", host="h2"))
    other = claim("podman")
    other.body["meta"]["container.engine"] = "/run/p.sock"  # type: ignore[index]
    registry.put(other)
    assert await reconciler.sweep([ENGINE], ["lives"]) == 1
    assert set(registry.instances) == {"c1", "lives", "elsewhere", "podman"}
    assert registry.requests[-1][2]["reason"] == "container_died"


@pytest.mark.parametrize("failures", [1, 2, 5, 50, 5000])
def test_backoff_is_bounded(failures: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert 0.05 <= reconciler_module.backoff_s(failures) <= 2.0
