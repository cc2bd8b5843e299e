"""``discovery sync kubernetes`` as a process between a fake API server and a real node, observed through DNS."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.nodes import Node, eventually
from harness.fakes.kubernetes import ApiServer, pod

WAIT_S = 30.0
TTL_S = 5.0


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node("n1", tmp_path_factory.mktemp("kubernetes"))
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


@pytest.fixture
def api() -> Iterator[ApiServer]:
    server = ApiServer()
    yield server
    server.close()


class Process:
    """A ``discovery sync kubernetes`` process."""

    def __init__(self, node: Node, api: ApiServer, log: Path, *options: str) -> None:
        self.log = log
        self._command = [str(Path(sys.executable).with_name("discovery")), "sync", "kubernetes", "--api", api.url]
        self._command += ["--server", node.url, *options]
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_for_log(self, text: str) -> None:
        eventually(lambda: text in self.log.read_text(), WAIT_S, f"{text!r} in its log:\n{self.log.read_text()}")


Start = Callable[..., Process]
CLUSTERS = itertools.count()


@pytest.fixture
def start(node: Node, api: ApiServer, tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a sync. Each gets a unique cluster name by default, which isolates the tests."""
    started: list[Process] = []

    def run(*options: str, cluster: str = "") -> Process:
        log = tmp_path / f"{len(started)}.log"
        process = Process(node, api, log, "--cluster", cluster or f"t{next(CLUSTERS)}", *options)
        started.append(process)
        return process

    yield run
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def wait_for_dns(node: Node, name: str, *addresses: str) -> None:
    eventually(lambda: sorted(node.query(name).addresses) == sorted(addresses), WAIT_S, f"{name} as {addresses}")


def test_pod_changes_reach_dns(node: Node, api: ApiServer, start: Start) -> None:
    api.service("web", clusterIP="10.96.0.7", ports=[{"port": 80}])
    api.slice("web", pod("web-0", "10.1.0.7"), pod("web-1", "10.1.0.8"))
    for name in ("a", "b", "c"):  # more than a page
        api.service(f"more-{name}", clusterIP="None")
        api.slice(f"more-{name}", pod(f"more-{name}", "10.1.1.1"))
    start()
    wait_for_dns(node, "web.default", "10.1.0.7", "10.1.0.8")
    wait_for_dns(node, "more-c.default", "10.1.1.1")
    assert (
        "0 1 8080 10-1-1-1.more-a.default.svc.cluster.local." in node.query("_http._tcp.more-a.default", "SRV").answers
    )
    api.slice("web", pod("web-0", "10.1.0.7", ready=False), pod("web-2", "10.1.0.9"))
    wait_for_dns(node, "web.default", "10.1.0.9")
    api.delete("endpointslices", "web-abc12")
    api.delete("services", "more-a")
    wait_for_dns(node, "web.default")
    wait_for_dns(node, "more-a.default")
    assert node.request("GET", "namespaces/default/services/more-a/instances").json()["instances"] == []


def test_service_type_changes_reach_dns(node: Node, api: ApiServer, start: Start) -> None:
    api.service("k", clusterIP="10.96.0.8", ports=[{"name": "http", "port": 80, "protocol": "TCP"}])
    api.slice("k", pod("k-0", "10.1.2.7"))
    api.service("db", type="ExternalName", externalName="db.example.com")
    start("--answer", "cluster-ip")
    wait_for_dns(node, "k.default", "10.96.0.8")
    eventually(lambda: node.query("db.default", "CNAME").answers == ("db.example.com.",), WAIT_S)
    api.service("k", clusterIP="None")
    wait_for_dns(node, "k.default", "10.1.2.7")
    api.service("k", type="ExternalName", externalName="k.example.com")
    eventually(lambda: node.query("k.default", "CNAME").answers == ("k.example.com.",), WAIT_S)
    api.service("k", clusterIP="None", publishNotReadyAddresses=True)
    api.slice("k", pod("k-0", "10.1.2.7", ready=False))
    wait_for_dns(node, "k.default", "10.1.2.7")
    api.delete("services", "db")
    eventually(lambda: node.request("GET", "namespaces/default/services/db").status == 404, WAIT_S)


def test_api_server_outage_removes_nothing(node: Node, api: ApiServer, start: Start) -> None:
    api.service("stay", clusterIP="None")
    api.slice("stay", pod("stay-0", "10.1.3.7"))
    running = start("--ttl", str(TTL_S))
    wait_for_dns(node, "stay.default", "10.1.3.7")
    api.error_status = 503
    api.end_watches()
    running.wait_for_log("the API server returned 503: unavailable; keeping the last known state")
    deadline = time.monotonic() + TTL_S + 2
    eventually(lambda: time.monotonic() > deadline)  # a lease that was not renewed would have expired by now
    wait_for_dns(node, "stay.default", "10.1.3.7")
    api.put("services", {"metadata": {"name": "other"}, "spec": {"clusterIP": "None"}})
    api.slice("stay", pod("stay-1", "10.1.3.8"))
    api.compact()  # forces a new list
    api.error_status = 0
    wait_for_dns(node, "stay.default", "10.1.3.8")


