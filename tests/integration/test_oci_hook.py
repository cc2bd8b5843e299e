"""The OCI hook with real runtimes: containers are in DNS while they run, and the hook never blocks their start."""

import itertools
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.processes import alive
from harness.containers.engines import podman
from harness.containers.hook_host import TIMEOUT_S, HookHost, host
from harness.containers.runtimes import Bundle, Runtime, runtime
from harness.waiting import eventually

pytestmark = pytest.mark.system

WEB = {"discovery.service": "web", "discovery.port.http": "8080", "discovery.ttl": "60s"}
numbers = itertools.count(1)


@pytest.fixture(scope="module")
def hook_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HookHost]:
    with host(tmp_path_factory.mktemp("host")) as hook_host:
        yield hook_host


@pytest.fixture(scope="module")
def runc(hook_host: HookHost) -> Iterator[Runtime]:
    with runtime("runc", hook_host.network) as oci_runtime:
        yield oci_runtime


def network(oci_runtime: Runtime) -> tuple[str, str]:
    """Create a network namespace with an IPv4 and an IPv6 address. Return its name and the IPv4 address."""
    number = next(numbers)
    name, address = f"c{number}", f"10.200.{number}.7"
    oci_runtime.sandbox.run("ip", "netns", "add", name)
    oci_runtime.sandbox.run("ip", "-n", name, "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")
    oci_runtime.sandbox.run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
    oci_runtime.sandbox.run("ip", "-n", name, "address", "add", f"fd00:{number}::7/64", "dev", "eth0", "nodad")
    for link in ("lo", "eth0", "peer0"):
        oci_runtime.sandbox.run("ip", "-n", name, "link", "set", link, "up")
    return name, address


def start(hook_host: HookHost, oci_runtime: Runtime, service: str, **annotations: str) -> tuple[Bundle, str]:
    """Start a container of a service, and return it with its address."""
    name, address = network(oci_runtime)
    labels = WEB | {"discovery.service": service} | {f"discovery.{key}": text for key, text in annotations.items()}
    return oci_runtime.run(f"{service}-{name}", network=name, hooks=hook_host.hooks(), annotations=labels), address


@pytest.mark.parametrize("program", ["runc", "crun"])
def test_container_is_in_dns_while_its_process_runs(hook_host: HookHost, program: str) -> None:
    with runtime(program, hook_host.network) as oci_runtime:
        web, address = start(hook_host, oci_runtime, program)
        hook_host.wait_for_addresses(program, address, f"fd00:{address.split('.')[2]}::7")
        assert hook_host.node.query(f"_http._tcp.{program}.default", "SRV").answers[0].startswith("0 1 8080 ")
        web.kill()
        hook_host.wait_for_removal(program)  # long before its lease expires, and without `delete`
        assert hook_host.events(program) == ["registered", "container_died"]
        web.delete()
        assert hook_host.events(program) == ["registered", "container_died"]
        eventually(lambda: not list(hook_host.records.keys()), TIMEOUT_S, "no record left")


def test_container_starts_during_registry_outage_and_is_registered_later(hook_host: HookHost, runc: Runtime) -> None:
    hook_host.node.kill()
    try:
        web, address = start(hook_host, runc, "early")
        assert web.state()["status"] == "running"
        eventually(lambda: "no server answered" in hook_host.last_message(f"oci-{web.id}"), TIMEOUT_S)
    finally:
        hook_host.node.restart()
    hook_host.wait_for_addresses("early", address, f"fd00:{address.split('.')[2]}::7")
    web.delete(force=True)
    hook_host.wait_for_addresses("early")


def test_restarted_attendant_renews_the_same_lease(hook_host: HookHost, runc: Runtime) -> None:
    first, _ = start(hook_host, runc, "first", ttl="15s")
    eventually(lambda: hook_host.addresses("first"), TIMEOUT_S)
    before = lease(hook_host, "first", first.id)
    hook_host.wait_for_saved_lease(first.id)
    hook_host.kill_agent()
    second, _ = start(hook_host, runc, "second")  # its hook starts a new attendant
    eventually(lambda: hook_host.addresses("second"), TIMEOUT_S)
    assert lease(hook_host, "first", first.id) == before
    remaining_s = eventually(lambda: remaining(hook_host, "first", first.id), TIMEOUT_S)

    def renewed() -> bool:
        nonlocal remaining_s
        previous_s, remaining_s = remaining_s, remaining(hook_host, "first", first.id)
        return 0 < previous_s < remaining_s

    eventually(renewed, TIMEOUT_S, "a heartbeat from the new attendant")
    assert hook_host.events("first") == ["registered"]
    for container in (first, second):
        container.delete(force=True)
    hook_host.wait_for_addresses("first")


def lease(hook_host: HookHost, service: str, id: str) -> str:
    return str(
        hook_host.node.request("GET", f"namespaces/default/services/{service}/instances/{id}").json()["lease"]["id"]
    )


def remaining(hook_host: HookHost, service: str, id: str) -> float:
    instance = hook_host.node.request("GET", f"namespaces/default/services/{service}/instances/{id}").json()
    return float(instance["lease"]["remaining"] or 0)


def test_poststop_deregisters_container_that_exited_while_agent_was_down(hook_host: HookHost, runc: Runtime) -> None:
    web, _ = start(hook_host, runc, "unseen")
    eventually(lambda: hook_host.addresses("unseen"), TIMEOUT_S)
    hook_host.wait_for_saved_lease(web.id)
    hook_host.kill_agent()
    web.kill()
    assert hook_host.addresses("unseen") != []
    web.delete()
    hook_host.wait_for_removal("unseen")
    assert hook_host.events("unseen")[0] == "registered"
    assert hook_host.events("unseen")[1] in ("deregistered", "container_died")


