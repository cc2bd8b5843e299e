"""A registration against servers that come, go and forget."""

from __future__ import annotations

import json
import threading
from collections import deque
from typing import Any

import pytest

from discovery.client.http import Response, Unreachable
from discovery.client.registration import KeepAlive, Registration

PATH = "/api/v1/namespaces/default/services/web/instances/web-0"
TTL_S = 9.0


class Cluster:
    """Gives the answers it was told, in turn, the last for ever; ``None``: no server answers."""

    def __init__(self, *answers: tuple[int, object] | None) -> None:
        self.answers = deque(answers)
        self.asked: list[tuple[str, str]] = []
        self.bodies: list[bytes | None] = []
        self.timeouts: list[float | None] = []

    def send(self, method: str, path: str, body: bytes | None = None, headers: Any = None, *,
             timeout_s: float | None = None) -> Response:  # fmt: skip
        self.asked.append((method, path.removeprefix(PATH)))
        self.bodies.append(body)
        self.timeouts.append(timeout_s)
        answer = self.answers.popleft() if len(self.answers) > 1 else self.answers[0]
        if answer is None:
            raise Unreachable("no server answered")
        return Response(answer[0], {}, json.dumps(answer[1]).encode(), "http://n1")


CREATED = (201, {"lease": {"id": "00aa", "ttl": TTL_S, "remaining": TTL_S}})
RENEWED = (200, {"ttl": TTL_S, "remaining": TTL_S})
GONE = (404, {"detail": "no such instance"})
TAKEN = (409, {"detail": "held by another lease"})
NO_LEADER = (503, {"detail": "no leader"})
REFUSED = (400, {"detail": "bad"})


def registration(cluster: Cluster, said: list[str] | None = None) -> Registration:
    return Registration(cluster, PATH, {"addresses": ["10.0.0.7"]}, TTL_S, (said if said is not None else []).append)


def test_the_first_step_registers_with_the_ttl() -> None:
    cluster = Cluster(CREATED)
    assert registration(cluster).step() == TTL_S / 3
    assert cluster.asked == [("PUT", "")]
    assert json.loads(cluster.bodies[0] or b"") == {"addresses": ["10.0.0.7"], "ttl": TTL_S}


def test_heartbeats_follow_at_a_third_of_the_ttl_and_name_the_lease() -> None:
    cluster = Cluster(CREATED, RENEWED)
    ours = registration(cluster)
    assert [ours.step() for _ in range(3)] == [TTL_S / 3] * 3
    assert cluster.asked[1:] == [("PUT", "/heartbeat?lease=00aa")] * 2


def test_without_a_ttl_the_server_chooses_it() -> None:
    cluster = Cluster((201, {"lease": {"id": "00aa", "ttl": 30}}))
    assert Registration(cluster, PATH, {"a": 1}, None, print).step() == 10
    assert json.loads(cluster.bodies[0] or b"") == {"a": 1}


def test_a_404_registers_again_at_once() -> None:
    cluster = Cluster(CREATED, GONE, CREATED)
    ours = registration(cluster)
    ours.step()
    assert ours.step() == 0
    assert ours.step() == TTL_S / 3
    assert cluster.asked == [("PUT", ""), ("PUT", "/heartbeat?lease=00aa"), ("PUT", "?lease=00aa")]


def test_a_successor_is_not_fought_but_replaced_once_it_has_gone() -> None:
    cluster = Cluster(CREATED, TAKEN, TAKEN, GONE, CREATED)
    ours = registration(cluster)
    delays = [ours.step() for _ in range(5)]
    assert delays == [3, 3, 3, 0, 3]
    assert [path for _, path in cluster.asked] == ["", *["/heartbeat?lease=00aa"] * 3, "?lease=00aa"]


@pytest.mark.parametrize("trouble", [None, NO_LEADER])
def test_without_an_answer_it_tries_again_soon_and_ever_less_often(trouble: tuple[int, object] | None) -> None:
    ours = registration(Cluster(trouble))
    assert [ours.step() for _ in range(7)] == [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]


def test_a_failed_heartbeat_keeps_the_lease() -> None:
    cluster = Cluster(CREATED, None, RENEWED)
    ours = registration(cluster)
    assert [ours.step() for _ in range(3)] == [3, 0.1, 3]
    assert cluster.asked[2] == ("PUT", "/heartbeat?lease=00aa")


