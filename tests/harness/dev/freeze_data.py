"""Let a release write its archive in ``tests/data/releases/``: ``python -m harness.dev.freeze_data PROGRAM``.

PROGRAM is the ``discovery`` command in a virtual environment of that release. With ``--cluster``, it writes the archive
of three crashed nodes instead.
"""

import argparse
import base64
import contextlib
import json
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from harness.cluster.frozen import ONCE, SERVICES, Site, site_of
from harness.cluster.nodes import Node, bearer
from harness.waiting import eventually

DAY_S: Final = 86_400
SAVED_S: Final = 7  # an edge saves its state every 5 s
# The overlay needs root and an engine, so the release's own classes write its files.
OVERLAY_WRITER: Final = """
from pathlib import Path
import msgspec
from discovery.containers.model import overlay_files as files
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model import access, ledger
from discovery.containers.network.process import calls, fences
from discovery.base.traffic.calls import CallerName, HostCalls, Tally
from discovery.base.traffic.projects import CallerGroup, GroupAddress, PrivateContainer
from discovery.base.traffic.roles import Project, Roles

own = files.OverlayHost(name="e1", address="192.0.2.9", block="10.210.4.0/24")
peer = files.OverlayHost(name="n1", address="192.0.2.1", block="10.210.5.0/24")
group = CallerGroup("shop", ("shop_default",))
assigned, _ = ledger.assign(ledger.Ledger(), {}, {"a" * 64: "shop/db/1", access.ledger_id(group): ""}, 0)
address = assigned.address(own.block, "a" * 64)
private = PrivateContainer("db", group, ("80/tcp",), ("blog",))
mapped = files.ClusterAddress("2026-01-01T00:00:00Z", address, ("80/tcp",), (("shop", "db", "a"),), private)
service = files.BalancedService("shop", "db", {"80/tcp": (files.Backend(address, 1, "a", "e1"),)}, "e1")
roles = Roles("frozen", 40, True, {"shop": Project(), "blog": Project("n1")}, {"shop/db": "e1"}, ("shop/db",))
tally = Tally("shop", "db", "80/tcp", CallerName("service", "blog", "web", "blog"), "", 5, {"private": 2}, 9, 8, 1)
contents = {
    "ledger.json": assigned,
    files.MEMBERSHIP: files.Membership(own, files.OverlayHosts(range="10.210.0.0/16", hosts=(own, peer))),
    files.REPORT: files.Report(own.block, {"a" * 64: mapped}, group_addresses=(GroupAddress(address, group),)),
    files.SERVICES: files.Services(version=3, revision=40, by_address={"10.210.0.7": service}),
    files.ROLES: HostRoles(roles, "e1", boot="frozen", doubted=("shop/db",)),
    fences.FILE: fences.BootFence({"docker": ("172.18.0.0/16",)}, "frozen"),
    calls.FILE: calls.Saved("frozen", HostCalls("run", 1, tallies={tally.key: tally})),
}
Path("overlay").mkdir()
for name, content in contents.items():
    Path("overlay", name).write_bytes(msgspec.json.encode(content))
"""


