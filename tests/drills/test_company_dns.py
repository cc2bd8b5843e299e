"""DNS in a company network, on hosts that ``init`` and ``join`` set up. All servers are in the test's namespaces."""

import json
from pathlib import Path

import dnslib
import pytest

import discovery
from harness.cluster.hosts import NETWORK, run
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require_tool
from harness.cluster.setup_hosts import join_commands, machines
from harness.fakes.dns_upstream import reply_to, upstream
from harness.waiting import eventually

pytestmark = pytest.mark.long
PRIVATE, PUBLIC = f"{NETWORK}.254", "192.0.2.53"
RELOAD = "pid=$(cut -d' ' -f2 /var/lib/discovery/lock); kill -HUP $(cut -d' ' -f4 /proc/$pid/stat)"
RECORDS = {"A": "10.1.0.1", "AAAA": "fd00::1", "PTR": "printer.corp.local."}


def knows_everything(server, packet, tcp):
    question = dnslib.DNSRecord.parse(packet).q
    rtype = dnslib.QTYPE[question.qtype]
    return [bytes(reply_to(packet, f"{question.qname} 60 {rtype} {RECORDS[rtype]}").pack())]


def dig(host, question, server="127.0.0.1"):
    return sorted(host.shell(f"dig +short +tries=1 -p 8600 @{server} {question}").stdout.splitlines())


def configure(host, *lines):
    file = host.folder / "etc/discovery/discovery.toml"
    file.write_text(file.read_text().replace("[dns]\n", "\n".join(["[dns]", *lines, ""])))


def put(host, token, path, body):
    """Send a request to the Consul API of the host's agent, and return its status."""
    url = "https://localhost:8500" if host.name == "n1" else "http://localhost:8500"
    options = f"-sk -o /dev/null -w '%{{http_code}}' -H 'X-Consul-Token: {token}' -X PUT -d '{json.dumps(body)}'"
    return int(host.output(f"curl {options} {url}/v1/agent/{path}"))


def test_forwarding_and_the_shared_range(tmp_path):
    require_tool("dig", "dnsutils")
    with machines(tmp_path, ["n1", "laptop"]) as (node, laptop):
        run("ip", "-n", node.network.bridge, "address", "add", f"{PUBLIC}/32", "dev", "br0")
        with (
            node.network.inside(),
            upstream(knows_everything, PRIVATE, 53),
            upstream(knows_everything, PUBLIC, 53) as public,
        ):
            node.output("discovery init")
            token = node.output("discovery tokens create db --allow register:default/db").strip()
            node.output(f"printf 'nameserver %s\\n' {PUBLIC} {PRIVATE} >/etc/resolv.conf")
            configure(node, 'forward = ["/etc/resolv.conf"]', "filter_aaaa = true", "query_log = 1000")
            node.output(RELOAD)
            eventually(lambda: all(dig(node, "www.example.com") == ["10.1.0.1"] for _ in range(10)))
            assert dig(node, "www.example.com AAAA") == []
            for number in range(10):
                eventually(lambda number=number: dig(node, f"dc{number}.corp.local") == ["10.1.0.1"])
                eventually(lambda number=number: dig(node, f"-x 10.20.3.{number}") == ["printer.corp.local."])
            assert {name.lower() for name in public.names} == {"www.example.com."}
            log = node.folder / "lib/discovery/discovery.log"
            eventually(lambda: "query=dc9.corp.local. type=A rcode=NOERROR answers=1" in log.read_text())

            laptop.output("ip address add 100.64.7.7/24 dev eth0")
            laptop.start("python -m http.server --bind 100.64.7.7 8080", "http.log")
            node.output("ip route add 100.64.7.0/24 dev eth0")
            database = {"Name": "db", "Address": "100.64.7.7", "Check": {"TCP": "100.64.7.7:8080", "Interval": "1s"}}
            assert "REFUSED" in laptop.output(f"dig -b 100.64.7.7 -p 8600 @{node.address} www.example.com")
            assert put(node, token, "service/register", database) == 400
            node.output("ip address add 100.64.7.1/32 dev eth0")  # a VPN that starts after the daemon
            eventually(lambda: dig(laptop, "-b 100.64.7.7 www.example.com", node.address) == ["10.1.0.1"])
            eventually(lambda: put(node, token, "service/register", database) == 200)
            eventually(lambda: dig(node, "db.service.consul") == ["100.64.7.7"])


def test_consul_zone_at_an_upgraded_edge_and_across_a_cut(tmp_path):
    require_tool("dig", "dnsutils")
    with machines(tmp_path, ["n1", "e1"]) as (node, edge):
        edge.install(source_of(PREVIOUS))
        join = join_commands(node.output("discovery init"))[1]
        lines = edge.output(join).splitlines()
        daemon = dict(line.split(None, 1) for line in lines if line.startswith(("stop ", "start ")))
        token = node.output("discovery tokens create vault --allow register:default/vault").strip()
        edge.install(Path(discovery.__file__).parents[1])
        edge.output("discovery upgrade")
        vault = {"Name": "vault", "Address": "vault.service.consul", "Port": 8200}
        for host in (node, edge):
            assert put(host, token, "service/register", {**vault, "Check": {"TTL": "10m", "Status": "passing"}}) == 200
        both = [node.address, edge.address]
        eventually(lambda: dig(node, "vault.service.consul") == dig(edge, "vault.service.consul") == both)
        assert all(address in node.output("discovery resolve vault.service.consul") for address in both)

        configure(edge, "only_passing = true", 'consul_zone = ["consul", "consul.example.com"]')
        edge.output(RELOAD)
        assert put(node, token, "check/warn/service:vault", {}) == 200
        eventually(lambda: dig(edge, "vault.service.consul") == [edge.address])
        assert dig(node, "vault.service.consul") == both

        edge.output(daemon["stop"])
        eventually(lambda: not edge.shell("pgrep -f 'discovery[.](edge|dns)'").stdout)
        edge.output(daemon["start"])
        srv = ["1 1 8200 e1.node.dc1.consul.example.com."]
        eventually(lambda: dig(edge, "vault.service.consul.example.com SRV") == srv)

        node.network.isolate(1)
        assert put(edge, token, "check/warn/service:vault", {}) == 200
        eventually(lambda: dig(edge, "vault.service.consul") == [])
