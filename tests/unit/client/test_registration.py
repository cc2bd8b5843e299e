"""The registration state machine and its keep-alive thread, against servers that fail or lose the instance."""

import json
import threading
from collections import deque
from typing import Any

import pytest

from discovery.base.system import host
from discovery.client.http import Response, Unreachable
from discovery.client.registration import KeepAlive, Registration
from harness.waiting import eventually

PATH = "/api/v1/namespaces/default/services/web/instances/web-0"
TTL_S = 9.0


class FakeClient:
    """A fake client that returns the given responses in order, repeating the last. ``None`` means unreachable."""

    def __init__(self, *responses: tuple[int, object] | None) -> None:
        self.responses = deque(responses)
        self.requests: list[tuple[str, str]] = []
        self.bodies: list[bytes | None] = []
        self.timeouts: list[float | None] = []

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Any = None,
        *,
        timeout_s: float | None = None,
        route: Any = None,
    ) -> Response:
        self.requests.append((method, path.removeprefix(PATH)))
        self.bodies.append(body)
        self.timeouts.append(timeout_s)
        response = self.responses.popleft() if len(self.responses) > 1 else self.responses[0]
        if response is None:
            raise Unreachable("no server answered")
        return Response(response[0], {}, json.dumps(response[1]).encode(), "http://n1")


CREATED = (201, {"lease": {"id": "00aa", "ttl": TTL_S, "remaining": TTL_S}})
RENEWED = (200, {"ttl": TTL_S, "remaining": TTL_S})
GONE = (404, {"detail": "no such instance"})
TAKEN = (409, {"detail": "held by another lease"})
NO_LEADER = (503, {"detail": "no leader"})
REFUSED = (400, {"detail": "bad"})


def registration(client: FakeClient, messages: list[str] | None = None) -> Registration:
    return Registration(
        lambda: client, PATH, {"addresses": ["10.0.0.7"]}, TTL_S, (messages if messages is not None else []).append
    )


def test_first_step_registers_with_the_ttl() -> None:
    client = FakeClient(CREATED)
    assert registration(client).step() == TTL_S / 3
    assert client.requests == [("PUT", "")]
    assert json.loads(client.bodies[0] or b"") == {"addresses": ["10.0.0.7"], "ttl": TTL_S}


def test_heartbeats_name_the_lease_every_third_of_the_ttl() -> None:
    client = FakeClient(CREATED, RENEWED)
    state = registration(client)
    assert [state.step() for _ in range(3)] == [TTL_S / 3] * 3
    assert client.requests[1:] == [("PUT", "/heartbeat?lease=00aa")] * 2


def test_server_chooses_the_ttl_by_default() -> None:
    client = FakeClient((201, {"lease": {"id": "00aa", "ttl": 30}}))
    assert Registration(lambda: client, PATH, {"a": 1}, None, print).step() == 10
    assert json.loads(client.bodies[0] or b"") == {"a": 1}


def test_heartbeat_404_registers_again_immediately() -> None:
    client = FakeClient(CREATED, GONE, CREATED)
    state = registration(client)
    state.step()
    assert state.step() == 0
    assert state.step() == TTL_S / 3
    assert client.requests == [("PUT", ""), ("PUT", "/heartbeat?lease=00aa"), ("PUT", "?lease=00aa")]


def test_successor_keeps_the_id_until_it_is_gone() -> None:
    client = FakeClient(CREATED, TAKEN, TAKEN, GONE, CREATED)
    state = registration(client)
    delays = [state.step() for _ in range(5)]
    assert delays == [3, 3, 3, 0, 3]
    assert [path for _, path in client.requests] == ["", *["/heartbeat?lease=00aa"] * 3, "?lease=00aa"]


@pytest.mark.parametrize("failure", [None, NO_LEADER])
def test_failures_are_retried_with_backoff(failure: tuple[int, object] | None) -> None:
    state = registration(FakeClient(failure))
    assert [state.step() for _ in range(7)] == [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]


