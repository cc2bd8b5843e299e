"""Programs that were written for Consul, with default settings, on five hosts: Traefik, client libraries and the CLI.

With ``CONSUL_PROGRAMS_SYSTEM=consul`` the same tests run against real Consul.
"""

import contextlib
import json
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.requirements import require_client, require_npm, require_toolchain
from harness.consul.deployment import NAMES, Deployment, deployment
from harness.consul.host import Host
from harness.consul.services import WAIT_S, WEB_PORT, registered, wait_passing, web_server
from harness.waiting import eventually

PROGRAMS = Path(__file__).with_name("programs")
HTTP_CHECK = {"HTTP": f"http://localhost:{WEB_PORT}/", "Interval": "1s"}
NODE, EDGE = "n2", "n4"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deployment(tmp_path_factory.mktemp("site")) as site:
        yield site
        for host in site:
            assert "Traceback" not in host.agent.log()


@pytest.fixture(params=[pytest.param(NODE, marks=pytest.mark.long), EDGE], ids=["node", "edge"])
def host(site: Deployment, request: pytest.FixtureRequest) -> Host:
    return site[request.param]


@pytest.fixture
def replicas(site: Deployment) -> Iterator[list[Host]]:
    """Run a web server on a node's host and on an edge's host."""
    with web_server(site[NODE]), web_server(site[EDGE]):
        yield [site[NODE], site[EDGE]]


def on_each(hosts: list[Host], action: Callable[[Host], str]) -> list[str]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, hosts))


def consul(host: Host, *arguments: str) -> str:
    return host.run(require_client("consul"), *arguments).stdout


def table(text: str, *columns: int) -> list[tuple[str, ...]]:
    """Return some columns of the CLI's output, without the heading."""
    return sorted(tuple(line.split()[column] for column in columns) for line in text.splitlines()[1:])


# Client libraries


def test_go_client(site: Deployment) -> None:
    program = require_client("consul-go-client")
    for output in on_each([site[NODE], site[EDGE]], lambda host: host.run(program, host.name, host.address).stdout):
        lines = output.splitlines()
        failures = [line for line in lines if not line.startswith("ok ")]
        if site.system == "consul":  # 1.7.3 is older than the client, and rejects two of its requests
            failures = [line for line in failures if not re.search('unknown field "(ExposedPort|Targets)"', line)]
        assert (failures, len(lines)) == ([], 14), output


@pytest.mark.parametrize("service", ["py", "js"], ids=["py-consul", "node-consul"])
def test_library_registers_one_id_on_two_hosts(site: Deployment, replicas: list[Host], service: str) -> None:
    if service == "py":
        command = [require_client(), PROGRAMS / "py_consul.py"]
    else:
        command = [require_toolchain("node"), PROGRAMS / "node_consul.js", require_npm("consul")]
    reader = site["n5"]
    try:
        assert on_each(replicas, lambda host: host.run(*command, host.name, host.address).stdout) == ["done\n"] * 2
        wait_passing(reader, service, *replicas)
        addresses = [host.address for host in replicas]
        eventually(lambda: reader.query(f"{service}.service.consul").addresses == addresses, WAIT_S, "both in DNS")
    finally:
        for host in replicas:
            host.request("PUT", f"/v1/agent/service/deregister/{service}")
    wait_passing(reader, service)


# Traefik


def backends(proxy: Host) -> set[str]:
    """Return the responses to several requests for the service ``web``."""
    return {proxy.request("GET", "/", port=80, headers={"Host": "web"}).body.decode() for _ in range(6)}


def test_traefik_balances_over_replicas_with_one_id(site: Deployment) -> None:
    traefik = [require_client("traefik"), "--global.checkNewVersion=false", "--providers.consulcatalog.watch=true"]
    proxies = site["n3"], site["n5"], site[EDGE]
    endpoints = [], [], ["--providers.consulcatalog.endpoint.address=consul:8500"]

    def wait_backends(*names: str) -> None:
        eventually(lambda: all(backends(proxy) == set(names) for proxy in proxies), WAIT_S, f"traffic to {names}")

    with contextlib.ExitStack() as stack:
        for proxy, endpoint in zip(proxies, endpoints, strict=True):
            stack.enter_context(proxy.running(*traefik, *endpoint))
        servers = {name: stack.enter_context(web_server(site[name])) for name in ("n1", NODE, EDGE)}
        for name in servers:
            stack.enter_context(registered(site[name], "web", Check=HTTP_CHECK))
        wait_backends("n1", NODE, EDGE)

        site["n1"].call("PUT", "/v1/agent/service/deregister/web")
        servers[EDGE].stop()
        wait_backends(NODE)


# The consul command


def test_cli_shows_the_cluster(site: Deployment, host: Host) -> None:
    members = [(each.name, "alive", "server" if each in site.servers else "client", "dc1") for each in site]
    assert table(consul(host, "members"), 0, 2, 3, 6) == members
    assert table(consul(host, "catalog", "nodes"), 0, 2) == [(each.name, each.address) for each in site]
    assert consul(host, "catalog", "datacenters") == "dc1\n"
    assert f"server = {str(host in site.servers).lower()}" in consul(host, "info")
    leader = site.leader()
    assert table(consul(host, "operator", "raft", "list-peers"), 0, 2, 3, 4) == [
        (each.name, f"{each.address}:8300", "leader" if each is leader else "follower", "true") for each in site.servers
    ]
    assert "CleanupDeadServers" in consul(host, "operator", "autopilot", "get-config")
    assert consul(host, "reload") == "Configuration reload triggered\n"


