"""``allow_from`` and ``discovery explain --from SERVICE`` on clusters made by ``init`` and ``join``."""

import json
import signal
from contextlib import ExitStack

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.installations import Deployment, Host
from harness.cluster.nodes import running_node
from harness.cluster.releases import PREVIOUS, source_of
from harness.dev.tree import ROOT
from harness.waiting import eventually

API = "namespaces/default/services/api"
WAIT_S = 60


def explain(*arguments):
    """Return whether the call is possible, and the findings by code."""
    result = run_cli("explain", *arguments, "--json", code=None)
    assert result.stdout, result.stderr
    document = json.loads(result.stdout)
    assert result.exit_code == (0 if document["mesh"]["may_call"] else 1)
    return document["mesh"]["may_call"], {finding["code"]: finding for finding in document["findings"]}


def callers(host):
    return host.request("GET", API).json().get("allow_from")


def upgrade(host):
    assert host.terminate() == 0
    host.install(ROOT).restart()


def test_explain_finds_a_missing_ca_and_mistyped_callers(tmp_path):
    with running_node(tmp_path) as node:
        server = f"--server={node.url}"
        node.register("api", "a", "10.0.0.7", "shop", ports={"mesh-http": 80}, ttl=None)
        node.register("orders", "o", "10.0.0.8", "shop", ttl=None)
        run_cli("service", "set", "shop/api", "--allow-from", "odrers,pos/*,shop/*", server)
        may_call, found = explain("_http._tcp.api.shop", "--from", "Orders", server)
        assert (may_call, list(found)) == (False, ["no_identity", "unknown_caller"])
        assert "discovery init" in found["no_identity"]["remedy"]
        text = run_cli("explain", "shop/api", "--skip-resolver", server).stdout
        assert all(part in text for part in ("Did you mean shop/orders?", "pos has no service"))
        assert text.count("note:") == 2
        for origin in ("10.0.0", "10.0", "10.0.0.0/8", "*", "shop/*", "", "a,b"):
            assert "is not an IP address, SERVICE" in run_cli("explain", "api", "--from", origin, code=2).stderr


@pytest.mark.long
def test_list_survives_older_clients_an_upgrade_an_outage_and_a_rebuild(tmp_path):
    with ExitStack() as stack:
        site = Deployment(tmp_path, source_of(PREVIOUS), stack)
        site.start_with_init()
        first, edge, flags = site.nodes[0], site.edge, site.client_flags()
        at_edge = [f"--server={edge.url}", "--token-file", str(site.token_file)]
        first.register("api", "a", "10.0.0.7", ports={"mesh-http": 21000}, ttl=None)
        first.register("web", "w", "10.0.0.8", ttl=None)

        run_cli("service", "set", "api", "--allow-from", "web", *flags)
        for node in site.nodes:
            upgrade(node)
        site.cluster.leader()
        assert explain("api", "--from", "web", *flags) == (True, {})
        assert "allow_from none -> default/web" in run_cli("audit", *flags).stdout

        # The edge and its command line are still those of the release.
        edge.run("service", "set", "api", "--dns-ttl", "7", *at_edge)
        edge.run("service", "set", "api", "--dns-ttl", "8", *flags)
        edge.request("PUT", "/v1/agent/service/register", {"Name": "api", "Address": "10.0.0.9"})
        assert edge.request("PUT", "/v1/agent/service/deregister/api").status == 200
        assert callers(first) == callers(edge) == ["default/web"]
        assert edge.query("api.default").addresses == ["10.0.0.7"]

        client = stack.enter_context(Client([edge.url], token=edge.token))
        cache = client.watch("api")
        upgrade(edge)
        eventually(lambda: callers(edge) == ["default/web"], WAIT_S, "the list at the edge")
        eventually(lambda: cache._state.current.settings.allow_from == ("default/web",), WAIT_S, "the cached list")
        assert explain("api", "--from", "web", *at_edge) == (True, {})

        rules = ["register:default/web", "operate:default/web", "register:default/api"]
        token = run_cli("tokens", "create", "web", *(f"--allow={rule}" for rule in rules), *flags).stdout.strip()
        for host in (first, edge):
            assert host.request("PUT", API, {"allow_from": ["default/*"]}, token=token).status == 403

        backup = str(tmp_path / "backup")
        run_cli("snapshot", "save", backup, *flags)
        for node in site.nodes:
            node.signal_processes(signal.SIGSTOP)  # to the edge, this is a link that drops every packet
        assert explain("api", "--from", "web", "--timeout=2", *at_edge)[0] is True
        eventually(lambda: "stale" in explain("api", "--from", "web", *at_edge)[1], WAIT_S, "the warning")
        for node in site.nodes:
            node.kill()
        assert edge.terminate() == 0
        edge.start()
        eventually(lambda: callers(edge) == ["default/web"], WAIT_S, "the saved list")
        for node in site.nodes:
            node.start()
        for node in site.nodes:
            node.wait_ready()
        assert first.request("DELETE", f"{API}/instances/a").status == 204
        assert first.request("DELETE", API).status == 409
        run_cli("service", "set", "api", "--unset", "allow-from", *flags)
        assert callers(first) == []
        run_cli("snapshot", "restore", backup, "--force", *flags)
        eventually(lambda: all(callers(host) == ["default/web"] for host in site.hosts), WAIT_S, "the restored list")

        identity = str(tmp_path / "identity")
        first.run("certs", "save", identity, "--config-dir", str(first.home))
        for host in site.hosts:
            host.close()
        rebuilt = site.add(Host("r1", tmp_path), ROOT)
        rebuilt.set_up("init", "--restore", backup, "--ca", identity, warns=True)  # of its tokens
        rebuilt.token = (rebuilt.home / "operator.token").read_text().strip()
        assert callers(rebuilt) == ["default/web"]