def test_failed_heartbeat_keeps_the_lease() -> None:
    client = FakeClient(CREATED, None, RENEWED)
    state = registration(client)
    assert [state.step() for _ in range(3)] == [3, 0.1, 3]
    assert client.requests[2] == ("PUT", "/heartbeat?lease=00aa")


def test_heartbeat_timeout_is_half_the_interval() -> None:
    client = FakeClient(CREATED, RENEWED)
    state = registration(client)
    state.step()
    state.step()
    assert client.timeouts[1] == TTL_S / 6


def test_client_error_is_logged_once_and_retried_at_the_usual_interval() -> None:
    messages: list[str] = []
    state = registration(FakeClient(REFUSED), messages)
    assert [state.step(), state.step()] == [3, 3]
    assert messages == ["cannot register: bad (400 from http://n1)"]


def test_repeated_failure_is_logged_once_per_outage() -> None:
    messages: list[str] = []
    state = registration(FakeClient(CREATED, None, None, RENEWED, None), messages)
    for _ in range(5):
        state.step()
    assert messages == [
        "registered as web-0 via http://n1, lease 00aa",
        "retrying: no server answered",
        "retrying: no server answered",
    ]


def test_drain_and_deregister_name_the_lease() -> None:
    client = FakeClient(CREATED, RENEWED)
    state = registration(client)
    state.step()
    state.run(state.start_drain())
    state.deregister()
    assert client.requests[1:] == [("PUT", "/status?lease=00aa"), ("DELETE", "?lease=00aa")]
    assert client.bodies[1] == b'{"status":"draining"}'


def test_drain_that_was_lost_is_reported_again() -> None:
    client = FakeClient(CREATED, None, READY)
    state = registration(client)
    state.step()
    state.run(state.start_drain())
    state.step()
    assert client.bodies[-1] == b'{"status": "draining"}'


def test_leaving_only_withdraws_the_attempt_if_never_registered() -> None:
    client = FakeClient(None)
    state = registration(client)
    state.step()
    state.run(state.start_drain())
    state.deregister()
    assert client.requests == [("PUT", ""), ("DELETE", "?if_revision=0")]


def test_leaving_tolerates_unreachable_servers() -> None:
    messages: list[str] = []
    state = registration(FakeClient(CREATED, None), messages)
    state.step()
    state.run(state.start_drain())
    state.deregister()
    assert messages[1:] == ["no server answered\nthe registration remains until its lease expires"]


def test_keep_alive_runs_until_leave() -> None:
    registered = threading.Event()
    client = FakeClient(CREATED, RENEWED)
    state = Registration(lambda: client, PATH, {}, TTL_S, lambda _: registered.set())
    keep_alive = KeepAlive(state)
    keep_alive.start()
    assert registered.wait(5)
    keep_alive.leave()
    assert keep_alive.finished.wait(5)
    assert client.requests == [("PUT", ""), ("PUT", "/status?lease=00aa"), ("DELETE", "?lease=00aa")]


def test_keep_alive_stays_registered_during_the_drain() -> None:
    client = FakeClient(CREATED, RENEWED)
    state = registration(client)
    state.step()
    keep_alive = KeepAlive(state, drain_s=60)
    keep_alive.start()
    keep_alive.leave()
    eventually(lambda: ("PUT", "/status?lease=00aa") in client.requests[:-1])  # and a heartbeat after it
    assert not keep_alive.finished.is_set()
    keep_alive.leave(skip_drain=True)
    assert keep_alive.finished.wait(5)
    assert client.requests[-1] == ("DELETE", "?lease=00aa")


# Status from readiness checks


READY = (200, {"status": "ready"})
NOT_READY = (200, {"status": "not_ready"})
MAINTENANCE = (200, {"status": "maintenance"})


def test_status_is_registered_and_changes_are_reported_before_the_next_heartbeat() -> None:
    client = FakeClient(CREATED, RENEWED, NOT_READY, READY, RENEWED)
    state = registration(client)
    state.set_status("not_ready")
    state.step()
    assert json.loads(client.bodies[0] or b"")["status"] == "not_ready"
    state.step()
    state.set_status("ready")
    assert state.step() == 0
    assert state.step() == TTL_S / 3
    assert client.requests[1:] == [
        ("PUT", "/heartbeat?lease=00aa"),
        ("GET", "?consistency=strong"),
        ("PUT", "/status?lease=00aa"),
        ("PUT", "/heartbeat?lease=00aa"),
    ]
    assert client.bodies[3] == b'{"status": "ready"}'


