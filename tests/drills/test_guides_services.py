"""The examples of the guides to registering services, at a node and at an edge of a cluster from ``init``."""

import json
from pathlib import Path

import pytest

from harness.cluster.requirements import require_client, require_tool
from harness.cluster.walkthrough import EDGE, Operator, operating
from harness.dev.tree import ROOT
from harness.guides import Page
from harness.waiting import eventually

pytestmark = pytest.mark.long
COMMANDS = Page("guides/commands.md")
WEB = "web.default.svc.cluster.local"
SERVICES = "/etc/discovery/services"


def serve_http(operator: Operator) -> None:
    """Respond to the checks of the pages on port 8080."""
    operator.run("mkdir site; touch site/health site/healthz")
    operator.run("python3 -m http.server 8080 --directory site &")
    operator.expect("curl http://127.0.0.1:8080/health")


def wait_until_deregistered(operator: Operator) -> None:
    operator.expect("discovery instances web --json | tr -d ' \\n'", '…"instances":[]…')


def test_service_files_guide(operator: Operator) -> None:
    page, address = Page("guides/service-files.md"), operator.host.address
    serve_http(operator)
    operator.follow(page, "Register a service from a file")
    operator.resolves(f"v2._tag.{WEB}", address)

    operator.run("systemctl restart discovery")
    operator.resolves(WEB, address)
    operator.run(f"rm {SERVICES}/web.toml")
    wait_until_deregistered(operator)

    operator.replacements["TOKEN"] = operator.run("discovery tokens create hcl --allow register:default/web")
    [definition] = page.blocks("Keep Consul's files", "hcl")
    operator.write(f"{SERVICES}/web.hcl", definition.text)
    operator.resolves(WEB, address)

    operator.run(f"systemctl stop discovery; rm {SERVICES}/web.hcl; systemctl start discovery")
    wait_until_deregistered(operator)


def test_service_of_an_invalid_file_stays_across_a_restart(operator: Operator) -> None:
    serve_http(operator)
    operator.follow(Page("guides/service-files.md"), "Register a service from a file")
    operator.resolves(WEB, operator.host.address)

    operator.run(f"echo '= =' >> {SERVICES}/web.toml; systemctl restart discovery")
    operator.run("rm site/health")
    operator.resolves(WEB)
    operator.run("touch site/health")
    operator.resolves(WEB, operator.host.address)

    operator.run(f"rm {SERVICES}/web.toml")
    wait_until_deregistered(operator)


def test_http_guide(operator: Operator) -> None:
    page, address = Page("guides/http.md"), operator.host.address
    require_tool("jq", "jq")
    serve_http(operator)
    operator.follow(page, "Connect", "Register, renew and deregister")
    wait_until_deregistered(operator)

    # Nothing listens at the first server.
    operator.run('export SERVERS="http://127.0.0.1:9 $SERVERS" ID=web-1 TTL=3 DRAIN=3')
    operator.follow(page, "Keep a service registered")
    operator.resolves(WEB, address)

    # The process that returns after an expiry is still drained.
    operator.run("discovery drain web web-1; rm site/healthz")
    wait_until_deregistered(operator)
    operator.run("touch site/healthz")
    operator.expect("discovery instances web", "…draining…")

    # A new process is not, even if the old one was killed.
    operator.run("kill -KILL $!")
    operator.follow(page, "Keep a service registered")
    operator.resolves(WEB, address)

    # The script leaves the ID to another process on its own host, and takes it back when that has expired.
    operator.run("discovery register web --id web-1 --address 10.0.0.99 --ttl 5")
    operator.resolves(WEB, "10.0.0.99")
    operator.resolves(WEB, address)
    assert "/heartbeat: 409" in operator.logs()

    operator.follow(page, "Stop or replace the service")
    wait_until_deregistered(operator)
    assert "draining" in operator.run("discovery events web --since 10m | tail -n 2")


