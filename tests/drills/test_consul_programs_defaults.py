"""Terraform, Vault and Traefik with their default settings, on a node's host and on an edge's.

No route leaves the hosts' network. With ``CONSUL_PROGRAMS_SYSTEM=consul``, Terraform and Vault run against real Consul.
"""

import contextlib
import random
from collections.abc import Iterator

import pytest

from harness.cluster.requirements import require_client
from harness.consul.deployment import Deployment, deployment
from harness.consul.host import Host
from harness.consul.services import WAIT_S, WEB_PORT, web_server
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NODE, EDGE = "n2", "n4"
KIB = 1024
VAULT_PORT = 8200
VAULT_TAGS_S = 3 * WAIT_S  # Vault may drop a change of its state, and corrects its tags only once a minute


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deployment(tmp_path_factory.mktemp("site")) as site:
        yield site
        for host in site:
            assert "Traceback" not in host.agent.log()


def text(size: int, seed: int = 0) -> str:
    return random.Random(seed).randbytes(size // 2).hex()


# Terraform

# terraform_data and local-exec are built in, so `init` downloads nothing.
MODULE = """
terraform {
  backend "consul" { path = "state/%s" }
}
resource "terraform_data" "step" {
  triggers_replace = filesha256("blob")
  provisioner "local-exec" { command = "touch started; while [ -e hold ]; do sleep 0.1; done" }
}
output "blob" {
  value     = file("blob")
  sensitive = true
}
"""


def terraform(project: str, *arguments: str) -> list[str]:
    return ["env", "CHECKPOINT_DISABLE=1", require_client("terraform"), f"-chdir={project}", *arguments]


@pytest.mark.parametrize(("writer_name", "reader_name"), [(NODE, EDGE), (EDGE, NODE)], ids=["node", "edge"])
def test_terraform_saves_reads_and_locks_a_large_state(site: Deployment, writer_name: str, reader_name: str) -> None:
    writer, reader, project = site[writer_name], site[reader_name], f"from-{writer_name}"
    apply, folder = terraform(project, "apply", "-auto-approve", "-no-color"), writer.folder / project
    for host in (writer, reader):
        (host.folder / project).mkdir()
        (host.folder / project / "main.tf").write_text(MODULE % project)
        (host.folder / project / "blob").write_text("")
        host.run(*terraform(project, "init"))

    def assert_saved(blob: str, chunks: int) -> None:
        is_equal = reader.run(*terraform(project, "output", "-raw", "blob")).stdout == blob
        assert is_equal  # not a comparison, whose report would take minutes
        keys = reader.call("GET", f"/v1/kv/state/{project}?keys")
        assert sum("/tfstate." in key for key in keys) == chunks, keys

    # In base64, the first state exceeds the body limit of a node, and the second that of an edge.
    for size, chunks in ((900 * KIB, 2), (5 * KIB * KIB, 11)):
        (folder / "blob").write_text(text(size))
        writer.run(*apply)
        assert_saved(text(size), chunks)

    changed = text(5 * KIB * KIB, seed=1)
    (folder / "blob").write_text(changed)
    (folder / "started").unlink()
    (folder / "hold").touch()
    with writer.running(*apply) as holder:
        eventually((folder / "started").exists, WAIT_S, "the apply to hold the lock")
        refused = reader.run(*terraform(project, "plan", "-no-color"), check=False)
        assert (refused.returncode, "Error acquiring the state lock" in refused.stderr) == (1, True), refused.stderr
        (folder / "hold").unlink()
        assert holder.process.wait(WAIT_S) == 0
    assert_saved(changed, 11)
    reader.run(*apply)  # the lock is free again
    assert_saved("", 0)


# Vault

VAULT_CONFIG = """
storage "consul" {}
listener "tcp" {
  address     = "0.0.0.0:8200"
  tls_disable = true
}
api_addr      = "http://%s:8200"
disable_mlock = true
"""


def vault_addresses(reader: Host, name: str) -> list[str]:
    return reader.query(f"{name}.service.consul").addresses


def test_vault_stores_secrets_registers_and_fails_over(site: Deployment) -> None:
    first, second, reader = site[EDGE], site[NODE], site["n5"]
    # Vault words the error itself once it recognizes it, which it does not for Consul 1.7.
    too_large = b"too large" if site.system == "consul" else b"put failed due to value being too large"
    # A library in Vault looks for the desktop's message bus unless this variable is set.
    command = ["env", "DBUS_SESSION_BUS_ADDRESS=/dev/null", require_client("vault"), "server", "-config=vault.hcl"]
    with contextlib.ExitStack() as stack:
        servers = {}
        for host in (first, second):
            (host.folder / "vault.hcl").write_text(VAULT_CONFIG % host.address)
            servers[host] = stack.enter_context(host.running(*command))
        # Vault registers its service first, and then the check that fails while it is sealed.
        eventually(lambda: len(reader.call("GET", "/v1/health/checks/vault")) == 2, WAIT_S, "both registrations")
        eventually(lambda: vault_addresses(reader, "vault") == [], WAIT_S, "the sealed servers to leave DNS")

        shares = {"secret_shares": 1, "secret_threshold": 1}
        for host in (first, second):
            eventually(lambda host=host: host.call("GET", "/v1/sys/seal-status", port=VAULT_PORT), WAIT_S, "Vault")
        keys = first.call("PUT", "/v1/sys/init", shares, port=VAULT_PORT, timeout_s=WAIT_S)

        def send(host: Host, method: str, path: str, body: object = None):
            headers = {"X-Vault-Token": keys["root_token"]}
            return host.request(method, f"/v1/{path}", body, port=VAULT_PORT, headers=headers, timeout_s=WAIT_S)

        for host, role in ((first, "active"), (second, "standby")):
            assert send(host, "PUT", "sys/unseal", {"key": keys["keys"][0]}).json()["sealed"] is False
            eventually(lambda h=host, r=role: vault_addresses(reader, f"{r}.vault") == [h.address], VAULT_TAGS_S, role)
        assert send(first, "POST", "sys/mounts/secret", {"type": "kv"}).status == 204

        def use_storage(host: Host) -> None:
            assert send(host, "PUT", f"secret/{host.name}", {"value": host.name}).status == 204
            assert send(host, "GET", f"secret/{first.name}").json()["data"] == {"value": first.name}
            assert host.name in send(host, "GET", "secret/?list=true").json()["data"]["keys"]
            for size in (600 * KIB, 900 * KIB):  # above the limit of a value, and above that of a body
                refused = send(host, "PUT", "secret/large", {"value": text(size)})
                assert too_large in refused.body, refused.body

        assert send(first, "PUT", "secret/large", {"value": text(300 * KIB)}).status == 204
        use_storage(first)
        servers[first].stop()
        eventually(lambda: vault_addresses(reader, "active.vault") == [second.address], VAULT_TAGS_S, "the failover")
        eventually(lambda: vault_addresses(reader, "vault") == [second.address], WAIT_S, "the deregistration")
        use_storage(second)
        assert send(second, "GET", "secret/large").json()["data"] == {"value": text(300 * KIB)}


# Traefik


def test_traefik_routes_to_the_http_port_of_several(site: Deployment) -> None:
    if site.system != "discovery":
        pytest.skip("Consul has no native API")
    backend, proxies = site["n1"], (site[NODE], site[EDGE])
    ports = {"admin": 9000, "grpc": 9001, "http": WEB_PORT}
    instance = {"address": backend.address, "ports": ports, "ttl": 600}
    assert backend.request("PUT", "/api/v1/namespaces/default/services/multi/instances/a", instance).status == 201
    traefik = require_client("traefik"), "--global.checkNewVersion=false", "--providers.consulcatalog=true"
    with contextlib.ExitStack() as stack:
        stack.enter_context(web_server(backend))
        for proxy in proxies:
            stack.enter_context(proxy.running(*traefik))
        for proxy in proxies:

            def routed(proxy: Host = proxy) -> list[tuple[int, bytes]]:
                response = proxy.request("GET", "/", port=80, headers={"Host": "multi"})
                return [] if response.status == 404 else [(response.status, response.body)]

            assert eventually(routed, WAIT_S, "the route") == [(200, backend.name.encode())]
            assert [srv.rdata.port for srv in proxy.query("multi.service.consul", "SRV").message.rr] == [WEB_PORT]
