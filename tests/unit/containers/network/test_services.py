"""A planner that follows changes agrees with a new one, and its commands lead to its slots."""

import random
import re
from ipaddress import IPv4Network

import pytest

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.model.overlay_files import CONFIRMED_S_MAX, Backend, BalancedService, Services
from discovery.containers.network.kernel.service_table import Difference
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.plan import Tunnel
from discovery.containers.network.model.services import Planner
from discovery.containers.network.model.targets import Attachment, Target
from harness.scale import scaled

PEER = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
TUNNEL = Tunnel("10.210.0.0/16", OverlayHost("n1", "10.0.0.1", "10.210.1.0/24"), (PEER,))
STATE = HostState((Link("docker0", "bridge", subnets={"172.17.0.1": IPv4Network("172.17.0.0/16")}),))
NOW_S = 1_800_000_000
BACKENDS = ["10.210.1.2", "10.210.1.3", "10.210.2.2", "10.210.3.2", "10.0.0.2", "10.0.0.7", "172.17.0.2"]


def plan(by_address):
    return Planner().plan(Services(confirmed_s=NOW_S, by_address=by_address), TUNNEL, STATE, {}, [], NOW_S)


@pytest.mark.parametrize("address", ["10.210.1.9", "10.210.2.9", "10.0.0.9", "10.210.255.1 }; flush ruleset"])
def test_address_of_a_host_or_outside_the_range_is_not_installed(address):
    rules, balancing = plan({address: BalancedService("default", "web", {"80/tcp": (Backend("10.0.0.7", 1, "a"),)})})

    assert balancing.slots == {}
    assert rules.blocks == frozenset()


@pytest.mark.parametrize(
    ("port", "address"), [("80/tcp }", "10.0.0.7"), ("80/tcp", "10.0.0.7 }"), ("0/tcp", "10.0.0.7")]
)
def test_malformed_entry_gets_no_slot(port, address):
    _, balancing = plan({"10.210.255.1": BalancedService("default", "web", {port: (Backend(address, 1, "a"),)})})

    assert balancing.slots == {"10.210.255.1": {}}


def test_addresses_of_a_namespace_include_those_of_its_instances():
    backends = (Backend("10.210.2.2", 1, "a"), Backend("10.210.2.3 }", 1, "b"))
    by_address = {
        "10.210.255.1": BalancedService("shop", "db", {"80/tcp": backends}),
        "10.210.255.2": BalancedService("blog", "db", {"80/tcp": (Backend("10.210.2.4", 1, "a"),)}),
    }
    planner = Planner()
    planner.plan(Services(confirmed_s=NOW_S, by_address=by_address), TUNNEL, STATE, {}, [], NOW_S)

    assert planner.addresses_in("shop") == ["10.210.255.1", "10.210.2.2"]


def random_service(rng):
    ports = {
        port: tuple(Backend(address, rng.randint(1, 2), "a") for address in rng.sample(BACKENDS, rng.randint(0, 3)))
        for port in rng.sample(["80/tcp", "53/udp"], rng.randint(0, 2))
    }
    return BalancedService("default", rng.choice(["web", "db"]), ports)


def random_target(rng):
    address = f"172.17.0.{rng.randint(2, 4)}"
    instances = (("default", rng.choice(["web", "db"]), "a"),)
    return Target((Attachment("docker0", address),), {(80, "tcp"): address}, instances)


def run(commands, maps):
    """Apply the commands for elements to a dictionary, as strictly as the kernel does."""
    for verb, name, elements in re.findall(r"(add|delete) element ip \S+ (\w+) \{\n(.*?)\n\}", "".join(commands), re.S):
        for element in elements.split(",\n"):
            key, _, value = element.partition(" : ")
            if verb == "delete":
                del maps[name, key]
            else:
                assert (name, key) not in maps
                maps[name, key] = value
    return maps


@pytest.mark.parametrize("seed", range(scaled(20, 500)))
def test_changes_lead_to_the_same_table_as_a_new_start(seed):
    rng = random.Random(seed)
    planner, services, targets, dead, now_s = Planner(), {}, {}, [], NOW_S
    installed, maps = {}, {}
    for _ in range(30):
        match rng.randrange(8):
            case 0:
                targets = {address: random_target(rng) for address in rng.sample(BACKENDS[:2], rng.randint(0, 2))}
            case 1:
                dead = rng.choice([[], [PEER]])
            case 2:
                now_s = rng.choice([NOW_S, NOW_S + CONFIRMED_S_MAX])
            case 3:
                services = {address: each for address, each in services.items() if rng.random() < 0.4}
            case _:
                services = services | {f"10.210.255.{rng.randint(1, 3)}": random_service(rng)}
        arguments = (Services(confirmed_s=NOW_S, by_address=services), TUNNEL, STATE, targets, dead, now_s)

        rules, balancing = planner.plan(*arguments)

        assert (rules, balancing) == Planner().plan(*arguments)
        run(Difference(installed, balancing.slots).commands(set()), maps)
        assert maps == run(Difference({}, balancing.slots).commands(set()), {})
        installed = balancing.slots


def test_unconfirmed_instance_is_dropped_on_time_without_the_daemon_and_shortens_nothing_else():
    backends = (Backend("10.210.2.2", 1, "a", "n2", NOW_S - 500), Backend("10.210.2.3", 1, "b", "n2"))
    wanted = Services(confirmed_s=NOW_S, by_address={"10.210.255.1": BalancedService("a", "b", {"80/tcp": backends})})
    planner = Planner()

    _, before = planner.plan(wanted, TUNNEL, STATE, {}, [], NOW_S)
    _, after = planner.plan(wanted, TUNNEL, STATE, {}, [], before.valid_until_s - 10)

    assert before.slots["10.210.255.1"] == {(80, "tcp"): ("10.210.2.2", "10.210.2.3")}
    assert before.valid_until_s == NOW_S - 500 + CONFIRMED_S_MAX
    assert after.slots["10.210.255.1"] == {(80, "tcp"): ("10.210.2.3",)}
    assert after.valid_until_s == NOW_S + CONFIRMED_S_MAX


def test_new_bridge_plans_only_the_services_inside_it():
    backends = {"10.210.255.1": "10.0.0.7", "10.210.255.2": "172.20.0.5"}
    by_address = {
        address: BalancedService("default", "web", {"80/tcp": (Backend(backend, 1, "a"),)})
        for address, backend in backends.items()
    }
    wanted, planner = Services(confirmed_s=NOW_S, by_address=by_address), Planner()
    bridge = Link("br1", "bridge", subnets={"172.20.0.1": IPv4Network("172.20.0.0/16")})

    _, before = planner.plan(wanted, TUNNEL, STATE, {}, [], NOW_S)
    _, after = planner.plan(wanted, TUNNEL, HostState((*STATE.links, bridge)), {}, [], NOW_S)

    assert after.slots["10.210.255.1"] is before.slots["10.210.255.1"]
    assert before.slots["10.210.255.2"]
    assert not after.slots["10.210.255.2"]
