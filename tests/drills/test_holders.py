"""Two processes with one ID, on hosts ``a`` and ``b``, in every API: at a node, and through each host's own edge.

The tests share one cluster from ``discovery init`` and ``join``. They judge by DNS, and by who answers a call.
"""

import contextlib
import itertools
import signal
from collections.abc import Callable, Iterator

import pytest

from harness.cluster.providers import NODES, Generation, Providers
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.setup_hosts import join_commands
from harness.cluster.walkthrough import WAIT_S, Operator, operating
from harness.waiting import eventually

pytestmark = pytest.mark.system
CLIENTS = ("plain", "guide", "consul", "eureka")
TTL_S = 6
BEAT_S = TTL_S / 3
LONG_TTL_S = 60
"""No heartbeat repairs a wrong removal before a test has seen it, and no lease expires during a fault."""


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    require_client()
    require_tool("jq", "jq")
    with operating(tmp_path_factory.mktemp("holders"), "n1", nodes=3, others=("a", "b")) as operator:
        operator.run("discovery tokens create app --allow register:default --allow read:default > app.token")
        operator.run("cp /etc/discovery/ca.pem .")
        for host in ("a", "b"):
            [join] = join_commands(operator.run("discovery tokens join --edge"))
            operator.run(join, host)
            operator.run(f"scp app.token {host}:")
        yield operator


@pytest.fixture
def providers(operator: Operator) -> Iterator[Providers]:
    network = operator.host.network
    with network.inside(), contextlib.closing(Providers(operator)) as providers:
        yield providers
    network.heal()


def elect_another_leader(providers: Providers) -> None:
    node = providers.node
    old = providers.leader(node)
    node.network.isolate(old.number)
    eventually(lambda: providers.leader(node) is not old, WAIT_S, "another leader")
    node.network.heal()


def wait_for_edge(providers: Providers, host: str) -> None:
    """Wait until an edge forwards writes again."""
    command = "discovery register probe --token-file app.token --ttl 1"
    eventually(lambda: providers.operator.run(command, host), WAIT_S, f"a write through {host}")


@pytest.mark.parametrize("count", [2, pytest.param(20, marks=pytest.mark.long)])
def test_overlapping_restarts_leave_no_gap_in_dns(
    providers: Providers, count: int, print_result: Callable[[str], None]
) -> None:
    providers.add(CLIENTS)
    providers.add(["probed"], ["edge"])
    old = providers.start("first", "a")
    strays: dict[str, list[str]] = {}

    with providers.looking_up() as (lookups, failed):
        for number, host in zip(range(count), itertools.cycle("ba"), strict=False):
            new = providers.start(f"restart {number}", host)
            old.stop()
            strays |= providers.strays(new)
            old = new

    print_result(", ".join(f"{name}: {failed[name]} of {total} lookups failed" for name, total in lookups.items()))
    assert failed == {}
    assert strays == {}


def test_successor_with_a_consul_probe_stays_in_dns_once_that_has_passed(providers: Providers) -> None:
    providers.add(["probed"], ["node"])
    old = providers.start("old", "a")
    new = providers.start("new", "b")

    old.stop()

    providers.stay_with(new, 0.5)


def test_old_process_that_reports_a_failure_and_dies_leaves_its_successor_in_dns(providers: Providers) -> None:
    providers.add(["plain", "eureka"])
    providers.add(["consul"], ["node"])
    old = providers.start("old", "a", LONG_TTL_S)
    new = providers.start("new", "b", LONG_TTL_S)

    old.stop(signal.SIGUSR1)

    providers.stay_with(new, 0.5)


def test_old_process_cannot_remove_its_successor_after_an_election(providers: Providers) -> None:
    providers.add(CLIENTS)
    old = providers.start("old", "a", 10 * LONG_TTL_S)
    new = providers.start("new", "b", 10 * LONG_TTL_S)
    elect_another_leader(providers)
    wait_for_edge(providers, "a")

    old.stop()

    providers.wait_for(new)
    providers.stay_with(new, 0.5)


def test_first_process_gets_the_id_back_when_the_later_one_dies(providers: Providers) -> None:
    providers.add(CLIENTS)
    first = providers.start("first", "a", TTL_S)
    later = providers.start("later", "b", TTL_S)

    later.stop(signal.SIGKILL)

    providers.wait_for(first)


