"""The API behind nginx, HAProxy's health checks, and resolvers at a host that is cut off. They share one cluster.

nginx on ``front`` calls n1, which trusts it, and n2, which does not. The edge trusts the nginx on its own host.
"""

import json
from collections.abc import Iterator

import pytest

from harness.cluster.requirements import require_tool
from harness.cluster.setup_hosts import Machine
from harness.cluster.walkthrough import CONFIG, EDGE, WAIT_S, Operator, operating
from harness.guides import Page
from harness.waiting import eventually

pytestmark = pytest.mark.system
HOSTS = Page("deploy/hosts.md")
DNS = Page("reference/dns.md")
PROXY = "Behind an HTTP proxy"
ZONE = "default.svc.cluster.local"
TRUSTED, UNTRUSTED, CHAIN = 8081, 8082, 8083
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 5s
    timeout server 5s
    default-server check ssl verify none inter 500ms
listen stats
    bind 127.0.0.1:8404
    stats uri /
backend ready
    option httpchk /readyz
    server n1 {n1}:8500
    server n3 {n3}:8500
backend consul
    option httpchk GET /v1/status/leader
    server n1 {n1}:8500
"""


def start_nginx(operator: Operator, machine: Machine, upstreams: dict[int, tuple[str, str]]) -> None:
    """Serve the manual's location on each port, for the name and the URL of an upstream."""
    [location] = HOSTS.blocks(PROXY, "nginx")
    servers = []
    for port, (name, url) in upstreams.items():
        text = location.text.replace("https://10.0.0.1:8500", url).replace("name n1", f"name {name}")
        servers.append(f"server {{ listen {port};\n{text}\n}}")
    ca = operator.path("/etc/discovery/ca.pem").read_text()
    operator.write("/etc/nginx/discovery-ca.pem", ca, machine.name)
    head = "pid /etc/nginx/proxy.pid; error_log stderr; events {} http { access_log off;"
    operator.write("/etc/nginx/proxy.conf", "\n".join([head, *servers, "}"]), machine.name)
    machine.output("mkdir -p /var/lib/nginx; nginx -e stderr -c /etc/nginx/proxy.conf >nginx.log 2>&1")


@pytest.fixture(scope="module")
def operator(tmp_path_factory) -> Iterator[Operator]:
    require_tool("nginx", "nginx-light")
    require_tool("haproxy", "haproxy")
    with operating(tmp_path_factory.mktemp("site"), "n1", nodes=3, edge=True, others=["front", "app"]) as operator:
        n1, n2, edge, front, app = (operator.machines[name] for name in ("n1", "n2", EDGE, "front", "app"))
        assert operator.localize("10.0.0.5") == front.address
        operator.follow(HOSTS, PROXY)
        operator.write(CONFIG, '[http]\ntrusted_proxies = ["127.0.0.1", "10.0.0.5"]', EDGE)
        operator.run("systemctl restart discovery", EDGE)

        start_nginx(operator, edge, {TRUSTED: (EDGE, "http://127.0.0.1:8500")})
        upstreams = {
            TRUSTED: ("n1", f"https://{n1.address}:8500"),
            UNTRUSTED: ("n2", f"https://{n2.address}:8500"),
            CHAIN: (EDGE, f"http://{edge.address}:{TRUSTED}"),
        }
        start_nginx(operator, front, upstreams)
        token = json.loads(operator.run("discovery tokens create app --allow operate --json"))["token"]
        app.environment["DISCOVERY_TOKEN"] = token
        yield operator


def url_of(operator: Operator, host: str, port: int) -> str:
    return f"http://{operator.machines[host].address}:{port}"


def put(operator: Operator, url: str, body: object, *headers: str) -> tuple[int, str]:
    """Send a request from ``app``, and return the status and the body."""
    options = " ".join(f'-H "{header}"' for header in ("Authorization: Bearer $DISCOVERY_TOKEN", *headers))
    command = f"curl -sS -X PUT -w '\\n%{{http_code}}' {options} -d '{json.dumps(body)}' {url}"
    text, _, status = operator.machines["app"].output(command).rpartition("\n")
    return int(status), text


def instance_url(base: str, service: str) -> str:
    return f"{base}/api/v1/namespaces/default/services/{service}/instances/{service}-0"


@pytest.mark.parametrize(("host", "port"), [("front", TRUSTED), (EDGE, TRUSTED), ("front", CHAIN)])
def test_client_of_trusted_proxies_is_registered_and_audited_with_its_own_address(operator, host, port):
    app, url, name = operator.machines["app"], url_of(operator, host, port), f"{host}-{port}"

    app.output(f"discovery register native-{name} --port 80 --ttl 300 --server {url}")
    put(operator, f"{url}/v1/agent/service/register", {"Name": f"consul-{name}"}, "X-Forwarded-For: 192.0.2.1")
    app.output(f"discovery service set native-{name} --dns-ttl 2 --server {url}")

    operator.resolves(f"native-{name}.{ZONE}", app.address)
    operator.resolves(f"consul-{name}.{ZONE}", app.address)
    assert app.address in operator.run(f"discovery audit default/native-{name}")


def test_client_of_another_proxy_must_state_its_address(operator):
    app, url = operator.machines["app"], url_of(operator, "front", UNTRUSTED)

    native = app.shell(f"discovery register hidden --port 80 --server {url}")
    status, consul = put(operator, f"{url}/v1/agent/service/register", {"Name": "hidden"})
    app.output(f"discovery register stated --address {app.address} --port 80 --server {url}")

    assert native.returncode != 0
    assert "http.trusted_proxies" in native.stderr
    assert status == 400
    assert "http.trusted_proxies" in consul
    operator.resolves(f"stated.{ZONE}", app.address)
    operator.resolves(f"hidden.{ZONE}")


