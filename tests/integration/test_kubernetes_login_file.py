"""The Kubernetes sync with a login token, between a real API server and nodes from ``init`` and ``join``."""

import base64
import json
import shlex

import pytest
import yaml

from discovery.base.access import trust
from discovery.daemon.node.keyrings import LINKS_MAX
from harness.cluster.loopback_hosts import Host, succeeded
from harness.dev.manifests import CHART, helm
from harness.kubernetes.apiserver import pod, running_api_server
from harness.kubernetes.sync import WAIT_S, SyncProcess
from harness.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api


@pytest.fixture
def node(tmp_path):
    host = Host(tmp_path / "first", "first")
    try:
        succeeded(host.set_up("init"))
        yield host
    finally:
        host.kill()


@pytest.fixture
def other(tmp_path):
    host = Host(tmp_path / "other", "other")
    yield host
    host.kill()


class Sync:
    """A sync of one new namespace. Like a new pod, each process starts with only the token and the Secret."""

    def __init__(self, api, folder):
        self.api = api
        self.namespace = api.namespace()
        self.file = folder / "sync.token"
        self.process = None
        api.kubectl("create", "secret", "generic", "state", f"--namespace={self.namespace}").check_returncode()

    def get_token(self, node):
        options = ("--namespace", self.namespace, "--export", self.namespace)
        self.file.write_text(node.output("tokens", "kubernetes", "blue", *options))

    def start(self, cluster="blue"):
        self.kill()
        options = [f"--cluster={cluster}", f"--namespace={self.namespace}", f"--export={self.namespace}"]
        options += [f"--login-file={self.file}", f"--login-state={self.namespace}/state"]
        environment = {"KUBECONFIG": str(self.api.kubeconfig()), "TMPDIR": str(self.file.parent)}
        self.process = SyncProcess(self.file.with_name("sync.log"), *options, env=environment)

    def kill(self):
        if self.process:
            self.process.kill()

    def saved(self):
        secret = self.api.request("GET", f"/api/v1/namespaces/{self.namespace}/secrets/state").json()
        return json.loads(base64.b64decode(secret.get("data", {}).get("state", "")) or "{}")

    def wait_until_ca_is_saved(self, node):
        current = trust.digest(node.layout.ca.read_text())
        eventually(lambda: trust.digest(self.saved().get("ca", "")) == current, WAIT_S, "the saved CA")

    def assert_works(self, node, name):
        """Check that a new service passes in each direction."""
        self.api.service(f"{name}-pod", self.namespace, ports=[{"name": "http", "port": 80}])
        self.api.slice(f"{name}-pod", pod("a", "10.1.0.1"), namespace=self.namespace)
        node.output("register", f"{name}-vm", "-n", self.namespace, "--address=10.2.0.1", "--port=80", "--ttl=none")

        def exported():
            return [service["metadata"]["name"] for service in self.api.items("services", self.namespace)]

        eventually(lambda: f"{name}-pod" in node.output("services", "-n", self.namespace), WAIT_S, "the import")
        eventually(lambda: f"{name}-vm" in exported(), WAIT_S, "the export")


@pytest.fixture
def sync(api, node, tmp_path):
    sync = Sync(api, tmp_path)
    sync.get_token(node)
    yield sync
    sync.kill()


def test_login_token_outlives_a_ca_rotation(node, other):
    command = node.output("tokens", "create", "laptop", "--allow", "read", "--login")
    node.output("certs", "rotate")
    other.output("login", command)
    assert other.members() == ["first"]
    stored = (other.layout.config_dir / "client.ca.pem").read_text()
    assert trust.digest(stored) == trust.digest(node.layout.ca.read_text())


def test_old_token_starts_a_sync_after_ca_rotations(node, sync):
    for _ in range(LINKS_MAX):
        node.output("certs", "rotate")
    sync.start()
    sync.assert_works(node, "without-state")

    node.output("certs", "rotate")  # the token's CA no longer verifies the node
    sync.wait_until_ca_is_saved(node)
    sync.start()
    sync.assert_works(node, "with-state")


def test_old_token_starts_a_sync_after_its_nodes_were_replaced(node, other, sync):
    sync.start()
    sync.assert_works(node, "before")
    succeeded(other.set_up("join", node.token()))
    eventually(lambda: f":{other.http_port}" in sync.saved().get("record", ""), WAIT_S, "the new member")
    other.output("members", "remove", "first")
    node.kill()
    sync.start()
    sync.assert_works(other, "after")


def test_sync_follows_its_file_and_ignores_a_bad_token(node, other, sync):
    sync.start()
    sync.assert_works(node, "first")

    sync.file.write_text(sync.file.read_text()[:-20])
    sync.process.wait_for_log("incomplete or was altered")
    sync.assert_works(node, "damaged")

    sync.file.write_text(node.output("tokens", "rotate", "sync-blue", "--overlap=0", "--login"))
    sync.assert_works(node, "rotated")

    succeeded(other.set_up("init"))
    sync.get_token(other)
    sync.assert_works(other, "moved")
    assert "discovery-login-" not in sync.process.log.read_text()


def test_token_of_another_kubernetes_cluster_is_refused(sync):
    sync.start(cluster="green")
    assert sync.process.process.wait(WAIT_S) == 1
    assert "is for the Kubernetes cluster blue, not green" in sync.process.log.read_text()


def test_status_reports_a_sync_that_does_not_run(node, sync):
    advice = "kubernetes/blue, which is not running"
    assert advice in node.run_here("status", code=None).stdout
    sync.start()
    sync.assert_works(node, "web")
    assert advice not in node.run_here("status", code=None).stdout


def test_printed_command_renders_the_sync(node):
    options = ("--export=shop,2024", "--namespace=shop,web", "--image=example:5000/discovery:1")
    words = shlex.split(node.output("tokens", "kubernetes", "7", *options))
    assert words[:5] == ["helm", "upgrade", "--install", "discovery", "deploy/helm/discovery"]
    objects = yaml.safe_load_all(helm("template", "discovery", str(CHART), *words[5:]))
    [deployment] = [each for each in objects if each["kind"] == "Deployment"]
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "example:5000/discovery:1"
    assert {"--cluster=7", "--export=2024", "--namespace=web"} <= set(container["args"])
    assert "needs its own name" in node.run_here("tokens", "kubernetes", "7", code=1).stderr
