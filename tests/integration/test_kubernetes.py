"""``discovery sync kubernetes`` as a process, between a replayed API server and a real node, seen by DNS."""

from __future__ import annotations

import contextlib
import itertools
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
TTL_S = 1.0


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
    """``discovery sync kubernetes``, killed at the end."""

    def __init__(self, node: Node, api: ApiServer, log: Path, *options: str) -> None:
        self.log = log
        self._line = [str(Path(sys.executable).with_name("discovery")), "sync", "kubernetes", "--api", api.url]
        self._line += ["--server", node.url, *options]
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._line, stdin=subprocess.DEVNULL, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def says(self, text: str) -> None:
        eventually(lambda: text in self.log.read_text(), WAIT_S, f"{text!r} in its log:\n{self.log.read_text()}")


Start = Callable[..., Process]
CLUSTERS = itertools.count()


@pytest.fixture
def start(node: Node, api: ApiServer, tmp_path: Path) -> Iterator[Start]:
    """Each test is a cluster of its own name, so that none looks at another's."""
    started: list[Process] = []

    def run(*options: str, cluster: str = "") -> Process:
        log = tmp_path / f"{len(started)}.log"
        one = Process(node, api, log, "--cluster", cluster or f"t{next(CLUSTERS)}", *options)
        started.append(one)
        return one

    yield run
    for one in started:
        with contextlib.suppress(ProcessLookupError):
            one.kill()


def shows(node: Node, name: str, *addresses: str) -> None:
    eventually(lambda: sorted(node.query(name).addresses) == sorted(addresses), WAIT_S, f"{name} as {addresses}")


def test_pods_come_change_and_go(node: Node, api: ApiServer, start: Start) -> None:
    api.service("web", clusterIP="10.96.0.7", ports=[{"port": 80}])
    api.slice("web", pod("web-0", "10.1.0.7"), pod("web-1", "10.1.0.8"))
    for name in ("a", "b", "c"):  # more than a page
        api.service(f"more-{name}", clusterIP="None")
        api.slice(f"more-{name}", pod(f"more-{name}", "10.1.1.1"))
    start()
    shows(node, "web.default", "10.1.0.7", "10.1.0.8")
    shows(node, "more-c.default", "10.1.1.1")
    assert (
        "0 1 8080 10-1-1-1.more-a.default.svc.cluster.local." in node.query("_http._tcp.more-a.default", "SRV").answers
    )
    api.slice("web", pod("web-0", "10.1.0.7", ready=False), pod("web-2", "10.1.0.9"))
    shows(node, "web.default", "10.1.0.9")
    api.delete("endpointslices", "web-abc12")
    api.delete("services", "more-a")
    shows(node, "web.default")
    shows(node, "more-a.default")
    assert node.request("GET", "namespaces/default/services/more-a/instances").json()["instances"] == []


def test_kinds_of_services_follow_their_changes(node: Node, api: ApiServer, start: Start) -> None:
    api.service("k", clusterIP="10.96.0.8", ports=[{"name": "http", "port": 80, "protocol": "TCP"}])
    api.slice("k", pod("k-0", "10.1.2.7"))
    api.service("db", type="ExternalName", externalName="db.example.com")
    start("--answer", "cluster-ip")
    shows(node, "k.default", "10.96.0.8")
    eventually(lambda: node.query("db.default", "CNAME").answers == ("db.example.com.",), WAIT_S)
    api.service("k", clusterIP="None")
    shows(node, "k.default", "10.1.2.7")
    api.service("k", type="ExternalName", externalName="k.example.com")
    eventually(lambda: node.query("k.default", "CNAME").answers == ("k.example.com.",), WAIT_S)
    api.service("k", clusterIP="None", publishNotReadyAddresses=True)
    api.slice("k", pod("k-0", "10.1.2.7", ready=False))
    shows(node, "k.default", "10.1.2.7")
    api.delete("services", "db")
    eventually(lambda: node.request("GET", "namespaces/default/services/db").status == 404, WAIT_S)


