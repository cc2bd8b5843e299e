"""From the kernel's counts to the totals that a node has."""

import random

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.traffic.calls import OTHER_PORTS, CallerName, HostCalls, Tally
from discovery.base.traffic.projects import CallerGroup, Opening, PrivateContainer
from discovery.containers.model.container import Container, Inspected, Network
from discovery.containers.model.overlay_files import Backend, BalancedService
from discovery.containers.network.kernel.call_counts import increases
from discovery.containers.network.model import calls
from discovery.containers.network.model.calls import ADVICE_S, Call, Callee, Refusals, Situation
from discovery.containers.network.model.plan import ANY_PORT, Balancing, KernelPlan, ServiceRules, Tunnel
from discovery.containers.network.model.targets import Caller

SOURCE, SERVICE, REMOTE = "172.18.0.2", "10.210.255.1", "10.210.2.2"
TUNNEL = Tunnel("10.210.0.0/16", OverlayHost("n1", "10.0.0.1", "10.210.1.0/24"))
PLAN = KernelPlan(TUNNEL, services=ServiceRules(frozenset({"10.210.255.0/24"})))
DB = Callee("shop", "db", PrivateContainer("db", CallerGroup("shop", ("back",))).to_meta())
PUBLIC = Callee("shop", "db", {"container.cluster_ports": "80/tcp"})
BACKENDS = (Backend(REMOTE, 1, "a"),)


def situation(project="blog", network="back", ports={"any": BACKENDS}, openings=(), **fields):  # noqa: B006
    labels = {"com.docker.compose.project": project, "com.docker.compose.service": "web"}
    labels["com.docker.compose.container-number"] = "1"
    container = Container("", "c", "c", labels, "running", 1, "", networks=(Network(network, SOURCE),))
    callers = {Caller("br0", SOURCE): CallerGroup(project, (network,))}
    services = {SERVICE: BalancedService("shop", "db", ports)}
    slots = {ANY_PORT: (REMOTE,)} if ports else {}
    fields.setdefault("balancing", Balancing({SERVICE: slots}))
    return Situation(replace(PLAN, **fields), {"c": Inspected(container, {})}, {}, callers, services, openings)


def tally(before, callee=DB, call=Call(SOURCE, SERVICE, "80/tcp"), refused=1, now=None):  # noqa: B008
    [counted] = calls.counted({call: 2}, {call: refused}, before, now or before, 1000)
    return counted.tally(callee if counted.address_to_look_up else None)


@pytest.mark.parametrize(
    ("before", "callee", "reason"),
    [
        (situation(), DB, "private"),
        (situation("shop", "front"), DB, "other_network"),
        (situation("shop"), DB, "closed"),
        (situation(openings=[Opening("db.shop", "blog")]), DB, "closed"),
        (situation(ports={}), None, "no_instance"),
        (situation("shop", balancing=Balancing()), DB, "no_instance"),
        (situation(last_resorts={SERVICE: frozenset()}), DB, "no_instance"),
        (situation(ports={"81/tcp": BACKENDS}), PUBLIC, "port_not_open"),
        (situation(ports={"80/tcp": BACKENDS}), PUBLIC, "closed"),
    ],
)
def test_refusal_has_the_reason_of_the_rules_that_were_in_force(before, callee, reason):
    found = tally(before, callee, now=situation("shop"))

    assert (found.namespace, found.service, found.connections) == ("shop", "db", 2)
    assert found.reasons == {reason: 1}


@pytest.mark.parametrize(("project", "reasons"), [("blog", {"private": 2}), ("shop", {})])
def test_udp_counts_as_refused_if_the_rules_refuse_it(project, reasons):
    assert tally(situation(project), call=Call(SOURCE, SERVICE, "53/udp"), refused=0).reasons == reasons


@pytest.mark.parametrize(
    ("source", "name"),
    [
        (SOURCE, CallerName("service", "blog", "web", "blog")),
        ("10.210.1.1", CallerName("host")),
        ("172.17.0.9", CallerName("container")),
    ],
)
def test_calls_belong_to_the_last_owner_of_an_address(source, name):
    assert tally(situation(), call=Call(source, SERVICE, "80/tcp"), now=situation("later")).caller == name


def test_cluster_address_is_named_by_its_container_and_a_probe_is_no_call():
    call = Call(SOURCE, REMOTE, "80/tcp")

    assert tally(situation(), call=call).service == "db"
    assert tally(situation(), None, call).address == REMOTE
    assert list(calls.counted({Call(SOURCE, "10.210.2.1", "53/udp"): 1}, {}, situation(), situation(), 0)) == []


def test_count_that_has_fallen_has_started_again():
    key = bytes([172, 18, 0, 2, 10, 210, 255, 1, 6, 0, 0, 0, 0, 80, 0, 0]).hex()
    call = Call(SOURCE, SERVICE, "80/tcp")

    assert [increases({key: 5}, {key: count}) for count in (5, 7, 2)] == [{}, {call: 2}, {call: 2}]


def test_advice_lasts_while_a_caller_keeps_being_refused():
    refusals = Refusals()
    refusals.note(tally(situation(), refused=9), DB, 0)
    assert list(refusals.conditions((), 0)) == []

    refusals.note(tally(situation()), DB, 100)
    [advice] = refusals.conditions((), 99 + ADVICE_S)
    assert "`discovery overlay open db.shop --to blog`" in advice.remedy
    assert list(refusals.conditions([Opening("shop", "blog")], 100)) == []


def test_call_to_port_0_has_a_port_that_a_node_accepts():
    assert tally(situation(), call=Call(SOURCE, SERVICE, "0/tcp")).port == OTHER_PORTS


def test_scan_of_the_range_displaces_no_service():
    real = Tally("shop", "db", "80/tcp", CallerName("host"), connections=1)
    scan = [Tally("", "", "80/tcp", CallerName("host"), f"10.210.{n // 250}.{n % 250}") for n in range(4000)]

    assert real.key in HostCalls("a").plus([real]).plus(scan).tallies


def test_scanner_displaces_no_other_caller():
    scanner = [Tally("shop", "db", f"{port}/tcp", CallerName("host"), connections=1) for port in range(1, 3001)]

    totals = HostCalls("a").plus(scanner)

    assert not totals.is_truncated
    [other] = [each for each in totals.tallies.values() if each.port == OTHER_PORTS]
    assert other.connections == 3000 - limits.CALLER_PORTS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_copy_agrees_with_its_host_whatever_is_lost_or_repeated(seed, monkeypatch):
    monkeypatch.setattr(limits, "HOST_TALLIES_MAX", 6)
    rng = random.Random(seed)
    host, copy, sent = HostCalls("a"), HostCalls(), []
    for step in range(60):
        services = rng.choices("abcdefghij", k=rng.randrange(1, 4))
        host = host.plus(Tally("shop", each, "80/tcp", CallerName("host"), connections=1) for each in services)
        if rng.random() < 0.05:
            host = replace(host, run=f"r{step}")
        if rng.random() < 0.05:
            copy = HostCalls()
        sent.append(host.update_for(copy.version))
        if rng.random() < 0.6:
            copy = copy.updated(rng.choice(sent[-3:]))

    assert copy.updated(host.update_for(copy.version)) == host
    assert host.is_truncated
