"""Removal, a change of address and the rebuild of a lost cluster, on machines that ``init`` and ``join`` set up."""

import json
import shutil
import time
from pathlib import Path

import pytest

from discovery.base.access import join_token
from discovery.security import ca
from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, NETWORK, in_namespace
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long
STOP = (
    "pid=$(cut -d' ' -f2 /var/lib/discovery/lock); pid=$(cut -d' ' -f4 /proc/$pid/stat); "
    "kill $pid; while grep -qs '^State:.[^Z]' /proc/$pid/task/*/status; do sleep 0.1; done"
)


def set_up(nodes: list[Machine], edge: Machine, flags: str = "") -> None:
    node_command, edge_command = join_commands(nodes[0].output(f"discovery init {flags}"))
    for node in nodes[1:]:
        node.output(node_command)
    edge.output(edge_command)
    nodes[0].output("discovery register db --id db-0 --address 10.9.0.1 --ttl none --visible cluster")


def lookup(host: Machine, name: str = "db.default.svc.cluster.local") -> str:
    with in_namespace(host.network.names[host.number]):
        answer = query_dns(("127.0.0.1", DNS_PORT), name)
    return ",".join(answer.addresses) or answer.rcode


def token_names(node: Machine) -> set[str]:
    names = {token["name"] for token in json.loads(node.output("discovery tokens list --json"))["tokens"]}
    return {name for name in names if not name.startswith("join-")}


def restart(host: Machine, edge: bool = False) -> None:
    role = "edge --ca-file /etc/discovery/ca.pem" if edge else "serve"
    start = f"setsid discovery {role} --config /etc/discovery/discovery.toml >>/var/lib/discovery/discovery.log 2>&1 &"
    host.output(f"{STOP}; {start}")


def assert_refuses(host: Machine, url: str) -> None:
    eventually(lambda: lookup(host) == "SERVFAIL", 90, f"SERVFAIL at {host.name}")
    read = f"curl -si --cacert /etc/discovery/ca.pem {url}/api/v1/namespaces"
    response = eventually(lambda: host.output(read), 60, f"the API of {host.name}")
    assert " 503 " in response
    assert "was removed from the cluster" in response


def test_removed_hosts_lose_their_tokens_and_stop_serving(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "n4", "w1"]) as (n1, n2, n3, n4, w1):
        set_up([n1, n2, n3, n4], w1)
        n1.output("discovery leader --to n1")
        bearer = '-H "Authorization: Bearer $(cat /etc/discovery/operator.token)"'
        n2.output(
            f"curl -sN --cacert /etc/discovery/ca.pem {bearer} https://{n1.address}:8500/api/v1/watch >watch 2>&1 &"
        )
        watched = (n2.folder / "home/watch").read_text
        eventually(lambda: "db-0" in watched(), 60, "the watch")
        for _ in range(2):  # on the leader itself, with the token that it revokes
            printed = n1.output("discovery members remove n1")
            assert "revoked its token operator-n1" in printed
            assert "discovery certs rotate" in printed
        assert token_names(n2) == {"operator-n2", "operator-n3", "operator-n4", "joined-edge-w1"}
        assert_refuses(n1, "https://127.0.0.1:8500")
        eventually(lambda: '"shutdown"' in watched(), 60, "the end of the watch")

        for host in (n4, w1):
            host.network.unplug(host.number)
            assert "revoked its token" in n2.output(f"discovery members remove {host.name} --yes")
            assert lookup(host) == "10.9.0.1"
            host.network.plug(host.number)
        assert_refuses(n4, "https://127.0.0.1:8500")
        assert_refuses(w1, "http://127.0.0.1:8500")
        assert token_names(n2) == {"operator-n2", "operator-n3"}

        for host, url in ((n1, "https://127.0.0.1:8500"), (w1, "http://127.0.0.1:8500")):
            host.network.unplug(host.number)
            restart(host, edge=host is w1)
            assert_refuses(host, url)
            host.network.plug(host.number)
        assert "expired" not in n2.output("discovery events")
        assert "w1" not in n2.output("discovery members")

        assert "ready as a voting node" in n1.output(n2.output("discovery tokens join").strip() + " --wait 40")
        assert "ready as an edge" in w1.output(n2.output("discovery tokens join --edge").strip() + " --wait 40")
        assert (lookup(n1), lookup(w1)) == ("10.9.0.1", "10.9.0.1")
        assert "healthy" in n1.output("discovery status")


