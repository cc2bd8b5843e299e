"""Three real nodes with mutual TLS and certificates from `discovery certs`: setup, failures and renewal."""

import json
import os
import re
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.base.credentials.server_tls import TlsFiles
from discovery.security.ca import Pair
from harness.cluster.certificates import Authority, options
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node, free_port, running_node
from harness.waiting import eventually

TIMEOUT_S = 60.0


def certs(folder: Path, *arguments: str) -> None:
    run_cli("certs", *arguments, "--dir", str(folder))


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
def peers(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    for node in cluster:
        node.options = options(files_of(folder, node.id))
    with closing(cluster):
        assert cluster.start().leader().register("kept", "a", "10.0.0.9", ttl=None).status == 201
        eventually(lambda: all(node.query("kept.default").answers for node in cluster), TIMEOUT_S, "the instance")
        yield cluster


def fully_connected(cluster: Cluster) -> bool:
    """Return whether every node reports every member as alive."""
    return all(member["alive"] for node in cluster for member in node.request("GET", "cluster").json()["members"])


def write(node: Node, key: str) -> None:
    eventually(lambda: node.request("PUT", f"kv/{key}", b"1").status == 200, TIMEOUT_S, f"a write at {node.id}")


def disconnects(cluster: Cluster) -> int:
    """Return the number of peer connections that have closed so far."""
    return sum(len(re.findall(r"peer \S+ disconnected", node.log())) for node in cluster)


def test_cluster_bootstraps_and_serves(peers: Cluster) -> None:
    eventually(lambda: fully_connected(peers), TIMEOUT_S, "all nodes to connect")
    for node in peers:
        assert node.register(f"of-{node.id}", "a", "10.0.0.1", ttl=None).status == 201
        for other in peers:
            eventually(lambda n=node, o=other: o.query(f"of-{n.id}.default").addresses == ["10.0.0.1"], TIMEOUT_S)
    metrics = peers["n1"].request("GET", "/metrics").body.decode()
    [expiry] = re.findall(r"^discovery_tls_certificate_expiry_timestamp_seconds\{.*\} (\S+)$", metrics, re.M)
    assert 364 < (float(expiry) - time.time()) / 86400 <= 365
    assert 'discovery_tls_certificate_unfit{shown_to="peers"} 0.0' in metrics


def test_raft_port_sends_no_plaintext(peers: Cluster) -> None:
    """A client without a certificate receives nothing but TLS records."""
    with socket.create_connection((peers["n3"].host, peers["n3"].raft_port), timeout=30) as sock:
        sock.sendall(b"\x00\x00\x00\x2a" + bytes(42))
        received = b""
        try:
            while data := sock.recv(4096):
                received += data
        except ConnectionResetError:
            pass
    assert received == b"" or received.startswith(b"\x15\x03")  # a TLS alert


def test_node_with_a_certificate_of_another_ca_is_excluded(peers: Cluster, folder: Path, tmp_path: Path) -> None:
    node = peers.followers()[0]
    assert node.terminate() == 0
    others, authority = peers.running, Authority(tmp_path)
    files = authority.files(node.id)
    node.options = options(files)
    node.start()
    message = "presented a certificate from an untrusted CA: compare --tls-ca on both nodes"
    eventually(lambda: any(message in each.log() for each in peers), TIMEOUT_S, message)
    for other in others:
        write(other, f"without-{node.id}")
        members = other.request("GET", "cluster").json()["members"]
        assert [member["alive"] for member in members if member["id"] == node.id] == [False]
    node.kill()
    node.options = options(files_of(folder, node.id))
    node.restart()
    eventually(lambda: fully_connected(peers), TIMEOUT_S, "all nodes to reconnect")


def test_sighup_loads_a_renewed_certificate_and_rejects_a_mismatched_key(peers: Cluster, folder: Path) -> None:
    node = peers.followers()[0]
    supervisor = node.process
    assert supervisor is not None
    before = disconnects(peers)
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
    assert disconnects(peers) == before

    node.kill_node_process()  # with the mismatched files: it restarts and waits for valid ones
    eventually(lambda: "TLS is unavailable until this is fixed" in node.log(), TIMEOUT_S)
    assert node.query("kept.default").addresses == ["10.0.0.9"]
    key.write_bytes(valid_key)
    eventually(lambda: fully_connected(peers), TIMEOUT_S, "the node to rejoin")


def test_certificate_of_another_node_exits_with_2_and_names_the_option(folder: Path, tmp_path: Path) -> None:
    node = Node("n2", tmp_path, options=options(files_of(folder, "n1")))
    node.start()
    assert node.wait_exit() == 2
    assert "--tls-cert: " in node.log()
    assert "must list node id n2 as a DNS SAN (it lists n1)" in node.log()


def test_certificate_suffices_for_a_non_loopback_raft_address(folder: Path, tmp_path: Path) -> None:
    with running_node(tmp_path, options=("--raft", f"0.0.0.0:{free_port()}", *options(files_of(folder, "n1")))) as node:
        write(node, "alone")


def test_stalled_handshakes_do_not_disturb_writes(peers: Cluster) -> None:
    stalled = []
    before = disconnects(peers)
    try:
        for node in peers:
            for _ in range(60):
                sock = socket.create_connection((node.host, node.raft_port), timeout=30)
                sock.sendall(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + os.urandom(32))
                stalled.append(sock)
        for number in range(50):
            write(peers.nodes[number % 3], f"stalled-{number}")
        assert disconnects(peers) == before
        assert fully_connected(peers)
    finally:
        for sock in stalled:
            sock.close()


def test_certs_output_matches_the_manual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[2] / "docs/deploy/own-ca.md").read_text()
    page = page.partition("## Making certificates")[2]
    [block] = re.findall(r"^```console\n(\$ discovery certs init.*?)^```$", page, re.M | re.S)
    monkeypatch.chdir(tmp_path)
    for command, expected in re.findall(r"^\$ (.*)\n([^$]*)", block, re.M):
        output = run_cli(*command.split()[1:]).stdout
        assert re.fullmatch(re.escape(expected).replace("…", ".*"), output), output