def test_container_with_two_services_registers_both(hook_host: HookHost, runc: Runtime) -> None:
    web, address = start(hook_host, runc, "front,back")
    for service in ("front", "back"):
        hook_host.wait_for_addresses(service, address, f"fd00:{address.split('.')[2]}::7")
    web.kill()
    for service in ("front", "back"):
        hook_host.wait_for_addresses(service)
    web.delete()


def test_check_annotation_is_refused(hook_host: HookHost, runc: Runtime) -> None:
    web, _ = start(hook_host, runc, "checked", **{"check.tcp": "80"})
    refusal = "not registered: invalid labels: discovery.check.tcp cannot be run"
    eventually(lambda: refusal in hook_host.last_message(f"oci-{web.id}"), TIMEOUT_S)
    web.delete(force=True)
    eventually(lambda: hook_host.records.read(f"oci-{web.id}") is None, TIMEOUT_S)


def test_invalid_annotation_is_reported_and_container_keeps_running(hook_host: HookHost, runc: Runtime) -> None:
    web, _ = start(hook_host, runc, "odd", weight="heavy")
    assert web.state()["status"] == "running"
    eventually(lambda: "discovery.weight must be an integer" in hook_host.last_message(f"oci-{web.id}"), TIMEOUT_S)
    web.delete(force=True)
    eventually(lambda: hook_host.records.read(f"oci-{web.id}") is None, TIMEOUT_S)


@pytest.mark.parametrize("mount_options", ["ro", "nr_inodes=1"], ids=["read-only", "full"])
def test_container_starts_if_the_record_cannot_be_written(
    hook_host: HookHost, runc: Runtime, mount_options: str
) -> None:
    runc.sandbox.run("mount", "-t", "tmpfs", "-o", mount_options, "tmpfs", hook_host.records.path)
    try:
        web, _ = start(hook_host, runc, "unwritten")
        assert web.state()["status"] == "running"
        web.delete(force=True)
    finally:
        runc.sandbox.run("umount", hook_host.records.path)
    assert hook_host.events("unwritten") == []


def test_duplicate_id_waits_until_first_container_exits(hook_host: HookHost, runc: Runtime) -> None:
    first, address = start(hook_host, runc, "twice", id="only")
    hook_host.wait_for_addresses("twice", address, f"fd00:{address.split('.')[2]}::7")
    second, other = start(hook_host, runc, "twice", id="only")
    eventually(lambda: "412" in hook_host.last_message(f"oci-{second.id}"), TIMEOUT_S)
    assert address in hook_host.addresses("twice")
    first.kill()
    hook_host.wait_for_addresses("twice", other, f"fd00:{other.split('.')[2]}::7")
    second.delete(force=True)
    hook_host.wait_for_addresses("twice")


def test_registration_waits_for_an_address(hook_host: HookHost, runc: Runtime) -> None:
    runc.sandbox.run("ip", "netns", "add", "late")
    annotations = WEB | {"discovery.service": "late"}
    web = runc.run("late", network="late", hooks=hook_host.hooks(), annotations=annotations)
    eventually(lambda: "no address yet" in hook_host.last_message("oci-late"), TIMEOUT_S)
    runc.sandbox.run("ip", "-n", "late", "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")
    runc.sandbox.run("ip", "-n", "late", "address", "add", "10.201.0.7/24", "dev", "eth0")
    hook_host.wait_for_addresses("late", "10.201.0.7")
    web.delete(force=True)
    hook_host.wait_for_addresses("late")


def test_attendant_exits_on_sigterm_without_deregistering(hook_host: HookHost, runc: Runtime) -> None:
    web, _ = start(hook_host, runc, "left")
    eventually(lambda: hook_host.addresses("left"), TIMEOUT_S)
    pid = hook_host.agent_pid()
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: not alive(pid), TIMEOUT_S)
    assert hook_host.addresses("left") != []
    web.delete(force=True)
    hook_host.wait_for_addresses("left")


def test_podman_calls_hook_only_for_annotated_containers(hook_host: HookHost, tmp_path: Path) -> None:
    hook = {
        "version": "1.0.0",
        "hook": hook_host.hooks()["poststart"][0],
        "when": {"annotations": {"^discovery\\.service$": ".*"}},
        "stages": ["poststart", "poststop"],
    }
    (tmp_path / "discovery.json").write_text(json.dumps(hook))
    with podman(hook_host.network, options=["--hooks-dir", str(tmp_path)]) as engine:
        annotations = ["--annotation", "discovery.service=frompodman", "--annotation", "discovery.ttl=60s"]
        # so that the sandbox cleans them up
        detached = ["run", "--detach", "--cgroup-parent", f"/{engine.sandbox.name}"]
        engine.command(*detached, "--name", "one", *annotations, "bb:1", "sleep", "1000")
        engine.command(*detached, "--name", "other", "bb:1", "sleep", "1000")
        eventually(lambda: hook_host.addresses("frompodman"), TIMEOUT_S)
        settings = json.loads(engine.command("inspect", "one"))[0]["NetworkSettings"]
        addresses = [settings["IPAddress"], *(attachment["IPAddress"] for attachment in settings["Networks"].values())]
        assert hook_host.addresses("frompodman")[0] in addresses
        assert len(list(hook_host.records.keys())) == 1
        engine.command("kill", "-s", "KILL", "one")
        hook_host.wait_for_addresses("frompodman")
