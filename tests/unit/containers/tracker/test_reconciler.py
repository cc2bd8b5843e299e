"""The reconciler against the real API: it converges despite failures and conflicts."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from discovery.base import feature_levels
from discovery.base.command import Deregister, SetStatus
from discovery.base.errors import NotApplied
from discovery.base.model import Instance, lease_text
from discovery.client import renewal
from discovery.client.async_http import AsyncClient, Response, Unreachable
from discovery.client.protocol import OUTCOME_UNKNOWN
from discovery.containers.model.desired import Claim, Key
from discovery.containers.tracker import reconciler as reconciler_module
from discovery.containers.tracker.plan import DIED, Cause
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.waiting import until

WEB: Key = ("default", "web", "c1")
ENGINE = "/run/d.sock"
PODMAN = {"container.engine": "/run/p.sock"}


def claim(
    container: str = "c1", id: str = "", status: Any = "ready", host: str = "h1", address: str = "10.0.0.7"
) -> Claim:
    meta = {"container.id": container, "container.host": host, "container.engine": ENGINE, "container.name": container}
    body = {"addresses": [address], "meta": meta, "ttl": 1}
    return Claim(("default", "web", id or container), container, container, "1", body, status)


class Api(AsyncClient):
    """The agent's client. It records requests, and can fail in ways that a healthy node does not."""

    def __init__(self, port: int, registry: MemoryRegistry) -> None:
        super().__init__([f"http://127.0.0.1:{port}"], tls_context=lambda: False)
        self.registry = registry
        self.requests: list[tuple[str, str, dict[str, Any]]] = []
        self.unreachable = self.malformed = False
        self.loses_change = False  # the response to the next change is lost
        self.refusals: list[Response] = []  # the responses to the next requests
        self.hanging_method = ""  # such requests wait until this changes
        self.old_version = False  # rejects ?reason= and bulk registrations

    async def send(self, method: str, path: str, query: Any = None, body: Any = None, **options: Any) -> Response:
        await asyncio.sleep(0)
        query = {name: value for name, value in (query or {}).items() if value is not None}
        self.requests.append((method, path.rpartition("/")[2], query))
        while method == self.hanging_method:
            await asyncio.sleep(0.01)
        if self.unreachable:
            raise Unreachable("no server responded")
        if self.refusals:
            return self.refusals.pop(0)
        if self.malformed:
            return Response(200, {"welcome": "here"}, "s")
        if self.old_version and path.endswith("/registrations"):
            return Response(404, {"detail": "no such path"}, "s")
        if self.old_version and "reason" in query:
            return Response(400, {"errors": [{"field": "reason", "rule": "is not known here"}]}, "s")
        is_lost = self.loses_change and method == "PUT" and not path.endswith("/heartbeat")
        response = await super().send(method, path, query, body, **options)
        if is_lost:
            self.loses_change, self.unreachable = False, True
            raise Unreachable("the response was lost", OUTCOME_UNKNOWN)
        return response

    @property
    def last_removal(self):
        """The last DELETE request. A heartbeat can follow it at any time."""
        return [request for request in self.requests if request[0] == "DELETE"][-1]

    def paths(self, method: str) -> list[str]:
        return [path for request_method, path, _ in self.requests if request_method == method]

    def put(self, source: Claim, **meta: str) -> str:
        """Register an instance as another client would, and return its lease."""
        pairs = tuple(sorted({**source.body["meta"], **meta}.items()))
        return lease_text(self.registry.register(source.key[2], meta=pairs, ttl_ms=1_000).lease.id)

    def remove(self, id: str) -> None:
        self.registry.apply(Deregister("default", "web", id))

    @property
    def instances(self) -> dict[str, Instance]:
        return {id: record.spec for id, record in self.registry.store.instances("default", "web").items()}

    def lease(self, id: str) -> str:
        return lease_text(self.registry.store.instance("default", "web", id).lease)

    def meta(self, id: str, key: str) -> str | None:
        return dict(self.instances[id].meta)[key] if id in self.instances else None


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler_module, "retry_delay_s", lambda failures: min(0.001 * 2 ** (failures - 1), 0.01))
    monkeypatch.setattr(reconciler_module, "ID_TAKEN_RETRY_S", 0.01)
    monkeypatch.setattr(renewal, "HEARTBEATS_PER_TTL", 10)


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    registry = MemoryRegistry()
    async with serving(registry) as client, Api(client.port, registry) as api:
        yield api


