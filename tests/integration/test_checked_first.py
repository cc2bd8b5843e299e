"""An instance is served only after its check has passed, and no request overrules a check that fails."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.link import Link
from harness.cluster.secured import SecuredCluster
from harness.fakes.http_server import Server, server
from harness.waiting import eventually

HERE = "127.0.0.1"


@pytest.fixture
def app() -> Iterator[Server]:
    """An application that fails its check until a test says otherwise."""
    with server() as stub:
        stub.respond_with((503, {}))
        yield stub


@pytest.fixture
def name(request: pytest.FixtureRequest, agent: Host) -> str:
    """A service of the test's own."""
    return f"{request.node.originalname[5:45].strip('_').replace('_', '-')}-{agent.id}"


def port_of(app: Server) -> int:
    return urlsplit(app.url).port or 0


def path_of(name: str) -> str:
    return f"namespaces/default/services/{name}/instances/a"


def register(agent: Host, name: str, app: Server, check: dict[str, Any] | None = None, **fields: Any) -> Any:
    checks = [{"type": "http", "path": "/healthz", "interval": 60, **(check or {})}]
    response = agent.request("PUT", path_of(name), {"address": HERE, "port": port_of(app), "checks": checks, **fields})
    assert response.status in (200, 201), response.body
    return response.json()


def is_served(agent: Host, name: str) -> bool:
    return bool(agent.query(f"{name}.default").addresses)


def test_failing_instance_is_never_served(agent: Host, node: Host, name: str, app: Server) -> None:
    options = ("--address", HERE, "--port", str(port_of(app)), "--check-http", "/healthz", "--check-interval", "1")
    registered = run_cli("register", name, *options, "--json")
    assert json.loads(registered.stdout)["status"] == "not_ready"
    assert not is_served(agent, name)
    assert agent.request("GET", f"/v1/health/service/{name}?passing").json() == []

    # The node does not run the checks of an edge, and still knows why they fail.
    eventually(lambda: "503" in run_cli("explain", name, "--server", node.url, code=None).output)
    assert not is_served(agent, name)
    outages = node.request("GET", "outages").json()["services"]
    assert [(each["not_ready"], each["lost"]) for each in outages if each["service"] == name] == [(1, 0)]

    app.respond_with((200, {}))
    eventually(lambda: is_served(agent, name))


def test_python_client_waits_for_the_check(agent: Host, name: str, app: Server) -> None:
    with Client() as client, client.register(name, port=port_of(app), address=HERE, id="a", checks=[{"type": "http"}]):
        assert not is_served(agent, name)
        lease = agent.request("GET", path_of(name)).json()["lease"]["id"]
        reported = agent.request("PUT", f"{path_of(name)}/status?lease={lease}", {"status": "ready"})
        assert reported.json()["status"] == "not_ready"


def test_late_start_need_not_wait_for_the_interval(agent: Host, name: str, app: Server) -> None:
    app.respond_with((503, {}), (503, {}), (200, {}))
    register(agent, name, app, {"failure_threshold": 1, "on_failure": "deregister", "interval": 3600})
    eventually(lambda: len(app.requests) == 3)
    eventually(lambda: is_served(agent, name))


def test_repeated_registration_keeps_a_pass(agent: Host, name: str, app: Server) -> None:
    app.respond_with((200, {}))
    register(agent, name, app, status="not_ready")
    eventually(lambda: is_served(agent, name))
    assert register(agent, name, app)["status"] == "ready"
    assert register(agent, name, app, status="not_ready")["status"] == "ready"
    assert register(agent, name, app, {"interval": 30})["status"] == "ready"

    app.respond_with((503, {}))
    assert register(agent, name, app, {"path": "/other"})["status"] == "not_ready"


def test_no_request_overrules_a_failure(agent: Host, name: str, app: Server) -> None:
    check = {"failure_threshold": 1}
    assert register(agent, name, app, check, status="ready")["status"] == "ready"
    eventually(lambda: not is_served(agent, name))

    assert register(agent, name, app, check, status="ready")["status"] == "not_ready"
    assert agent.request("PUT", f"{path_of(name)}/status", {"status": "ready"}).json()["status"] == "not_ready"
    assert agent.request("PUT", f"/eureka/apps/{name}/a/status?value=UP").status == 200
    for command in (["drain"], ["undrain"], ["maintenance", "on"], ["maintenance", "off"]):
        run_cli(*command, name, "a", code=None)
    assert agent.request("GET", path_of(name)).json()["status"] == "not_ready"

    assert register(agent, name, app, checks=[])["status"] == "not_ready"
    assert register(agent, name, app, checks=[], status="ready")["status"] == "ready"