def change_address(host: Machine, last: int, keep_old: bool = False) -> str:
    new = f"{NETWORK}.{last}"
    remove = "" if keep_old else "ip -4 address flush dev eth0; "
    host.output(f"{remove}ip address add {new}/24 dev eth0")
    return new


def addresses(node: Machine) -> dict[str, str]:
    listing = json.loads(node.output("discovery members --json"))
    for member in listing["members"]:
        assert member["http"] == f"https://{member['raft'].replace(':8300', ':8500')}"
    rafts = {member["id"]: member["raft"].removesuffix(":8300") for member in listing["members"]}
    return {agent["name"]: agent["address"] for agent in listing["agents"]} | rafts


def test_set_address_moves_a_leader_a_stopped_node_an_edge_and_all_nodes(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3", "w1"]) as (n1, n2, n3, w1):
        set_up([n1, n2, n3], w1)
        n3.output("discovery leader --to n3; echo '# keep this' >> /etc/discovery/discovery.toml")
        assert "is not an address of this host" in n3.shell(f"discovery set-address {NETWORK}.99").stderr
        expected = addresses(n1) | {"n3": change_address(n3, 13)}
        for _ in range(2):
            assert "n3 is ready as a voting node" in n3.output(f"discovery set-address {expected['n3']} --wait 60")
        assert (n3.folder / "etc/discovery/discovery.toml").read_text().endswith("# keep this\n")
        certificate = ca.describe((n3.folder / "lib/discovery/tls/node.pem").read_bytes())[0]
        assert set(certificate.addresses) == {expected["n3"], "127.0.0.1"}

        n1.output(STOP)
        expected |= {"n1": change_address(n1, 11, keep_old=True), "w1": change_address(w1, 14)}
        n1.output(f"discovery set-address {expected['n1']}")
        pending = "/var/lib/discovery/restart-pending"
        interrupt = f"while kill -0 $! && ! test -e {pending}; do sleep 0.01; done; kill -KILL $!; wait"
        w1.shell(f"discovery set-address {expected['w1']} & {interrupt}")
        w1.output(f"discovery set-address {expected['w1']}")
        assert addresses(n2) == expected
        assert "healthy" in n2.output("discovery status")

        n2.output(STOP)  # n1 dials n3, and has no quorum without it
        expected["n3"] = change_address(n3, 33)
        n3.output(f"discovery set-address {expected['n3']} --wait 60")
        assert addresses(n1) == expected

        new = {node: change_address(node, 21 + node.number) for node in (n1, n2, n3)}
        for node in new:  # the first one waits in vain for a majority
            peers = " ".join(f"--peer {other.name}={new[other]}" for other in new if other is not node)
            result = node.shell(f"discovery set-address {new[node]} {peers} --wait {15 if node is n1 else 60}")
            assert result.returncode == (node is n1), result.stderr
        n1.output(f"discovery set-address {new[n1]}")
        assert addresses(n1) == expected | {node.name: address for node, address in new.items()}


def test_rebuilt_cluster_keeps_the_instances_of_clients_that_know_only_a_later_node(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "w1", "n1", "n2", "n3"]) as (n1, n2, w1, new1, new2, new3):
        set_up([n1, n2], w1, "--zone corp.test --datacenter eu")
        token = n1.output("discovery tokens create apps --allow register:default").strip()
        w1.output(f"DISCOVERY_TOKEN={token} discovery run web --id a --ttl 10 -- sleep 900 >web.log 2>&1 &")
        name = "web.default.svc.corp.test"
        eventually(lambda: lookup(w1, name) == w1.address, 60, "the instance")
        w1.output(
            f"DISCOVERY_TOKEN={token} discovery run dead --ttl 10 -- sleep 900 >dead.log 2>&1 & echo $! >dead.pid"
        )
        dead = "dead.default.svc.corp.test"
        eventually(lambda: lookup(w1, dead) == w1.address, 60, "the instance that will die")
        api = f'curl -fsS --cacert /etc/discovery/ca.pem -H "Authorization: Bearer {token}" https://127.0.0.1:8500'
        n2.output(f"""{api}/v1/agent/service/register -X PUT -d '{{"Name": "consul-app"}}'""")
        n1.output("discovery register native-app --ttl 20")
        on_nodes = ("consul-app.default.svc.corp.test", "native-app.default.svc.corp.test")
        eventually(lambda: [lookup(n2, each) for each in on_nodes] == [n2.address, n1.address], 60, "the services")
        n2.output("discovery certs save ca.saved && discovery snapshot save last.snapshot")
        for file in ("ca.saved", "last.snapshot"):
            shutil.copy(n2.folder / "home" / file, new1.folder / "home")
        for lost in (n1, n2):
            lost.network.unplug(lost.number)
            lost.power_off()
        w1.output("kill -KILL $(cat dead.pid)")

        command = "discovery init --restore last.snapshot --ca ca.saved"
        new1.output(command)
        own = join_token.decode(new1.output("discovery tokens join").split()[2]).name
        node_command = join_commands(new1.output(command))[0]
        listed = {each["name"] for each in json.loads(new1.output("discovery tokens list --json"))["tokens"]}
        assert listed - token_names(new1) == {"join-node-restore", "join-edge-restore", own}
        new3.output(f"{node_command} && discovery leader --to n3")
        deadline = time.monotonic() + 15  # longer than the TTL
        while time.monotonic() < deadline:
            assert lookup(w1, name) == lookup(new1, name) == w1.address
            time.sleep(0.1)
        lost_addresses = {n1.address, n2.address}
        eventually(lambda: lost_addresses.isdisjoint(lookup(new1, each) for each in on_nodes), 60, "their expiry")
        new2.output(f"ip address add {n2.address}/24 dev eth0; {node_command} --address {n2.address}")
        w1.output("ip neighbor flush all")

        new1.output("discovery register later --address 10.9.0.2 --ttl none")

        def has_reconnected() -> bool:
            assert lookup(w1, name) == w1.address
            return lookup(w1, "later.default.svc.corp.test") == "10.9.0.2"

        eventually(has_reconnected, 90, "the edge to follow the new cluster")
        eventually(lambda: lookup(new1, dead) != w1.address, 60, "the expiry of the instance that has died")
        assert 'datacenter = "eu"' in (new2.folder / "etc/discovery/discovery.toml").read_text()
        assert token_names(new2) == {"apps", "operator-n1", "operator-n2", "operator-n3", "joined-edge-w1"}
        assert "expired" not in new1.output("discovery events --service web")
        assert not (new1.folder / "lib/discovery/restore.snapshot").exists()

        new1.output("discovery members remove w1 --yes && discovery snapshot restore last.snapshot --force")
        assert token_names(new1) == token_names(new2) == {"apps", "operator-n1", "operator-n2", "operator-n3"}