@pytest.mark.long
def test_two_hosts_with_one_host_name_are_reported(operator: Operator) -> None:
    name = "twin.default.svc.cluster.local"
    listen = 'import signal, socket; server = socket.create_server(("", 8100)); signal.pause()'
    run = "discovery run twin --token-file app.token --ttl 3 --drain 0 --port 8100 -- python3 listen.py"
    for host in ("a", "b"):
        operator.write("listen.py", listen, host)
        operator.run(f"unshare --uts sh -c 'hostname twin; exec {run}' &", host)
        operator.expect(f"dig @127.0.0.1 -p 8600 +short {name}", operator.machines[host].address)
    loser = operator.machines["a"].address

    operator.expect("discovery explain twin", f"…{loser}…give each its own ID…")
    operator.expect("discovery status", f"…two live processes for default/twin/…{loser}…")

    operator.run("kill $!; wait $! || true", "b")
    operator.resolves(name, loser)
    operator.run("kill $!; wait $! || true", "a")


@pytest.mark.long
def test_old_process_that_stops_behind_a_cut_link_leaves_its_successor_in_dns(providers: Providers) -> None:
    providers.add(CLIENTS, ["edge"])
    old = providers.start("old", "a", 10 * LONG_TTL_S)
    old.host.network.isolate(old.host.number)
    new = providers.start("new", "b", 10 * LONG_TTL_S)

    with providers.looking_up() as (_, failed):
        old.stop()
        old.host.network.heal()
        wait_for_edge(providers, "a")
        providers.wait_for(new)
        providers.stay_with(new, 5)

    assert failed == {}


@pytest.mark.long
def test_process_that_outlives_a_cut_link_leaves_the_id_to_its_successor(providers: Providers) -> None:
    providers.add(["plain", "guide"])
    providers.add(["consul"], ["node"])
    old = providers.start("old", "a", TTL_S)
    old.host.network.isolate(old.host.number)
    for service in providers.services:
        eventually(lambda service=service: not providers.resolve(service), WAIT_S, f"the expiry of {service.name}")
    new = providers.start("new", "b", TTL_S)

    old.host.network.heal()
    wait_for_edge(providers, "a")

    providers.stay_with(new, 2 * TTL_S)
    old.stop()
    providers.stay_with(new, BEAT_S)


@pytest.mark.parametrize("host", ["n2", "a"], ids=["node", "edge"])
def test_repeated_registration_ends_a_drain_only_for_a_new_process(operator: Operator, host: str) -> None:
    server = "http://127.0.0.1" if host == "a" else "https://10.0.0.1"
    service, token = f"repeated-{host}", operator.run("cat app.token")
    name = f"{service}.default.svc.cluster.local"
    register = (
        f"curl --cacert /etc/discovery/ca.pem -X PUT -H 'Authorization: Bearer {token}' "
        f"{server}:8500/api/v1/namespaces/default/services/{service}/instances/w1 "
        """-d '{"ttl": 600, "status": "ready"}'"""
    )
    operator.run(register, host)
    operator.run(f"discovery drain {service} w1")

    response = operator.run(register, host)
    assert '"status":"draining"' in response
    assert "still drained" in response
    operator.resolves(name)

    operator.run(f"{register} -H 'X-Registry-New-Process: true'", host)
    operator.resolves(name, operator.machines[host].address)


def redeploy_after_a_backup(providers: Providers) -> Generation:
    providers.add(CLIENTS)
    old = providers.start("old", "a", TTL_S)
    providers.operator.run("rm -f last.snapshot; discovery snapshot save last.snapshot", providers.node.name)
    old.stop()
    return providers.start("new", "b", TTL_S)


def test_live_process_replaces_its_dead_predecessor_after_a_restore(providers: Providers) -> None:
    new = redeploy_after_a_backup(providers)

    providers.operator.run("discovery snapshot restore last.snapshot --force", providers.node.name)

    providers.wait_for(new)
    providers.stay_with(new, BEAT_S)


@pytest.mark.long
def test_live_process_replaces_its_dead_predecessor_after_a_rebuild(providers: Providers) -> None:
    """It leaves a cluster of one node, so it must be the last test."""
    operator, node = providers.operator, providers.node.name
    new = redeploy_after_a_backup(providers)
    operator.run("discovery certs save cluster-ca.pem", node)
    for name in NODES:
        operator.run("systemctl stop discovery; rm -r /etc/discovery/discovery.toml /var/lib/discovery", name)

    operator.run("discovery init --restore last.snapshot --ca cluster-ca.pem", node)

    wait_for_edge(providers, "a")
    wait_for_edge(providers, "b")
    providers.wait_for(new)
    providers.stay_with(new, 2 * TTL_S)