def test_commands_guide(operator: Operator) -> None:
    serve_http(operator)
    _, listed, srv, events, _ = operator.follow(COMMANDS, "Register an instance")
    assert operator.host.address in listed
    assert "8080" in srv
    assert "registered" in events

    operator.run("discovery register web --id web-0 --address 10.0.0.7 --tag v1 --ttl none")
    assert "v1" in operator.follow(COMMANDS, "Find instances")[1]
    *_, shown = operator.follow(COMMANDS, "Drain and maintenance", "Change a service's settings")
    assert "v1=90" in shown
    operator.resolves(WEB, "10.0.0.7")

    require_client("consul")
    *_, namespaces = operator.follow(COMMANDS, "Other HTTP clients")
    assert json.loads(namespaces) == {"namespaces": ["default"]}
    operator.follow(Page("integrations/consul/guide.md"), "Register a Consul service", "Connect an application")
    operator.run("export CONSUL_HTTP_TOKEN=$(discovery tokens create keys --allow 'register:key:consul/kv/*')")
    operator.run("consul kv put shape round")
    operator.follow(COMMANDS, "Store keys")
    assert operator.run("consul kv get config/color") == "green"
    operator.run("discovery kv put config/color blue")
    operator.follow(COMMANDS, "Export and import keys")
    assert operator.run("discovery kv get staging/config/color") == "blue"


def test_commands_write_at_an_edge_only_with_a_token_from_a_node(tmp_path: Path) -> None:
    with operating(tmp_path, "n1", edge=True) as operator:
        refusal = operator.run("! discovery kv put color blue 2>&1", EDGE)
        assert "403" in refusal
        operator.follow(COMMANDS, "On an edge")
        operator.run("discovery kv put color blue", EDGE)


def test_consul_guide(operator: Operator) -> None:
    page = Page("integrations/consul/guide.md")
    require_client("consul")
    operator.follow(COMMANDS, "Other HTTP clients")
    _, _, passing, answer = operator.follow(page, "Register a Consul service")
    assert [entry["Service"]["ID"] for entry in json.loads(passing)] == ["web-1"]
    assert answer == operator.localize("10.0.0.7")

    _, services = operator.follow(page, "Connect an application")
    assert "web" in services.split()


def test_checks_guide(operator: Operator) -> None:
    operator.replacements["10.0.0.7"] = address = operator.host.address
    serve_http(operator)
    operator.follow(COMMANDS, "Other HTTP clients")
    operator.follow(Page("guides/checks.md"), "Add a check")
    operator.resolves(WEB, address)
    operator.resolves("api.service.consul", address)

    operator.run("rm site/health")
    operator.resolves("api.service.consul")
    operator.resolves(WEB)


def test_agents_guide(host: str, tmp_path: Path) -> None:
    page = Page("edge.md")
    with operating(tmp_path, host, others=["web1", "web2"]) as operator:
        operator.follow(page, "Add an edge", "Register a service at the agent")
        assert operator.host.address in operator.run("discovery instances web")
        operator.expect("discovery members", "…web1…")
        assert host in operator.run("discovery members")

        operator.replacements["10.1.0.0/16"] = operator.localize("10.0.0.0/24")
        operator.replacements["eth1"] = "eth0"
        join, register = page.steps("Choose one of several networks")
        operator.step(join._replace(host="web2"))
        operator.step(register)
        operator.expect("discovery members", "…web2…")
        operator.replacements["members remove"] = "members remove --yes"  # there is no terminal
        operator.follow(page, "Run an edge without `join`", "Remove an edge")
        assert "web1" not in operator.run("discovery members")


def test_run_guide(operator: Operator) -> None:
    token, run = Page("guides/run.md").steps("Run a server")
    operator.step(token)
    operator.run(f"{run.command} &")
    operator.resolves(WEB, operator.host.address)
    operator.run("kill $!; wait $!; true")
    operator.resolves(WEB)