def test_drain_at_a_server_without_keep_drain_is_kept_until_reverted() -> None:
    messages: list[str] = []
    client = FakeClient(CREATED, MAINTENANCE, REFUSED, RENEWED, MAINTENANCE, RENEWED, READY, NOT_READY, RENEWED)
    state = registration(client, messages)
    state.step()
    state.set_status("not_ready")
    delays = [state.step() for _ in range(4)]
    assert delays == [TTL_S / 3, TTL_S / 3, 0, TTL_S / 3]
    assert [method + path for method, path in client.requests].count("PUT/status?lease=00aa") == 1
    assert "another client set the status to maintenance; leaving it unchanged" in messages


def test_check_that_passes_and_fails_again_during_a_drain_is_reported_afterwards() -> None:
    client = FakeClient(CREATED, MAINTENANCE, REFUSED, RENEWED, READY, NOT_READY)
    state = registration(client)
    for status in ("not_ready", "ready", "not_ready"):
        state.set_status(status)
        state.step()
    assert (client.requests[-1], client.bodies[-1]) == (("PUT", "/status?lease=00aa"), b'{"status": "not_ready"}')


@pytest.mark.parametrize("lost", [(GONE,), (READY, GONE)])
def test_lost_registration_is_restored_with_the_current_status(lost: tuple[Any, ...]) -> None:
    client = FakeClient(CREATED, *lost, CREATED)
    state = registration(client)
    state.step()
    state.set_status("not_ready")
    assert state.step() == 0
    state.step()
    assert client.requests[-1] == ("PUT", "?lease=00aa")
    assert json.loads(client.bodies[-1] or b"")["status"] == "not_ready"


def test_failed_status_report_is_retried() -> None:
    client = FakeClient(CREATED, None, None, NO_LEADER, NO_LEADER, READY, None, READY, NOT_READY, RENEWED)
    state = registration(client)
    state.step()
    state.set_status("not_ready")
    assert [state.step() for _ in range(5)] == [0.1, 0.2, 0.4, 0, TTL_S / 3]
    assert client.requests[-1] == ("PUT", "/heartbeat?lease=00aa")


@pytest.mark.parametrize("failure", [None, NO_LEADER])
@pytest.mark.parametrize("status", ["not_ready", "draining"])
def test_agent_without_a_leader_is_told_that_an_instance_is_not_ready(failure: Any, status: str) -> None:
    client = FakeClient(CREATED, failure)
    state = registration(client)
    state.step()

    state.set_status(status)
    state.step()

    assert client.requests[1:] == [("GET", "?consistency=strong"), ("PUT", "/status?keep_drain=true&lease=00aa")]
    assert client.bodies[-1] == b'{"status": "not_ready"}'


@pytest.mark.parametrize("failure", [None, NO_LEADER])
def test_instance_that_recovers_without_a_leader_says_so_and_sends_heartbeats(failure: Any) -> None:
    client = FakeClient(CREATED, failure)
    state = registration(client)
    for status in ("ready", "not_ready", "ready"):
        state.set_status(status)
        state.step()

    assert client.requests[-2:] == [("PUT", "/status?keep_drain=true&lease=00aa"), ("PUT", "/heartbeat?lease=00aa")]
    assert client.bodies[-2] == b'{"status": "ready"}'


def test_drain_withdraws_a_registration_that_an_agent_may_have_queued() -> None:
    client = FakeClient(None)
    state = registration(client)
    state.step()

    state.run(state.start_drain())

    assert client.requests[-1] == ("DELETE", "?if_revision=0")


def test_registration_lost_while_draining_is_not_restored() -> None:
    client = FakeClient(CREATED, RENEWED, GONE)
    state = registration(client)
    state.step()
    state.run(state.start_drain())
    state.step()
    state.step()
    assert [path for _, path in client.requests] == ["", "/status?lease=00aa", "/heartbeat?lease=00aa"]