def test_restart_keeps_leases_and_removes_deleted_pods(node: Node, api: ApiServer, start: Start) -> None:
    for name, address in (("old", "10.1.4.7"), ("kept", "10.1.4.8")):
        api.service(name, clusterIP="None")
        api.slice(name, pod(f"{name}-0", address))
    first = start("--ttl", "30")
    wait_for_dns(node, "old.default", "10.1.4.7")
    wait_for_dns(node, "kept.default", "10.1.4.8")
    before = node.request("GET", "namespaces/default/services/kept/instances").json()["instances"][0]
    lease = f"leases/{before['lease']['id']}"
    first.kill()
    left_s = 27  # out of 30, so a renewal is visible for three seconds
    eventually(lambda: node.request("GET", lease).json()["remaining"] < left_s, WAIT_S, "the lease to age")
    api.delete("endpointslices", "old-abc12")
    first.start()
    wait_for_dns(node, "old.default")
    eventually(lambda: node.request("GET", lease).json()["remaining"] > left_s, WAIT_S, "the lease renewal")
    after = node.request("GET", "namespaces/default/services/kept/instances").json()["instances"][0]
    assert (after["revision"], after["lease"]["id"]) == (before["revision"], before["lease"]["id"])


def test_instances_expire_when_sync_dies(node: Node, api: ApiServer, start: Start) -> None:
    api.service("brief", clusterIP="None")
    api.slice("brief", pod("brief-0", "10.1.5.7"))
    running = start("--ttl", "1")
    wait_for_dns(node, "brief.default", "10.1.5.7")
    running.kill()
    wait_for_dns(node, "brief.default")
    running.start()
    wait_for_dns(node, "brief.default", "10.1.5.7")


def test_clusters_are_separate_and_foreign_settings_are_kept(node: Node, api: ApiServer, start: Start) -> None:
    node.register("both", "own", "10.1.6.1")
    node.request("PUT", "namespaces/default/services/theirs", {"type": "external", "external_name": "a.example.com"})
    api.service("both", clusterIP="None")
    api.slice("both", pod("p", "10.1.6.2"))
    api.service("theirs", type="ExternalName", externalName="b.example.com")
    running = start(cluster="one")
    running.wait_for_log("default/theirs: has settings that the sync did not create")
    start(cluster="two")
    eventually(lambda: len(node.request("GET", "namespaces/default/services/both/instances").json()["instances"]) == 3)
    api.delete("services", "both")
    wait_for_dns(node, "both.default", "10.1.6.1")
    assert node.query("theirs.default", "CNAME").answers == ("a.example.com.",)


def test_rejected_token_is_logged_and_rotated_token_is_used(
    node: Node, api: ApiServer, start: Start, tmp_path: Path
) -> None:
    api.token = "secret"
    api.service("safe", clusterIP="None")
    api.slice("safe", pod("safe-0", "10.1.7.7"))
    token = tmp_path / "token"
    token.write_text("wrong\n")
    running = start("--api-token-file", str(token))
    running.wait_for_log("the API server returned 401: Unauthorized")
    token.write_text("secret\n")  # as when a service account token is rotated
    wait_for_dns(node, "safe.default", "10.1.7.7")
    assert "secret" not in running.log.read_text()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ([], "no API server configured: run in a pod with a service account, or pass --kubeconfig or --api"),
        (["--api", "ftp://x"], "use https://HOST:PORT"),
        (["--kubeconfig", "pyproject.toml"], "as a JSON kubeconfig"),
        (["--api", "http://127.0.0.1:1", "--cluster", "No_Label"], "RFC 1123 label"),
        (["--api", "http://127.0.0.1:1", "--ttl", "1ms"], "must be 1 s to 24 h"),
    ],
)
def test_invalid_options_exit_with_status_2(options: list[Any], text: str) -> None:
    command = [str(Path(sys.executable).with_name("discovery")), "sync", "kubernetes", *options]
    # If the tests run in a pod, the command must not find that pod's API server.
    env = {name: value for name, value in os.environ.items() if not name.startswith("KUBERNETES_")}
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, env=env, check=False)
    assert (result.returncode, text in " ".join(result.stderr.split())) == (2, True), result.stderr
