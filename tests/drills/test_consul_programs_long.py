"""Spring Cloud Consul and consul-template, with default settings, on five hosts. Both take long to build.

With ``CONSUL_PROGRAMS_SYSTEM=consul`` the same tests run against real Consul.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.requirements import require_client, require_toolchain
from harness.consul.deployment import Deployment, deployment
from harness.consul.host import Host
from harness.consul.services import WAIT_S, registered, wait_passing
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SPRING_PORT = 8080
SPRING_START_S = 300
REFRESH_S_MAX = 30  # Spring's blocking query ends by itself after 55 s, so a sooner refresh shows that it was woken
TEMPLATE = """\
{{ with node }}self {{ .Node.Node }} {{ .Node.Address }}{{ range .Services }} {{ .ID }}{{ end }}{{ end }}
nodes{{ range nodes }} {{ .Node }}={{ .Address }}{{ end }}
services{{ range services }} {{ .Name }}{{ end }}
web{{ range service "web" }} {{ .Node }}={{ .Address }}:{{ .Port }}{{ end }}
canary{{ range service "canary.web" }} {{ .Node }}{{ end }}
limit {{ keyOrDefault "app/limit" "none" }}
tree{{ range tree "app" }} {{ .Key }}={{ .Value }}{{ end }}
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Deployment]:
    with deployment(tmp_path) as site:
        yield site


def spring(host: Host, path: str) -> str:
    return host.request("GET", path, port=SPRING_PORT).body.decode()


def refresh_seconds(writer: Host, replicas: list[Host], greeting: str) -> float:
    """Change the configuration, and return the time until all replicas use it."""
    started = time.monotonic()
    writer.call("PUT", "/v1/kv/config/orders/greeting", greeting.encode())
    eventually(lambda: all(spring(host, "/greeting") == greeting for host in replicas), 120, "the refresh")
    return time.monotonic() - started


def test_spring_replicas_find_each_other_and_refresh_their_configuration(
    site: Deployment, print_result: Callable[[str], None]
) -> None:
    command = require_toolchain("java"), "-jar", require_client("orders.jar")
    node, edge, reader = site["n2"], site["n4"], site["n5"]
    reader.call("PUT", "/v1/kv/config/orders/greeting", b"hello")
    with node.running(*command) as first, edge.running(*command):
        wait_passing(reader, "orders", node, edge, timeout_s=SPRING_START_S)
        entries = reader.call("GET", "/v1/health/service/orders")
        assert [entry["Service"]["ID"] for entry in entries] == ["orders", "orders"]
        for host in (node, edge):
            assert "/actuator/health" in host.call("GET", "/v1/agent/checks")["service:orders"]["Output"]
            assert spring(host, "/replicas") == '["http://n2:8080","http://n4:8080"]'
            assert spring(host, "/greeting") == "hello"

        seconds = [refresh_seconds(reader, [node, edge], f"hello {number}") for number in range(5)]
        print_result(f"Spring configuration refresh at {site.system}: {', '.join(f'{s:.1f} s' for s in seconds)}")

        first.stop()
        wait_passing(reader, "orders", edge)
        assert len(reader.call("GET", "/v1/catalog/service/orders")) == 1
        assert spring(edge, "/replicas") == '["http://n4:8080"]'
    wait_passing(reader, "orders")  # the second replica was killed, so only its check can tell
    assert max(seconds) < REFRESH_S_MAX


@pytest.mark.parametrize("name", ["n2", "n4"], ids=["node", "edge"])
def test_consul_template_renders_again_after_each_change(site: Deployment, name: str) -> None:
    host, other = site[name], site["n5"]
    (host.folder / "in").write_text(TEMPLATE)
    local = f"{host.name}={host.address}:8080"

    def wait_lines(*lines: str) -> None:
        eventually(lambda: set(lines) <= set((host.folder / "out").read_text().splitlines()), WAIT_S, str(lines))

    with host.running(require_client("consul-template"), "-template", "in:out"):
        wait_lines("nodes " + " ".join(f"{each.name}={each.address}" for each in site), "services consul")
        wait_lines("web", "limit none", "tree")
        other.call("PUT", "/v1/kv/app/limit", b"10")
        other.call("PUT", "/v1/kv/app/db/host", b"db")
        wait_lines("limit 10", "tree db/host=db limit=10")

        with registered(host, "web"), registered(other, "web", Tags=["canary"]), registered(other, "cache"):
            wait_lines(f"web {local} n5={other.address}:8080", "canary n5", "services cache consul web")
            wait_lines(f"self {host.name} {host.address} {'consul web' if host in site.servers else 'web'}")
            other.kill()
            wait_lines(f"web {local}", "canary")
