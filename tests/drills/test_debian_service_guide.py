"""The guide to service addresses, a blocked tunnel and a restore, on three hosts that boot."""

import json

import pytest

from harness.cluster.debian_hosts import DOCKER_28, NETWORK_TOOLS, TIMEOUT_S, code_blocks
from harness.containers.platform import packaged_hosts, set_up
from harness.containers.workloads import ERROR, call, start
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

GUIDE = "guides/containers.md"
LAYERS = dict.fromkeys(("n1", "worker", "other"), (DOCKER_28, NETWORK_TOOLS))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with packaged_hosts(tmp_path_factory.mktemp("guide"), LAYERS) as hosts:
        set_up("discovery init --systemd --container-network", hosts[:1], hosts[1:])
        for host in hosts:
            host.import_busybox()
            start(host, "caller")
        hosts[0].output(code_blocks(GUIDE, "Turn them on")[0])
        yield hosts


def address_of(node, service):
    return eventually(lambda: json.loads(node.output(f"discovery service show {service} --json"))["address"], TIMEOUT_S)


def lookups(host, name):
    return set(call(host, "caller", name, protocol="lookup", count=20))


def answers(host, name):
    return set(call(host, "caller", name, count=20))


def test_examples_of_the_guide(hosts):
    node, worker, _ = hosts
    _, serve, look_up = code_blocks(GUIDE, "Turn them on")
    fetch = "docker run --rm busybox:1.37 wget -qO- http://{}:8080/hostname"

    node.output(code_blocks(GUIDE, "Start a caller before its provider")[0])
    address = address_of(node, "web")
    assert address in worker.output(look_up)
    assert "Connection refused" in worker.shell(fetch.format(address)).stderr

    first = node.output(serve)
    assert eventually(lambda: worker.output(fetch.format(address)), TIMEOUT_S).strip() == first[:12]

    second = node.output(code_blocks(GUIDE, "Deploy without failed calls")[0])
    assert eventually(lambda: worker.output(fetch.format(address)), TIMEOUT_S).strip() == second[:12]


def test_program_can_get_the_addresses_of_its_peers(hosts):
    node, worker, _ = hosts
    for host in (node, worker):
        start(host, f"peer-{host.name}", "--label discovery.tags=peer", service="cassandra")
    address = address_of(node, "cassandra")
    eventually(lambda: len(lookups(worker, "peer._tag.cassandra.default.svc.cluster.local")) == 2, TIMEOUT_S)
    assert lookups(worker, "cassandra") == {address}

    node.output(code_blocks(GUIDE, "Get the addresses of all instances")[0])

    eventually(lambda: len(lookups(worker, "cassandra") - {address}) == 2, TIMEOUT_S, "the instances")
    assert answers(worker, address) == {"peer-n1", "peer-worker"}


def test_callers_avoid_the_containers_behind_a_blocked_tunnel(hosts):
    node, worker, other = hosts
    node.output("discovery service set plain --no-service-address")
    for host in (node, other):
        for service in ("balanced", "plain"):
            start(host, f"{service}-{host.name}", service=service)
    eventually(lambda: len(answers(worker, "balanced") | answers(worker, "plain")) == 4, TIMEOUT_S, "all instances")

    other.output(f"iptables -I INPUT -s {worker.address} -p udp --dport 4790 -j DROP")
    eventually(lambda: len(lookups(worker, "plain")) == 1, TIMEOUT_S, "an answer without the blocked host")
    assert answers(worker, "plain") == {"plain-n1"}
    assert answers(worker, "balanced") == {"balanced-n1"}
    assert answers(node, "balanced") == {"balanced-n1", "balanced-other"}

    other.output("iptables -D INPUT 1")
    eventually(lambda: answers(worker, "balanced") == {"balanced-n1", "balanced-other"}, TIMEOUT_S, "both hosts")


def test_addresses_outlast_a_restore_even_if_the_backup_lacks_them(hosts):
    node, worker, other = hosts
    start(other, "early", service="early")
    early = address_of(node, "early")
    node.output("discovery snapshot save before.snapshot")
    start(other, "late", service="late")
    late = address_of(node, "late")
    eventually(lambda: answers(worker, late) == {"late"}, TIMEOUT_S, "the later service")

    node.output("discovery snapshot restore --force before.snapshot")
    start(other, "newcomer", service="newcomer")

    assert address_of(node, "early") == early
    assert address_of(node, "newcomer") not in (early, late)
    other.output("docker rm --force late")
    start(node, "successor", service="late")
    eventually(lambda: answers(worker, late) == {"successor"}, TIMEOUT_S, "the forgotten address")
    assert not any(answer.startswith(ERROR) for answer in answers(worker, early))