def test_cli_kv(site: Deployment, host: Host) -> None:
    consul(host, "kv", "put", "-flags=7", "cli/a", "one")
    consul(host, "kv", "put", "cli/dir/b", "two")
    assert consul(site["n5"], "kv", "get", "cli/a") == "one\n"
    assert consul(host, "kv", "get", "-keys", "cli/") == "cli/a\ncli/dir/\n"
    assert host.run(
        require_client("consul"), "kv", "put", "-cas", "-modify-index=1", "cli/a", "x", check=False
    ).returncode
    exported = consul(host, "kv", "export", "cli/")
    consul(host, "kv", "delete", "-recurse", "cli/")
    assert consul(host, "kv", "get", "-recurse", "cli/") == ""
    consul(host, "kv", "import", exported)
    assert consul(host, "kv", "export", "cli/") == exported
    consul(host, "kv", "delete", "-recurse", "cli/")


def test_cli_registers_services_with_http_and_tcp_checks(site: Deployment, replicas: list[Host]) -> None:
    reader = site["n5"]
    for host in replicas:
        (host.folder / "shop.json").write_text(
            json.dumps({"service": {"name": "shop", "port": 80, "check": HTTP_CHECK}})
        )
        tcp_check = f'check {{ tcp = "localhost:{WEB_PORT}" interval = "1s" }}'
        (host.folder / "cart.hcl").write_text(f'service {{ name = "cart" tags = ["v1"] {tcp_check} }}')
        consul(host, "services", "register", "shop.json", "cart.hcl")
    for service in ("shop", "cart"):
        wait_passing(reader, service, *replicas)
    assert re.search(r"^cart +v1$", consul(reader, "catalog", "services", "-tags"), re.M)
    assert consul(reader, "catalog", "services", f"-node={EDGE}").split() == ["cart", "shop"]
    assert table(consul(reader, "catalog", "nodes", "-service=shop"), 0) == [(NODE,), (EDGE,)]

    for host in list(replicas):
        consul(host, "services", "deregister", "shop.json", "cart.hcl")
        replicas.remove(host)
        wait_passing(reader, "shop", *replicas)


def test_cli_maintenance_affects_one_host(site: Deployment, host: Host) -> None:
    other = site["n5"]
    with registered(host, "api"), registered(other, "api"):
        for target in ([], ["-service=api"]):
            consul(host, "maint", "-enable", "-reason=new disk", *target)
            wait_passing(other, "api", other)
            assert "new disk" in consul(host, "maint")
            assert consul(other, "maint") == ""
            consul(host, "maint", "-disable", *target)
            wait_passing(other, "api", host, other)


def test_cli_watch_and_event(site: Deployment, host: Host) -> None:
    program, sender, name = require_client("consul"), site["n1"], f"deploy-{host.name}"
    with (
        host.running(program, "watch", "-type=key", f"-key={name}", "cat") as key,
        host.running(program, "watch", "-type=service", f"-service={name}", "cat") as service,
        host.running(program, "watch", "-type=event", f"-name={name}", "cat") as event,
    ):
        eventually(lambda: key.output() and service.output() and event.output(), WAIT_S, "the first results")
        consul(sender, "kv", "put", name, "two")
        eventually(lambda: '"Value":"dHdv"' in key.output(), WAIT_S, "the key")
        with registered(sender, name):
            eventually(lambda: f'"Address":"{sender.address}"' in service.output(), WAIT_S, "the service")
        skipped, delivered = (
            consul(sender, "event", f"-name={name}", f"-node={node}").split()[-1] for node in ("n5", host.name)
        )
        eventually(lambda: delivered in event.output(), WAIT_S, "the event")
        assert skipped not in event.output()
    assert [node["Node"] for node in json.loads(consul(host, "watch", "-type=nodes"))] == list(NAMES)


def test_cli_lock_passes_from_an_edge_to_a_node(site: Deployment) -> None:
    lock = require_client("consul"), "lock"
    with site[EDGE].running(*lock, "job", "echo started; exec sleep 600") as holder:
        eventually(lambda: "started" in holder.output(), WAIT_S, "the first holder")
        with site[NODE].running(*lock, "job", "echo started") as successor:
            refused = site["n5"].run(*lock, "-timeout=500ms", "job", "echo started", check=False)
            assert (refused.returncode, refused.stdout, successor.output()) == (1, "", "")
            holder.stop(signal.SIGINT)
            assert successor.process.wait(WAIT_S) == 0
            assert successor.output() == "started\n"
    assert consul(site[EDGE], "lock", "-n=2", "slots", "echo started") == "started\n"


def test_cli_saves_and_restores_a_snapshot(site: Deployment, host: Host) -> None:
    consul(host, "kv", "put", "backup", "saved")
    assert "Saved and verified snapshot" in consul(host, "snapshot", "save", "backup.snap")
    assert re.search(r"^Index +[1-9]", consul(host, "snapshot", "inspect", "backup.snap"), re.M)
    consul(host, "kv", "put", "backup", "changed")
    consul(host, "snapshot", "restore", "backup.snap")
    eventually(lambda: site["n5"].request("GET", "/v1/kv/backup?raw").body == b"saved", WAIT_S, "the restored key")
    site.wait_healthy()