@pytest.fixture
async def reconciler(api: Api) -> Any:
    tasks = TrackerTasks()
    instance = Reconciler(api, "h1", Telemetry(), tasks)
    tasks.spawn("test_reconciler", instance.run_heartbeats())
    yield instance
    tasks.close()


def event_details(reconciler: Reconciler, kind: str) -> list[str]:
    return [event["detail"] for event in reconciler._telemetry.recent_events if event["kind"] == kind]


async def test_registration_requires_free_id(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    assert api.requests[0] == ("PUT", "c1", {"if_revision": 0})
    assert reconciler.planner.registered[WEB].lease == api.lease("c1")


@pytest.mark.parametrize("old_version", [False, True])
async def test_concurrent_registrations_share_a_request_and_fail_alone(
    reconciler: Reconciler, api: Api, old_version: bool
) -> None:
    api.old_version, api.unreachable = old_version, True
    api.put(claim("other", id="c1", host="h2"))
    for number in range(20):
        reconciler.set_claims(f"c{number}", [claim(f"c{number}", address="10.0.0.7" if number else "10.0.0.256")])
    await until(lambda: api.requests)
    assert api.requests[0][:2] == ("POST", "registrations")
    api.unreachable = False
    await until(lambda: len(reconciler.planner.registered) == 18 and len(event_details(reconciler, "refused")) == 2)
    assert {key[2]: item.lease for key, item in reconciler.planner.registered.items()} == {
        id: api.lease(id) for id in api.instances if id != "c1"
    }
    assert len(set(api.paths("PUT"))) == 20 or not old_version


async def test_deregistration_sends_cause_and_lease(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    lease = api.lease("c1")
    reconciler.set_claims("c1", [], Cause(DIED, "exit 137, OOM killed"))
    await until(lambda: not reconciler.planner.registered)
    assert api.last_removal == (
        "DELETE",
        "c1",
        {"lease": lease, "reason": "container_died", "detail": "exit 137, OOM killed"},
    )
    assert api.instances == {}


async def test_late_report_of_a_stop_outlasts_an_outage(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c1", [], Cause(DIED, "exit 137", planned=False))
    await until(lambda: not reconciler.planner.registered)
    assert api.last_removal[2]["planned"] == "false"

    api.unreachable = True
    report = asyncio.create_task(reconciler.report_stop("c1"))
    await until(lambda: api.last_removal[2]["planned"] == "true")
    api.requests.clear()
    api.unreachable = False
    await report

    assert api.last_removal[2]["planned"] == "true"


async def test_rejected_cause_is_omitted_from_deregistration(reconciler: Reconciler, api: Api) -> None:
    api.old_version = True
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    lease = api.lease("c1")
    reconciler.set_claims("c1", [], Cause(DIED, "exit 1"))
    await until(lambda: not api.instances)
    assert api.last_removal == ("DELETE", "c1", {"lease": lease})


async def test_status_that_changes_back_is_reported_if_the_first_change_may_have_arrived(
    reconciler: Reconciler, api: Api
) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.loses_change = True
    reconciler.set_claims("c1", [claim(status="not_ready")])
    await until(lambda: api.unreachable)
    assert api.instances["c1"].status == "not_ready"

    reconciler.set_claims("c1", [claim()])
    api.unreachable = False

    await until(lambda: api.instances["c1"].status == "ready", 10)


async def test_address_that_changes_back_is_reported_if_the_first_change_may_have_arrived(
    reconciler: Reconciler, api: Api
) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.loses_change = True
    reconciler.set_claims("c1", [claim(address="10.0.0.8")])
    await until(lambda: api.unreachable)
    assert api.instances["c1"].addresses == ("10.0.0.8",)

    reconciler.set_claims("c1", [claim()])
    api.unreachable = False

    await until(lambda: api.instances["c1"].addresses == ("10.0.0.7",), 10)


@pytest.mark.parametrize(("holder", "remaining"), [("c1", set()), ("other", {"web-0"})])
async def test_registration_without_a_response_ends_with_its_container(reconciler, api, holder, remaining):
    if holder == "other":
        api.put(claim("other", id="web-0", host="h2"))
    api.loses_change = True
    reconciler.set_claims("c1", [claim(id="web-0")])
    await until(lambda: len(api.paths("PUT")) > 1)
    assert api.meta("web-0", "container.id") == holder

    reconciler.set_claims("c1", [], Cause(DIED, "exit 0"))
    api.unreachable = False
    await until(lambda: reconciler.is_idle)

    assert set(api.instances) == remaining
    assert event_details(reconciler, "removed") == ([] if remaining else ["exit 0"])


async def test_status_and_address_changes_keep_the_lease(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    lease = api.lease("c1")
    reconciler.set_claims("c1", [claim(status="draining")])
    await until(lambda: api.instances["c1"].status == "draining")
    reconciler.set_claims("c1", [claim(status="ready", address="10.0.0.8")])
    await until(lambda: api.instances["c1"].addresses == ("10.0.0.8",))
    assert api.lease("c1") == lease


@pytest.mark.parametrize("status", ["maintenance", "draining"])
async def test_operator_cannot_make_a_paused_container_ready(reconciler: Reconciler, api: Api, status: Any) -> None:
    reconciler.set_claims("c1", [claim(status=status)])
    await until(lambda: reconciler.planner.registered)
    api.registry.level = feature_levels.FLOOR
    api.registry.apply(SetStatus(*WEB, "ready"))
    assert api.instances["c1"].status == status


async def test_flapping_status_does_not_postpone_heartbeats(reconciler: Reconciler, api: Api) -> None:
    """A status change does not renew the lease, so postponing the heartbeat would get the container evicted."""
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    statuses = itertools.cycle(("not_ready", "ready"))
    async with asyncio.timeout(10):
        while not api.paths("POST"):
            status = next(statuses)
            reconciler.set_claims("c1", [claim(status=status)])
            await until(lambda status=status: reconciler.planner.registered[WEB].status == status)  # type: ignore[misc]


async def test_restarted_agent_adopts_its_registration_without_gap(reconciler: Reconciler, api: Api) -> None:
    old = api.put(claim())
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    assert reconciler.planner.registered[WEB].lease == old
    assert api.paths("DELETE") == []


@pytest.mark.parametrize(("host", "swept"), [("0123456789ab", True), ("0123456789ab-01234567", True), ("h2", False)])
async def test_registration_under_previous_host_name_is_adopted_without_gap(
    reconciler: Reconciler, api: Api, host: str, swept: bool
) -> None:
    old = {name: api.put(claim(name, host=host)) for name in ("c1", "c2")}
    for name in old:
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 2 or event_details(reconciler, "refused"))
    assert (api.lease("c1"), api.meta("c1", "container.host")) == (old["c1"], "h1")
    assert api.paths("DELETE") == []

    api.put(claim("e" * 12, host=host))
    [previous] = reconciler.predecessors
    await reconciler.sweep_predecessor(previous, AsyncMock(return_value=False))
    assert ("e" * 12 not in api.instances) == swept, "only a name that no other host can have is swept"


async def test_sweep_of_previous_agent_removes_only_its_exited_containers(reconciler: Reconciler, api: Api) -> None:
    exited, running, elsewhere, podman = (digit * 12 for digit in "abcd")
    old = "0123456789ab"
    for id, host in ((exited, old), (running, old), (elsewhere, "h2")):
        api.put(claim(id, host=host))
    api.put(claim(podman, host=old), **PODMAN)
    api.put(claim("../info", id="odd", host=old))

    async def is_running(id: str) -> bool:
        return id == running

    await reconciler.sweep_predecessor(reconciler_module.Predecessor(old, ENGINE, ENGINE), is_running)
    assert set(api.instances) == {running, elsewhere, podman, "odd"}


async def test_exited_predecessor_on_same_engine_is_replaced(reconciler: Reconciler, api: Api) -> None:
    api.put(claim("c0", id="web-0"))
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: api.meta("web-0", "container.id") == "c1")
    assert [query["reason"] for method, _, query in api.requests if method == "DELETE"] == ["container_died"]


async def test_restarted_agent_keeps_previous_holder_of_contested_id(reconciler: Reconciler, api: Api) -> None:
    old = api.put(claim("c2", id="web-0"))
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    reconciler.set_claims("c2", [claim("c2", id="web-0")])
    await until(lambda: reconciler.planner.registered)
    await until(lambda: not reconciler._wakeups)
    assert api.meta("web-0", "container.id") == "c2"
    assert reconciler.planner.registered["default", "web", "web-0"].lease == old


async def test_id_held_on_another_host_is_taken_only_when_free(reconciler: Reconciler, api: Api) -> None:
    theirs = api.put(claim("c9", id="web-0", host="h2"))
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: len(api.paths("GET")) > 3)
    assert api.lease("web-0") == theirs
    assert event_details(reconciler, "refused") == [
        "instance id web-0 of service web is in use by container c9 on host h2"
    ]
    api.remove("web-0")
    await until(lambda: reconciler.planner.registered)


async def test_duplicate_id_on_same_host_is_refused_and_reported(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim("c1", id="web-0")])
    await until(lambda: reconciler.planner.registered)
    reconciler.set_claims("c2", [claim("c2", id="web-0")])
    [refused] = [event for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]
    assert refused["container"] == "c2"
    assert refused["detail"] == "instance id web-0 of service web is in use by running container c1"
    reconciler.set_claims("c1", [], Cause(DIED, "x"))
    await until(lambda: api.meta("web-0", "container.id") == "c2")


