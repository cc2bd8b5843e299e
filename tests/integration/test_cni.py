"""Our CNI plugin behind the real bridge and host-local, run as a runtime runs them, and as Podman does."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.hosts import run
from harness.cluster.nodes import eventually
from harness.containers.cni_runtime import PLUGINS, PluginChain, PluginFailed, plugin_folder
from harness.containers.engines import podman
from harness.containers.hook_host import TIMEOUT_S, HookHost, host

numbers = itertools.count(1)
Make = Callable[..., PluginChain]


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HookHost]:
    with host(tmp_path_factory.mktemp("host")) as made:
        yield made


@pytest.fixture
def chain(here: HookHost, tmp_path: Path) -> Make:
    """Makes a network on the host; every test has one of its own."""

    def make(version: str = "1.0.0", **ours: Any) -> PluginChain:
        prefix = ["nsenter", f"--net=/run/netns/{here.network}"]
        ours = {"servers": [here.node.url], "directory": here.records.path, "ttl": "60s", "wait": "10s"} | ours
        return PluginChain(prefix, tmp_path, version, "10.90.0.0/16", **ours)

    return make


@pytest.fixture
def netns() -> Iterator[Callable[[], str]]:
    """Makes network namespaces, as a runtime does before ADD; their paths."""
    names: list[str] = []

    def make() -> str:
        names.append(f"discovery-{os.getpid()}-pod{next(numbers)}")
        run("ip", "netns", "add", names[-1])
        return f"/run/netns/{names[-1]}"

    yield make
    for name in names:
        with contextlib.suppress(OSError):
            run("ip", "netns", "del", name)


@contextlib.contextmanager
def living(path: str) -> Iterator[subprocess.Popen[bytes]]:
    """A process in the namespace, as the container's."""
    process = subprocess.Popen(["nsenter", f"--net={path}", "sleep", "1000"])
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def address(result: Any) -> str:
    return str(result["ips"][0]["address"].partition("/")[0])


@pytest.mark.parametrize("version", ["0.4.0", "1.0.0"])
def test_behind_the_bridge_a_container_is_in_dns_from_add_to_del(
    here: HookHost, chain: Make, netns: Callable[[], str], version: str
) -> None:
    pods, path = chain(version, service="web", ports={"http": 8080}), netns()
    result = pods.add("c1", path)
    assert here.addresses("web") == [address(result)]  # ADD has waited for the registration
    assert here.node.query("_http._tcp.web.default", "SRV").answers[0].startswith("0 1 8080 ")
    assert result == pods.results[0]
    pods.check("c1", path, result)
    pods.delete("c1", path)
    assert here.addresses("web") == []
    pods.delete("c1", path)
    with pytest.raises(PluginFailed, match="discovery-cni CHECK"):
        pods._run("CHECK", pods.plugins[1] | {"prevResult": result}, "c1", path, "")


def test_the_name_comes_from_the_runtime(here: HookHost, chain: Make, netns: Callable[[], str]) -> None:
    pods, path = chain(), netns()
    args = "IgnoreUnknown=1;K8S_POD_NAME=shop"
    result = pods.add("c2", path, args)
    assert here.addresses("shop") == [address(result)]
    assert here.node.query("shop.shop.default").addresses == [address(result)]
    pods.delete("c2", path, args)
    assert here.addresses("shop") == []


def test_a_container_whose_process_dies_leaves_at_once_without_del_and_may_come_back(
    here: HookHost, chain: Make, netns: Callable[[], str]
) -> None:
    pods, path = chain(service="mortal"), netns()
    with living(path) as process:
        result = pods.add("c3", path)
        eventually(lambda: watched(here, process.pid), TIMEOUT_S, "a pidfd of its process")
    here.wait_for_addresses("mortal")
    with living(path) as process:
        here.wait_for_addresses("mortal", address(result))
        eventually(lambda: watched(here, process.pid), TIMEOUT_S, "a pidfd of its process")
    here.wait_for_addresses("mortal")
    pods.delete("c3", path)


def watched(here: HookHost, pid: int) -> bool:
    """Whether the attendant has a pidfd of that process."""
    found = Path(f"/proc/{here.agent_pid()}/fdinfo").iterdir()
    return any(f"Pid:\t{pid}\n" in info.read_text() for info in found)


def test_a_network_namespace_that_vanishes_takes_its_container_along(
    here: HookHost, chain: Make, netns: Callable[[], str]
) -> None:
    pods, path = chain(service="vanished"), netns()
    pods.add("c4", path)
    run("ip", "netns", "del", Path(path).name)
    here.wait_for_addresses("vanished")
    eventually(lambda: not list(here.records.keys()), TIMEOUT_S, "no record left")


def test_while_the_registry_is_away_add_and_del_are_bounded_and_nothing_is_lost_or_left(
    here: HookHost, chain: Make, netns: Callable[[], str]
) -> None:
    pods, path, other = chain(service="away", wait="100ms"), netns(), netns()
    leaving = chain(service="leaving")
    leaving.add("c5", other)
    here.node.kill()
    try:
        began = time.monotonic()
        result = pods.add("c6", path)
        pods.check("c6", path, result)
        leaving.delete("c5", other)
        assert time.monotonic() - began < 20
        required = chain(service="needed", wait="100ms", required=True)
        with pytest.raises(PluginFailed, match='"code": 11'):
            required.add("c7", netns())
    finally:
        here.node.restart()
    here.wait_for_addresses("away", address(result))
    here.wait_for_addresses("leaving")
    here.wait_for_addresses("needed")
    pods.delete("c6", path)
    here.wait_for_addresses("away")


CONTAINERS_CONF = """[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
[network]
network_backend = "cni"
network_config_dir = "{networks}"
cni_plugin_dirs = ["{ours}", "{plugins}"]
default_network = "pods"
"""


def test_podman_has_its_containers_registered_through_its_cni_networks(here: HookHost, tmp_path: Path) -> None:
    networks = tmp_path / "networks"
    networks.mkdir()
    ours = {"type": "discovery-cni", "servers": [here.node.url], "directory": here.records.path, "ttl": "60s"}
    ipam = {"type": "host-local", "ranges": [[{"subnet": "10.91.0.0/24"}]], "dataDir": str(tmp_path / "addresses")}
    bridge = {"type": "bridge", "bridge": "cni-podman0", "isGateway": True, "ipam": ipam}
    conflist = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge, ours]}
    (networks / "pods.conflist").write_text(json.dumps(conflist))
    folder = plugin_folder(tmp_path / "plugins")
    config = CONTAINERS_CONF.format(networks=networks, ours=folder, plugins=PLUGINS)
    here.kill_agent()  # it does not see the files of namespaces in Podman's room; the plugin starts one that does
    with podman(here.network, config=config) as engine:
        where = ["--network", "pods", "--cgroup-parent", f"/{engine.sandbox.name}"]  # so that the room finds it
        engine.command("run", "--detach", "--name", "fromcni", *where, "bb:1", "sleep", "1000")
        eventually(lambda: here.addresses("fromcni"), TIMEOUT_S, "the container in DNS")
        assert here.addresses("fromcni")[0].startswith("10.91.0.")
        engine.command("kill", "-s", "KILL", "fromcni")
        here.wait_for_addresses("fromcni")
        assert here.events("fromcni")[0] == "registered"
        assert here.events("fromcni")[1] in ("deregistered", "container_died")  # who came first, pidfd or DEL
