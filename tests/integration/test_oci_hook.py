"""Containers of real runtimes, told by hooks: in DNS when they run, out when they die, and never kept from starting."""

from __future__ import annotations

import itertools
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import eventually
from harness.cluster.processes import alive
from harness.containers.engines import podman
from harness.containers.hook_host import TIMEOUT_S, HookHost, host
from harness.containers.runtimes import Bundle, Runtime, runtime

WEB = {"discovery.service": "web", "discovery.port.http": "8080", "discovery.ttl": "60s"}
numbers = itertools.count(1)


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HookHost]:
    with host(tmp_path_factory.mktemp("host")) as made:
        yield made


@pytest.fixture(scope="module")
def runc(here: HookHost) -> Iterator[Runtime]:
    with runtime("runc", here.network) as made:
        yield made


def network(place: Runtime) -> tuple[str, str]:
    """A network namespace with an address of each kind: its name and the IPv4 address."""
    number = next(numbers)
    name, address = f"c{number}", f"10.200.{number}.7"
    place.sandbox.run("ip", "netns", "add", name)
    place.sandbox.run("ip", "-n", name, "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")
    place.sandbox.run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
    place.sandbox.run("ip", "-n", name, "address", "add", f"fd00:{number}::7/64", "dev", "eth0", "nodad")
    for link in ("lo", "eth0", "peer0"):
        place.sandbox.run("ip", "-n", name, "link", "set", link, "up")
    return name, address


def start(here: HookHost, place: Runtime, service: str, **annotations: str) -> tuple[Bundle, str]:
    """A running container of a service, and its address."""
    name, address = network(place)
    labels = WEB | {"discovery.service": service} | {f"discovery.{key}": text for key, text in annotations.items()}
    return place.run(f"{service}-{name}", network=name, hooks=here.hooks(), annotations=labels), address


@pytest.mark.parametrize("program", ["runc", "crun"])
def test_a_container_is_in_dns_while_its_process_lives(here: HookHost, program: str) -> None:
    with runtime(program, here.network) as place:
        web, address = start(here, place, program)
        here.wait_for_addresses(program, address, f"fd00:{address.split('.')[2]}::7")
        assert here.node.query(f"_http._tcp.{program}.default", "SRV").answers[0].startswith("0 1 8080 ")
        web.kill()
        here.wait_for_addresses(program)  # long before its lease runs out, and without `delete`
        assert here.events(program) == ["registered", "container_died"]
        web.delete()
        assert here.events(program) == ["registered", "container_died"]
        eventually(lambda: not list(here.records.keys()), TIMEOUT_S, "no record left")


def test_it_starts_at_once_while_the_registry_is_away_and_is_registered_later(here: HookHost, runc: Runtime) -> None:
    here.node.kill()
    try:
        web, address = start(here, runc, "early")
        assert web.state()["status"] == "running"
        eventually(lambda: "no server answered" in here.last_message(f"oci-{web.id}"), TIMEOUT_S)
    finally:
        here.node.restart()
    here.wait_for_addresses("early", address, f"fd00:{address.split('.')[2]}::7")
    web.delete(force=True)
    here.wait_for_addresses("early")


def test_the_same_lease_goes_on_under_the_next_attendant(here: HookHost, runc: Runtime) -> None:
    first, _ = start(here, runc, "first", ttl="15s")
    eventually(lambda: here.addresses("first"), TIMEOUT_S)
    before = lease(here, "first", first.id)
    here.kill_agent()
    second, _ = start(here, runc, "second")  # its hook starts another one
    eventually(lambda: here.addresses("second"), TIMEOUT_S)
    assert lease(here, "first", first.id) == before
    beats = eventually(lambda: remaining(here, "first", first.id), TIMEOUT_S)

    def renewed() -> bool:
        nonlocal beats
        former, beats = beats, remaining(here, "first", first.id)
        return 0 < former < beats

    eventually(renewed, TIMEOUT_S, "a heartbeat of the next attendant")
    assert here.events("first") == ["registered"]
    for one in (first, second):
        one.delete(force=True)
    here.wait_for_addresses("first")


def lease(here: HookHost, service: str, id: str) -> str:
    return str(here.node.request("GET", f"namespaces/default/services/{service}/instances/{id}").json()["lease"]["id"])


def remaining(here: HookHost, service: str, id: str) -> float:
    found = here.node.request("GET", f"namespaces/default/services/{service}/instances/{id}").json()
    return float(found["lease"]["remaining"] or 0)


