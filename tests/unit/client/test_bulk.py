"""Bulk requests stay within the server's limits, and the library checks their items."""

import itertools
import json
from typing import Any

import pytest

from discovery.api.handlers.registrations import BODY
from discovery.base import limits
from discovery.client import Client, InvalidArgument, Unauthorized, UnexpectedResponse, bulk
from discovery.client.group_state import GroupState
from discovery.client.operations import Operations
from discovery.client.protocol import Request, Response, Sleep, Unreachable
from discovery.client.runner import drive
from discovery.client.worker_file import WorkerFile


@pytest.mark.parametrize(
    ("body", "count"), [({}, 1_200), ({"tags": ["t"] * 200}, 600), ({"meta": {"a": "é" * 50_000}}, 20)]
)
def test_batches_keep_the_order_and_are_accepted_by_the_server(body: Any, count: int) -> None:
    items = [bulk.Item(("default", "web", f"i{number}"), body, "a1", 0) for number in range(count)]
    batches = list(bulk.batches(items))
    assert [item for batch in batches for item in batch] == items
    assert 1 < len(batches) <= count / 2
    for batch in batches:
        data = json.dumps(bulk.request_body(batch)).encode()
        assert len(data) <= limits.HTTP_BATCH_BYTES_MAX
        assert len(BODY.read(data)["instances"]) == len(batch)


@pytest.mark.parametrize(
    ("items", "message"),
    [
        ([{"service": "web"}, {"service": "WEB"}], "given twice"),
        ([{"service": "web", "ttl": 5}], "unexpected key 'ttl'"),
        ([{"port": 80}], "service must be"),
    ],
)
def test_invalid_item_sends_nothing(server: Any, items: Any, message: str) -> None:
    with Client(server.url) as client, pytest.raises(InvalidArgument, match=message):
        client.register_many(items)
    assert not server.requests


@pytest.mark.parametrize(
    ("response", "error"), [((401, {}), Unauthorized), ((200, {"results": []}), UnexpectedResponse)]
)
def test_failed_request_revokes_the_lease(server: Any, response: Any, error: type[Exception]) -> None:
    server.respond_with((201, {"id": "a1"}), response)
    with Client(server.url) as client, pytest.raises(error):
        client.register_many([{"service": "web"}, {"service": "db"}])
    assert [request.path for request in server.requests] == ["/api/v1/leases", bulk.PATH, "/api/v1/leases/a1"]


@pytest.mark.parametrize("refusals", [[], [(404, {})]], ids=["bulk", "single"])
def test_registrations_do_not_fill_the_idempotency_table(server: Any, refusals: Any) -> None:
    server.respond_with((201, {"id": "a1"}), *refusals, (401, {}))
    with Client(server.url) as client, pytest.raises(Unauthorized):
        client.register_many([{"service": "web"}, {"service": "db"}])
    registrations = server.requests[1:-1]
    assert ["Idempotency-Key" in request.headers for request in registrations] == [False] * (1 + len(refusals))


def test_lost_instance_over_a_quota_does_not_delay_the_heartbeats() -> None:
    now, heartbeats, key = [0.0], [], ("default", "web", "a")
    view = dict.fromkeys(("namespace", "service", "id", "addresses", "ports", "status", "tags", "meta"), "")
    view |= {"id": "a1", "weight": 1, "priority": 0}  # also serves as the lease
    state = GroupState(Operations(lambda: now[0], timeout_s=10), [bulk.Item(key, {})], 3, WorkerFile(key))

    def perform(step: Request | Sleep) -> Response | None:
        if isinstance(step, Sleep):
            now[0] += step.seconds
            if now[0] > 15:
                state.leave()
            return None
        if step.path.endswith("/heartbeats"):
            heartbeats.append(now[0])
            return Response(200, {}, json.dumps({"renewed": 1, "missing": [key]}).encode(), "s")
        if heartbeats and "/instances/" in step.path:
            raise Unreachable("503 quota exceeded")
        return Response(200, {}, json.dumps(view).encode(), "s")

    drive(state.register_first(), perform)
    drive(state.keep(), perform)
    assert "quota exceeded" in state.error
    assert max(later - earlier for earlier, later in itertools.pairwise(heartbeats)) < 1.1


def test_only_own_instances_follow_a_chosen_address_and_keep_their_status() -> None:
    now, sent = [0.0], []
    bodies = {"chosen": {"status": "ready"}, "given": {"addresses": ["10.0.0.7"]}, "taken": {}}
    items = [bulk.Item(("default", "web", id), body) for id, body in bodies.items()]

    def has_address(address: str) -> bool:
        return address == ("10.0.0.7" if now[0] < 1.5 else "10.0.1.7")

    def perform(step: Request | Sleep) -> Response | None:
        if isinstance(step, Sleep):
            now[0] += step.seconds
            return state.leave() if now[0] > 6 else None
        view = dict.fromkeys(("namespace", "service", "ports", "status", "tags", "meta"), "")
        advertised = "10.0.0.7" if now[0] < 2.5 else "10.0.1.7"  # the agent learns the address later than the host
        view |= {"id": "a1", "weight": 1, "priority": 0, "addresses": [advertised]}  # also serves as the lease
        if step.path.endswith("/heartbeats"):
            view = {"missing": [], "conflict": [items[2].key]}
        elif step.path == bulk.PATH:
            assert now[0] == 0
            view = {"results": [{"status": 201, "instance": view}] * 3}
        elif "/instances/" in step.path:
            sent.append((now[0], step.path.rsplit("/", 1)[1], json.loads(step.body)))
        return Response(200, {}, json.dumps(view).encode(), "s")

    state = GroupState(Operations(lambda: now[0], timeout_s=10), items, 3, WorkerFile("moved"), has_address)
    drive(state.register_first(), perform)
    drive(state.keep(), perform)
    assert sent == [(at, "chosen?lease=a1", {"lease": "a1"}) for at in (2, 3)]