def test_python_guide(operator: Operator) -> None:
    page = Page("guides/python.md")
    operator.run("discovery register db --address 10.9.0.7 --port sql=5432 --tag primary --ttl none")
    programs = page.blocks("Register and call a service", "python")
    for name, program in zip(("provider.py", "caller.py"), programs, strict=True):
        operator.write(name, program.text)
    token, first, second, call = page.steps("Register and call a service")
    operator.step(token)
    operator.run(f"{first.command} first=$!")
    operator.run(second.command)
    eventually(lambda: operator.run("discovery instances orders").count(" ready ") == 2, what="both providers")
    operator.run("kill -9 $!; wait $!; true")
    for _ in range(3):
        assert "hello from port" in operator.run(call.command)
    operator.run("kill $first; wait $first; true")
    operator.run("discovery tokens create web --allow register:default/web --allow read:default/db > web.token")

    reference = Page("reference/python.md")
    titles = ("Many instances", "Finding instances", "Cache", "Keys", "Locks")
    fragments = [block.text for title in titles for block in reference.blocks(title, "python")]
    [asynchronous] = reference.blocks("asyncio", "python")
    program = [
        "import asyncio",
        "from discovery.client import AsyncClient, Client",
        "client, addresses, steps = Client(), ['10.9.1.1'], ['one']",
        "def run(step, fencing_token): print(step)",
        "def apply_settings(items): pass",
        *fragments,
        "client.close()",
        "async def main():",
        *(f"    {line}" for line in asynchronous.text.splitlines()),
        "asyncio.run(main())",
    ]
    operator.write("fragments.py", "\n".join(program))
    assert operator.run("python fragments.py") == "one"
    assert operator.run("discovery kv get db") == "10.9.0.7:5432"

    operator.run(f"DISCOVERY_TOKEN_FILE=web.token python {ROOT}/docs/examples/python/script.py 8080 &")
    operator.resolves(WEB, "127.0.0.1")


def test_profiles_guide(tmp_path: Path) -> None:
    with operating(tmp_path, "laptop", nodes=3, others=["laptop"]) as operator:
        operator.replacements["/home/alice"] = str(operator.path(""))
        *_, status = operator.follow(Page("guides/profiles.md"), "Log in from a laptop")
        assert "healthy" in status


def test_audit_guide(operator: Operator) -> None:
    listing, search = Page("guides/audit.md").steps("Find out who changed something")
    operator.run("discovery tokens create web --allow register:default/web")
    [title, *records] = operator.run(listing.command).splitlines()
    assert title.split() == listing.output[0].split()
    assert "allow register:default/web; expires never" in records[-1]

    operator.run("discovery kv put config/color blue", "n1")
    operator.replacements |= {"operator-n2": "operator-n1", "2030-01-31": "2999-01-31"}
    assert "config/color" in operator.step(search)


def test_explain_guide(operator: Operator) -> None:
    address = operator.host.address
    operator.replacements["10.0.0.1"] = address
    if operator.is_edge:
        operator.replacements["https://127.0.0.1"] = "http://127.0.0.1"
    operator.run("discovery register web --id web-0 --port http=8080 --check-http /healthz --check-interval 1s")
    operator.follow(Page("guides/explain.md"), "Find out why a name does not resolve")


def test_traffic_page(operator: Operator) -> None:
    operator.replacements["10.0.0."] = "10.0.0."  # longer addresses would move the columns, and nothing calls these
    operator.run("discovery register web --id web-0 --address 10.0.0.7 --port http=8080 --ttl none")
    operator.run("discovery register web --id web-1 --address 10.0.0.8 --port http=8080 --ttl none")
    operator.run("discovery drain web web-1")
    operator.follow(Page("traffic.md"), "Ask why an instance gets no traffic")
    operator.resolves(WEB, "10.0.0.7", "10.0.0.8")


def test_traffic_guide(operator: Operator) -> None:
    page = Page("guides/traffic.md")
    operator.follow(page, "Send some traffic to a canary")
    assert "90% as v1" in operator.run("discovery explain web")

    operator.follow(page, "Keep a standby")
    operator.resolves("db.default.svc.cluster.local", "10.0.0.7")

    operator.follow(page, "Prefer nearby instances", "Fail over to another site")
    operator.expect("discovery instances web --json", '…"eu-west/a"…')
    service = json.loads(operator.run("discovery service show web --json"))
    assert service["prefer"] == ["host", "zone", "region"]
    assert service["failover"] == ["east", "*"]
