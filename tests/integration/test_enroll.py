"""Joining and certificate renewal, against real nodes on loopback."""

import http.client
import json
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from discovery.base.access import join_token
from discovery.base.credentials import client_tls
from discovery.security import ca
from harness.cluster.edges import Edge
from harness.cluster.nodes import Node, free_port
from harness.waiting import eventually, throughout

INSTANCE = "/api/v1/namespaces/default/services/web/instances/web-0"


class Hosts:
    """Nodes that have the key of one CA."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.root = ca.new_authority("test", 3650, time.time() - 7200)
        self.trust = ssl.create_default_context(cadata=self.root.cert.decode())
        self.nodes: list[Node] = []

    def create(self, id: str, lifetime_s: int = 3600, *, renews: bool = True) -> Node:
        node = Node(id, self.folder)
        tls = node.data / "tls"
        tls.mkdir(parents=True)
        (tls / "ca.pem").write_bytes(self.root.cert)
        (tls / "ca-key.pem").write_bytes(self.root.key)
        self.issue(node, lifetime_s)
        node.options = [
            *(f"--{use}-{part}={tls}/{part}.pem" for use in ("tls", "http") for part in ("cert", "key")),
            f"--tls-ca={tls}/ca.pem",
            "--http-anonymous=none",
            *([f"--tls-ca-key={tls}/ca-key.pem", f"--tls-cert-lifetime={lifetime_s}s"] if renews else []),
        ]
        self.nodes.append(node)
        return node

    def issue(self, node: Node, lifetime_s: float, age_s: float = 0) -> None:
        subject = ca.Subject(node.id, addresses=(node.host,))
        pair = ca.issue(self.root, subject, lifetime_s / ca.DAY_S, time.time() - age_s)
        (node.data / "tls/cert.pem").write_bytes(pair.cert)
        (node.data / "tls/key.pem").write_bytes(pair.key)

    def call(
        self, node: Node, method: str, path: str, body: object = None, token: str | None = None, **options: Any
    ) -> tuple[int, Any]:
        """Send a request on a new connection, by default with the node's local token."""
        if token is None:
            token = (node.data / "operator-token").read_text().strip()
        context = options.get("context", self.trust)
        connection = http.client.HTTPSConnection(node.host, node.http_port, timeout=30, context=context)
        try:
            headers = {"Authorization": f"Bearer {token}", **options.get("headers", {})}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
            return response.status, json.loads(text) if text.startswith("{") else text
        finally:
            connection.close()

    def token(self, node: Node, name: str, rule: str, ttl: str | None = None) -> str:
        def create() -> str | None:
            status, body = self.call(node, "POST", "/api/v1/tokens", {"name": name, "allow": [rule], "ttl": ttl})
            return body["token"] if status == 201 else None

        return eventually(create, 60, "a token")  # type: ignore[return-value]

    def roles(self, node: Node) -> dict[str, str]:
        members = self.call(node, "GET", "/api/v1/cluster")[1]["members"]
        return {member["id"]: "learner" if member["role"] == "learner" else "voter" for member in members}

    def join(self, server: Node, node: Node, token: str) -> None:
        status, grant = self.call(server, "POST", "/api/v1/join/node", addresses(node), token)
        assert status == 200, grant
        assert grant["ca_key"] == self.root.key.decode()
        node.peers = {member["id"]: member["raft"] for member in grant["members"]} | {node.id: node.raft}
        node.start()
        eventually(lambda: self.call(node, "GET", "/healthz", token=""), 60, f"the API of {node.id}")

        def is_voter() -> bool:
            status, body = self.call(server, "POST", "/api/v1/join/member", addresses(node), token)
            assert status in (200, 503), body
            return status == 200 and body["role"] == "voter"

        eventually(is_voter, 90, f"{node.id} to become a voter")
        node.wait_ready()

    def metric(self, node: Node, name: str, **options: Any) -> float:
        lines = self.call(node, "GET", "/metrics", **options)[1].splitlines()
        return min(float(line.split()[-1]) for line in lines if line.startswith(f"discovery_{name}"))


def addresses(node: Node) -> dict[str, str]:
    return {"id": node.id, "raft": node.raft, "http": node.url.replace("http:", "https:")}


def absent(id: str) -> dict[str, str]:
    """Return the addresses of a node that is not running."""
    return {"id": id, "raft": f"127.0.0.1:{free_port()}", "http": f"https://127.0.0.1:{free_port()}"}


def served(node: Node) -> ca.Description:
    return ca.describe(ssl.get_server_certificate((node.host, node.http_port), timeout=30).encode())[0]


def running_hosts(folder: Path) -> Iterator[Hosts]:
    hosts = Hosts(folder)
    yield hosts
    for node in hosts.nodes:
        node.close()


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    yield from running_hosts(tmp_path)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """One running node, n1."""
    for hosts in running_hosts(tmp_path_factory.mktemp("enroll")):
        hosts.create("n1").start().wait_ready()
        yield hosts


