"""An existing ``/etc/consul.d``: on a joined edge, and beside the real Consul."""

import json
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, in_namespace
from harness.cluster.nodes import Node, running_cluster
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.consul.server import running_consul
from harness.waiting import eventually

pytestmark = pytest.mark.long
NAMES = ("gone", "kept", "lighter", "new")
HCL = r"""
service
{
  name
    = "web", port = 0120
  tags = ["\x41\101\u00e9\U0001F600", "${f("a\tb")}\t", /* none */]
  weights = { passing = 0x10, warning = 1e0 }
  meta {
    indented = <<-END
        a
      b
     END
    ragged = <<-END
  a
    END
    plain = <<END
  a
END
  }
  check { name = "one", ttl = "11m" }
  checks = [{ name = "two", ttl = "22m" }, { name = "three", ttl = "33m" }]
}
services { name = "db" weights { passing = 5 } check { ttl = "1h" } }
checks = [{ name = "disk", ttl = "1h" }]
"""


def resolved(host: Machine) -> set[str]:
    with in_namespace(host.network.names[host.number]):
        return {name for name in NAMES if query_dns(("127.0.0.1", DNS_PORT), f"{name}.service.consul").addresses}


def test_joined_edge_applies_what_changed_while_it_was_stopped(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "edge"]) as (node, edge):
        summary = edge.output(join_commands(node.output("discovery init"))[1])
        commands = dict(line.split(None, 1) for line in summary.splitlines() if line)
        token = node.output("discovery tokens create apps --allow register:default").strip()
        files, config = edge.folder / "etc/consul.d", edge.folder / "etc/discovery/discovery.toml"
        files.mkdir()
        config.write_text('services_dir = "/etc/consul.d"\n' + config.read_text() + "\n[checks]\nscripts = true\n")

        def write(name: str, **fields: object) -> None:
            (files / f"{name}.json").write_text(json.dumps({"service": {"name": name, "token": token, **fields}}))

        def stop(pid: str) -> None:
            edge.output(f"kill {pid}; while kill -0 {pid}; do sleep 0.1; done")

        stop(commands["stop"].split()[1])
        write("gone")
        write("kept", check={"args": ["sh", "-c", "echo >> /var/lib/runs"], "interval": "1s"})
        write("lighter", check={"ttl": "1h"})
        pid = edge.output(commands["start"] + " echo $!").strip()
        eventually(lambda: resolved(node) == {"gone", "kept"}, 60, "the first files")

        stop(pid)
        (files / "gone.json").unlink()
        (files / "kept.json").write_text('{"service": {"na')
        write("lighter")
        write("new", connect={"sidecar_service": {}})
        (runs := edge.folder / "lib/runs").write_text("")
        edge.output(commands["start"])
        eventually(lambda: len(runs.read_text()) > 2, 60, "the script of the invalid file")
        for host in (node, edge):
            eventually(lambda host=host: resolved(host) == {"kept", "lighter", "new"}, 60, "the changed files")
        assert "refused" not in (edge.folder / "lib/discovery/discovery.log").read_text()


def registered(agent: Node) -> tuple[object, object]:
    services, checks = (agent.request("GET", f"/v1/agent/{kind}").json() for kind in ("services", "checks"))
    return (
        {id: [item[key] for key in ("Port", "Tags", "Meta", "Weights")] for id, item in services.items()},
        {id: [item[key] for key in ("Name", "ServiceID", "Status")] for id, item in checks.items()},
    )


def test_directory_gives_the_same_services_and_checks_as_in_consul(tmp_path: Path) -> None:
    (files := tmp_path / "consul.d").mkdir()
    (files / "a.json").write_text('{"check": {"name": "separate", "service_id": "db", "ttl": "1h"}}')
    (files / "b.hcl").write_text(HCL)
    (files / "empty.json").touch()
    with (
        running_consul(tmp_path, options=["-config-dir", str(files)]) as consul,
        running_cluster(tmp_path, 1, options=["--services-dir", str(files)]) as cluster,
    ):
        node = cluster.leader()
        eventually(lambda: len(node.request("GET", "/v1/agent/checks").json()) == 6)
        assert registered(node) == registered(consul)
