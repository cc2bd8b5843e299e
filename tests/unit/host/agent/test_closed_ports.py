"""Which instances a host marks, given its sockets."""

import random

import pytest
from msgspec.structs import replace

from discovery.base.model import Instance, InstanceRecord, Port
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.host.agent.closed_ports import CONFIRM_INTERVAL_S, FLAP_CLOSINGS, FLAP_HOLD_S, ClosedPorts

OWN = "10.0.0.1"
WEB = ("default", "web", "a")
HTTP = (OWN, 80)
ADMIN = (OWN, 81)
ROUND_S = 0.2


class Machine:
    """A host with one instance. ``unlisted`` has the endpoints that accept connections without a listed socket."""

    def __init__(self, **fields):
        spec = replace(Instance(*WEB, (OWN,), (Port("http", 80),), host="e1"), **fields)
        self.record = InstanceRecord(spec, lease=1, create_revision=1, mod_revision=1, version=1)
        self.ports = ClosedPorts()
        self.addresses = {OWN}
        self.unlisted = set()
        self.now = 0.0
        self.writes = 0

    @property
    def is_marked(self):
        return self.record.spec.is_suspect

    def write(self, is_closed):
        self.record = replace(self.record, spec=replace(self.record.spec, marks=("port",) if is_closed else ()))
        self.writes += 1

    def register(self):
        self.write(False)
        self.record = replace(self.record, lease=self.record.lease + 1)

    def observe(self, *listening):
        self.now += ROUND_S
        stored = {WEB: self.record}
        self.ports.follow(stored, self.addresses)
        self.ports.adopt(stored)
        due = self.ports.listed(set(listening), self.now)
        self.ports.tried(due, self.ports.endpoints - self.unlisted - set(listening), self.now)
        return [finding == "port" for finding in self.ports.corrections(stored, {}, self.now).values()]

    def see(self, *listening):
        for is_closed in self.observe(*listening):
            self.write(is_closed)


@pytest.fixture
def marked():
    machine = Machine()
    machine.see(HTTP)
    machine.see()
    assert machine.is_marked
    return machine


def test_port_that_never_opened_is_not_marked():
    machine = Machine()
    machine.see()
    assert not machine.is_marked


def test_mark_ends_when_the_port_reopens(marked):
    marked.see(HTTP)
    assert not marked.is_marked


def test_one_listening_port_keeps_the_instance():
    machine = Machine(ports=(Port("http", 80), Port("admin", 81), Port("dns", 53, "udp")))
    machine.see(HTTP, ADMIN)
    machine.see(HTTP)
    assert not machine.is_marked
    machine.see()
    assert machine.is_marked


@pytest.mark.parametrize(
    "fields",
    [
        {"ports": ()},
        {"ports": (Port("dns", 80, "udp"),)},
        {"addresses": ("172.17.0.2",)},
        {"addresses": ("localhost",)},
        {"addresses": ("127.example.com",)},
        {"meta": ((CONTAINER_ID, "c"),)},
        {"namespace": "default@west"},
        {"namespace": "system", "service": "discovery"},
    ],
)
def test_instance_without_a_local_tcp_socket_is_not_watched(fields):
    machine = Machine(**fields)
    machine.see(HTTP)
    assert not machine.ports.endpoints


def test_mark_ends_when_a_firewall_rule_forwards_the_port(marked):
    marked.unlisted = {HTTP}
    marked.now += CONFIRM_INTERVAL_S
    marked.see()
    assert not marked.is_marked


def test_mark_ends_when_the_address_leaves_the_host(marked):
    marked.addresses = set()
    marked.see()
    assert not marked.is_marked


def test_new_process_may_register_before_it_listens(marked):
    marked.register()
    marked.see()
    assert not marked.is_marked
    marked.see(HTTP)
    marked.see()
    assert marked.is_marked


def test_script_that_keeps_registering_a_dead_process_is_marked_again(marked):
    for _ in range(2):
        marked.register()
        marked.see()
    assert marked.is_marked


def test_observation_does_not_apply_to_a_later_registration(marked):
    marked.register()
    assert not marked.ports.corrections({WEB: marked.record}, {}, marked.now)


def test_restarted_agent_keeps_a_mark_without_a_write(marked):
    marked.ports = ClosedPorts()
    assert marked.observe() == []
    assert marked.ports.closed(marked.now) == {WEB}


def test_flapping_port_stays_marked_until_it_is_steady():
    machine = Machine()
    for _ in range(100):
        machine.see(HTTP)
        machine.see()
    assert machine.writes < 2 * FLAP_CLOSINGS
    machine.now += FLAP_HOLD_S
    machine.see(HTTP)
    assert not machine.is_marked


def run_with_faults(machine, rng, sockets):
    """Lose, delay and reorder requests while the agent restarts and the client registers. Yield what the host sends."""
    under_way = []
    for _ in range(200):
        if rng.random() < 0.05:
            machine.ports = ClosedPorts()
        if rng.random() < 0.05:
            machine.register()
        for is_closed in machine.observe(*rng.choice(sockets)):
            under_way.append(is_closed)
            yield is_closed
        if under_way and rng.random() < 0.3:
            machine.write(under_way.pop(rng.randrange(len(under_way))))


@pytest.mark.parametrize("seed", range(20))
def test_mark_follows_the_port_after_any_faults(seed):
    machine = Machine()
    sent = list(run_with_faults(machine, random.Random(seed), [[HTTP], []]))
    assert True in sent
    machine.now += FLAP_HOLD_S
    machine.see(HTTP)
    assert not machine.is_marked
    machine.see()
    assert machine.is_marked
    assert machine.observe() == []


@pytest.mark.parametrize("seed", range(20))
def test_port_that_accepts_connections_is_never_marked_whatever_is_listed(seed):
    machine = Machine(ports=(Port("http", 80), Port("admin", 81)))
    machine.unlisted = {HTTP}
    assert list(run_with_faults(machine, random.Random(seed), [[HTTP], [ADMIN], []])) == []
