"""The scenarios that make calls, on a secured cluster. Each passes, and fails once its behavior is broken."""

import json
import shlex
import subprocess
import tomllib

import pytest

from discovery.cli.drill.expiry_workload import CALLED_PREFIX
from harness.cluster import stand_ins
from harness.cluster.engine_hosts import docker_on, hosts_with_engines
from harness.cluster.hosts import in_namespace
from harness.cluster.light_drill import drill_command
from harness.cluster.setup_hosts import join_commands, machines
from harness.cluster.walkthrough import EDGE, operating
from harness.containers.engine_base import IMAGE
from harness.guides import Page
from harness.waiting import eventually

pytestmark = pytest.mark.long
DRILL = Page("drill.md")
CREATE_TOKEN = DRILL.steps("Run a drill on your own cluster")[0].command


def drill(node, scenario, section, commands, *, on_node=False):
    """Run a scenario with the manual's token, by default from the bridge. Return its result, with values by key."""
    home = node.folder / "home"
    if not (home / "drill.token").exists():
        node.output(CREATE_TOKEN)
    lines = [f"{name} = {json.dumps(value)}" for name, value in commands.items()]
    (home / "drill.toml").write_text("\n".join([f"[{section}]", *lines]))
    command = [*drill_command(light=True), scenario, "--short", "--yes", "--config=drill.toml", "--json=-"]
    command += [f"--server=https://{node.address}:8500", "--token-file=drill.token"]
    command += [f"--ca-file={next((node.folder / 'etc/discovery').rglob('ca.pem'))}"]
    with in_namespace(node.network.names[node.number]) if on_node else node.network.inside():
        process = subprocess.run(command, cwd=home, env=node.environment, stdout=subprocess.PIPE, timeout=300)
    [result] = json.loads(process.stdout)["results"]
    return result | {measure["key"]: measure["value"] for measure in result["measures"]}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with operating(tmp_path_factory.mktemp("site"), "n1", nodes=3, edge=True) as operator:
        yield operator


def lose_host(site, name, **overrides):
    machine = site.machines[name]
    link = f"ip -n {machine.network.bridge} link set v{machine.number}"
    [block] = DRILL.blocks("Lose a host", "toml")
    example = tomllib.loads(block.text)["host"]
    provider = machine.argv(example["provider"].removeprefix("ssh {id} "))
    commands = {"name": name, "provider": provider, "kill": f"{link} nomaster", "start": f"{link} master br0"}
    return drill(site.host, "host-loss", "host", example | commands | overrides)


@pytest.mark.parametrize("name", [EDGE, "n1"])
def test_host_loss_passes(site, name):
    result = lose_host(site, name)
    assert result["verdict"] == "passed"
    assert 0 < result["failed_calls"] < result["calls"]
    assert 0 < result["failed_once_calls"] < result["once_calls"]


def test_host_loss_fails_without_suspect_marks(site):
    site.run("discovery settings --no-suspects")
    try:
        result = lose_host(site, EDGE)
    finally:
        site.run("discovery settings --suspects")
    assert result["verdict"] == "failed"
    assert result["failover"] is None


def test_host_loss_fails_if_only_the_daemon_stops(site):
    systemctl = "ssh {id} systemctl"
    result = lose_host(site, EDGE, kill=f"{systemctl} stop discovery", start=f"{systemctl} start discovery")
    assert "its kernel still responds" in result["failure"]


def lose_quorum(node):
    commands = {action: f"ssh {{id}} systemctl {action} discovery" for action in ("stop", "start")}
    return drill(node, "quorum-loss", "commands", commands)


def test_quorum_loss_passes(site):
    result = lose_quorum(site.host)
    assert result["verdict"] == "passed"
    assert result["calls"] > 0
    assert result["failed_calls"] == 0
    assert result["once_calls"] > 0
    assert result["failed_once_calls"] == 0
    assert result["minority_writes"] == 0


# Loaded by every Python process of a daemon. It makes a DNS worker withhold its zone while it is stale.
BROKEN_DNS = """
import sys
if "discovery.dns.worker" in sys.orig_argv:
    from discovery.dns.server.responder import Responder

    def install(self, catalog, original=Responder.install):
        zone[:] = [catalog]
        original(self, catalog)

    def set_stale(self, stale, original=Responder.stale.fset, install=Responder.install):
        if stale != self.stale:
            install(self, None if stale else zone[0])
        original(self, stale)

    zone = [None]
    Responder.install = install
    Responder.stale = Responder.stale.setter(set_stale)
"""


def test_quorum_loss_fails_if_dns_needs_a_quorum(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_DNS)
    with machines(tmp_path, ["n1", "n2", "n3"]) as nodes, stand_ins.installed(tmp_path, nodes):
        join = join_commands(nodes[0].output(f"PYTHONPATH={tmp_path} discovery init"))[0]
        for node in nodes[1:]:
            node.output(f"PYTHONPATH={tmp_path} {join}")
        eventually(lambda: nodes[0].output("discovery status"), 60, "a healthy cluster")
        result = lose_quorum(nodes[0])
    assert result["verdict"] == "failed"
    assert result["unexpected_failed_calls"] > 0


def container_scripts():
    """Return the manual's commands as ssh would: the words after the host's name, joined for a shell."""
    [block] = DRILL.blocks("Kill a container", "toml")
    lines = tomllib.loads(block.text)["container"]
    return {name: " ".join(shlex.split(line)[2:]).replace("busybox", IMAGE) for name, line in lines.items()}


def test_client_that_resolves_once_survives_a_container_only_with_a_service_address(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (host, worker):
        _, join_edge = join_commands(host.set_up("discovery init --container-network"))
        worker.set_up(join_edge)
        host.run("discovery settings --no-service-addresses")
        scripts = container_scripts()
        scripts["provider"] = scripts["provider"].replace("-l discovery.address=published", "")
        commands = {name: worker.machine.argv(script) for name, script in scripts.items()}

        def failures():
            result = drill(host.machine, "container-death", "container", commands, on_node=True)
            assert result["verdict"] == "passed"
            [measure] = [each for each in result["measures"] if each["key"] == "failed_once_calls"]
            return measure

        without = failures()
        assert without["value"] > 0
        assert "--service-addresses" in without["detail"]

        host.run("discovery settings --service-addresses")
        with_address = failures()
        assert with_address["detail"].startswith("it had a service address")
        assert with_address["value"] < without["value"]
        assert CALLED_PREFIX not in host.run("discovery kv list consul/address/drill/ --json")


def test_container_death_passes_only_while_the_tracker_works(tmp_path):
    with hosts_with_engines(tmp_path, {"worker": docker_on(1)}) as [host]:
        host.set_up_tracking("discovery init --containers")
        scripts = container_scripts()
        commands = {name: host.machine.argv(script) for name, script in scripts.items()}
        working = drill(host.machine, "container-death", "container", commands)
        assert working["verdict"] == "passed"
        assert working["calls"] > 0

        host.run("discovery settings --no-suspects")  # otherwise the closed port hides the container too
        tracker = int(host.run(f"pgrep --parent {host.supervisor()} --full discovery.containers"))
        commands["kill"] = host.machine.argv(f"kill -STOP {tracker}; {scripts['kill']}")
        broken = drill(host.machine, "container-death", "container", commands)
        assert broken["verdict"] == "failed"
        assert broken["failover"] is None
        assert broken["failed_calls"] > 0