class Writer:
    """Writes every kind of data through one node, and collects the queries that show it."""

    def __init__(self, site: Site, node: Node) -> None:
        self.site, self.node = site, node
        self.queries: list[str] = ["GET kv/app/?prefix=true", "GET /v1/kv/conf/?recurse", "GET tokens"]
        self.tokens = {"admin": node.create_token("admin", "operate")}
        self.leases: list[str] = []
        site.token = self.tokens["admin"]

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        return self.site.call(self.node, method, path, body, **options)

    def write(self, part: str, number: int) -> None:
        """Write one set of data, with ``part`` in its names and ``number`` in its addresses."""
        self.leases.append(self.call("POST", "leases", {"ttl": DAY_S})["id"])
        self.queries.append(f"GET leases/{self.leases[-1]}")
        self._write_settings(part, number)
        self._write_instances(part, number)
        self._write_keys_and_tokens(part)
        self._write_consul(part, number)
        self._write_project(part, number)

    def _write_settings(self, part: str, number: int) -> None:
        ports = [{"name": "http", "port": 80}]
        settings = {
            f"web-{part}": {"dns_ttl": 3, "default_ttl": 1800, "min_healthy": 0.2, "brake_timeout": 60},
            f"vip-{part}": {"type": "virtual", "virtual_ips": [f"10.96.0.{number}"], "ports": ports},
            f"outside-{part}": {"type": "external", "external_name": "db.example"},
        }
        for name, body in settings.items():
            self.call("PUT", f"{SERVICES}/{name}", body)
            self.queries.append(f"GET {SERVICES}/{name}")
        self.queries += [f"A vip-{part}.default", f"CNAME outside-{part}.default"]

    def _write_instances(self, part: str, number: int) -> None:
        web = f"{SERVICES}/web-{part}/instances"
        full = {
            "addresses": [f"10.0.{number}.1", f"fd00::{number}"], "hostname": "first", "weight": 7, "priority": 2,
            "ports": [{"name": "dns", "port": 53, "protocol": "udp"}], "tags": ["blue"], "meta": {"place": "Zürich"},
            "dns_ttl": 2, "ttl": DAY_S,
        }  # fmt: skip
        self.call("PUT", f"{web}/full", full)
        self.call("PUT", f"{web}/leased", {"address": f"10.0.{number}.2", "lease": self.leases[-1]})
        self.call("PUT", f"{web}/unready", {"address": f"10.0.{number}.3", "status": "not_ready"})
        for last, status in ((4, "draining"), (5, "maintenance")):
            self.call("PUT", f"{web}/{status}", {"address": f"10.0.{number}.{last}", "ttl": None})
            self.call("PUT", f"{web}/{status}/status", {"status": status})
        self.call("PUT", f"{web}/gone", {"address": f"10.0.{number}.6"})
        self.call("DELETE", f"{web}/gone")
        addresses = [f"10.1.{number}.1", {"address": f"10.9.{number}.1", "network": "blue"}]
        self.call("PUT", f"namespaces/shop/services/db/instances/{part}", {"addresses": addresses, "ttl": None})
        check = {"type": "tcp", "port": self.node.http_port, "interval": 600}
        checked = f"{SERVICES}/checked/instances/{part}"
        self.call("PUT", checked, {"address": self.node.host, "ttl": None, "checks": [check]})
        self.queries += [f"GET {web}", f"GET namespaces/shop/services/db/instances/{part}", f"GET {checked}"]
        self.queries += [f"A web-{part}.default", f"AAAA first.web-{part}.default", f"SRV _dns._udp.web-{part}.default"]
        self.queries.append(f"PTR 1.{number}.0.10.in-addr.arpa.")

    def _write_keys_and_tokens(self, part: str) -> None:
        values = [("bytes", bytes(range(256))), ("%C3%BC%20x", b""), ("twice", b"1"), ("twice", b"2"), ("gone", b"1")]
        for key, value in (*values, (f"held?lease={self.leases[-1]}", b"1")):
            self.call("PUT", f"kv/app/{part}/{key}", value)
        put = {"key": f"app/{part}/txn", "value_base64": base64.b64encode(b"1").decode()}
        self.call("POST", "txn", {"then": [{"put": put}, {"delete": {"key": f"app/{part}/gone"}}]})
        for name in (f"shop-{part}", f"revoked-{part}"):
            self.tokens[name] = self.node.create_token(name, "read:shop")
        self.call("DELETE", f"tokens/revoked-{part}")

    def _write_consul(self, part: str, number: int) -> None:
        for last, status in enumerate(("passing", "critical", "passing"), 1):
            service = consul_service(f"app-{part}", f"{part}{last}", f"10.2.{number}.{last}", status)
            self.call("PUT", "/v1/agent/service/register", service)
        self.call("PUT", f"/v1/agent/service/maintenance/{part}3?enable=true&reason=repair")
        external = {"Node": f"host-{part}", "Address": f"10.3.0.{number}"}
        self.call("PUT", "/v1/catalog/register", external | {"Service": {"Service": f"ext-{part}", "Port": 5432}})
        self.call("POST", "/v1/query", {"Name": f"best-{part}", "Service": {"Service": f"ext-{part}"}})
        self.call("PUT", f"/v1/kv/conf/{part}?flags=42", b"\0value")
        session = self.call("PUT", "/v1/session/create", {"Name": part, "TTL": "24h", "Checks": []})["ID"]
        assert self.call("PUT", f"/v1/kv/conf/lock-{part}?acquire={session}", b"held") is True
        self.queries += [f"GET /v1/health/service/app-{part}", f"GET /v1/health/service/ext-{part}"]
        self.queries += [f"GET /v1/query/best-{part}/execute", f"GET /v1/session/info/{session}"]
        self.queries += [f"A app-{part}.default", f"A ext-{part}.default"]

    def _write_project(self, part: str, number: int) -> None:
        """Share a project, and give its database an active host and a standby."""
        self.call("PUT", f"projects/bank-{part}", {})
        db = f"namespaces/bank-{part}/services/db"
        for priority, host in enumerate(("primary", "standby")):
            body = {"address": f"10.6.{number}.{priority + 1}", "host": host, "priority": priority, "ttl": None}
            self.call("PUT", f"{db}/instances/{host}", body)
        self.call("PUT", db, {"active_host": "primary"})
        self.queries += ["GET projects", f"GET {db}", f"GET {db}/instances", f"A db.bank-{part}"]

    def cause_snapshot(self) -> None:
        """Write so much that the next start reads the earlier data from a snapshot. It compresses to nothing."""
        for _ in range(18):
            self.call("PUT", "kv/filler", bytes(500_000))
        self.call("DELETE", "kv/filler")
        wait_for_snapshot(self.node)

    def expected(self) -> dict[str, Any]:
        """Return what the node answers now."""
        answers = self.site.answers(self.node, self.queries)
        assert all(answer and not isinstance(answer, int) for answer in answers.values()), answers
        cluster = self.call("GET", "cluster")
        position = {name: cluster[name] for name in ("level", "history", "revision")}
        return {**position, "tokens": self.tokens, "leases": self.leases, "answers": answers}


