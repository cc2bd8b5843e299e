"""Three real nodes with mutual TLS and certificates from `discovery certs`: setup, failures and renewal."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.security.ca import Pair
from discovery.security.server_tls import TlsFiles
from harness.cluster.certificates import Authority, options
from harness.cluster.nodes import Cluster, Node, free_port
from harness.waiting import eventually

TIMEOUT_S = 60.0


def certs(folder: Path, *arguments: str) -> str:
    argv = [str(Path(sys.executable).with_name("discovery")), "certs", *arguments, "--dir", str(folder)]
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=60).stdout


def files_of(folder: Path, node: str) -> TlsFiles:
    return TlsFiles(str(folder / f"{node}.pem"), str(folder / f"{node}-key.pem"), str(folder / "ca.pem"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    certs(folder, "init")
    for node in ("n1", "n2", "n3"):
        certs(folder, "issue", node, "--address", "127.0.0.1")
    return folder


@pytest.fixture(scope="module")
def cluster(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    for node in cluster:
        node.options = options(files_of(folder, node.id))
    try:
        yield cluster.start()
    finally:
        cluster.close()


def fully_connected(cluster: Cluster) -> bool:
    """Return whether every node reports every member as alive."""
    return all(member["alive"] for node in cluster for member in node.request("GET", "cluster").json()["members"])


def write(node: Node, key: str) -> None:
    eventually(lambda: node.request("PUT", f"kv/{key}", b"1").status == 200, TIMEOUT_S, f"a write at {node.id}")


def disconnects(cluster: Cluster) -> int:
    """Return the number of peer connections that have closed so far."""
    return sum(len(re.findall(r"peer \S+ disconnected", node.log())) for node in cluster)


@pytest.fixture
def stopped_node(cluster: Cluster) -> Iterator[Node]:
    """Stop a follower so that the test can start it with other options, and restore it afterwards."""
    node = cluster.followers()[0]
    before = node.options
    assert node.terminate() == 0
    try:
        yield node
    finally:
        if node.process is not None:
            node.kill()
        node.options = before
        node.restart()
        eventually(lambda: fully_connected(cluster), TIMEOUT_S, "all nodes to reconnect")


def assert_excluded(cluster: Cluster, node: Node, options: tuple[str, ...], message: str) -> None:
    """Start ``node`` with other options. Check that a node logs ``message`` and the cluster works without it.

    Such messages are logged at most once per peer in 10 s.
    """
    before = {other.id: len(other.log()) for other in cluster.running}
    node.options = options
    node.start()

    def other_logs() -> str:
        return "".join(other.log()[before[other.id] :] for other in cluster.running if other is not node)

    eventually(lambda: message in other_logs() + node.log(), TIMEOUT_S, message)
    for other in cluster.running:
        if other is not node:
            write(other, f"without-{node.id}")
            members = other.request("GET", "cluster").json()["members"]
            assert [member["alive"] for member in members if member["id"] == node.id] == [False]


def test_cluster_bootstraps_and_serves(cluster: Cluster) -> None:
    eventually(lambda: fully_connected(cluster), TIMEOUT_S, "all nodes to connect")
    for node in cluster:
        assert node.register(f"of-{node.id}", "a", "10.0.0.1", ttl=None).status == 201
        for other in cluster:
            eventually(lambda n=node, o=other: o.query(f"of-{n.id}.default").addresses == ["10.0.0.1"], TIMEOUT_S)
    metrics = cluster["n1"].request("GET", "/metrics").body.decode()
    [expiry] = re.findall(r"^discovery_tls_certificate_expiry_timestamp_seconds\{.*\} (\S+)$", metrics, re.M)
    assert 364 < (float(expiry) - time.time()) / 86400 <= 365
    assert 'discovery_tls_certificate_unfit{shown_to="peers"} 0.0' in metrics


def test_raft_port_sends_no_plaintext(cluster: Cluster) -> None:
    """A client without a certificate receives nothing but TLS records."""
    with socket.create_connection((cluster["n3"].host, cluster["n3"].raft_port), timeout=30) as sock:
        sock.sendall(b"\x00\x00\x00\x2a" + bytes(42))
        received = b""
        try:
            while data := sock.recv(4096):
                received += data
        except ConnectionResetError:
            pass
    assert received == b"" or received.startswith(b"\x15\x03")  # a TLS alert


def test_node_without_a_certificate_is_excluded(cluster: Cluster, stopped_node: Node) -> None:
    assert_excluded(cluster, stopped_node, (), "it needs --tls-cert, --tls-key and --tls-ca")


def test_node_with_a_certificate_of_another_ca_is_excluded(
    cluster: Cluster, stopped_node: Node, tmp_path: Path
) -> None:
    other = Authority(tmp_path / "other")
    message = "presented a certificate from an untrusted CA: compare --tls-ca on both nodes"
    assert_excluded(cluster, stopped_node, other.options(stopped_node.id), message)


def test_node_with_an_expired_certificate_serves_dns_and_rejoins_after_renewal(
    cluster: Cluster, stopped_node: Node, folder: Path, tmp_path: Path
) -> None:
    assert cluster.leader().register("kept", "a", "10.0.0.9", ttl=None).status == 201
    authority = Authority(tmp_path / "own")
    authority.pair = Pair((folder / "ca.pem").read_bytes(), (folder / "ca-key.pem").read_bytes())
    authority.ca.write_bytes(authority.pair.cert)
    files = authority.files(stopped_node.id, days=1, age_days=2)
    assert_excluded(cluster, stopped_node, options(files), "presented a certificate that has expired")
    assert re.search(r"ERROR.*certificate needs attention: .* expired on", stopped_node.log())
    eventually(
        lambda: stopped_node.query("of-n1.default").addresses == ["10.0.0.1"], TIMEOUT_S, "DNS from the local state"
    )
    authority.install(files, authority.issue(stopped_node.id))
    eventually(lambda: fully_connected(cluster), TIMEOUT_S, "the node to rejoin")
    eventually(lambda: stopped_node.query("kept.default").addresses == ["10.0.0.9"], TIMEOUT_S)


def test_sighup_loads_a_renewed_certificate_and_rejects_a_mismatched_key(cluster: Cluster, folder: Path) -> None:
    node = cluster.followers()[0]
    supervisor = node.process
    assert supervisor is not None
    before = disconnects(cluster)
    certs(folder, "renew", node.id, "--days", "20")
    supervisor.send_signal(signal.SIGHUP)
    eventually(lambda: " for new connections, valid until" in node.log(), TIMEOUT_S, "the new certificate in use")
    eventually(lambda: "in 19 days. Replace it before then" in node.log(), TIMEOUT_S, "the expiry warning")
    metrics = node.request("GET", "/metrics").body.decode()
    [expiry] = re.findall(r"^discovery_tls_certificate_expiry_timestamp_seconds\{.*\} (\S+)$", metrics, re.M)
    assert (float(expiry) - time.time()) / 86400 < 20

    key = Path(files_of(folder, node.id).key)
    valid_key = key.read_bytes()
    key.write_bytes((folder / "ca-key.pem").read_bytes())
    supervisor.send_signal(signal.SIGHUP)
    eventually(lambda: re.search(r"does not match the certificate .*; keeping the previous one", node.log()), TIMEOUT_S)
    eventually(
        lambda: (
            'discovery_tls_certificate_unfit{shown_to="peers"} 1.0' in node.request("GET", "/metrics").body.decode()
        ),
        TIMEOUT_S,
    )
    write(node, "still")
    assert disconnects(cluster) == before

    node.kill_node_process()  # with the mismatched files: it restarts and waits for valid ones
    eventually(lambda: "TLS is unavailable until this is fixed" in node.log(), TIMEOUT_S)
    assert node.query("of-n1.default").addresses == ["10.0.0.1"]
    key.write_bytes(valid_key)
    eventually(lambda: fully_connected(cluster), TIMEOUT_S, "the node to rejoin")


def test_certificate_of_another_node_exits_with_2_and_names_the_option(folder: Path, tmp_path: Path) -> None:
    node = Node("n2", tmp_path, options=options(files_of(folder, "n1")))
    node.start()
    assert node.wait_exit() == 2
    assert "--tls-cert: " in node.log()
    assert "must list node id n2 as a DNS SAN (it lists n1)" in node.log()


def test_certificate_suffices_for_a_non_loopback_raft_address(folder: Path, tmp_path: Path) -> None:
    node = Node("n1", tmp_path, options=("--raft", f"0.0.0.0:{free_port()}", *options(files_of(folder, "n1"))))
    try:
        node.start().wait_ready()
    finally:
        node.close()


def test_stalled_handshakes_do_not_disturb_writes(cluster: Cluster) -> None:
    stalled = []
    before = disconnects(cluster)
    try:
        for node in cluster:
            for _ in range(60):
                sock = socket.create_connection((node.host, node.raft_port), timeout=30)
                sock.sendall(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + os.urandom(32))
                stalled.append(sock)
        for number in range(50):
            write(cluster.nodes[number % 3], f"stalled-{number}")
        assert disconnects(cluster) == before
        assert fully_connected(cluster)
    finally:
        for sock in stalled:
            sock.close()


def test_certs_output_matches_the_security_page(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs/security.md").read_text()
    page = page.partition("### Making certificates")[2]
    [block] = re.findall(r"^```console\n(\$ discovery certs init.*?)^```$", page, re.M | re.S)
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    for command, expected in re.findall(r"^\$ (.*)\n([^$]*)", block, re.M):
        output = subprocess.run(
            command.split(), cwd=tmp_path, env=env, check=True, capture_output=True, text=True, timeout=60
        ).stdout
        assert re.fullmatch(re.escape(expected).replace("…", ".*"), output), output


def test_certs_show_prints_json(folder: Path) -> None:
    argv = [str(Path(sys.executable).with_name("discovery")), "certs", "show", "--json", str(folder / "n2.pem")]
    certificates = json.loads(subprocess.run(argv, check=True, capture_output=True, text=True, timeout=60).stdout)
    assert certificates[0]["names"] == ["n2"]


def test_expired_certificates_stop_writes_but_not_dns_until_renewed(
    cluster: Cluster, folder: Path, tmp_path: Path
) -> None:
    """Follow docs/recovery.md for the case that all certificates expired and all nodes were then restarted."""
    cluster.leader().register("survives", "a", "10.0.0.8", ttl=None)
    eventually(lambda: all(node.query("survives.default").addresses == ["10.0.0.8"] for node in cluster), TIMEOUT_S)
    for number in range(5):  # later writes record on disk that the registration was committed
        write(cluster.nodes[number % 3], f"later-{number}")
    authority = Authority(tmp_path / "own")
    authority.pair = Pair((folder / "ca.pem").read_bytes(), (folder / "ca-key.pem").read_bytes())
    authority.ca.write_bytes(authority.pair.cert)
    files = {node.id: authority.files(node.id, days=1, age_days=2) for node in cluster}
    before = {node.id: node.options for node in cluster}
    for node in cluster:
        node.kill()
    for node in cluster:
        node.options = options(files[node.id])
        node.start()
    for node in cluster:
        eventually(lambda n=node: "expired on" in n.log(), TIMEOUT_S, f"the expiry message at {node.id}")
        eventually(lambda n=node: n.query("survives.default").addresses == ["10.0.0.8"], TIMEOUT_S, f"DNS of {node.id}")
        assert node.request("GET", "cluster").json()["leader"] is None
    for node in cluster:
        authority.install(files[node.id], authority.issue(node.id))
    eventually(lambda: fully_connected(cluster), TIMEOUT_S, "the cluster to reconnect without a restart")
    write(cluster["n1"], "again")
    for node in cluster:
        node.options = before[node.id]