def test_who_died_while_nobody_attended_is_deregistered_by_the_poststop_hook(here: HookHost, runc: Runtime) -> None:
    web, _ = start(here, runc, "unseen")
    eventually(lambda: here.addresses("unseen"), TIMEOUT_S)
    here.kill_agent()
    web.kill()
    assert here.addresses("unseen") != []
    web.delete()
    here.wait_for_addresses("unseen")
    assert here.events("unseen")[0] == "registered"
    assert here.events("unseen")[1] in ("deregistered", "container_died")


def test_a_container_of_two_services_is_both(here: HookHost, runc: Runtime) -> None:
    web, address = start(here, runc, "front,back")
    for service in ("front", "back"):
        here.wait_for_addresses(service, address, f"fd00:{address.split('.')[2]}::7")
    web.kill()
    for service in ("front", "back"):
        here.wait_for_addresses(service)
    web.delete()


def test_annotations_that_make_no_sense_are_named_and_the_container_runs(here: HookHost, runc: Runtime) -> None:
    web, _ = start(here, runc, "odd", weight="heavy")
    assert web.state()["status"] == "running"
    eventually(lambda: "discovery.weight must be a whole number" in here.last_message(f"oci-{web.id}"), TIMEOUT_S)
    web.delete(force=True)
    eventually(lambda: here.records.read(f"oci-{web.id}") is None, TIMEOUT_S)


def test_of_two_living_containers_with_one_id_the_second_waits_until_the_first_is_dead(
    here: HookHost, runc: Runtime
) -> None:
    first, address = start(here, runc, "twice", id="only")
    here.wait_for_addresses("twice", address, f"fd00:{address.split('.')[2]}::7")
    second, other = start(here, runc, "twice", id="only")
    eventually(lambda: "412" in here.last_message(f"oci-{second.id}"), TIMEOUT_S)
    assert address in here.addresses("twice")
    first.kill()
    here.wait_for_addresses("twice", other, f"fd00:{other.split('.')[2]}::7")
    second.delete(force=True)
    here.wait_for_addresses("twice")


def test_without_an_address_it_waits_for_one(here: HookHost, runc: Runtime) -> None:
    runc.sandbox.run("ip", "netns", "add", "late")
    annotations = WEB | {"discovery.service": "late"}
    web = runc.run("late", network="late", hooks=here.hooks(), annotations=annotations)
    eventually(lambda: "no address yet" in here.last_message("oci-late"), TIMEOUT_S)
    runc.sandbox.run("ip", "-n", "late", "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")
    runc.sandbox.run("ip", "-n", "late", "address", "add", "10.201.0.7/24", "dev", "eth0")
    here.wait_for_addresses("late", "10.201.0.7")
    web.delete(force=True)
    here.wait_for_addresses("late")


def test_the_attendant_ends_on_sigterm_and_leaves_everything_as_it_is(here: HookHost, runc: Runtime) -> None:
    web, _ = start(here, runc, "left")
    eventually(lambda: here.addresses("left"), TIMEOUT_S)
    pid = here.agent_pid()
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: not alive(pid), TIMEOUT_S)
    assert here.addresses("left") != []
    web.delete(force=True)
    here.wait_for_addresses("left")


def test_podman_calls_the_hook_for_containers_that_are_annotated(here: HookHost, tmp_path: Path) -> None:
    hook = {
        "version": "1.0.0",
        "hook": here.hooks()["poststart"][0],
        "when": {"annotations": {"^discovery\\.service$": ".*"}},
        "stages": ["poststart", "poststop"],
    }
    (tmp_path / "discovery.json").write_text(json.dumps(hook))
    with podman(here.network, options=["--hooks-dir", str(tmp_path)]) as engine:
        annotations = ["--annotation", "discovery.service=frompodman", "--annotation", "discovery.ttl=60s"]
        detached = ["run", "--detach", "--cgroup-parent", f"/{engine.sandbox.name}"]  # so that the room finds them
        engine.command(*detached, "--name", "one", *annotations, "bb:1", "sleep", "1000")
        engine.command(*detached, "--name", "other", "bb:1", "sleep", "1000")
        eventually(lambda: here.addresses("frompodman"), TIMEOUT_S)
        inspected = json.loads(engine.command("inspect", "one"))[0]["NetworkSettings"]
        found = [inspected["IPAddress"], *(one["IPAddress"] for one in inspected["Networks"].values())]
        assert here.addresses("frompodman")[0] in found
        assert len(list(here.records.keys())) == 1
        engine.command("kill", "-s", "KILL", "one")
        here.wait_for_addresses("frompodman")
