"""The basic client commands at a node and at an edge."""

import contextlib
import json
import os
import pty
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, free_port
from harness.cluster.requirements import PROGRAM
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually


def discovery(agent: Node, *arguments: str, code: int = 0) -> str:
    """Run a command against the agent. Return stdout on success, otherwise stderr."""
    result = run_cli(*arguments, code=code, env={"DISCOVERY_SERVER": agent.url})
    return result.stdout if code == 0 else result.stderr


def as_json(agent: Node, *arguments: str) -> Any:
    return json.loads(discovery(agent, *arguments, "--json"))


def test_instance_lifecycle_from_register_to_deregister(agent: Node) -> None:
    instance = as_json(agent, "register", "web", "-a", "10.0.0.7", "-p", "http=8080", "--id", "web-0", "--ttl", "60")
    assert instance["lease"]["ttl"] == 60
    lease = instance["lease"]["id"]
    assert "default/web/web-0" in discovery(agent, "instances", "web")
    assert "web" in discovery(agent, "services")
    assert discovery(agent, "resolve", "web.default.svc.cluster.local").endswith(" IN A 10.0.0.7\n")
    assert "8080 web-0.web" in discovery(agent, "resolve", "_http._tcp.web.default.svc.cluster.local", "SRV")
    assert discovery(agent, "heartbeat", "web", "web-0", "--lease", lease) == "renewed for 60 s\n"
    assert "held" in discovery(agent, "deregister", "web", "web-0", "--lease", "1" * 16, code=1).lower()
    assert discovery(agent, "deregister", "web", "web-0", "--lease", lease, "--visible", "cluster") == ""
    assert "NXDOMAIN" in discovery(agent, "resolve", "web.default.svc.cluster.local", code=1)
    kinds = [event["kind"] for event in as_json(agent, "events", "--service", "web")["events"]]
    assert kinds[-2:] == ["registered", "deregistered"]
    assert "deregistered" in discovery(agent, "events", "--service", "web")


def test_errors_name_the_invalid_field_and_the_remedy(agent: Node) -> None:
    stderr = discovery(agent, "register", "web", "-a", "10.0.0.7", "--weight", "70000", code=1)
    assert "weight: must be 0..65535 (got 70000)" in stderr
    assert stderr.count("must be 0..65535") == 1
    assert "register again" in discovery(agent, "heartbeat", "web", "nobody", code=1)


def test_kv_lifecycle_from_put_to_delete(agent: Node) -> None:
    discovery(agent, "kv", "put", "config/a", "1", "--if-revision", "0")
    discovery(agent, "kv", "put", "config//ü +%", "2")
    assert discovery(agent, "kv", "get", "config/a", "--strong") == "1"
    assert as_json(agent, "kv", "get", "config/a")["value_base64"] == "MQ=="
    assert [item["key"] for item in as_json(agent, "kv", "list", "config/")["items"]] == ["config//ü +%", "config/a"]
    assert "config/a" in discovery(agent, "kv", "list", "config/a", "--strong")
    assert "412" in discovery(agent, "kv", "put", "config/a", "3", "--if-revision", "0", code=1)
    assert as_json(agent, "kv", "delete", "config/", "--prefix", "--yes")["deleted"] == 2
    assert "404" in discovery(agent, "kv", "get", "config/a", code=1)


def test_client_fails_over_when_a_server_is_down(node: Node, secured: SecuredCluster) -> None:
    token = "--token-file", str(secured.token_file)  # the profile's token goes only to its own servers
    dead_server = f"http://127.0.0.1:{free_port()}"
    assert discovery(node, "leader", "--server", dead_server, "--server", node.url, *token)
    assert "Connection refused" in discovery(node, "leader", "--server", dead_server, code=1)


def test_consul_keys_keep_their_flags_and_lock(agent: Node) -> None:
    session = agent.request("PUT", "/v1/session/create", {}).json()["ID"]
    assert agent.request("PUT", f"/v1/kv/t/50%25?flags=7&acquire={session}", b"old").json() is True

    assert discovery(agent, "kv", "get", "--consul", "t/50%") == "old"
    discovery(agent, "kv", "put", "--consul", "t/50%", "new")
    discovery(agent, "kv", "put", "--consul", "t/b", "2", "--if-revision", "0")

    (seen,) = agent.request("GET", "/v1/kv/t/50%25").json()
    assert seen["Value"] == "bmV3"
    assert seen["Flags"] == 7
    assert seen["Session"] == session
    assert "412" in discovery(agent, "kv", "put", "--consul", "t/b", "3", "--if-revision", "0", code=1)
    page = as_json(agent, "kv", "list", "--consul", "t/", "--limit", "1")
    assert page["items"][0]["flags"] == 7
    assert page["next"] == "t/50%"
    assert as_json(agent, "kv", "list", "--consul", "t/", "--after", "t/50%")["items"][0]["key"] == "t/b"
    assert as_json(agent, "kv", "delete", "--consul", "t/", "--prefix", "--yes")["deleted"] == 2
    assert agent.request("GET", "/v1/kv/t/?recurse").status == 404


