"""gRPC's clients in Java, Go, Node.js and Python at an edge, with the file that ``discovery xds bootstrap`` prints."""

import contextlib
import itertools
import select
import subprocess
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from discovery.base.credentials.server_tls import TlsFiles
from discovery.base.system.process import raise_file_limit
from harness.bench.dns_load import rss_mib
from harness.cluster.certificates import Authority
from harness.cluster.edges import Edge, running_edge
from harness.cluster.grpc_clients import LANGUAGES, UNAVAILABLE, WAIT_S, Client, running_client, serve
from harness.cluster.nodes import HOST, Node, free_port, running_node
from harness.cluster.requirements import require_tool
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]

TARGETS = 2_000


@dataclass
class Site:
    """A node, an edge that serves xDS, and the ports of the gRPC servers ``a`` and ``b``."""

    node: Node
    edge: Edge
    ports: dict[str, int]

    def write(self, method: str, path: str, body: object = None) -> None:
        response = self.node.request(method, f"namespaces/default/services/{path}", body, headers=self.node.operator)
        assert response.status < 300, response.body

    def register(self, service: str, id: str, status: str = "ready") -> None:
        fields = {"address": HOST, "ports": {"grpc": self.ports[id]}, "tags": [id], "status": status, "ttl": None}
        self.write("PUT", f"{service}/instances/{id}", fields)

    def withdraw(self, service: str, id: str, how: str) -> None:
        if how == "deregistered":
            self.write("DELETE", f"{service}/instances/{id}")
        else:
            self.register(service, id, how)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    raise_file_limit()
    folder, xds = tmp_path_factory.mktemp("grpc"), f"--xds={HOST}:{free_port()}"
    servers = {name: serve(name, f"{HOST}:{free_port()}") for name in "ab"}
    with (
        running_node(folder, options=["--http-anonymous=read"]) as node,
        running_edge(folder, [node.url], options=[xds]) as edge,
    ):
        yield Site(node, edge, {name: port for name, (_, port) in servers.items()})
    for server, _ in servers.values():
        server.stop(None).wait()


@pytest.fixture(params=LANGUAGES)
def language(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def client(site: Site, language: str, tmp_path: Path) -> Iterator[Client]:
    with running_client(language, tmp_path, *site.edge.options) as running:
        yield running
    assert "rejected xDS response" not in site.edge.log()


def test_bootstrap_with_tls_and_a_token(site: Site, language: str, tmp_path: Path) -> None:
    authority, files = Authority(tmp_path), TlsFiles(str(tmp_path / "e2.pem"), str(tmp_path / "e2-key.pem"), "")
    authority.install(files, authority.issue("e2", HOST))
    (tmp_path / "token").write_text(site.node.create_token(f"reader-{language}", "read"))
    options = [f"--xds={HOST}:{free_port()}", f"--token-file={tmp_path}/token"]
    edge_options, env = [*options, "--http-anonymous=none"], {}
    if language != "node":  # its library has no TLS for xDS
        options += [f"--ca-file={authority.ca}"]
        edge_options += [f"--http-cert={files.cert}", f"--http-key={files.key}"]
    if language == "java":  # its library ignores the files in the bootstrap
        store, keytool = tmp_path / "trusted.p12", require_tool("keytool", "default-jre-headless")
        add = [keytool, "-importcert", "-noprompt", "-file", authority.ca, "-keystore", store, "-storepass", "changeit"]
        subprocess.run(add, check=True)
        env["JAVA_TOOL_OPTIONS"] = f"-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStorePassword=changeit"
    with (
        running_edge(tmp_path, [site.node.url], f"closed-{language}", options=edge_options),
        running_client(language, tmp_path, *options, **env) as client,
    ):
        site.register(client.service, "a")
        client.wait_for("a")


def test_calls_continue_without_the_edge_and_follow_it_after_its_restart(site: Site, client: Client) -> None:
    site.register(client.service, "a")
    client.wait_for("a")
    site.edge.kill()
    try:
        site.withdraw(client.service, "a", "deregistered")
        throughout(lambda: set(client.call()) == {"a"}, 1, "the calls")
    finally:
        site.edge.restart()
    client.wait_for(UNAVAILABLE)
    site.register(client.service, "b")
    client.wait_for("b")


@pytest.mark.parametrize("is_split", [False, True], ids=["plain", "split"])
def test_calls_stop_with_the_last_instance_and_resume(site: Site, client: Client, is_split: bool) -> None:
    service = client.service
    if is_split:
        site.write("PUT", service, {"split": {"a": 50, "b": 50}})
    assert set(client.call()) == {UNAVAILABLE}
    for how in ("draining", "not_ready", "deregistered"):
        site.register(service, "a")
        client.wait_for("a")
        site.register(service, "b")
        client.wait_for("a", "b")
        site.withdraw(service, "a", how)
        client.wait_for("b")
        site.withdraw(service, "b", how)
        client.wait_for(UNAVAILABLE)
        throughout(lambda: set(client.call()) == {UNAVAILABLE}, 0.5, f"the rest of a {how} instance")
    site.register(service, "b")
    client.wait_for("b")


def test_call_with_wait_for_ready_waits_for_the_next_instance(site: Site, client: Client) -> None:
    site.register(client.service, "a")
    client.wait_for("a")
    for old, new in ("ab", "ba"):
        site.withdraw(client.service, old, "draining")
        client.wait_for(UNAVAILABLE)
        client.send(f"wait:xds:///{client.service}")
        throughout(lambda: not select.select([client.process.stdout], [], [], 0)[0], 1, "the wait")
        site.register(client.service, new)
        assert client.receive() == {new: 1}
        client.wait_for(new)


def test_host_can_have_2000_targets(site: Site, language: str, tmp_path: Path) -> None:
    """Java and Go open a connection per target, and the others one per program. Each port number is another target."""
    service, programs = f"many-{language}", 1 if language in ("java", "go") else 20
    batches = [[f"xds:///{service}:{start + n}" for n in range(100)] for start in range(1, TARGETS, 100)]
    site.register(service, "a")
    eventually(lambda: site.edge.query(f"{service}.default").addresses, WAIT_S, "the instance at the edge")
    before = rss_mib([site.edge.node_process()])
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(running_client(language, tmp_path / str(number), *site.edge.options))
            for number in range(programs)
        ]

        def call_all() -> Counter[str]:
            results = Counter[str]()
            for client, batch in zip(itertools.cycle(clients), batches):
                client.send(*batch)
                results += client.receive()
            return results

        assert call_all() == {"a": TARGETS}
        assert rss_mib([site.edge.node_process()]) - before < 150
        site.register(service, "b")
        site.withdraw(service, "a", "draining")
        eventually(lambda: call_all() == {"b": TARGETS}, 300, "the change at every target")
