"""How often a pair of sidecars delivers a request that harms the instances of its service."""

import contextlib
import sys

import pytest

from harness.cluster import mirror_app
from harness.cluster.mesh import get, mesh_cluster

pytestmark = pytest.mark.long
PORTS = range(8081, 8086)
DELIVERIES = {"GET": 3, "POST": 1}


class Service:
    """Five instances of ``api`` that write their requests to one log, and a caller."""

    def __init__(self, mesh, log, port_name):
        (self.host,), self._log = mesh.nodes, log
        token_file = mesh.token("register:default/api")
        self.runs = []
        for port in PORTS:
            command = f"env PORT={port} {sys.executable} -S {mirror_app.__file__} {log}"
            options = f"--port {port_name}{port} --ttl 600 --drain 0"
            self.runs.append(mesh.run(self.host, "api", options, command, id=f"i{port}", token_file=token_file))
        for run in self.runs:
            run.wait_ready()
        mesh.run(self.host, "web", "--upstream api:http=9191 --drain 0", reads=["api"]).wait_ready()

    def call(self, method, path):
        return get(self.host, 9191, path, method=method).status

    def deliveries(self, method, path):
        return self._log.read_text().splitlines().count(f"{method} {path}")

    @contextlib.contextmanager
    def staying_registered(self):
        with contextlib.ExitStack() as stack:
            for run in self.runs:
                stack.enter_context(run.frozen())
            yield


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.allow("api", "web")
        yield mesh


@pytest.fixture
def mesh(cluster):
    yield cluster
    cluster.stop_runs()


# Behind an unnamed port, the caller's own connection breaks, as it does when the server's sidecar dies.
@pytest.mark.parametrize("port_name", ["http=", ""], ids=["named", "unnamed"])
def test_request_that_breaks_its_connection_is_delivered_at_most_three_times(mesh, tmp_path, port_name):
    api = Service(mesh, tmp_path / "log", port_name)
    for method, expected in DELIVERIES.items():
        for path in ("/drop", "/reset"):
            assert api.call(method, path) == 503
            assert api.deliveries(method, path) == expected


def test_request_that_ends_its_instance_leaves_the_service_running(mesh, tmp_path):
    api = Service(mesh, tmp_path / "log", "http=")
    with api.staying_registered():
        assert api.call("GET", "/exit") == 503
        assert api.deliveries("GET", "/exit") == 3

        assert api.call("POST", "/exit") == 503
        assert api.deliveries("POST", "/exit") == 1

        assert [api.call("POST", "/") for _ in range(10)] == [200] * 10
        assert api.deliveries("POST", "/") == 10


def test_get_passes_two_dead_instances(mesh, tmp_path):
    api = Service(mesh, tmp_path / "log", "http=")
    with api.staying_registered():
        for _ in range(2):
            api.call("POST", "/exit")

        assert [api.call("GET", "/") for _ in range(20)] == [200] * 20
        assert api.deliveries("GET", "/") == 20