def test_an_api_server_that_is_away_takes_nothing_away(node: Node, api: ApiServer, start: Start) -> None:
    api.service("stay", clusterIP="None")
    api.slice("stay", pod("stay-0", "10.1.3.7"))
    running = start("--ttl", str(TTL_S))
    shows(node, "stay.default", "10.1.3.7")
    api.error_status = 503
    api.end_watches()
    running.says("the API server says 503: not now; what is known stays")
    over = time.monotonic() + 2.5 * TTL_S
    eventually(lambda: time.monotonic() > over)  # an unrenewed lease would have ended by now
    shows(node, "stay.default", "10.1.3.7")
    api.put("services", {"metadata": {"name": "other"}, "spec": {"clusterIP": "None"}})
    api.slice("stay", pod("stay-1", "10.1.3.8"))
    api.compact()  # and it remembers nothing of before
    api.error_status = 0
    shows(node, "stay.default", "10.1.3.8")


def test_another_process_goes_on_without_a_gap_and_removes_what_went_meanwhile(
    node: Node, api: ApiServer, start: Start
) -> None:
    for name, address in (("old", "10.1.4.7"), ("kept", "10.1.4.8")):
        api.service(name, clusterIP="None")
        api.slice(name, pod(f"{name}-0", address))
    first = start("--ttl", "30")
    shows(node, "old.default", "10.1.4.7")
    shows(node, "kept.default", "10.1.4.8")
    before = node.request("GET", "namespaces/default/services/kept/instances").json()["instances"][0]
    lease = f"leases/{before['lease']['id']}"
    first.kill()
    left_s = 27  # of 30: a renewal shows for three seconds
    eventually(lambda: node.request("GET", lease).json()["remaining"] < left_s, WAIT_S, "its lease running down")
    api.delete("endpointslices", "old-abc12")
    first.start()
    shows(node, "old.default")
    eventually(lambda: node.request("GET", lease).json()["remaining"] > left_s, WAIT_S, "its lease renewed")
    after = node.request("GET", "namespaces/default/services/kept/instances").json()["instances"][0]
    assert (after["revision"], after["lease"]["id"]) == (before["revision"], before["lease"]["id"])


def test_when_it_dies_its_leases_end_and_all_goes(node: Node, api: ApiServer, start: Start) -> None:
    api.service("mortal", clusterIP="None")
    api.slice("mortal", pod("mortal-0", "10.1.5.7"))
    running = start("--ttl", "1")
    shows(node, "mortal.default", "10.1.5.7")
    running.kill()
    shows(node, "mortal.default")
    running.start()
    shows(node, "mortal.default", "10.1.5.7")


def test_two_clusters_keep_apart_and_others_settings_are_left_alone(node: Node, api: ApiServer, start: Start) -> None:
    node.register("both", "own", "10.1.6.1")
    node.request("PUT", "namespaces/default/services/theirs", {"type": "external", "external_name": "a.example.com"})
    api.service("both", clusterIP="None")
    api.slice("both", pod("p", "10.1.6.2"))
    api.service("theirs", type="ExternalName", externalName="b.example.com")
    running = start(cluster="one")
    running.says("default/theirs: has settings that were not made here")
    start(cluster="two")
    eventually(lambda: len(node.request("GET", "namespaces/default/services/both/instances").json()["instances"]) == 3)
    api.delete("services", "both")
    shows(node, "both.default", "10.1.6.1")
    assert node.query("theirs.default", "CNAME").answers == ("a.example.com.",)


def test_a_token_is_shown_and_a_refusal_is_told(node: Node, api: ApiServer, start: Start, tmp_path: Path) -> None:
    api.token = "secret"
    api.service("safe", clusterIP="None")
    api.slice("safe", pod("safe-0", "10.1.7.7"))
    token = tmp_path / "token"
    token.write_text("wrong\n")
    running = start("--api-token-file", str(token))
    running.says("the API server says 401: who is it")
    token.write_text("secret\n")  # as a service account's token is renewed
    shows(node, "safe.default", "10.1.7.7")
    assert "secret" not in running.log.read_text()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ([], "no API server: run in a pod with a service account, or give --kubeconfig or --api"),
        (["--api", "ftp://x"], "write https://HOST:PORT"),
        (["--kubeconfig", "pyproject.toml"], "is no kubeconfig in JSON"),
        (["--api", "http://127.0.0.1:1", "--cluster", "No_Label"], "RFC 1123 label"),
        (["--api", "http://127.0.0.1:1", "--ttl", "1ms"], "must be 1 s to 24 h"),
    ],
)
def test_what_makes_no_sense_ends_with_two(options: list[Any], text: str) -> None:
    line = [str(Path(sys.executable).with_name("discovery")), "sync", "kubernetes", *options]
    done = subprocess.run(line, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, text in " ".join(done.stderr.split())) == (2, True), done.stderr
