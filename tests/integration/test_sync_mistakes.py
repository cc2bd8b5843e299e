"""A sync that is started with the wrong source or scope keeps the instances that it has mirrored."""

import contextlib
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.fakes.kubernetes import ApiServer, pod
from harness.kubernetes.sync import WAIT_S, wait_for_dns
from harness.sources.etcd import Etcd
from harness.sources.following import run_sync, running_sync, wait_for_stale
from harness.waiting import eventually

A, B = "10.0.0.1", "10.0.0.2"
TTL_S = 15  # a replica must start before the lease of its predecessor ends, also on a busy machine


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Etcd]:
    server = Etcd(tmp_path)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.mark.system
def test_mistyped_domain_removes_nothing(etcd: Etcd, node: Node, tmp_path: Path) -> None:
    etcd.write({"/skydns/internal/corp/web/a": {"host": A}})
    log = tmp_path / "sync.log"
    options = "--source", etcd.url, "--namespace", "typo", "--name", "typo", "--ttl", str(TTL_S)
    with running_sync(log, "etcd", *options, "--domain", "corp.internal") as first:
        wait_for_dns(node, "web.typo", A)
        with running_sync(log, "etcd", *options) as second:
            assert second.process.wait(15) == 1
        first.process.terminate()
        first.process.wait(WAIT_S)
    with running_sync(log, "etcd", *options, "--domain", "corp.intrenal"):
        wait_for_stale(node, "etcd/typo")
        time.sleep(TTL_S + 1)  # the instance must outlast its lease
        assert node.query("web.typo").addresses == [A]
        assert "keys /skydns/intrenal/corp/" in run_cli("sync", "status").stdout


@pytest.mark.system
def test_rebuilt_etcd_removes_nothing(etcd: Etcd, node: Node, tmp_path: Path) -> None:
    etcd.write({"/skydns/local/skydns/web/a": {"host": A}})
    with running_sync(tmp_path / "sync.log", "etcd", "--source", etcd.url, "--namespace", "rebuilt") as sync:
        wait_for_dns(node, "web.rebuilt", A)
        etcd.stop()
        shutil.rmtree(tmp_path / "etcd")
        etcd.start()
        eventually(lambda: "never had a key" in sync.log.read_text() or not node.query("web.rebuilt").addresses, WAIT_S)
        assert node.query("web.rebuilt").addresses == [A]
        etcd.write({"/skydns/local/skydns/web/b": {"host": B}})
        wait_for_dns(node, "web.rebuilt", B)


def test_other_kubernetes_cluster_is_refused_unless_replacing(node: Node, tmp_path: Path) -> None:
    with contextlib.closing(ApiServer()) as production, contextlib.closing(ApiServer()) as staging:
        for api, address in ((production, A), (staging, B)):
            api.put("services", {"metadata": {"name": "shop", "uid": address}, "spec": {"clusterIP": "None"}})
            api.slice("shop", pod("shop-0", address))
        assert run_sync(tmp_path, "kubernetes", "--api", production.url, "--once").returncode == 0

        refused = run_sync(tmp_path, "kubernetes", "--api", staging.url, "--once")
        assert node.query("shop.default").addresses == [A]
        assert refused.returncode == 1

        run_cli(*refused.stderr.split("`")[1].split()[1:])
        assert run_sync(tmp_path, "kubernetes", "--api", staging.url, "--once").returncode == 0
        wait_for_dns(node, "shop.default", B)


@pytest.mark.parametrize("typo", ["--selector=app=wbe", "--namespace=shpo"])
def test_changed_filter_that_matches_nothing_is_refused(node: Node, tmp_path: Path, typo: str) -> None:
    name = typo[2:5]
    with contextlib.closing(ApiServer()) as api:
        api.put("services", {"metadata": {"name": name, "labels": {"app": "web"}}, "spec": {"clusterIP": "None"}})
        api.slice(name, pod("web-0", A))
        options = "kubernetes", "--api", api.url, "--cluster", name, "--once"
        assert run_sync(tmp_path, *options).returncode == 0

        refused = run_sync(tmp_path, *options, typo)
        assert node.query(f"{name}.default").addresses == [A]
        assert refused.returncode == 1
        assert "matches nothing" in refused.stderr

        assert run_sync(tmp_path, *options, "--selector=app=web").returncode == 0
        api.delete("services", name)
        assert run_sync(tmp_path, *options, "--selector=app=web").returncode == 0
        wait_for_dns(node, f"{name}.default")
