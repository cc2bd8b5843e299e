"""A cluster behind a TCP load balancer, with hosts that reach nothing else of it."""

import json
import sys
import tomllib

import pytest

from harness.cluster import balancer
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long]
CONFIG = "/etc/discovery/discovery.toml"
WAIT_S = 90
STOP = """
from discovery.cli.setup import layout, runners
runners.terminate(runners.running_pid(layout.default_layout(True, {})))
"""


def start_balancer(machine, port, nodes):
    backends = " ".join(f"{node.address}:8500" for node in nodes)
    machine.start(f"echo $$ >{port}.pid; exec {sys.executable} {balancer.__file__} {port} {backends}", "balancer.log")


def cut(machine, others):
    """Drop all packets from other machines, so that connections to them time out.

    It stands for the network between them. `status` would take rules at the hook `input` for the host's firewall.
    """
    addresses = ", ".join(other.address for other in others)
    chain = f"chain cut {{ type filter hook prerouting priority 0; ip saddr {{ {addresses} }} drop; }}"
    machine.output(f"nft 'table ip cut {{ {chain}; }}'")


def followed(edge):
    return tomllib.loads(edge.output(f"cat {CONFIG}"))["edge"]["follow"]


def findings(machine):
    """Return what `status` finds, apart from the advice about hidden addresses, which appears after a minute."""
    found = json.loads(machine.shell("discovery status --json").stdout)["findings"]
    return [each["what"] for each in found if "knows of no connection" not in each["what"]]


def wait_for_write(machine):
    eventually(lambda: machine.shell("discovery kv put key value").returncode == 0, WAIT_S, "a write")


def wait_for_registration(edge, token):
    command = f"DISCOVERY_TOKEN={token} discovery register web --port 80"
    eventually(lambda: edge.shell(f"{command} --server localhost").returncode == 0, WAIT_S, "a registration")


def restart(machine, setup_command):
    machine.output(f"{sys.executable} -c '{STOP}'")
    return machine.output(setup_command)


def set_external_url(node, url):
    node.output(f"""sed -i -e '/^external_url/d' -e '/^\\[http\\]/a external_url = "{url}"' {CONFIG}""")
    return restart(node, "discovery init")


def create_token(node):
    return json.loads(node.output("discovery tokens create web --allow register --json"))["token"]


def log_in(laptop, node):
    laptop.output(node.output("discovery tokens create alice --allow operate --login"))


def test_hosts_that_reach_only_the_balancer_work_through_a_rotation_and_a_partition(tmp_path):
    with machines(tmp_path, ["n1", "n2", "n3", "balancer", "vm", "laptop"]) as (*nodes, front, vm, laptop):
        url = f"https://{front.address}:9000"
        start_balancer(front, 9000, nodes)
        cut(vm, nodes)
        cut(laptop, nodes)
        join_node, join_edge = join_commands(nodes[0].output(f"discovery init --external-url {url}"))
        for node in nodes[1:]:
            node.output(join_node)

        vm.output(join_edge)
        log_in(laptop, nodes[1])
        token = create_token(nodes[1])

        assert followed(vm) == [url]
        assert findings(vm) == []
        assert findings(laptop) == []
        assert laptop.address in laptop.output("discovery register db --port 80 --json")

        laptop.output("discovery certs rotate")

        wait_for_registration(vm, token)
        wait_for_write(laptop)

        cut(nodes[0], nodes[1:])  # the balancer still sends connections there

        wait_for_registration(vm, token)
        wait_for_write(laptop)


def test_url_that_is_added_and_changed_later_reaches_edges_and_profiles(tmp_path):
    with machines(tmp_path, ["n1", "balancer", "vm", "laptop"]) as (node, front, vm, laptop):
        old, new = f"https://{front.address}:9000", "https://registry.example.com:9001"
        start_balancer(front, 9000, [node])
        start_balancer(front, 9001, [node])
        for machine in (vm, laptop):
            cut(machine, [node])
            machine.output(f"echo {front.address} registry.example.com >>/etc/hosts")
        node.output("discovery init")
        _, join_edge = join_commands(set_external_url(node, old))
        vm.output(join_edge)
        log_in(laptop, node)

        set_external_url(node, new)
        eventually(lambda: new in vm.output("cat /var/lib/discovery/members.json"), WAIT_S, "the new URL")
        assert laptop.address in laptop.output(f"discovery register db --port 80 --server {old}")
        is_listed = f"until discovery instances api | grep {laptop.address}; do sleep 0.2; done"
        run = f"timeout {WAIT_S} discovery run api --server {old} -- sh -c '{is_listed}'"
        assert laptop.address in laptop.output(run)
        front.output("kill $(cat 9000.pid)")
        restart(vm, join_edge)

        assert followed(vm) == [old]
        wait_for_registration(vm, create_token(node))
        wait_for_write(laptop)
        assert findings(vm) == ["has a single node and no fault tolerance"]


def test_edge_follows_the_members_if_it_reaches_them_and_is_repaired_if_it_no_longer_does(tmp_path):
    with machines(tmp_path, ["n1", "balancer", "vm"]) as (node, front, vm):
        url = f"https://{front.address}:9000"
        start_balancer(front, 9000, [node])
        _, join_edge = join_commands(node.output(f"discovery init --external-url {url}"))

        vm.output(join_edge)
        assert followed(vm) == [f"https://{node.address}:8500"]

        cut(vm, [node])
        restart(vm, join_edge)
        wait_for_registration(vm, create_token(node))