@pytest.mark.parametrize("port", [TRUSTED, UNTRUSTED])
def test_eureka_client_with_a_placeholder_gets_its_address_through_any_proxy(operator, port):
    app, name = operator.machines["app"], f"eureka-{port}"
    instance = {"app": name, "ipAddr": "127.0.0.1", "hostName": "localhost", "dataCenterInfo": {"name": "MyOwn"}}
    options = f"-u eureka:$DISCOVERY_TOKEN --json '{json.dumps({'instance': instance})}'"

    app.output(f"curl -fsS {options} {url_of(operator, 'front', port)}/eureka/apps/{name}")

    operator.resolves(f"{name}.{ZONE}", app.address)


def test_client_of_a_proxy_on_the_agents_host_is_not_local(operator):
    check = {"HTTP": "http://localhost:8500/healthz", "Interval": "10s"}
    url = f"{url_of(operator, EDGE, TRUSTED)}/v1/agent/service/register"

    status, text = put(operator, url, {"Name": "checked", "Check": check})

    assert status == 400
    assert "loopback" in text


@pytest.mark.parametrize(
    ("host", "port", "expected"), [("front", TRUSTED, 201), (EDGE, TRUSTED, 201), ("front", UNTRUSTED, 403)]
)
def test_web_ui_writes_through_a_trusted_proxy_that_replaces_host(operator, host, port, expected):
    url = url_of(operator, host, port)

    status, _ = put(operator, instance_url(url, f"ui-{host}-{port}"), {"address": "192.0.2.1"}, f"Origin: {url}")

    assert status == expected


@pytest.mark.parametrize(("host", "url"), [("n1", "https://127.0.0.1:8500"), (EDGE, "http://127.0.0.1:8500")])
def test_consuls_status_needs_no_token(operator, host, url):
    machine = operator.machines[host]

    assert json.loads(machine.output(f"curl -fsSk {url}/v1/status/leader")).endswith(":8300")
    assert len(json.loads(machine.output(f"curl -fsSk {url}/v1/status/peers"))) == 3
    assert machine.shell(f"curl -fsSk {url}/v1/catalog/services").returncode != 0


def haproxy_states(front: Machine) -> dict[str, str]:
    rows = [line.split(",") for line in front.output("curl -fsS 'http://127.0.0.1:8404/;csv'").splitlines()]
    return {f"{row[0]}/{row[1]}": f"{row[17]} {row[36]}" for row in rows if row[1] in ("n1", "n3")}


def rcode(machine: Machine, name: str) -> str:
    output = machine.shell(f"dig @127.0.0.1 -p 8600 +time=1 +tries=1 {name}").stdout
    return output.partition("status: ")[2].partition(",")[0]


def wait_for_rcode(machine: Machine, expected: str) -> None:
    eventually(lambda: rcode(machine, f"old.{ZONE}") == expected, WAIT_S, f"{expected} at {machine.name}")


def set_max_stale(operator: Operator, host: str, value: str) -> None:
    [config] = DNS.blocks("When a host is cut off", "toml")
    operator.write(CONFIG, config.text.replace("30s", value), host)
    operator.run("systemctl reload discovery", host)


def test_probes_and_resolvers_leave_a_host_that_is_cut_off(operator):
    n1, n2, n3, edge, front, app = operator.machines.values()
    operator.write("haproxy.cfg", HAPROXY.format(n1=n1.address, n3=n3.address), "front")
    front.start("haproxy -db -f haproxy.cfg", "haproxy.log")
    operator.write("/etc/resolv.conf", f"nameserver {n3.address}\nnameserver {n1.address}\n", "app")
    app.output("nft 'table ip dns { chain out { type nat hook output priority 0; udp dport 53 dnat to :8600; }; }'")
    operator.run("discovery register old --address 192.0.2.1 --ttl none")
    set_max_stale(operator, EDGE, "3s")
    wait_for_rcode(edge, "NOERROR")
    wait_for_rcode(n3, "NOERROR")

    n1.network.cut([(cut.number, other.number) for cut in (n3, edge) for other in (n1, n2)])
    try:
        expected = {"ready/n1": "UP L7OK", "ready/n3": "DOWN L7STS", "consul/n1": "UP L7OK"}
        eventually(lambda: haproxy_states(front) == expected, WAIT_S, "HAProxy to drop only n3")
        operator.run("discovery register new --address 192.0.2.2 --ttl none")

        wait_for_rcode(edge, "SERVFAIL")
        assert "dns.max_stale" in edge.shell("discovery status --timeout 1").stdout
        assert rcode(n3, f"old.{ZONE}") == "NOERROR"  # by default, it keeps answering
        assert app.shell(f"getent hosts new.{ZONE}").returncode != 0

        set_max_stale(operator, "n3", "3s")
        eventually(lambda: "192.0.2.2" in app.shell(f"getent hosts new.{ZONE}").stdout, WAIT_S, "glibc to ask n1")
        eventually(lambda: "max_stale" in n3.output("curl -sSk 'https://127.0.0.1:8500/readyz?for=dns'"), WAIT_S)
        assert "dns.max_stale" in n3.shell("discovery status --timeout 1").stdout

        set_max_stale(operator, EDGE, "0")
        wait_for_rcode(edge, "NOERROR")
    finally:
        n1.network.heal()
    wait_for_rcode(n3, "NOERROR")