def test_instances_follow_the_address_of_their_host(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "w1"]) as (n1, w1):
        set_up([n1], w1)
        token = n1.output("discovery tokens create app --allow 'register:default/*'").strip()
        w1.environment["DISCOVERY_TOKEN"] = token
        w1.output(f"discovery register fixed --address {w1.address} --ttl none")
        w1.start("discovery run job --ttl 3 -- sleep 600", "run.log")
        program = "import signal, discovery.client as c; r = c.Client().register('app', port=80, ttl=3); signal.pause()"
        many = program.replace("register('app', port=80,", "register_many([{'service': s} for s in 'ab'],")
        for each in (program, many) * 2:
            w1.start(f'python -c "{each}"', "app.log")

        def found() -> set[str]:
            return {lookup(n1, f"{name}.default.svc.cluster.local") for name in ("job", "app", "a", "b")}

        eventually(lambda: found() == {w1.address}, 90, "the registrations")
        del w1.environment["DISCOVERY_TOKEN"]
        new = change_address(w1, 14)
        assert "default/fixed/" in w1.shell(f"discovery set-address {new}").stderr
        eventually(lambda: found() == {new}, 90, "the new address in DNS")

        n1.output(STOP)
        eventually(lambda: "w1 has had no contact" in w1.shell("discovery status").stdout, 90, "the edge's diagnosis")
        w1.output("discovery health")