def test_ca_route_needs_no_token_and_returns_no_key(shared: Hosts) -> None:
    status, body = shared.call(shared.nodes[0], "GET", "/api/v1/join/ca", token="")
    assert (status, body["ca"]) == (200, shared.root.cert.decode())
    assert ca.describe(body["chain"].encode())[0] == served(shared.nodes[0])
    assert "PRIVATE" not in json.dumps(body)


@pytest.mark.parametrize("route", ["node", "member", "edge"])
def test_join_refuses_invalid_tokens_with_the_reason(shared: Hosts, route: str) -> None:
    n1, role = shared.nodes[0], "edge" if route == "edge" else "node"
    own, other = (join_token.RULES[name] for name in (("edge", "node") if role == "edge" else ("node", "edge")))
    rules = {"valid": own, "revoked": own, "role": other, "all": "register", "system": "operate:system/*"}
    tokens = {name: shared.token(n1, f"{route}-{name}", rule) for name, rule in rules.items()}
    assert shared.call(n1, "DELETE", f"/api/v1/tokens/{route}-revoked")[0] == 204
    expiring = shared.token(n1, f"{route}-expired", own, "1s")
    eventually(lambda: shared.call(n1, "GET", "/api/v1/cluster", token=expiring)[0] == 401, 30, "the expiry")
    body = {"id": "new"} if role == "edge" else absent("new")
    for token, expected, text in [
        ("", 401, "a join token is required"),
        (tokens["valid"] + "x", 401, "is wrong"),
        (tokens["revoked"], 401, "was revoked"),
        (expiring, 401, "expired at"),
        (tokens["role"], 403, f"not {role}s"),
        (tokens["all"], 403, "is not a join token"),
        (tokens["system"], 403, "is not a join token"),
    ]:
        status, problem = shared.call(n1, "POST", f"/api/v1/join/{route}", body, token)
        assert status == expected, problem
        assert text in problem["detail"]
    forwarded = {"X-Registry-Client": "127.0.0.1 host"}
    status, problem = shared.call(n1, "POST", f"/api/v1/join/{route}", body, tokens["valid"], headers=forwarded)
    assert status == 403, problem
    assert shared.roles(n1) == {"n1": "voter"}


def test_edge_join_replaces_its_token_until_the_edge_is_alive(shared: Hosts) -> None:
    n1 = shared.nodes[0]
    token = shared.token(n1, "edges", join_token.RULES["edge"])
    first, second = (shared.call(n1, "POST", "/api/v1/join/edge", {"id": "e1"}, token)[1] for _ in range(2))
    assert "PRIVATE" not in json.dumps(second)
    assert shared.call(n1, "GET", "/api/v1/cluster", token=first["token"])[0] == 401
    assert shared.call(n1, "PUT", INSTANCE, {"address": "127.0.0.1"}, second["token"])[0] == 403
    assert shared.call(n1, "PUT", "/api/v1/agents/e1", {"address": "127.0.0.9"}, second["token"])[0] == 200
    for id, text in (("e1", "is running"), ("n1", "the ID of a node")):
        status, problem = shared.call(n1, "POST", "/api/v1/join/edge", {"id": id}, token)
        assert status == 409
        assert text in problem["detail"]
    assert shared.call(n1, "POST", "/api/v1/join/node", absent("e1"))[0] == 409
    latest = shared.call(n1, "GET", "/api/v1/audit?name=joined-edge-e1")[1]["records"][0]
    assert (latest["actor"], latest["action"]) == ("edges", "created")
    assert all(text.partition(".")[2] not in n1.log() for text in (token, second["token"]))


def test_failed_node_joins_leave_no_voter_and_few_learners(shared: Hosts) -> None:
    n1 = shared.nodes[0]
    token = shared.token(n1, "nodes", join_token.RULES["node"])

    def add(body: dict[str, str]) -> int:
        return shared.call(n1, "POST", "/api/v1/join/member", body, token)[0]

    status, problem = shared.call(n1, "POST", "/api/v1/join/member", absent("closed"), token)
    assert status == 409
    assert "cannot reach the Raft port" in problem["detail"]
    bodies = [absent(id) for id in ("a", "a", "a", "b", "c", "n1")]
    with ExitStack() as stack:  # ports that accept connections, but never speak Raft
        for body in bodies:
            stack.enter_context(socket.create_server(("127.0.0.1", int(body["raft"].rpartition(":")[2]))))
        assert [add(body) for body in bodies] == [200, 200, 200, 200, 409, 409]
    assert shared.roles(n1) == {"n1": "voter", "a": "learner", "b": "learner"}
    assert shared.call(n1, "POST", "/api/v1/join/node", addresses(n1), token)[0] == 409
    for id in "ab":
        assert shared.call(n1, "DELETE", f"/api/v1/cluster/members/{id}", token=token)[0] == 403
        assert shared.call(n1, "DELETE", f"/api/v1/cluster/members/{id}")[0] == 204