def test_certs_show_prints_json(folder: Path) -> None:
    certificates = json.loads(run_cli("certs", "show", "--json", str(folder / "n2.pem")).stdout)
    assert certificates[0]["names"] == ["n2"]


def test_expired_certificates_stop_writes_but_not_dns_until_renewed(
    peers: Cluster, folder: Path, tmp_path: Path
) -> None:
    """Follow docs/recovery.md for the case that all certificates expired and all nodes were then restarted."""
    for number in range(5):  # later writes record on disk that the registration was committed
        write(peers.nodes[number % 3], f"later-{number}")
    authority = Authority(tmp_path / "own")
    authority.pair = Pair((folder / "ca.pem").read_bytes(), (folder / "ca-key.pem").read_bytes())
    authority.ca.write_bytes(authority.pair.cert)
    files = {node.id: authority.files(node.id, days=1, age_days=2) for node in peers}
    before = {node.id: node.options for node in peers}
    for node in peers:
        node.kill()
    for node in peers:
        node.options = options(files[node.id])
        node.start()
    for node in peers:
        eventually(
            lambda n=node: re.search("ERROR.*certificate needs attention: .* expired on", n.log()),
            TIMEOUT_S,
            f"the expiry message at {node.id}",
        )
        eventually(lambda n=node: n.query("kept.default").addresses == ["10.0.0.9"], TIMEOUT_S, f"DNS of {node.id}")
        assert node.request("GET", "cluster").json()["leader"] is None
    for node in peers:
        authority.install(files[node.id], authority.issue(node.id))
    eventually(lambda: fully_connected(peers), TIMEOUT_S, "the cluster to reconnect without a restart")
    write(peers["n1"], "again")
    for node in peers:
        node.options = before[node.id]