def wait_for_snapshot(node: Node) -> None:
    eventually(lambda: list(node.data.glob("raft/snapshot-*[0-9a-f]")), 60, f"a snapshot at {node.id}")


def consul_service(name: str, id: str, address: str, status: str = "passing") -> dict[str, Any]:
    check = {"TTL": "24h", "Status": status}
    return {"Name": name, "ID": id, "Address": address, "Port": 81, "Tags": ["v1"], "Meta": {"a": "b"}, "Check": check}


def first_writer(site: Site, node: Node) -> Writer:
    """Return a writer once the feature level has risen, which takes every member's first connection."""
    eventually(lambda: node.request("GET", "cluster", headers=node.operator).json()["level"] > 1, 60, "the level")
    return Writer(site, node)


def record_node_and_edge(site: Site) -> dict[str, Any]:
    """Write the directories ``n1`` and ``e1`` and a backup. Part ``a`` is in the snapshot, ``b`` only in the log."""
    node = site.node().start().wait_ready()
    writer = first_writer(site, node)
    (site.folder / "services").mkdir()
    definition = {"service": {"name": "filed", "address": "10.4.0.1", "port": 82}}
    (site.folder / "services/filed.json").write_text(json.dumps(definition))
    edge = site.edge(node.url).start().wait_ready()
    client = bearer(node.create_token("client", "register:default"))
    local = consul_service("local", "local-1", "10.4.0.2")
    site.call(edge, "PUT", "/v1/agent/service/register", local, headers=client)
    writer.write("a", 1)
    writer.cause_snapshot()
    writer.write("b", 2)
    once = writer.call(*ONCE, headers={"Idempotency-Key": "once"})
    time.sleep(SAVED_S)

    expected = writer.expected() | {"once": once}
    (site.folder / "backup").write_bytes(site.request(node, "GET", "snapshot").body)
    node.kill()
    time.sleep(3)  # until the edge has noticed the outage
    late = {"address": edge.host, "ttl": DAY_S}
    queued = site.request(edge, "PUT", f"{SERVICES}/late/instances/a", late, headers=client, timeout_s=60)
    assert queued.status == 504, queued.body
    time.sleep(SAVED_S)
    own = ["A local.default", "A filed.default", "A late.default"]
    copied = [query for query in writer.queries if not query.startswith("GET") or "namespaces/" in query]
    expected |= {"edge_answers": site.answers(edge, copied), "edge_services": site.answers(edge, own)}
    assert all(expected["edge_services"].values()), expected["edge_services"]
    edge.kill()
    subprocess.run([node.program.with_name("python"), "-c", OVERLAY_WRITER], cwd=site.folder, check=True)  # noqa: S603
    return expected


def record_cluster(site: Site) -> dict[str, Any]:
    """Kill three nodes so that one lacks committed entries, and one has an entry that was never committed."""
    cluster = site.cluster().start()
    leader = cluster[eventually(lambda: _leader_id(cluster["n1"]), 60, "a leader")]
    behind, current = (node for node in cluster if node is not leader)
    writer = first_writer(site, current)
    writer.write("a", 1)
    writer.cause_snapshot()
    wait_for_snapshot(behind)
    behind.kill()
    writer.write("b", 2)
    time.sleep(2)  # for the results of the checks
    expected = writer.expected()
    current.kill()
    with contextlib.suppress(TimeoutError):
        site.request(leader, "PUT", "kv/app/uncommitted", b"1", timeout_s=2)
    leader.kill()
    assert any(b"app/uncommitted" in path.read_bytes() for path in leader.data.glob("raft/wal-*"))
    return expected | {"behind": behind.id, "current": current.id, "ahead": leader.id}


def _leader_id(node: Node) -> Any:
    return node.request("GET", "cluster", headers=node.operator).json()["leader"]


def pack(site: Site, expected: dict[str, Any]) -> None:
    """Write the archive, without logs and without what only a running daemon needs."""
    (site.folder / "expected.json").write_text(json.dumps(expected, indent=1))
    names = sorted(path.name for path in site.folder.iterdir() if path.suffix not in (".out", ".err", ".token"))
    left_out = [f"--exclude={name}" for name in ("lock", "operator-token", "upgrade", "backups")]
    options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", *left_out]
    subprocess.run(["tar", *options, "-cJf", site.archive, *names], cwd=site.folder, check=True)  # noqa: S603, S607


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda text: Path(text).absolute())
    parser.add_argument("--cluster", action="store_true")
    options = parser.parse_args()
    version = subprocess.check_output([options.program, "--version"], text=True).split()[-1]  # noqa: S603
    name = f"{version}-cluster" if options.cluster else version
    with tempfile.TemporaryDirectory() as folder, site_of(name, Path(folder), options.program) as site:
        if site.archive.exists():
            parser.error(f"{site.archive} exists, and the data of a release is never recorded again")
        pack(site, record_cluster(site) if options.cluster else record_node_and_edge(site))


if __name__ == "__main__":
    main()