def test_node_renews_an_expired_certificate_at_start_and_reports_failures(hosts: Hosts) -> None:
    n1 = hosts.create("n1", 6)
    hosts.issue(n1, 6, age_s=600)
    n1.start().wait_ready()
    first = served(n1)
    assert first.expires > time.time() - 60
    eventually(lambda: served(n1).serial != first.serial, 60, "a renewal")
    assert "in 0 days" not in n1.log()
    assert "cryptography" not in Path(f"/proc/{n1.node_process()}/maps").read_text()
    unverified = {"context": client_tls.unverified_context()}
    ca_expires = ca.describe(hosts.root.cert)[0].expires
    eventually(lambda: hosts.metric(n1, "tls_certificate_expiry", **unverified) == ca_expires, 60, "the CA's expiry")
    (n1.data / "tls/ca-key.pem").write_text("no key")  # a deleted or truncated one would come back
    eventually(lambda: hosts.metric(n1, "tls_certificate_renewal_failing", **unverified), 60, "a failure")
    assert hosts.metric(n1, "tls_certificate_expiry", **unverified) < time.time() + 60
    assert "cannot renew the certificate" in n1.log()


@pytest.mark.long
def test_leases_do_not_expire_while_the_https_certificate_is_expired(hosts: Hosts) -> None:
    n1 = hosts.create("n1", renews=False).start().wait_ready()
    status, problem = hosts.call(n1, "GET", "/api/v1/join/ca")
    assert status == 409
    assert "discovery members add" in problem["detail"]
    unverified = {"context": client_tls.unverified_context()}
    hosts.issue(n1, 60, age_s=600)
    eventually(lambda: hosts.metric(n1, "lease_expiry_paused", **unverified), 60, "the pause")
    assert hosts.call(n1, "PUT", INSTANCE, {"address": "127.0.0.1", "ttl": 1}, **unverified)[0] == 201
    throughout(lambda: hosts.call(n1, "GET", INSTANCE, **unverified)[0] == 200, 2)  # two TTLs without a heartbeat
    assert "lease expiry is paused" in n1.log()


@pytest.mark.long
def test_leases_expire_again_after_the_certificate_is_replaced(hosts: Hosts) -> None:
    n1 = hosts.create("n1", renews=False)
    hosts.issue(n1, 60, age_s=600)
    n1.start().wait_ready()
    unverified = {"context": client_tls.unverified_context()}
    assert hosts.call(n1, "PUT", INSTANCE, {"address": "127.0.0.1", "ttl": 1}, **unverified)[0] == 201
    hosts.issue(n1, 3600)
    eventually(lambda: hosts.call(n1, "GET", INSTANCE, **unverified)[0] == 404, 90, "the eviction")
    assert "lease expiry has resumed" in n1.log()


@pytest.mark.long
def test_cluster_grows_renews_and_replaces_its_first_node(hosts: Hosts) -> None:
    n1 = hosts.create("n1", 30).start().wait_ready()
    token = hosts.token(n1, "nodes", join_token.RULES["node"])
    n2, n3 = hosts.create("n2", 30), hosts.create("n3", 30)
    hosts.join(n1, n2, token)
    hosts.join(n2, n3, token)
    assert hosts.roles(n3) == dict.fromkeys(("n1", "n2", "n3"), "voter")
    n1.kill()
    shutil.rmtree(n1.data)
    old = served(n2)
    eventually(lambda: time.time() > old.expires, 60, "the expiry of the certificate from before the loss")
    assert hosts.call(n3, "DELETE", "/api/v1/cluster/members/n1")[0] == 204
    hosts.join(n3, hosts.create("n1", 30), token)
    assert hosts.roles(n2) == dict.fromkeys(("n1", "n2", "n3"), "voter")


def test_edge_runs_with_its_token_and_refuses_joins(shared: Hosts) -> None:
    n1 = shared.nodes[0]
    grant = shared.call(n1, "POST", "/api/v1/join/edge", {"id": "e2"})[1]
    for name in ("ca", "token"):
        (shared.folder / name).write_text(grant[name])
    options = [f"--ca-file={shared.folder}/ca", f"--token-file={shared.folder}/token"]
    edge = Edge("e2", shared.folder, options=options, follow=[member["http"] for member in grant["members"]])
    shared.nodes.append(edge)
    response = edge.start().wait_ready().request("POST", "/api/v1/join/node", absent("n2"))
    assert response.status == 403
    assert "through an edge" in response.json()["detail"]