def test_a_heartbeat_waits_for_one_server_no_longer_than_half_its_interval() -> None:
    cluster = Cluster(CREATED, RENEWED)
    ours = registration(cluster)
    ours.step()
    ours.step()
    assert cluster.timeouts[1] == TTL_S / 6


def test_what_the_server_would_not_take_is_said_once_and_tried_at_the_usual_pace() -> None:
    said: list[str] = []
    ours = registration(Cluster(REFUSED), said)
    assert [ours.step(), ours.step()] == [3, 3]
    assert said == ["cannot register: bad (400 from http://n1)"]


def test_trouble_is_said_when_it_begins_and_not_again() -> None:
    said: list[str] = []
    ours = registration(Cluster(CREATED, None, None, RENEWED, None), said)
    for _ in range(5):
        ours.step()
    assert said == [
        "registered as web-0 by http://n1, lease 00aa",
        "trying again: no server answered",
        "trying again: no server answered",
    ]


def test_leaving_drains_and_deregisters_under_the_lease() -> None:
    cluster = Cluster(CREATED, RENEWED)
    ours = registration(cluster)
    ours.step()
    ours.drain()
    ours.deregister()
    assert cluster.asked[1:] == [("PUT", "/status?lease=00aa"), ("DELETE", "?lease=00aa")]
    assert cluster.bodies[1] == b'{"status":"draining"}'


def test_what_never_was_registered_needs_no_leaving() -> None:
    cluster = Cluster(None)
    ours = registration(cluster)
    ours.step()
    ours.drain()
    ours.deregister()
    assert len(cluster.asked) == 1


def test_leaving_survives_servers_that_do_not_answer() -> None:
    said: list[str] = []
    ours = registration(Cluster(CREATED, None), said)
    ours.step()
    ours.drain()
    ours.deregister()
    assert said[1:] == ["no server answered\nthe registration ends with its lease"]


def test_the_keeper_steps_until_it_is_told_to_leave() -> None:
    registered = threading.Event()
    cluster = Cluster(CREATED, RENEWED)
    ours = Registration(cluster, PATH, {}, TTL_S, lambda _: registered.set())
    keeper = KeepAlive(ours)
    keeper.start()
    assert registered.wait(5)
    keeper.leave()
    assert keeper.finished.wait(5)
    assert cluster.asked == [("PUT", ""), ("PUT", "/status?lease=00aa"), ("DELETE", "?lease=00aa")]


def test_a_draining_instance_stays_registered_for_the_pause() -> None:
    drained = threading.Event()
    cluster = Cluster(CREATED, RENEWED)
    ours = registration(cluster)
    ours.step()
    ours.drain = drained.set  # type: ignore[method-assign]
    keeper = KeepAlive(ours, drain_s=60)
    keeper.start()
    keeper.leave()
    assert drained.wait(5)
    assert not keeper.finished.is_set()
    keeper.leave(skip_drain=True)
    assert keeper.finished.wait(5)
    assert cluster.asked[-1] == ("DELETE", "?lease=00aa")


# The status that checks want


READY = (200, {"status": "ready"})
NOT_READY = (200, {"status": "not_ready"})
MAINTENANCE = (200, {"status": "maintenance"})


def test_a_wanted_status_is_registered_and_a_new_one_told_before_the_next_heartbeat() -> None:
    cluster = Cluster(CREATED, RENEWED, NOT_READY, READY, RENEWED)
    ours = registration(cluster)
    ours.set_status("not_ready")
    ours.step()
    assert json.loads(cluster.bodies[0] or b"")["status"] == "not_ready"
    ours.step()
    ours.set_status("ready")
    assert ours.step() == 0
    assert ours.step() == TTL_S / 3
    assert cluster.asked[1:] == [
        ("PUT", "/heartbeat?lease=00aa"),
        ("GET", "?consistency=strong"),
        ("PUT", "/status?lease=00aa"),
        ("PUT", "/heartbeat?lease=00aa"),
    ]
    assert cluster.bodies[3] == b'{"status": "ready"}'