async def test_each_conflicting_id_is_reported_once(reconciler: Reconciler, api: Api) -> None:
    first, second = claim("c1", id="a"), claim("c1", id="b")
    for taken in ("a", "b"):
        api.put(claim("c9", id=taken, host="h2"))
    reconciler.set_claims("c1", (first, second))
    await until(lambda: len(api.paths("GET")) > 8)
    refused = [event["detail"] for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]
    assert sorted(text.split()[2] for text in refused) == ["a", "b"]
    api.remove("a")
    await until(lambda: first.key in reconciler.planner.registered)
    await until(lambda: len(api.paths("GET")) > 16)
    assert b"discovery_containers_refused 1.0" in reconciler._telemetry.exposition(), "the second id is still refused"
    assert len([event for event in reconciler._telemetry.recent_events if event["kind"] == "refused"]) == 2


async def test_rejected_registration_is_reported_once(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim(address="10.0.0.256")])
    await until(lambda: event_details(reconciler, "refused"))
    [detail] = event_details(reconciler, "refused")
    assert detail.startswith("rejected by the registry: 400 addresses[0] must be")
    reconciler.set_claims("c1", [claim(address="10.0.0.7")])
    await until(lambda: reconciler.planner.registered)


async def test_changes_are_applied_after_registry_outage(reconciler: Reconciler, api: Api) -> None:
    for name in ("c1", "c2"):
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 2)
    api.unreachable = True
    reconciler.set_claims("c1", [], Cause(DIED, "x"))
    reconciler.set_claims("c3", [claim("c3")])
    await until(lambda: len(api.paths("DELETE")) > 3 and len(api.paths("POST")) > 3)
    api.unreachable = False
    await until(lambda: set(api.instances) == {"c2", "c3"})
    assert len(event_details(reconciler, "registry_away")) == 1


