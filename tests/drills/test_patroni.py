"""Real Patroni and PostgreSQL with default timings: a partition never leaves two writable primaries.

Each Patroni uses the node on its own host. The test runs on the bridge, so it can write to both sides.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster.hosts import NETWORK, Hosts, cluster_on, hosts
from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.requirements import require_client, require_package, require_root, require_tool

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

WAIT_S = 180
# PostgreSQL refuses to run as root. The PID namespace ends its processes together with Patroni.
UNSHARE = ("--map-user=nobody", "--pid", "--mount-proc", "--ipc", "--kill-child")


class Commit(NamedTuple):
    """Monotonic times between which a commit happened."""

    sent: float
    acknowledged: float


@pytest.fixture
def network() -> Iterator[Hosts]:
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    with hosts(3) as network, network.inside():
        yield network


@pytest.fixture
def cluster(network: Hosts, tmp_path: Path) -> Iterator[Cluster]:
    with contextlib.closing(cluster_on(network, tmp_path)) as cluster:
        yield cluster.start()


def postgres_bin() -> Path:
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not installed:
        raise unittest.SkipTest("needs initdb: apt-get install postgresql")
    return installed[-1].parent


@contextlib.contextmanager
def patroni(node: Node) -> Iterator[None]:
    """Run Patroni on the node's host. No timing is configured, and no watchdog device is used."""
    folder = node.folder / f"patroni-{node.id}"
    folder.mkdir()
    config = {
        "scope": "pg",
        "name": node.id,
        "consul": {"url": node.url},
        "restapi": {"listen": f"{node.host}:8008", "connect_address": f"{node.host}:8008"},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": {}, "initdb": ["no-locale"]},
        "postgresql": {
            "listen": f"{node.host}:5432",
            "connect_address": f"{node.host}:5432",
            "data_dir": str(folder / "data"),
            "bin_dir": str(postgres_bin()),
            "pgpass": str(folder / "pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "pg_hba": [f"host {database} all {NETWORK}.0/24 trust" for database in ("all", "replication")],
            "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
        },
    }
    (folder / "patroni.yml").write_text(json.dumps(config))
    command = [*node.prefix, require_tool("unshare", "util-linux"), *UNSHARE, require_client("patroni"), "patroni.yml"]
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process:
        try:
            yield
        finally:
            process.kill()


def sql(node: Node, statement: str) -> object:
    """Run a statement on the node's host; return its first value, or ``None`` if it failed or found no row."""
    psycopg = require_package("psycopg2")
    try:
        with contextlib.closing(psycopg.connect(host=node.host, port=5432, user="postgres", connect_timeout=5)) as db:
            db.autocommit = True
            cursor = db.cursor()
            cursor.execute(statement)
            row = cursor.fetchone()
            return row[0] if row else None
    except psycopg.Error:
        return None


@contextlib.contextmanager
def inserting(node: Node) -> Iterator[list[Commit]]:
    """Try to insert rows throughout the block, and collect the commits."""
    commits: list[Commit] = []
    stop = threading.Event()

    def insert() -> None:
        while not stop.wait(0.05):
            sent = time.monotonic()
            if sql(node, "INSERT INTO writes DEFAULT VALUES RETURNING true"):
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


@pytest.mark.parametrize(("raft_role", "cut_after_s"), [("follower", 1), ("follower", 8), ("leader", 1)])
def test_old_primary_stops_before_the_new_one_commits(
    network: Hosts, cluster: Cluster, print_result: Callable[[str], None], raft_role: str, cut_after_s: int
) -> None:
    new, follower = cluster.followers()
    old = cluster.leader() if raft_role == "leader" else follower
    with contextlib.ExitStack() as stack:
        stack.enter_context(patroni(old))
        eventually(lambda: old.request("GET", "/v1/kv/service/pg/leader").status == 200, WAIT_S, "the first primary")
        eventually(lambda: sql(old, "CREATE TABLE IF NOT EXISTS writes (id serial); SELECT true"), WAIT_S, "the table")
        stack.enter_context(patroni(new))
        old_commits, new_commits = stack.enter_context(inserting(old)), stack.enter_context(inserting(new))
        eventually(lambda: sql(new, "SELECT status = 'streaming' FROM pg_stat_wal_receiver"), WAIT_S, "replication")

        eventually(lambda: 0 <= seconds_since_renewal(old) - cut_after_s < 1, WAIT_S, "the moment to cut")
        network.isolate(cluster.nodes.index(old))
        cut_at = time.monotonic()
        eventually(lambda: new_commits, WAIT_S, "a commit at the new primary")
        eventually(lambda: sql(old, "SELECT pg_is_in_recovery()"), WAIT_S, "the demotion of the old primary")

    last_s, first_s = old_commits[-1].acknowledged - cut_at, new_commits[0].sent - cut_at
    print_result(
        f"Raft {raft_role} cut off {cut_after_s} s after a renewal: "
        f"old primary's last commit at {last_s:.1f} s, new primary's first at {first_s:.1f} s"
    )
    assert 0 < last_s < first_s