def test_a_status_that_somebody_else_set_is_left_until_he_takes_it_back() -> None:
    said: list[str] = []
    cluster = Cluster(CREATED, MAINTENANCE, RENEWED, MAINTENANCE, RENEWED, READY, NOT_READY, RENEWED)
    ours = registration(cluster, said)
    ours.step()
    ours.set_status("not_ready")
    delays = [ours.step() for _ in range(4)]
    assert delays == [TTL_S / 3, TTL_S / 3, 0, TTL_S / 3]
    assert [method + path for method, path in cluster.asked].count("PUT/status?lease=00aa") == 1
    assert "the status is maintenance, set by somebody else: left as it is" in said


def test_check_that_passes_and_fails_again_during_a_drain_is_reported_afterwards() -> None:
    cluster = Cluster(CREATED, MAINTENANCE, RENEWED, READY, NOT_READY)
    ours = registration(cluster)
    for status in ("not_ready", "ready", "not_ready"):
        ours.set_status(status)
        ours.step()
    assert (cluster.asked[-1], cluster.bodies[-1]) == (("PUT", "/status?lease=00aa"), b'{"status": "not_ready"}')


@pytest.mark.parametrize("lost", [(GONE,), (READY, GONE)])
def test_whoever_lost_the_registration_comes_back_with_the_status_wanted_now(lost: tuple[Any, ...]) -> None:
    cluster = Cluster(CREATED, *lost, CREATED)
    ours = registration(cluster)
    ours.step()
    ours.set_status("not_ready")
    assert ours.step() == 0
    ours.step()
    assert cluster.asked[-1] == ("PUT", "?lease=00aa")
    assert json.loads(cluster.bodies[-1] or b"")["status"] == "not_ready"


def test_a_status_that_no_server_takes_is_tried_again() -> None:
    cluster = Cluster(CREATED, None, NO_LEADER, READY, None, READY, NOT_READY, RENEWED)
    ours = registration(cluster)
    ours.step()
    ours.set_status("not_ready")
    assert [ours.step() for _ in range(5)] == [0.1, 0.2, 0.4, 0, TTL_S / 3]
    assert cluster.asked[-1] == ("PUT", "/heartbeat?lease=00aa")


def test_what_was_lost_while_it_drained_is_not_registered_again() -> None:
    cluster = Cluster(CREATED, RENEWED, GONE)
    ours = registration(cluster)
    ours.step()
    ours.drain()
    ours.step()
    ours.step()
    assert [path for _, path in cluster.asked] == ["", "/status?lease=00aa", "/heartbeat?lease=00aa"]


def test_news_of_a_check_wake_the_keeper_and_none_come_after_leaving() -> None:
    cluster = Cluster(CREATED, READY)
    registered = threading.Event()
    keeper = KeepAlive(Registration(cluster, PATH, {}, 3000, lambda _: registered.set()))
    keeper.set_ready(False)
    keeper.start()
    assert registered.wait(30)
    keeper.set_ready(True)
    while ("PUT", "/status?lease=00aa") not in cluster.asked:
        assert not keeper.finished.wait(0.005)
    keeper.leave(skip_drain=True)
    assert keeper.finished.wait(30)
    keeper.set_ready(False)
    assert cluster.asked[-1] == ("DELETE", "?lease=00aa")


@pytest.mark.parametrize("page", [{}, [], {"lease": None}, {"lease": {"id": "00aa", "ttl": "soon"}}, "maintenance"])
def test_an_answer_that_is_none_of_a_registry_ends_nothing(page: object) -> None:
    said: list[str] = []
    cluster = Cluster((200, page), CREATED, RENEWED)
    ours = registration(cluster, said)
    assert [ours.step() for _ in range(3)] == [0.1, TTL_S / 3, TTL_S / 3]
    assert "an answer that is none of a registry" in said[0]
    assert ours.lease == "00aa"


def test_registration_waits_for_a_taken_id_with_reads() -> None:
    """Each refused attempt would occupy the token's share of the idempotency table for over ten minutes."""
    cluster = Cluster((412, {"detail": "it exists"}), (200, {}), (200, {}), GONE, CREATED)
    messages: list[str] = []
    ours = Registration(cluster, PATH, {}, TTL_S, messages.append, only_new=True)
    for _ in range(4):
        ours.step()
    assert [method for method, _ in cluster.asked] == ["PUT", "GET", "GET", "GET", "PUT"]
    assert (ours.lease, len(messages)) == ("00aa", 2)
