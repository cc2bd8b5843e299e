"""When a starting process takes the id of another one."""

import json
import random
import socket
from types import SimpleNamespace

import pytest

from discovery.client import runner, takeover
from discovery.client.own_ports import OwnPorts
from discovery.client.protocol import Response
from discovery.client.takeover import Progress, Start, TakeoverState, decide

LIVE = {"status": "ready", "lease": {"id": "old", "ttl": 15}, "revision": 7}
STARTING = Progress(has_visible_ports=True, listening="no", is_ready=True, running_s=1)


@pytest.mark.parametrize(
    ("progress", "holder", "action"),
    [
        ({}, {}, "wait"),
        ({"listening": "own"}, {}, "replace"),
        ({"listening": "own", "is_ready": False}, {}, "stand in"),
        ({"listening": "unknown"}, {}, "stand in"),
        ({"running_s": 3600}, {}, "stand in"),
        ({"has_visible_ports": False}, {}, "stand in"),
        ({"has_visible_ports": False, "running_s": takeover.STARTED_AFTER_S}, {}, "replace"),
        ({}, {"status": "draining"}, "replace"),
        ({}, {"status": "draining", "holds": ["drain"]}, "wait"),
        ({}, {"status": "not_ready"}, "wait"),
    ],
)
def test_decision(progress, holder, action):
    assert decide(STARTING._replace(**progress), LIVE | holder, is_killed=False) == action


class Second:
    """A process with the id ``a``, which another one holds, and a registry that may lose requests and responses."""

    def __init__(self, rng, *, has_ports, holder=LIVE):
        self.instances = {"a": holder}
        self.now = 0.0
        self.listening = "no"
        self.loss = 0.0
        self._rng = rng
        self.state = TakeoverState("/instances/a", {}, 15, lambda _: None)
        ports = SimpleNamespace(are_visible=has_ports, listening=lambda: self.listening)
        self.state.start = Start(ports, lambda: self.now)

    def run(self, operation):
        return runner.drive(operation, self._perform)

    def _perform(self, request):
        if not hasattr(request, "path"):  # a pause
            return None
        status, body = (503, {}) if self._rng.random() < self.loss else self._serve(request)
        if self._rng.random() < self.loss:
            status, body = 504, {}
        return Response(status=status, headers={}, body=json.dumps(body).encode(), server="test")

    def _serve(self, request):
        path, _, query = request.path.partition("?")
        _, _, id, *action = path.split("/")
        options = dict(pair.split("=") for pair in query.split("&") if pair)
        stored = self.instances.get(id)
        if int(options.get("if_revision", -1)) not in (-1, stored["revision"] if stored else 0):
            return 412, {}
        if request.method == "PUT" and not action:
            status = json.loads(request.body).get("status", "ready")
            self.instances[id] = {"status": status, "lease": {"id": "new", "ttl": 15}, "revision": 8}
            return 200, self.instances[id]
        if stored is None:
            return 404, {}
        if options.get("lease") not in (None, stored["lease"]["id"]):
            return 409, {}
        if request.method == "DELETE":
            del self.instances[id]
        return 200, stored


@pytest.mark.parametrize("seed", range(20))
def test_live_holder_stays_until_the_server_listens(seed):
    rng = random.Random(seed)
    second = Second(rng, has_ports=True)
    second.loss = 0.2
    for _ in range(40):
        second.now += rng.random()
        second.listening = rng.choice(["no", "unknown"])
        second.state.set_status(rng.choice(["ready", "not_ready"]))
        second.run(second.state.advance())
        assert second.instances["a"] is LIVE

    second.loss = 0
    if seed % 2:
        second.state.leave(skip_drain=True, failure="exit status 1")
        second.run(second.state.keep(lambda: second.now, 0))
        assert second.instances["a"] is LIVE
    else:
        second.listening = "own"
        second.state.set_status("ready")
        second.run(second.state.advance())
        assert second.instances["a"]["lease"]["id"] == "new"


def test_stand_in_does_not_undo_the_drain_of_an_operator():
    second = Second(random.Random(0), has_ports=False, holder=LIVE | {"status": "draining", "holds": ["drain"]})
    second.run(second.state.advance())
    assert [each["status"] for each in second.instances.values()] == ["draining", "not_ready"]


def test_successor_of_a_leaving_process_asks_for_its_own_status():
    second = Second(random.Random(0), has_ports=False, holder=LIVE | {"status": "draining"})
    steps = second.state.advance()
    next(steps)
    request = steps.send(Response(200, {}, json.dumps(LIVE | {"status": "draining"}).encode(), ""))
    assert json.loads(request.body)["status"] == "ready"


def test_own_listener_counts_only_on_a_registered_port():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        assert OwnPorts([listener.getsockname()[1]], []).listening() == "own"
        assert OwnPorts([bound.getsockname()[1]], []).listening() == "no"
