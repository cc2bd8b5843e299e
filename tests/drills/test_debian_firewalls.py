"""The README's setup on hosts with firewalld or nftables, from the package and with only the printed commands.

test_debian_names.py and test_debian_overlay.py cover ufw.
"""

import json
import re

import pytest

from harness.cluster.container_site import TIMEOUT_S, Site, open_firewall
from harness.cluster.debian_hosts import ENGINES, FIREWALLD, PODMAN, code_blocks
from harness.cluster.setup_hosts import join_commands
from harness.containers.platform import packaged_hosts
from harness.containers.workloads import call, start
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

INIT, _ = code_blocks("../README.md", "A Compose project on two hosts")
_, SERVE, REQUEST = code_blocks("guides/containers.md", "Call a container on another host")
RULESET = """\
#!/usr/sbin/nft -f
flush ruleset

table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        ct state invalid drop
        ct state established,related accept
        iif lo accept
        meta l4proto { icmp, ipv6-icmp } accept
        tcp dport ssh accept
        counter drop
    }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state established,related accept
    }
}
"""
RELOAD = {"firewalld": "firewall-cmd --reload", "nftables": "systemctl reload nftables"}
LIST_RULES = "nft --stateless list ruleset; cat /etc/nftables.conf; grep -rs . /etc/firewalld || :"


def layers(firewall, engine):
    return [engine, FIREWALLD] if firewall == "firewalld" else [engine]


def enable(firewall, host):
    if firewall == "nftables":
        host.write("/etc/nftables.conf", RULESET)
        host.output("systemctl enable --now nftables; systemctl try-restart docker || :")
    eventually(lambda: host.output(f"systemctl is-active {firewall}"), TIMEOUT_S, firewall)


def missing_commands(host):
    status = eventually(lambda: host.shell("discovery status --json").stdout, TIMEOUT_S, "the daemon")
    return json.loads(status)["firewall_commands"]


def wait_for_answer(host, caller, service):
    eventually(lambda: call(host, caller, service) == {service: 1}, TIMEOUT_S, f"{service} from {caller}")


def wait_for_quiet_status(host):
    def is_quiet():
        status = host.output("discovery status")
        if re.search("firewall|probe|does not answer", status):
            raise OSError(status)
        return True

    eventually(is_quiet, TIMEOUT_S, f"no finding about a firewall on {host.name}")


