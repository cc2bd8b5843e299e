"""The CNI plugin chained after the real bridge and host-local plugins, run by a test runtime and by Podman."""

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
from harness.containers.cni_runtime import PLUGINS, PluginChain, PluginFailed, plugin_folder
from harness.containers.engines import Podman, podman
from harness.containers.hook_host import TIMEOUT_S, HookHost, host
from harness.waiting import eventually

pytestmark = pytest.mark.system

numbers = itertools.count(1)
ChainFactory = Callable[..., PluginChain]


@pytest.fixture(scope="module")
def hook_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HookHost]:
    with host(tmp_path_factory.mktemp("host")) as hook_host:
        yield hook_host


@pytest.fixture
def chain(hook_host: HookHost, tmp_path: Path) -> ChainFactory:
    """A function that creates a CNI network on the host."""

    def make(version: str = "1.0.0", **settings: Any) -> PluginChain:
        prefix = ["nsenter", f"--net=/run/netns/{hook_host.network}"]
        settings = {
            "directory": hook_host.records.path,
            "ttl": "60s",
            "wait": "10s",
        } | settings
        return PluginChain(prefix, tmp_path, version, "10.90.0.0/16", **settings)

    return make


@pytest.fixture
def netns() -> Iterator[Callable[[], str]]:
    """A function that creates a network namespace, as a runtime does before ADD, and returns its path."""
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
def process_in(path: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process in the namespace, in place of the container's."""
    process = subprocess.Popen(["nsenter", f"--net={path}", "sleep", "1000"])
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def address(result: Any) -> str:
    return str(result["ips"][0]["address"].partition("/")[0])


@pytest.mark.parametrize("version", ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"])
def test_container_is_in_dns_from_add_to_del(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str], version: str
) -> None:
    pods, path = chain(version, service="web", ports={"http": 8080}, required=True), netns()
    result = pods.add("c1", path)
    assert hook_host.addresses("web") == [address(result)]  # ADD has waited for the registration
    assert hook_host.node.query("_http._tcp.web.default", "SRV").answers[0].startswith("0 1 8080 ")
    assert result == pods.results[0] | {"cniVersion": version}
    if version >= "0.4.0":
        pods.check("c1", path, result)
    pods.delete("c1", path)
    assert hook_host.addresses("web") == []
    pods.delete("c1", path)
    with pytest.raises(PluginFailed, match="discovery-cni CHECK"):
        pods._run("CHECK", pods.plugins[1] | {"prevResult": result}, "c1", path, "")


def test_service_name_comes_from_cni_args(hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]) -> None:
    pods, path = chain(), netns()
    args = "IgnoreUnknown=1;K8S_POD_NAME=shop"
    result = pods.add("c2", path, args)
    assert hook_host.addresses("shop") == [address(result)]
    assert hook_host.node.query("shop.shop.default").addresses == [address(result)]
    pods.delete("c2", path, args)
    assert hook_host.addresses("shop") == []


def test_pods_with_one_name_are_registered_in_their_own_namespaces(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]
) -> None:
    pods, paths = chain(), {"staging": netns(), "prod": netns()}
    for namespace, path in paths.items():
        result = pods.add(namespace, path, f"IgnoreUnknown=1;K8S_POD_NAME=db-0;K8S_POD_NAMESPACE={namespace}")
        assert hook_host.node.query(f"db-0.{namespace}").addresses == [address(result)]
    assert hook_host.addresses("db-0") == []
    for namespace, path in paths.items():
        pods.delete(namespace, path)


def test_gc_deregisters_only_stale_attachments_of_its_network(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]
) -> None:
    pods, other = chain("1.1.0", service="collected"), chain("1.1.0", service="collected", name="other")
    valid, _, foreign = pods.add("valid", netns()), pods.add("stale", netns()), other.add("foreign", netns())
    assert len(hook_host.addresses("collected")) == 3
    hook_host.kill_agent()  # GC starts another
    pods.collect_garbage("valid")
    hook_host.wait_for_addresses("collected", address(valid), address(foreign))
    pods.collect_garbage()
    hook_host.wait_for_addresses("collected", address(foreign))
    other.collect_garbage()
    hook_host.wait_for_addresses("collected")


def test_required_status_starts_the_attendant(hook_host: HookHost, chain: ChainFactory) -> None:
    def is_ready() -> bool:
        with contextlib.suppress(PluginFailed):
            chain("1.1.0", required=True).status()
            return True
        return False

    hook_host.kill_agent()
    eventually(is_ready, TIMEOUT_S, "STATUS to succeed")
    assert hook_host.agent_pid()


def test_container_leaves_dns_on_exit_without_del_and_can_return(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]
) -> None:
    pods, path = chain(service="restarting"), netns()
    with process_in(path) as process:
        result = pods.add("c3", path)
        eventually(lambda: is_watched(hook_host, process.pid), TIMEOUT_S, "a pidfd of its process")
    hook_host.wait_for_addresses("restarting")
    with process_in(path) as process:
        hook_host.wait_for_addresses("restarting", address(result))
        eventually(lambda: is_watched(hook_host, process.pid), TIMEOUT_S, "a pidfd of its process")
    hook_host.wait_for_addresses("restarting")
    pods.delete("c3", path)


