"""Real clients use a secured cluster with settings that are careless, but harmless at a Eureka server."""

import json
import subprocess

import pytest

from harness.cluster.requirements import require_npm, require_toolchain
from harness.cluster.walkthrough import EDGE, operating
from harness.eureka.programs import name_hosts, node_app, spring_app
from harness.guides import Page
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.system]

WAIT_S = 60
AT_EDGE = "http://eureka:{token}@127.0.0.1:8500/eureka/"
AT_FOLLOWER = "https://eureka:{token}@10.0.0.2:8500/eureka/"


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    with operating(tmp_path_factory.mktemp("eureka"), "n1", nodes=3, edge=True, others=["app"]) as operator:
        name_hosts(list(operator.machines.values()))
        yield operator


def url_for(operator, service, template):
    """Return a base URL with a token from the command of the guide."""
    [create] = Page("integrations/eureka/guide.md").steps("Connect from Node.js")
    operator.run(create.command.replace("cart", service))
    token = operator.path(f"{service}.token").read_text().strip()
    return operator.localize(template).format(token=token)


def start_node_app(operator, host, service, port, ip_addr):
    url = url_for(operator, service, AT_EDGE if host == EDGE else AT_FOLLOWER)
    trust = operator.path("/etc/discovery/ca.pem")
    return node_app(operator.machines[host], service, port, url, ip_addr, trust).wait_ready()


@pytest.mark.parametrize(("ip_addr", "port"), [("127.0.0.1", 3001), ("0.0.0.0", 3002), ("cart", 3003)])
def test_node_applications_with_a_placeholder_are_called_from_other_hosts(operator, ip_addr, port):
    remote = start_node_app(operator, "app", f"cart{port}", port, ip_addr)
    local = start_node_app(operator, EDGE, f"shop{port}", port, ip_addr)

    for caller, app in ((remote, local), (local, remote)):
        address = f"$(dig @127.0.0.1 -p 8600 +short {app.name}.default.svc.cluster.local)"
        operator.expect(f"curl -w '\\n' http://{address}:{port}/", f"served by {app.host.name}")
        eventually(lambda: caller.call(app.name) == app.host.name, WAIT_S, "a call by virtual address")  # noqa: B023
        [known] = json.loads(caller.get(f"/instances/{app.name}").text)
        assert known["ipAddr"] == ip_addr

    remote.stop()
    eventually(lambda: local.count(remote.name) == 0, WAIT_S, "the deregistration in a delta")
    local.stop()


@pytest.fixture
def node_example_in_an_outage():
    """The finished process of the guide's example, whose server answers the right token with 503."""
    [example] = Page("integrations/eureka/guide.md").blocks("Connect from Node.js", "js")
    script = f"""
        const {{ Eureka }} = require({str(require_npm("eureka-js-client"))!r});
        const token = "cart.secret";
        const instance = {{ app: "cart", vipAddress: "cart", port: 80, dataCenterInfo: {{ name: "MyOwn" }} }};
        const server = require("node:http").createServer((request, response) => {{
            const isKnown = request.headers.authorization === `Bearer ${{token}}`;
            response.writeHead(isKnown ? 503 : 401).end();
        }});
        server.listen(0, "127.0.0.1", () => {{
            server.unref();
            {example.text.replace("8500", '" + server.address().port + "')}
        }});
    """
    return subprocess.run(
        [require_toolchain("node")], input=script, capture_output=True, text=True, timeout=WAIT_S, check=False
    )


def test_node_example_neither_logs_its_token_nor_runs_unregistered(node_example_in_an_outage):
    process = node_example_in_an_outage
    assert "status: 503" in process.stdout + process.stderr
    assert "cart.secret" not in process.stdout + process.stderr
    assert process.returncode == 1


def test_spring_application_whose_lease_lasts_one_interval_never_expires(operator):
    settings = (
        "--eureka.instance.lease-renewal-interval-in-seconds=5",
        "--eureka.instance.lease-expiration-duration-in-seconds=5",
    )
    app = spring_app(operator.machines[EDGE], "orders", 8080, url_for(operator, "orders", AT_EDGE), *settings)
    app.wait_ready()
    operator.resolves("orders.default.svc.cluster.local", app.host.address)

    # Spring logs this after a heartbeat's 404, so it also reveals an expiry that a lookup would miss.
    throughout(lambda: "Re-registering" not in app.log, 120, "the first registration")

    operator.resolves("orders.default.svc.cluster.local", app.host.address)
