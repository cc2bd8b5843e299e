"""Real Patroni and PostgreSQL with default timings: failover, service registration, and never two writable primaries.

Each Patroni uses the agent on its own host. The test runs on the bridge, so it can write to both sides of a partition.
With ``CONSUL_PROGRAMS_SYSTEM=consul``, the failover test runs against real Consul.
"""

import contextlib
import json
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster.hosts import NETWORK
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_client, require_package
from harness.consul.deployment import Deployment, deployment
from harness.consul.host import Host
from harness.consul.services import wait_passing
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

WAIT_S = 180
# PostgreSQL refuses to run as root. The PID namespace ends its processes together with Patroni.
UNSHARE = ("--map-user=nobody", "--pid", "--mount-proc", "--ipc", "--kill-child")


class Commit(NamedTuple):
    """Monotonic times between which a commit happened."""

    sent: float
    acknowledged: float


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Deployment]:
    with deployment(tmp_path) as site, site.network.inside():
        yield site


def postgres_bin() -> Path:
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not installed:
        raise unittest.SkipTest("needs initdb: apt-get install postgresql")
    return installed[-1].parent


@contextlib.contextmanager
def patroni(host: Host) -> Iterator[None]:
    """Run Patroni on a host. No timing is configured, and no watchdog device is used."""
    folder = host.folder
    config = {
        "scope": "pg",
        "name": host.name,
        "consul": {"host": "127.0.0.1:8500", "register_service": True},
        "restapi": {"listen": f"{host.address}:8008", "connect_address": f"{host.address}:8008"},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": {}, "initdb": ["no-locale"]},
        "postgresql": {
            "listen": f"{host.address}:5432",
            "connect_address": f"{host.address}:5432",
            "data_dir": str(folder / "data"),
            "bin_dir": str(postgres_bin()),
            "pgpass": str(folder / "pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "pg_hba": [f"host {database} all {NETWORK}.0/24 trust" for database in ("all", "replication")],
            "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
        },
    }
    (folder / "patroni.yml").write_text(json.dumps(config))
    with host.running("unshare", *UNSHARE, require_client("patroni"), "patroni.yml"):
        yield


def sql(address: str, statement: str) -> object:
    """Run a statement on a server; return its first value, or ``None`` if it failed or found no row."""
    psycopg = require_package("psycopg2")
    try:
        with contextlib.closing(psycopg.connect(host=address, port=5432, user="postgres", connect_timeout=5)) as db:
            db.autocommit = True
            cursor = db.cursor()
            cursor.execute(statement)
            row = cursor.fetchone()
            return row[0] if row else None
    except psycopg.Error:
        return None


@contextlib.contextmanager
def inserting(host: Host) -> Iterator[list[Commit]]:
    """Try to insert rows throughout the block, and collect the commits."""
    commits: list[Commit] = []
    stop = threading.Event()

    def insert() -> None:
        while not stop.wait(0.05):
            sent = time.monotonic()
            if sql(host.address, "INSERT INTO writes DEFAULT VALUES RETURNING true"):
                commits.append(Commit(sent, time.monotonic()))

    with ThreadPoolExecutor(1) as pool:
        inserts = pool.submit(insert)
        try:
            yield commits
        finally:
            stop.set()
            inserts.result()


def seconds_since_renewal(node: Node) -> float:
    """Return the age of the last renewal of the session that holds Patroni's leader key."""
    session = node.request("GET", "/v1/kv/service/pg/leader").json()[0]["Session"]
    lease_id = node.request("GET", f"kv/consul/session/{session}").headers["x-key-lease"]
    lease = node.request("GET", f"leases/{lease_id}").json()
    return lease["ttl"] - (lease["remaining"] or 0)


@contextlib.contextmanager
def replicating(primary: Host, replica: Host) -> Iterator[None]:
    """Run a primary that has the table ``writes``, and a streaming replica."""
    with patroni(primary):
        eventually(lambda: primary.request("GET", "/v1/kv/service/pg/leader").status == 200, WAIT_S, "the primary")
        create = "CREATE TABLE IF NOT EXISTS writes (id serial); SELECT true"
        eventually(lambda: sql(primary.address, create), WAIT_S, "the table")
        with patroni(replica):
            streams = "SELECT status = 'streaming' FROM pg_stat_wal_receiver"
            eventually(lambda: sql(replica.address, streams), WAIT_S, "replication")
            yield


@pytest.mark.parametrize(("old_name", "new_name"), [("n4", "n2"), ("n2", "n4")], ids=["edge-to-node", "node-to-edge"])
def test_registered_service_follows_a_failover(
    site: Deployment, print_result: Callable[[str], None], old_name: str, new_name: str
) -> None:
    old, new, reader = site[old_name], site[new_name], site["n5"]

    def resolve(role: str) -> list[str]:
        return reader.query(f"{role}.pg.service.consul").addresses

    with replicating(old, new):
        wait_passing(reader, "pg", old, query="tag=primary")
        wait_passing(reader, "pg", new, query="tag=replica")
        eventually(lambda: (resolve("primary"), resolve("replica")) == ([old.address], [new.address]), WAIT_S, "DNS")
        assert sql(resolve("primary")[0], "INSERT INTO writes DEFAULT VALUES RETURNING true")
        eventually(lambda: sql(new.address, "SELECT count(*) FROM writes"), WAIT_S, "the row at the replica")

        old.kill()
        killed_at = time.monotonic()
        eventually(lambda: resolve("primary") == [new.address], WAIT_S, "the new primary in DNS")
        print_result(
            f"{old_name} killed at {site.system}: new primary in DNS after {time.monotonic() - killed_at:.1f} s"
        )
        eventually(lambda: sql(new.address, "INSERT INTO writes DEFAULT VALUES RETURNING true"), WAIT_S, "a commit")
        assert sql(new.address, "SELECT count(*) FROM writes") == 2
        assert resolve("replica") == []


@pytest.mark.parametrize(("role", "cut_after_s"), [("follower", 1), ("follower", 8), ("leader", 1), ("edge", 1)])
def test_old_primary_stops_before_the_new_one_commits(
    site: Deployment, print_result: Callable[[str], None], role: str, cut_after_s: int
) -> None:
    if site.system == "consul":
        pytest.skip("this test reads the time of a renewal from the native API")
    leader = site.leader()
    new, follower = (host for host in site.servers if host is not leader)
    old = {"leader": leader, "follower": follower, "edge": site["n4"]}[role]
    with replicating(old, new), inserting(old) as old_commits, inserting(new) as new_commits:
        eventually(lambda: 0 <= seconds_since_renewal(leader.agent) - cut_after_s < 1, WAIT_S, "the moment to cut")
        site.network.isolate(old.number)
        cut_at = time.monotonic()
        eventually(lambda: new_commits, WAIT_S, "a commit at the new primary")
        eventually(lambda: sql(old.address, "SELECT pg_is_in_recovery()"), WAIT_S, "the demotion of the old primary")

    last_s, first_s = old_commits[-1].acknowledged - cut_at, new_commits[0].sent - cut_at
    print_result(
        f"{role} cut off {cut_after_s} s after a renewal: "
        f"old primary's last commit at {last_s:.1f} s, new primary's first at {first_s:.1f} s"
    )
    assert 0 < last_s < first_s