def test_operator_cannot_overrule_the_check_of_run(agent: Host, name: str, app: Server) -> None:
    options = ["--id", "a", "-a", HERE, "-p", f"http={port_of(app)}", "--check-http", "http/nope", "--drain", "0"]
    command = [sys.executable, "-m", "discovery", "run", name, *options, "--", "sleep", "60"]
    with subprocess.Popen(command) as process:
        try:
            eventually(lambda: agent.request("GET", path_of(name)).status == 200)
            response = agent.request("PUT", f"{path_of(name)}/status", {"status": "ready"})
            assert response.json()["status"] == "not_ready"
            assert agent.request("PUT", f"/eureka/apps/{name}/a/status?value=UP").status == 200
            assert not is_served(agent, name)

            app.respond_with((200, {}))
            eventually(lambda: is_served(agent, name))
        finally:
            process.terminate()


def test_repeated_permanent_registration_keeps_a_drain(agent: Host, name: str) -> None:
    command = ("register", name, "--id", "a", "--address", HERE, "--ttl", "none", "--status", "ready")
    run_cli(*command)
    run_cli("drain", name, "a", code=None)
    run_cli(*command)
    assert agent.request("GET", path_of(name)).json()["status"] == "draining"


def test_eureka_override_keeps_down(agent: Host, name: str) -> None:
    instance = {"instanceId": "a", "app": name, "ipAddr": "10.0.0.5", "hostName": "10.0.0.5", "status": "DOWN"}
    body = {"instance": instance | {"port": {"$": 80, "@enabled": "true"}, "dataCenterInfo": {"name": "MyOwn"}}}
    assert agent.request("POST", f"/eureka/apps/{name}", body).status == 204
    assert agent.request("PUT", f"/eureka/apps/{name}/a/status?value=UP").status == 200
    assert agent.request("GET", path_of(name)).json()["status"] == "not_ready"


def test_moved_consul_check_starts_anew(agent: Host, name: str, app: Server) -> None:
    def register_at(path: str) -> None:
        check = {"HTTP": app.url + path, "Interval": "60s"}
        body = {"Name": name, "Address": HERE, "Port": port_of(app), "Check": check}
        assert agent.request("PUT", "/v1/agent/service/register", body).status == 200

    def passes() -> bool:
        return bool(agent.request("GET", f"/v1/health/service/{name}?passing&consistent").json())

    app.respond_with((200, {}))
    register_at("/old")
    eventually(passes)
    with app.gate:
        register_at("/old")
        assert passes()
        register_at("/new")
        assert not passes()
    eventually(passes)


@pytest.mark.long
def test_cut_off_edge_serves_only_what_has_passed(tmp_path: Path, app: Server) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(SecuredCluster(tmp_path)))
        link = stack.enter_context(contextlib.closing(Link(cluster.node.http_port)))
        link_url = link.url.replace("http:", "https:")
        cluster.node.options = ["--http-advertise", link_url]  # otherwise the edge would learn a way around the link
        edge = cluster.start().join(options=["--follow", link_url])
        register(edge, "before", app)  # the edge needs a voucher for the token
        link.cut()
        link.disconnect()
        eventually(lambda: edge.request("GET", "/readyz").status != 200)

        def declare(name: str, port: int) -> None:
            body = {"address": HERE, "port": port, "checks": [{"type": "http", "interval": 1}]}
            assert edge.request("PUT", path_of(name), body).status in (503, 504)

        healthy = stack.enter_context(server())
        declare("failing", port_of(app))
        declare("passing", port_of(healthy))
        eventually(lambda: is_served(edge, "passing"))
        declare("passing", port_of(healthy))
        assert is_served(edge, "passing")
        assert not is_served(edge, "failing")

        def is_delivered() -> bool:
            assert is_served(edge, "passing")
            assert not is_served(cluster.node, "failing")
            return is_served(cluster.node, "passing") and cluster.node.request("GET", path_of("failing")).status == 200

        link.heal()
        link.disconnect()
        eventually(is_delivered)


@pytest.mark.long
def test_time_until_served(agent: Host, name: str, app: Server) -> None:
    app.respond_with((200, {}))
    delays_s = []
    for number in range(21):
        time.sleep(0.25)  # results that follow each other closely are written together
        started = time.monotonic()
        register(agent, f"{name}-{number}", app)
        while not is_served(agent, f"{name}-{number}"):
            assert time.monotonic() - started < 30
            time.sleep(0.002)
        delays_s.append(time.monotonic() - started)
    delays_s.sort()
    print(f"{agent.id}: in DNS after {delays_s[10] * 1000:.0f} ms, at most {delays_s[-1] * 1000:.0f} ms")
    assert delays_s[10] < 0.25
