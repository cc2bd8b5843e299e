"""Callers without a sidecar: gRPC through xDS, and nginx and HAProxy with the files in ``docs/examples/``."""

import contextlib
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.base.access.mesh import FOLDER_VARIABLE
from harness.cluster.grpc_clients import LANGUAGES, UNAVAILABLE, Client, running_client, serve
from harness.cluster.mesh import TIMEOUT_S, Mesh, Run, get, inside, mesh_cluster
from harness.consul.daemons import start_edge
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[2] / "docs/examples"
IDENTITY_S = 15
RENEWALS = 4  # more than one lifetime, so that a caller which kept its first certificate fails


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with mesh_cluster(tmp_path_factory.mktemp("mesh"), edges=1, identity_s=IDENTITY_S) as mesh:
        [edge] = mesh.edges
        mesh.stop_daemon(edge)
        start_edge(edge, "edge", "--xds 127.0.0.1:8502")
        yield mesh


@pytest.fixture
def mesh(cluster: Mesh) -> Iterator[Mesh]:
    yield cluster
    cluster.stop_runs()


def through_renewals(caller: Run, call: Callable[[], Iterable[str]]) -> set[str]:
    """Call until the caller has renewed its certificate several times, and return all results."""
    certificates, results = set(), set()

    def step() -> bool:
        results.update(call())
        certificates.add(caller.identity_file.read_text())
        return len(certificates) > RENEWALS

    eventually(step, TIMEOUT_S, "the renewals")
    return results


@contextlib.contextmanager
def grpc_caller(language: str, caller: Run, folder: Path, service: str) -> Iterator[Client]:
    options = f"--mesh-dir={caller.folder}", f"--token-file={caller.token_file}"
    prefix = caller.host.network.prefix(caller.host.number)
    with running_client(language, folder, *options, prefix=prefix, **{FOLDER_VARIABLE: str(caller.folder)}) as client:
        yield Client(client.process, f"_mesh-grpc._tcp.{service}.default")


@pytest.mark.parametrize("language", LANGUAGES)
def test_grpc_calls_only_when_allowed_and_only_the_named_service(mesh: Mesh, language: str, tmp_path: Path) -> None:
    [node], [edge], service, fake = mesh.nodes, mesh.edges, f"rpc-{language}", f"fake-{language}"
    with inside(node):
        server, port = serve("api", "127.0.0.1:0")
    api = mesh.run(node, service, f"--port grpc={port}").wait_ready()
    impostor = {"address": node.address, "ports": {"mesh-grpc": api.port("mesh-grpc")}, "ttl": None}
    mesh.request("PUT", f"namespaces/default/services/{fake}/instances/a", impostor)
    web = mesh.run(edge, "web", reads=[service, fake]).wait_ready()
    try:
        with grpc_caller(language, web, tmp_path, service) as client:
            assert set(client.call(3)) == {UNAVAILABLE}
            mesh.allow(service, "web", service)
            client.wait_for("api")
            assert through_renewals(web, lambda: client.call(3)) == {"api"}
            api.stop()
            api.start().wait_ready()  # a new connection needs a current certificate
            client.wait_for("api")
            misled = Client(client.process, f"_mesh-grpc._tcp.{fake}.default")
            throughout(lambda: set(misled.call(1)) == {UNAVAILABLE}, 2)
            mesh.allow(service, service)
            client.wait_for(UNAVAILABLE)
    finally:
        server.stop(None).wait()


@pytest.mark.parametrize(
    ("file", "package", "port"), [("mesh-nginx.conf", "nginx-light", 8003), ("mesh-haproxy.cfg", "haproxy", 8001)]
)
def test_proxy_follows_renewals_and_a_new_ca(mesh: Mesh, require_tool, file: str, package: str, port: int) -> None:
    require_tool(package.partition("-")[0], package)
    [node], [edge], example = mesh.nodes, mesh.edges, EXAMPLES / file
    options, command = re.findall(r"web.token --mesh (?:--mesh-dir DIR )?(.*) -- (.*)", example.read_text())[0]
    command = command.replace("DIR", ".")
    script = f"mkdir -p /var/lib/nginx && cd ${FOLDER_VARIABLE} && cp {example} . && exec {command}"
    api = mesh.serve(node, "api", "--port mesh-http=8443").wait_ready()
    mesh.allow("api")
    web = mesh.run(edge, "web", options, f"sh -c {shlex.quote(script)}").wait_ready()

    def call() -> list[str]:
        with contextlib.suppress(ConnectionRefusedError):
            return [get(edge, port).who]
        return []

    eventually(lambda: call() == [""], TIMEOUT_S, "a refusal")
    mesh.allow("api", "web")
    eventually(lambda: call() == ["api"], TIMEOUT_S, "a call")
    assert through_renewals(web, call) == {"api"}
    with ThreadPoolExecutor(1) as pool:
        rotation = pool.submit(node.output, "discovery certs rotate && discovery certs distrust")
        while not rotation.done():
            assert call() == ["api"]
        rotation.result()
    assert through_renewals(web, call) == {"api"}

    api.stop()
    other = mesh.serve(node, "other", "--port mesh-http=8443").wait_ready()
    mesh.allow("other", "web")
    impostor = {"address": node.address, "ports": {"mesh-http": other.port()}, "ttl": None}
    mesh.request("PUT", "namespaces/default/services/api/instances/impostor", impostor)
    throughout(lambda: call() == [""], 3)
    mesh.request("DELETE", "namespaces/default/services/api/instances/impostor")