async def test_malformed_response_is_retried(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.malformed = True
    reconciler.set_claims("c2", [claim("c2")])
    await until(lambda: len(api.paths("PUT")) > 3 and len(api.paths("POST")) > 3)
    api.malformed = False
    await until(lambda: set(api.instances) == {"c1", "c2"} and len(reconciler.planner.registered) == 2)
    assert "malformed response from the registry" in event_details(reconciler, "registry_away")[0]


async def test_instance_missing_from_heartbeat_is_registered_again(reconciler: Reconciler, api: Api) -> None:
    for name in ("c1", "c2", "c3"):
        reconciler.set_claims(name, [claim(name)])
    await until(lambda: len(reconciler.planner.registered) == 3)
    api.remove("c2")
    await until(lambda: set(api.instances) == {"c1", "c2", "c3"})
    theirs = api.put(claim("c3", host="h2"))
    await until(lambda: event_details(reconciler, "refused"))
    assert api.lease("c3") == theirs
    puts = len(api.paths("PUT"))
    assert puts < 20


async def test_revision_conflict_rereads_instance_before_update(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.registry.register(api.instances["c1"], weight=5, ttl_ms=1_000, holder=int(api.lease("c1"), 16))
    reconciler.set_claims("c1", [claim(address="10.0.0.8")])
    await until(lambda: api.instances["c1"].addresses == ("10.0.0.8",))
    assert api.paths("GET") == ["c1"]


async def test_sweep_removes_only_exited_containers_of_this_host_and_engine(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.put(claim("dead"))
    api.put(claim("lives"))
    api.put(claim("elsewhere", host="h2"))
    api.put(claim("podman"), **PODMAN)
    await reconciler.sweep([ENGINE], ["lives"])
    assert set(api.instances) == {"c1", "lives", "elsewhere", "podman"}
    assert api.last_removal[2]["reason"] == "container_died"


async def test_registration_from_the_hosts_previous_environment_is_removed(reconciler: Reconciler, api: Api) -> None:
    api.put(claim("moved"), **{"container.environment": "staging"})
    api.put(claim("awaits_check"))

    await reconciler.sweep([ENGINE], ["moved", "awaits_check"])

    await until(lambda: set(api.instances) == {"awaits_check"})
    assert api.paths("DELETE") == ["moved"]


@pytest.mark.parametrize("failures", [1, 2, 5, 50, 5000])
def test_backoff_is_bounded(failures: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert 0.05 <= reconciler_module.backoff_s(failures) <= 2.0


async def test_status_change_keeps_the_time_of_the_next_heartbeat(
    reconciler: Reconciler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal, "HEARTBEATS_PER_TTL", 0.001)  # no heartbeat falls due in this test
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    due_s = reconciler._renewals[WEB].due_at
    reconciler.set_claims("c1", [claim(status="not_ready")])
    await until(lambda: reconciler.planner.registered[WEB].status == "not_ready")
    assert reconciler._renewals[WEB].due_at == due_s


async def test_registration_is_repeated_at_once_after_a_401(reconciler: Reconciler, api: Api, monkeypatch) -> None:
    """The tracker of a restarted daemon can read the previous token just before the daemon replaces it."""
    monkeypatch.setattr(reconciler_module, "REJECTED_RETRY_S", 3600.0)
    api.refusals = [Response(401, {"detail": "invalid token"}, "s")]

    reconciler.set_claims("c1", [claim()])

    await until(lambda: "c1" in api.instances, 10)
    assert event_details(reconciler, "refused") == []


async def test_refused_heartbeat_batch_registers_each_instance_again(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    lease = api.lease("c1")

    api.refusals = [Response(403, {"detail": "no permission for another instance"}, "s")]

    await until(lambda: event_details(reconciler, "updated"), 10)
    assert api.lease("c1") == lease


async def test_leases_are_renewed_at_shutdown(api: Api) -> None:
    tasks = TrackerTasks()
    reconciler = Reconciler(api, "h1", Telemetry(), tasks)
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)

    await reconciler.renew_last()

    assert api.paths("POST") == ["heartbeats"]
    tasks.close()


async def test_lease_of_a_dead_container_is_not_renewed_while_its_removal_fails(
    reconciler: Reconciler, api: Api
) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.unreachable = True

    reconciler.set_claims("c1", [], Cause(DIED))
    api.requests.clear()
    await reconciler.renew_last()

    assert api.paths("POST") == []


async def test_sweep_reports_every_exited_container_although_each_removal_fails(
    reconciler: Reconciler, api: Api
) -> None:
    api.put(claim("c1"))
    api.put(claim("c2"))
    api.registry.failure = NotApplied("no leader")

    with pytest.raises(Unreachable):
        await reconciler.sweep([ENGINE], [])

    assert sorted(api.paths("DELETE")) == ["c1", "c2"]


async def renews(reconciler: Reconciler, api: Api) -> bool:
    api.requests.clear()
    await reconciler.renew_last()
    return "heartbeats" in api.paths("POST")


async def test_old_address_is_removed_and_not_renewed_during_an_outage(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.unreachable = True

    reconciler.set_claims("c1", [claim(address="10.0.0.8")])

    assert not await renews(reconciler, api)
    await until(lambda: api.paths("DELETE"))
    api.unreachable = False
    await until(lambda: [spec.addresses for spec in api.instances.values()] == [("10.0.0.8",)])


async def test_removal_does_not_wait_for_a_request_that_hangs(reconciler: Reconciler, api: Api, monkeypatch) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    monkeypatch.setattr(reconciler, "_put", lambda *_: asyncio.Future())

    reconciler.set_claims("c1", [claim(address="10.0.0.8")])

    await until(lambda: not api.instances)


@pytest.mark.parametrize("change", [{"status": "draining"}, {"address": "10.0.0.8"}], ids=["stopping", "moved"])
async def test_exit_interrupts_a_request_that_hangs(reconciler: Reconciler, api: Api, monkeypatch, change) -> None:
    monkeypatch.setattr(reconciler_module, "OUTDATED_S_MAX", 3600)
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.hanging_method = "PUT"
    reconciler.set_claims("c1", [claim(**change)])
    await until(lambda: len(api.paths("PUT")) == 2)

    reconciler.set_claims("c1", [], Cause(DIED))

    await until(lambda: reconciler.is_idle)
    assert api.instances == {}
    assert api.paths("DELETE") == ["c1"]


async def test_queued_update_of_an_exited_container_is_not_sent(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim()])
    await until(lambda: reconciler.planner.registered)
    api.hanging_method = "PUT"
    reconciler.set_claims("c2", [claim("c2")])
    await until(lambda: "c2" in api.paths("PUT"))
    reconciler.set_claims("c1", [claim(address="10.0.0.8")])
    await until(lambda: reconciler.planner.registered[WEB].unknown)
    reconciler.set_claims("c1", [], Cause(DIED))
    await until(lambda: not api.instances)

    api.hanging_method = ""

    await until(lambda: reconciler.is_idle)
    assert api.paths("PUT") == ["c1", "c2"]


def inherit_without_quorum(api: Api) -> str:
    """Leave a previous tracker's registration in a registry that accepts no writes, and return its address."""
    meta = tuple(sorted(claim().body["meta"].items()))
    api.registry.register("c1", meta=meta, ports=(), ttl_ms=1_000)
    api.registry.failure = NotApplied("no leader")
    return api.instances["c1"].addresses[0]


@pytest.mark.parametrize("has_checks", [False, True])
async def test_inherited_container_is_renewed_and_removed_without_a_quorum(
    reconciler: Reconciler, api: Api, has_checks: bool
) -> None:
    claims = [claim(address=inherit_without_quorum(api))]
    reconciler.set_claims("c1", [] if has_checks else claims)
    await reconciler.sweep([ENGINE], ["c1"])
    reconciler.set_claims("c1", claims)
    assert await renews(reconciler, api)

    reconciler.set_claims("c1", [], Cause(DIED))

    await until(lambda: api.paths("DELETE"))


@pytest.mark.parametrize("claims", [[claim(address="10.9.9.9")], []], ids=["moved", "disconnected"])
async def test_inherited_old_address_is_removed_without_a_quorum(
    reconciler: Reconciler, api: Api, claims: list[Claim]
) -> None:
    inherit_without_quorum(api)
    reconciler.set_claims("c1", claims, Cause(detail="" if claims else "no address"))

    await reconciler.sweep([ENGINE], ["c1"])

    assert not await renews(reconciler, api)
    await until(lambda: api.paths("DELETE"))


async def test_inherited_container_that_is_not_ready_is_not_renewed_as_ready(reconciler: Reconciler, api: Api) -> None:
    reconciler.set_claims("c1", [claim(address=inherit_without_quorum(api), status="not_ready")])

    await reconciler.sweep([ENGINE], ["c1"])

    assert not await renews(reconciler, api)


async def test_sweep_reports_an_exited_container_whose_id_has_a_new_claim(reconciler: Reconciler, api: Api) -> None:
    inherit_without_quorum(api)
    reconciler.set_claims("c2", [claim("c2", id="c1")])

    with pytest.raises(Unreachable):
        await reconciler.sweep([ENGINE], ["c2"])

    assert api.paths("DELETE") == ["c1"]