def is_watched(hook_host: HookHost, pid: int) -> bool:
    """Return whether the attendant holds a pidfd for the process."""
    descriptors = Path(f"/proc/{hook_host.agent_pid()}/fdinfo").iterdir()
    return any(f"Pid:\t{pid}\n" in info.read_text() for info in descriptors)


def test_deleted_network_namespace_deregisters_container(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]
) -> None:
    pods, path = chain(service="vanished"), netns()
    pods.add("c4", path)
    run("ip", "netns", "del", Path(path).name)
    hook_host.wait_for_addresses("vanished")
    eventually(lambda: not list(hook_host.records.keys()), TIMEOUT_S, "no record left")


@pytest.mark.long
def test_add_and_del_are_bounded_and_catch_up_after_registry_outage(
    hook_host: HookHost, chain: ChainFactory, netns: Callable[[], str]
) -> None:
    pods, path, other = chain(service="away", wait="100ms"), netns(), netns()
    leaving = chain(service="leaving")
    leaving.add("c5", other)
    hook_host.node.kill()
    try:
        started = time.monotonic()
        result = pods.add("c6", path)
        pods.check("c6", path, result)
        leaving.delete("c5", other)
        assert time.monotonic() - started < 20
        required = chain(service="needed", wait="100ms", required=True)
        with pytest.raises(PluginFailed, match='"code": 11'):
            required.add("c7", netns())
        chain("1.1.0").status()
        with pytest.raises(PluginFailed, match='"code": 50, "msg": "no server accepts connections"'):
            chain("1.1.0", required=True).status()
    finally:
        hook_host.node.restart()
    hook_host.wait_for_addresses("away", address(result))
    hook_host.wait_for_addresses("leaving")
    hook_host.wait_for_addresses("needed")
    pods.delete("c6", path)
    hook_host.wait_for_addresses("away")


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
cni_plugin_dirs = ["{local}", "{plugins}"]
default_network = "pods"
"""


@pytest.fixture(scope="module")
def podman_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("podman")


@pytest.fixture(scope="module")
def engine(hook_host: HookHost, podman_folder: Path) -> Iterator[Podman]:
    """Podman with the CNI backend. The networks have no ``service``, so it comes from the container's name."""
    networks = podman_folder / "networks"
    networks.mkdir()
    plugin = {"type": "discovery-cni", "directory": hook_host.records.path}
    for number, (name, version, settings) in enumerate(
        [
            ("pods", "0.4.0", {"ttl": "60s"}),
            ("old", "0.3.1", {"ttl": "60s"}),
            ("misspelled", "1.0.0", {"sevice": "web"}),
            ("strict", "1.0.0", {"required": True}),
        ]
    ):
        ranges = [[{"subnet": f"10.91.{number}.0/24"}]]
        ipam = {"type": "host-local", "ranges": ranges, "dataDir": str(podman_folder / "addresses")}
        bridge = {"type": "bridge", "bridge": f"cni-podman{number}", "isGateway": True, "ipam": ipam}
        conflist = {"cniVersion": version, "name": name, "plugins": [bridge, plugin | settings]}
        (networks / f"{name}.conflist").write_text(json.dumps(conflist))
    config = CONTAINERS_CONF.format(networks=networks, local=plugin_folder(podman_folder / "plugins"), plugins=PLUGINS)
    with podman(hook_host.network, config=config) as engine:
        yield engine


def start(engine: Podman, network: str, *options: str) -> tuple[str, str]:
    """Start a container, and return its name and address."""
    placement = ["--network", network, "--cgroup-parent", f"/{engine.sandbox.name}"]  # so that the sandbox cleans up
    id = engine.command("run", "--detach", *options, *placement, "bb:1", "sleep", "1000").strip()
    [container] = json.loads(engine.command("inspect", id))
    assert container["State"]["Running"]
    return container["Name"], container["NetworkSettings"]["Networks"][network]["IPAddress"]


@pytest.mark.parametrize(
    ("network", "options"), [("pods", ["--name", "fromcni"]), ("old", [])], ids=["0.4.0", "0.3.1 with a generated name"]
)
def test_podman_cni_network_registers_containers(
    hook_host: HookHost, engine: Podman, network: str, options: list[str]
) -> None:
    hook_host.kill_agent()  # it cannot see the namespace files in Podman's sandbox; the plugin starts one that can
    try:
        name, container_address = start(engine, network, *options)
        hook_host.wait_for_addresses(name, container_address)
        engine.command("kill", "-s", "KILL", name)
        hook_host.wait_for_removal(name)
    finally:
        hook_host.kill_agent()
    assert hook_host.events(name)[0] == "registered"
    assert hook_host.events(name)[1] in ("deregistered", "container_died")  # the pidfd and DEL race


@pytest.mark.parametrize(
    ("network", "name", "reason"),
    [("old", "app-v1.2", "K8S_POD_NAME 'app-v1.2' cannot be used"), ("misspelled", "app", "unknown key sevice")],
)
def test_podman_starts_container_that_cannot_be_registered(
    engine: Podman, podman_folder: Path, network: str, name: str, reason: str
) -> None:
    assert start(engine, network, "--name", name)[1].startswith("10.91.")
    assert f"not registered: {reason}" in (podman_folder / "plugins/stderr").read_text()


def test_podman_shows_why_a_required_registration_failed(engine: Podman) -> None:
    with pytest.raises(OSError, match=r"K8S_POD_NAME 'app-v1\.3' cannot be used as a service name"):
        start(engine, "strict", "--name", "app-v1.3")