def test_readiness_change_wakes_keep_alive_but_not_after_leave() -> None:
    client = FakeClient(CREATED, READY)
    registered = threading.Event()
    keep_alive = KeepAlive(Registration(lambda: client, PATH, {}, 3000, lambda _: registered.set()))
    keep_alive.set_ready(False)
    keep_alive.start()
    assert registered.wait(30)
    keep_alive.set_ready(True)
    while ("PUT", "/status?lease=00aa") not in client.requests:
        assert not keep_alive.finished.wait(0.005)
    keep_alive.leave(skip_drain=True)
    assert keep_alive.finished.wait(30)
    keep_alive.set_ready(False)
    assert client.requests[-1] == ("DELETE", "?lease=00aa")


@pytest.mark.parametrize("page", [{}, [], {"lease": None}, {"lease": {"id": "00aa", "ttl": "soon"}}, "maintenance"])
def test_unexpected_response_body_is_retried(page: object) -> None:
    messages: list[str] = []
    client = FakeClient((200, page), CREATED, RENEWED)
    state = registration(client, messages)
    assert [state.step() for _ in range(3)] == [0.1, TTL_S / 3, TTL_S / 3]
    assert "unexpected response" in messages[0]
    assert state.lease == "00aa"


def test_registration_waits_for_a_taken_id_with_reads() -> None:
    """Each refused attempt would occupy the token's share of the idempotency table for over ten minutes."""
    client = FakeClient((412, {"detail": "it exists"}), (200, {}), (200, {}), GONE, CREATED)
    messages: list[str] = []
    state = Registration(lambda: client, PATH, {}, TTL_S, messages.append, only_new=True)
    for _ in range(4):
        state.step()
    assert [method for method, _ in client.requests] == ["PUT", "GET", "GET", "GET", "PUT"]
    assert (state.lease, len(messages)) == ("00aa", 2)


def test_status_with_an_unknown_outcome_is_overwritten() -> None:
    client = FakeClient(CREATED, READY, None, (200, {"status": "draining"}), READY)
    state = registration(client)
    state.set_status("ready")
    state.step()
    state.set_status("draining")
    state.step()
    state.set_status("ready")
    state.step()
    assert (client.requests[-1], client.bodies[-1]) == (("PUT", "/status?lease=00aa"), b'{"status": "ready"}')


def test_phase_follows_the_responses() -> None:
    state = registration(FakeClient(None, CREATED, TAKEN, GONE, CREATED, NO_LEADER, RENEWED))
    phases = [(state.step(), state.phase)[1] for _ in range(7)]
    assert phases == ["retrying", "registered", "superseded", "registering", "registered", "retrying", "registered"]


def created_at(address: str) -> tuple[int, object]:
    return 201, {**CREATED[1], "addresses": [address]}


@pytest.mark.parametrize(
    ("body", "own", "follows"),
    [({}, "10.0.0.7", True), ({"addresses": ["10.0.0.7"]}, "10.0.0.7", False), ({}, "172.17.0.2", False)],
    ids=["chosen by the server", "given", "behind NAT"],
)
def test_registers_again_until_it_has_an_address_of_the_host(monkeypatch, body, own, follows) -> None:
    addresses = {own}
    monkeypatch.setattr(host, "has_address", addresses.__contains__)
    client = FakeClient(created_at("10.0.0.7"), RENEWED)
    state = Registration(lambda: client, PATH, body, TTL_S, print)
    state.step(), state.step()
    addresses.symmetric_difference_update({own, "10.0.1.7"})
    if follows:  # the agent advertises the old address at first
        client.responses = deque([RENEWED, created_at("10.0.0.7"), RENEWED, created_at("10.0.1.7"), RENEWED])
    delays = [state.step() for _ in range(6)]
    assert delays == ([0, 3, 0, 3, 3, 3] if follows else [3] * 6)
    assert client.requests.count(("PUT", "?lease=00aa")) == 2 * follows
