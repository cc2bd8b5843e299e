"""DNS on hosts with public addresses serves only the cluster's own network. All hosts are the test's namespaces."""

import json

import pytest

from harness.cluster.requirements import require_tool
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.system
NODE, EDGE, STRANGER, ON_VPN = "198.51.100.1", "198.51.100.2", "198.51.100.3", "100.64.0.3"
BILLING, ADDRESS = "billing.default.svc.cluster.local", "10.0.0.5"
RELOAD = "pid=$(cut -d' ' -f2 /var/lib/discovery/lock); kill -HUP $(cut -d' ' -f4 /proc/$pid/stat)"
SECRET = "c2VjcmV0IG9mIHRoZSB0ZXN0J3MgdHJhbnNmZXIga2V5IQ=="


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    require_tool("dig", "dnsutils")
    with machines(tmp_path_factory.mktemp("site"), ["n1", "e1", "outside"]) as (node, edge, outside):
        for machine, address in ((node, NODE), (edge, EDGE), (outside, STRANGER)):
            machine.output(f"ip address add {address}/24 dev eth0")
        outside.output(f"ip address add {ON_VPN}/32 dev eth0")
        node.output(f"ip route add {ON_VPN} dev eth0")
        lines = edge.output(join_commands(node.output(f"discovery init --address {NODE}"))[1]).splitlines()
        daemon = dict(line.split(None, 1) for line in lines if line.startswith(("stop ", "start ")))
        edge.output(daemon["stop"])
        eventually(lambda: not edge.shell("pgrep -f 'discovery[.](edge|dns)'").stdout)
        file = edge.folder / "etc/discovery/discovery.toml"
        file.write_text(file.read_text().replace('"127.0.0.1:8600"', '"0.0.0.0:8600", "[::]:8600"'))
        edge.output(daemon["start"])
        node.output(f"discovery register billing --address {ADDRESS} --port http=8080 --ttl none")
        yield node, edge, outside


def dig(machine, server, question=BILLING):
    return machine.shell(f"dig +tries=1 -p 8600 @{server} {question}").stdout


def configure(machine, line):
    file = machine.folder / "etc/discovery/discovery.toml"
    file.write_text(file.read_text().replace("[dns]\n", f"[dns]\n{line}\n"))
    machine.output(RELOAD)


def test_private_and_shared_addresses_and_the_clusters_hosts_get_the_zone(site):
    node, edge, outside = site
    eventually(lambda: ADDRESS in dig(node, EDGE))
    assert ADDRESS in dig(edge, NODE)
    assert ADDRESS in dig(outside, NODE, f"-b {outside.address} {BILLING}")
    assert ADDRESS in dig(outside, NODE, f"-b {ON_VPN} {BILLING}")


@pytest.mark.parametrize(("subnet", "prefix"), [("203.0.113.", 24), ("2001:db8::", 64)])
def test_container_on_a_new_bridge_with_public_addresses_gets_the_zone(site, subnet, prefix):
    _, edge, _ = site
    options = "nodad" if ":" in subnet else ""
    edge.output(f"ip link add br{prefix} up type bridge && ip address add {subnet}1/{prefix} dev br{prefix} {options}")
    container = f"""
        ip link add eth0 up type veth peer name veth{prefix} netns 1
        nsenter --target 1 --net ip link set veth{prefix} master br{prefix} up
        ip address add {subnet}2/{prefix} dev eth0 {options}
        dig -p 8600 @{subnet}1 {BILLING}
    """
    assert ADDRESS in edge.output(f"unshare --net sh -ec '{container}'")


@pytest.mark.parametrize("server", [NODE, EDGE])
@pytest.mark.parametrize("options", ["+noedns", "+tcp", "+subnet=10.0.0.0/24"])
def test_public_client_is_refused_even_a_cached_response(site, server, options):
    node, _, outside = site
    browse = "_services._dns-sd._udp.default.svc.cluster.local PTR"
    for question in (BILLING, browse, "billing.service.consul", f"-x {ADDRESS}"):
        eventually(lambda question=question: "status: NOERROR" in dig(node, server, f"{question} {options}"))
        response = dig(outside, server, f"{question} {options}")
        assert "status: REFUSED" in response
        assert "ANSWER: 0, AUTHORITY: 0" in response


def test_signed_request_of_a_public_client_gets_the_zone(site):
    node, _, outside = site
    node.output(f"echo {SECRET} | install -m 600 /dev/stdin /etc/discovery/transfer.key")
    configure(node, 'tsig_keys = { transfer = "/etc/discovery/transfer.key" }')
    signed = f"-y hmac-sha256:transfer:{SECRET}"
    eventually(lambda: ADDRESS in dig(outside, NODE, f"{signed} {BILLING}"))
    eventually(lambda: ADDRESS in dig(outside, NODE, f"{signed} cluster.local AXFR"))
    assert "status: NOTAUTH" in dig(outside, NODE, f"-y hmac-sha256:transfer:AAAA{SECRET} {BILLING}")
    assert "status: REFUSED" in dig(outside, NODE)


def test_status_names_a_client_that_keeps_asking_and_its_remedy_admits_it(site):
    node, edge, outside = site

    def advice():
        dig(outside, EDGE)
        findings = json.loads(node.output("discovery status --json"))["findings"]  # it exits with 0
        return [each for each in findings if STRANGER in each["what"] and "e1" in str(each)]

    [finding] = eventually(advice)
    setting = f'clients = ["default", "{STRANGER}"]'
    assert finding["kind"] == "advice"
    assert setting in finding["remedy"]

    configure(edge, setting)
    eventually(lambda: ADDRESS in dig(outside, EDGE))
    assert ADDRESS in dig(node, EDGE)
    eventually(lambda: not advice())


def test_word_default_keeps_forwarding_for_the_clusters_hosts(site):
    node, edge, outside = site
    node.output("discovery check-config --dns-forward-clients default --dns-rate-exempt default")
    configure(
        node, 'forward = ["127.0.0.1:9"]\nforward_clients = ["default", "192.0.2.0/24"]\nrate_exempt = ["default"]'
    )
    eventually(lambda: "status: SERVFAIL" in dig(edge, NODE, "example.org"))  # the upstream is closed
    assert "status: REFUSED" in dig(outside, NODE, "example.org")
    assert "status: REFUSED" in dig(outside, NODE, f"-b {ON_VPN} example.org")


def test_loopback_address_is_served_only_on_its_own_host(site):
    node, edge, _ = site
    name = "cache.default.svc.cluster.local"

    def answers(machine):
        return [dig(machine, server, f"+short {name}").split() for server in (NODE, EDGE)]

    node.output("discovery register cache --id here --address 127.0.0.1 --port 80 --ttl none")
    eventually(lambda: answers(node) == [["127.0.0.1"]] * 2)
    assert answers(edge) == [[], []]
    assert "a loopback address" in edge.shell("discovery explain cache --skip-resolver").stdout.lower()
    for machine, url, is_served in ((node, "https://127.0.0.1:8500", True), (edge, "http://127.0.0.1:8500", False)):
        curl = 'curl -sSf --cacert /etc/discovery/ca.pem -H "Authorization: Bearer $(cat /etc/discovery/*.token)"'
        for path in ("v1/health/service/cache", "api/v1/sd/prometheus?service=cache&namespace=default"):
            assert ("127.0.0.1" in machine.output(f"{curl} '{url}/{path}'")) == is_served

    node.output("discovery register cache --id everywhere --address 127.0.0.2 --port 80 --ttl none --host ''")
    eventually(lambda: answers(edge) == [["127.0.0.2"]] * 2)