@pytest.mark.parametrize("engine", [ENGINES, PODMAN], ids=["docker", "podman"], scope="class")
@pytest.mark.parametrize("firewall", RELOAD, scope="class")
class TestTwoHosts:
    """The tests of one firewall and one engine share the hosts, and run in order."""

    @pytest.fixture(scope="class")
    @staticmethod
    def hosts(firewall, engine, tmp_path_factory):
        both = dict.fromkeys(["first", "second"], layers(firewall, engine))
        with packaged_hosts(tmp_path_factory.mktemp("hosts"), both) as hosts:
            for host in hosts:
                enable(firewall, host)
                host.import_busybox(host.engine)
            yield hosts

    @staticmethod
    def check_calls(hosts):
        first, second = hosts
        for host, other in (first, second), (second, first):
            wait_for_answer(host, f"on-{host.name}", f"on-{other.name}")
            wait_for_answer(host, f"own-{host.name}", f"own-{other.name}")
        for host in hosts:
            assert missing_commands(host) == []
            wait_for_quiet_status(host)

    @staticmethod
    def check_calls_between_networks(hosts):
        for host in hosts:
            wait_for_answer(host, f"on-{host.name}", f"own-{host.name}")
            wait_for_answer(host, f"own-{host.name}", f"on-{host.name}")

    def test_example_of_the_readme_needs_only_the_printed_commands(self, hosts, firewall):
        first, second = hosts
        site = Site(first.engine, hosts)
        printed = first.output(INIT)
        _, join_edge = join_commands(printed)
        assert f"{firewall} lacks rules for the API, Raft, DNS from other hosts" in printed

        refused = second.shell(join_edge)
        assert refused.returncode == 1
        assert "a firewall probably blocks TCP port 8500" in refused.stderr

        site.apply_engine_setting(first, printed)
        printed = second.output(join_edge)
        assert "the nodes' probes" in printed
        rules = second.output(LIST_RULES)
        assert missing_commands(second) == re.findall(r"(?m)^  ((?:firewall-cmd|echo 'insert) .*)$", printed)
        assert second.output(LIST_RULES) == rules
        site.apply_engine_setting(second, printed)
        container = first.output(SERVE.replace("docker", first.engine))

        hostname = eventually(lambda: second.output(REQUEST.replace("docker", second.engine)), TIMEOUT_S, "an answer")
        assert hostname.strip() == container[:12]
        assert "lacks rules" not in first.output(INIT)
        assert "lacks rules" not in second.output("discovery overlay add")

    def test_calls_pass_in_both_directions_and_between_networks(self, hosts):
        for host in hosts:
            host.output(f"{host.engine} network create own")
            start(host, f"on-{host.name}", service=f"on-{host.name}")
            start(host, f"own-{host.name}", "--network own", service=f"own-{host.name}")
        self.check_calls(hosts)
        self.check_calls_between_networks(hosts)

    def test_stand_in_answers(self, hosts):
        _, second = hosts
        second.output("systemctl stop discovery")
        try:
            wait_for_answer(second, "on-second", "on-first")
        finally:
            second.output("systemctl start discovery")

    def test_other_ports_stay_closed(self, hosts):
        first, second = hosts
        first.output("systemd-run busybox httpd -f -p 8081 -h /etc")
        request = f"curl --silent --max-time 3 http://{first.address}:8081/hostname"
        eventually(lambda: first.output(request), TIMEOUT_S, "the server")
        assert second.shell(request).returncode != 0

    def test_calls_pass_after_a_reload(self, hosts, firewall):
        for host in hosts:
            host.output(RELOAD[firewall])
        self.check_calls(hosts)

    def test_calls_between_networks_pass_after_a_reload(self, hosts):
        self.check_calls_between_networks(hosts)

    def test_calls_pass_after_a_reboot(self, hosts, firewall):
        for host in hosts:
            host.output(f"{host.engine} kill $({host.engine} ps --quiet)")
            host.reboot()
            enabled = f"systemctl is-active {firewall} && {host.engine} start on-{host.name} own-{host.name}"
            eventually(lambda: host.output(enabled), TIMEOUT_S, "the containers")  # noqa: B023
        self.check_calls(hosts)
        self.check_calls_between_networks(hosts)


def test_node_joins_through_zones_and_services_of_firewalld(tmp_path):
    with packaged_hosts(tmp_path, dict.fromkeys(["n1", "n2"], (PODMAN, FIREWALLD))) as (n1, n2):
        enable("firewalld", n1)
        enable("firewalld", n2)
        n1.output("firewall-cmd --permanent --zone=work --add-interface=eth0")
        n1.output("firewall-cmd --permanent --zone=work --add-service=dns; firewall-cmd --reload")
        n1.output("firewall-cmd --zone=work --add-port=8500/tcp")
        n2.output(f"firewall-cmd --permanent --zone=internal --add-source={n1.address}; firewall-cmd --reload")

        printed = n1.output("discovery init --systemd --dns-port 53")
        commands = open_firewall(n1, printed)
        assert len(commands) == 3  # Raft now, and both Raft and the API after a reload
        assert all("--zone=work" in command for command in commands)

        join_node, _ = join_commands(printed)
        refused = n2.shell(join_node)
        assert refused.returncode == 1
        assert "cannot reach the Raft port" in refused.stderr
        commands = open_firewall(n2, refused.stderr)
        assert commands
        assert all("--zone=internal" in command for command in commands)

        assert "lacks rules" not in n2.output(join_node)
        for host in n1, n2:
            host.output("firewall-cmd --reload")
            wait_for_quiet_status(host)

        n2.output("systemctl stop firewalld")
        assert missing_commands(n2) == []
        assert n2.show("ActiveState", "firewalld") == "inactive"