@pytest.mark.parametrize("verb", ["get", "list", "delete"])
def test_miss_points_to_the_other_key_space(node: Node, verb: str) -> None:
    run_cli("kv", "put", "only-native", "1")
    run_cli("kv", "put", "only-consul", "1", "--consul")

    assert "add --consul" in run_cli("kv", verb, "only-consul", code=None).stderr
    assert "omit --consul" in run_cli("kv", verb, "only-native", "--consul", code=None).stderr
    assert "--consul" not in run_cli("kv", verb, "nowhere", code=None).stderr


def test_rule_for_consul_keys_covers_them_and_a_refusal_names_it(node: Node, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text(discovery(node, "tokens", "create", "app", "--allow", "register:key:consul/kv/app/*"))
    flags = "--consul", "--token-file", str(token)

    discovery(node, "kv", "put", "app/a", "1", *flags)

    assert "needs the rule register:key:consul/kv/b" in discovery(node, "kv", "delete", "b", *flags, code=1)
    assert "register:key:consul/kv/app/*" in discovery(node, "whoami", "--token-file", str(token))


@pytest.fixture(scope="module")
def shop(node: Node) -> None:
    """Register the service shop/cart, of which one instance fails its check."""
    node.register("cart", "a", "10.0.0.1", "shop", host="h1", tags=["v1"], meta={"k": "1"}, ttl=None)
    node.register("cart", "b", "10.0.0.2", "shop", host="h2", tags=["v2"], meta={"k": "2"}, ttl=None)
    failing = {"ports": {"http": free_port()}, "checks": [{"type": "tcp", "interval": 1}], "status": "not_ready"}
    node.register("cart", "c", "127.0.0.1", "shop", host="n1", ttl=None, **failing)


@pytest.mark.parametrize(
    ("flags", "ids"),
    [
        ("--status critical", "c"),
        ("--status passing", "ab"),
        ("--status passing --limit 1", "a"),
        ("--host H2", "b"),
        ("--host 10.0.0.1", "a"),
        ("--meta k=2 --limit 1", "b"),
        ("--meta k=2 --meta other=1", ""),
    ],
)
@pytest.mark.parametrize("name", ["shop/cart", "--namespace=shop"])
def test_instances_are_filtered(node: Node, shop: None, name: str, flags: str, ids: str) -> None:
    assert "".join(each["id"] for each in as_json(node, "instances", name, *flags.split())["instances"]) == ids


def test_namespace_flag_limits_the_instances_of_all_services(node: Node, shop: None) -> None:
    assert as_json(node, "instances", "--namespace", "empty")["instances"] == []
    assert "`discovery namespaces`" in run_cli("instances", "--namespace", "empty").stderr


def test_operator_finds_the_cause_and_drains_a_host(node: Node, shop: None) -> None:
    assert "shop" in discovery(node, "namespaces").split()
    assert "Did you mean shop/cart?" in run_cli("instances", "crat").stderr
    eventually(lambda: "connection refused" in discovery(node, "instances", "shop/cart"), what="the reason")
    assert discovery(node, "instances", "shop/cart", "b").split()[-2:] == ["h2", "v2"]
    assert discovery(node, "drain", "--host", "h2") == "shop/cart/b: ready -> draining\n"
    assert discovery(node, "undrain", "--host", "h2") == "shop/cart/b: draining -> ready\n"


def test_undraining_a_host_does_not_make_an_unready_instance_ready(node: Node) -> None:
    node.register("parked", "a", "10.0.0.9", host="h9", status="not_ready", ttl=None)

    discovery(node, "drain", "--host", "h9")
    discovery(node, "undrain", "--host", "h9")

    assert as_json(node, "instances", "parked")["instances"][0]["status"] == "not_ready"


@pytest.mark.long
def test_weight_is_set_and_reset_also_without_its_instance(agent: Node) -> None:
    service = f"weighted-{agent.id}"
    agent.register(service, "a", "10.0.0.8", weight=2, ttl=None)
    agent.register(service, "b", "10.0.0.9", ttl=None)
    assert "a: weight 2 -> 7" in discovery(agent, "weight", "set", "7", service, "--all")
    discovery(agent, "deregister", service, "b")
    assert "a: weight 7 -> 2" in discovery(agent, "weight", "reset", service, "a")
    assert "a: weight 2, unchanged" in discovery(agent, "weight", "reset", service, "a")
    assert "its hold has ended" in discovery(agent, "weight", "reset", service, "b")
    assert "no instance" in discovery(agent, "weight", "reset", service, "b", code=1)
    assert "65535" in discovery(agent, "weight", "set", "65536", service, "a", code=2)


def test_command_that_crashes_leaves_its_service_down(agent: Node) -> None:
    name = f"crash-{agent.id}"
    wait = f"until {PROGRAM} instances {name} | grep -q ready; do sleep 0.1; done"

    subprocess.run([PROGRAM, "run", name, "--port", "80", "--", "sh", "-c", f"{wait}; exit 3"], check=False)

    listed = as_json(agent, "status")["outages"]["services"]
    assert [each["state"] for each in listed if each["service"] == name] == ["down"]


def on_terminal(*arguments: str, typed: str = "", **variables: str) -> str:
    """Run a command on a pseudo-terminal, and return what that shows."""
    screen, terminal = pty.openpty()
    os.write(screen, typed.encode())
    env = {**os.environ, "TERM": "xterm", "NO_COLOR": "", **variables}
    shown = b""
    with subprocess.Popen([PROGRAM, *arguments], stdin=terminal, stdout=terminal, stderr=terminal, env=env):
        os.close(terminal)
        with open(screen, "rb", buffering=0) as file, contextlib.suppress(OSError):  # EIO marks the end
            while data := file.read(4096):
                shown += data
    return shown.decode()


@pytest.mark.long
def test_terminal_asks_before_deleting_by_prefix(node: Node) -> None:
    for key in ("ask/a", "ask/b", "ask/c/d"):
        discovery(node, "kv", "put", key, "1")

    assert "Delete 3 keys with the prefix 'ask/'?" in on_terminal("kv", "delete", "ask/", "--prefix", typed="\n")
    assert len(as_json(node, "kv", "list", "ask/")["items"]) == 3
    assert on_terminal("kv", "delete", "ask/c", "--prefix", "--yes").startswith("deleted 1")
    assert "deleted 2" in on_terminal("kv", "delete", "ask/", "--prefix", typed="y\n")


@pytest.mark.long
def test_terminal_counts_no_own_keys_that_a_delete_spares(node: Node) -> None:
    discovery(node, "kv", "delete", "--consul", "--all", "--yes")
    discovery(node, "kv", "put", "--consul", "ask", "1")

    shown = on_terminal("kv", "delete", "consul/", "--prefix", "--all", typed="y\n")
    assert "Delete 1 key (1 of Consul)" in shown
    assert "discovery's own keys stay" in shown


@pytest.mark.long
@pytest.mark.parametrize("command", [["instances"], ["explain", "--skip-resolver"]], ids=" ".join)
def test_terminal_shows_statuses_in_color_and_users_text_as_text(node: Node, command: list[str]) -> None:
    node.request("PUT", "/v1/agent/service/register", {"Name": "paint", "Check": {"TTL": "10m"}})
    node.request("PUT", "/v1/agent/check/update/service:paint", {"Status": "critical", "Output": "\x1b[2Jfull"})

    colored, plain = on_terminal(*command, "paint"), on_terminal(*command, "paint", NO_COLOR="1")

    assert "\x1b[31mnot_ready\x1b[0m" in colored
    assert colored.replace("\x1b[31mnot_ready\x1b[0m", "not_ready") == plain
    assert "\x1b" not in plain
    assert "\\x1b[2Jfull" in plain


def completed(line: str, **variables: str) -> str:
    """Return what bash offers at the end of a line, and anything else that it prints."""
    script = f"""eval "$(discovery completion bash)"; COMP_WORDS=({line}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
    _discovery_completion discovery; echo -n "${{COMPREPLY[@]}}" """
    env = {**os.environ, "PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", **variables}
    return subprocess.check_output(["bash", "--norc", "-c", script], env=env, stderr=subprocess.STDOUT, text=True)


@pytest.mark.long
def test_bash_completes_services_and_namespaces(agent: Node, shop: None) -> None:
    assert completed("discovery drain shop/c") == "shop/cart"
    assert completed("discovery service get -n shop ca") == "cart"
    assert completed("discovery services -n sh") == "shop"


@pytest.mark.long
def test_bash_completes_nothing_if_the_cluster_does_not_respond() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        started = time.monotonic()
        assert completed("discovery drain w", DISCOVERY_SERVER=f"http://127.0.0.1:{silent.getsockname()[1]}") == ""
        assert time.monotonic() - started < 8
    assert completed("discovery drain w", DISCOVERY_PROFILE="/nonexistent") == ""


def test_explain_says_that_the_token_of_the_edge_was_revoked(node: Node, tmp_path: Path) -> None:
    (token := tmp_path / "token").write_text("joined-edge-gone.secret")

    result = run_cli("explain", "web", "--skip-resolver", "--token-file", str(token), code=1)

    assert "the token of this edge was revoked" in result.stdout.splitlines()[0]
