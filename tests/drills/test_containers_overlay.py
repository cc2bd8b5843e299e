"""Calls by name between the containers of a node and an edge that ``init`` and ``join`` have given the overlay."""

import json
import re

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.cluster.hosts import NETWORK, in_namespace
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually

pytestmark = pytest.mark.system


def start(host, service, name=""):
    """Start a container that answers with its name, which by default is that of its service. It exposes port 80."""
    name = name or service
    script = f"echo {name} >/www/index.html; httpd -p 81 -h /www; exec httpd -f -p 80 -h /www"
    settings = {"Dns": [host.machine.address], "DnsSearch": ["default.svc.cluster.local"]}
    labels = {"discovery.service": service}
    return host.engine.run(name, "sh", "-c", script, labels=labels, host=settings, ExposedPorts={"80/tcp": {}})


def call(container, name):
    return container.execute("sh", "-c", f"busybox timeout 20 wget -qO- http://{name}/ 2>&1 || true").strip()


def call_once_registered(host, container, name):
    eventually(lambda: host.resolve(f"{name}.default"), TIMEOUT_S, f"an address of {name}")
    return call(container, name)


def test_call_by_name_reaches_the_container_on_the_other_host(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up("discovery init --containers"))
        worker.set_up(join_edge)
        n1.run("discovery settings --no-service-addresses")
        web, billing = start(n1, "web"), start(worker, "billing")
        assert web.address() == billing.address()

        assert call_once_registered(worker, billing, "web") == "web"
        assert call_once_registered(n1, web, "billing") == "billing"
        assert call(web, "web") == "web"
        events = json.loads(n1.run("discovery events web --json"))["events"]
        assert [event["kind"] for event in events] == ["registered"]

        with in_namespace(worker.machine.network.names[1]):
            [cached] = worker.resolve("web.default")
        web.remove()
        heir = start(n1, "heir")
        assert heir.address() == billing.address()
        assert call_once_registered(worker, billing, "heir") == "heir"
        assert "Connection refused" in call(billing, cached)


@pytest.mark.long
def test_edge_is_the_first_container_host_and_leaves_and_returns(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        n1.set_up("discovery init")
        web = start(worker, "web")

        def cluster_addresses():
            instances = json.loads(n1.run("discovery instances web --json"))["instances"]
            return [each["meta"].get("container.cluster_address") for each in instances]

        assert "Service addresses are off" not in worker.set_up(n1.run("discovery tokens join --edge --containers"))
        eventually(lambda: cluster_addresses() == ["10.210.0.2"], TIMEOUT_S, "a cluster address")
        events = json.loads(n1.run("discovery events web --json"))["events"]
        assert [event["kind"] for event in events] == ["registered"]  # and not first without its cluster address

        worker.run("discovery overlay remove --yes")
        assert cluster_addresses() == [None]
        advice = "without the container network on worker"
        eventually(lambda: advice in n1.machine.shell("discovery status --json").stdout, TIMEOUT_S, "the advice")
        assert "run `discovery overlay add`" in worker.set_up(n1.run("discovery tokens join --edge --containers"))

        worker.run("discovery overlay add")
        eventually(lambda: call(web, "web") == "web" and all(cluster_addresses()), TIMEOUT_S, "the network")

        worker.run("sed -i /private_projects/d /etc/discovery/discovery.toml")
        refused = worker.machine.shell("discovery upgrade --data-dir /var/lib/discovery")
        assert refused.returncode == 1
        assert "discovery overlay add --container-network" in refused.stderr


@pytest.mark.long
def test_adoption_turns_on_no_service_addresses_and_asks_if_they_are_on(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(2)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up_tracking("discovery init --containers"))
        worker.set_up_tracking(join_edge)
        n1.run("discovery settings --no-service-addresses")
        web, billing = start(n1, "web"), start(worker, "billing")
        assert call_once_registered(worker, billing, "billing") == "billing"

        assert "Service addresses are off" in n1.run("discovery overlay add")
        eventually(lambda: call(web, "web:81") == "web", TIMEOUT_S, "a call to a port that is not exposed")

        n1.run("discovery settings --service-addresses")
        refused = worker.machine.shell("discovery overlay add")
        assert refused.returncode == 1
        assert "only at the ports that its instances register or expose" in refused.stderr
        assert call(billing, "billing:81") == "billing"
        worker.run("discovery overlay add --yes")
        eventually(lambda: call(web, "billing") == "billing", TIMEOUT_S, "a call through the tunnel")


def stop_all(host):
    """Stop the daemon and the container process, as a reboot without systemd does."""
    holder = "from discovery.containers.lock import *; print(holder(Path('/var/lib/discovery/overlay')))"
    for pid in (host.run(f'python -c "{holder}"').strip(), host.supervisor()):
        host.run(f"kill {pid}; while [ -e /proc/{pid}/exe ]; do sleep 0.05; done")


@pytest.mark.long
def test_moved_host_keeps_its_containers_on_the_network(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up("discovery init --container-network"))
        worker.set_up(join_edge)
        web = start(n1, "web")
        start(worker, "billing")
        assert call_once_registered(n1, web, "billing") == "billing"

        for last, is_stopped in ((12, False), (22, True)):
            if is_stopped:
                stop_all(worker)
            worker.machine.address = f"{NETWORK}.{last}"
            worker.run(f"ip -4 address flush dev eth0; ip address add {worker.machine.address}/24 dev eth0")

            worker.run(f"discovery set-address {worker.machine.address}")

            late = start(worker, f"late{last}")
            eventually(lambda: call(web, "billing") == "billing", TIMEOUT_S, "a call to the moved host")
            eventually(lambda: call(late, "web") == "web", TIMEOUT_S, "a call from it")  # noqa: B023
            eventually(lambda: call(web, f"late{last}") == f"late{last}", TIMEOUT_S, "a new container")  # noqa: B023

        worker.run("ip address add fd00::2/64 dev eth0 nodad")
        assert "needs an IPv4 address" in worker.machine.shell("discovery set-address fd00::2").stderr
        assert "fd00::2" not in worker.run("cat /etc/discovery/discovery.toml")


@pytest.mark.long
def test_removal_without_the_daemon_says_to_start_it(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1)}) as [n1]:
        n1.set_up("discovery init --container-network")
        web = start(n1, "web")
        assert call_once_registered(n1, web, "web") == "web"
        pid = n1.supervisor()
        n1.run(f"kill {pid}; while [ -e /proc/{pid}/exe ]; do sleep 0.05; done")

        result = n1.machine.shell("discovery overlay remove --yes")

        assert result.returncode == 1
        assert "the daemon does not run" in result.stderr
        assert "discovery" not in n1.run("ip link; nft list ruleset")
        n1.run(re.findall(r"`(setsid .+)`", result.stderr)[0])
        eventually(lambda: n1.run("discovery overlay remove --yes"), TIMEOUT_S, "the rest of the removal")
        assert "no host has the overlay" in n1.run("discovery overlay list")
        eventually(lambda: n1.resolve("web.default") == [web.address()], TIMEOUT_S, "the bridge address")


def resolve_on(host, container, name):
    """Return the addresses that a container gets for a name."""
    full_name = f"{name}.default.svc.cluster.local"
    output = container.execute("sh", "-c", f"busybox nslookup -type=a {full_name} {host.machine.address} || true")
    return re.findall(r"Name:.*\nAddress: (\S+)", output)


@pytest.mark.long
def test_caller_that_resolved_once_follows_a_recreated_provider(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up("discovery init --container-network"))
        worker.set_up(join_edge)
        caller = start(worker, "caller")
        first = start(n1, "web", "first")

        [address] = eventually(lambda: resolve_on(worker, caller, "web"), TIMEOUT_S, "an address of web")
        assert address == json.loads(n1.run("discovery service show web --json"))["address"]
        assert call(caller, address) == "first"
        eventually(lambda: resolve_on(n1, caller, "web") == [address], TIMEOUT_S, "the address at the node")

        first.remove()
        start(n1, "billing")
        eventually(lambda: not json.loads(n1.run("discovery instances web --json"))["instances"], TIMEOUT_S)
        assert resolve_on(worker, caller, "web") == [address]
        assert "Connection refused" in call(caller, address)

        for host, name in ((n1, "second"), (worker, "third")):
            provider = start(host, "web", name)
            eventually(lambda: call(caller, address) == name, TIMEOUT_S, f"a call to {name}")  # noqa: B023
            provider.remove()
        assert json.loads(worker.run("discovery status --json"))["healthy"]


def start_in_project(host, project, service, script="sleep 3600"):
    """Start a container as Compose does. It answers with its name on port 80, which it does not expose."""
    name = f"{project}-{service}-1"
    serve = f"echo {name} >/www/index.html; httpd -p 80 -h /www; {script}"
    settings = {"Dns": [host.machine.address], "DnsSearch": ["dns.discovery"], "NetworkMode": "shared"}
    member = {"project": project, "service": service, "container-number": "1"}
    labels = {f"com.docker.compose.{key}": value for key, value in member.items()}
    return host.engine.run(name, "sh", "-c", serve, labels=labels, host=settings)


def test_project_spans_hosts_and_stays_private(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up("discovery init --container-network"))
        assert "does not resolve the names of projects" in n1.machine.shell("discovery status").stdout
        for host in (n1, worker):
            host.run("echo nameserver 127.0.0.53 >/etc/resolv.conf")  # nothing listens there
        n1.set_up("discovery init --container-network")
        worker.set_up(join_edge)
        n1.run("discovery project share shop")
        for host in (n1, worker):
            host.engine.make_network("shared", "172.29.0.0/24")
        start(n1, "db", "unrelated")
        database = start_in_project(n1, "shop", "db")
        stranger = start_in_project(worker, "blog", "web")
        eventually(lambda: "Connection refused" in call(stranger, "db.shop"), TIMEOUT_S, "a refusal")

        web = start_in_project(worker, "shop", "web", "wget -qO /first http://db/; touch /done; sleep 3600")

        assert web.execute("sh", "-c", "until [ -e /done ]; do sleep 0.1; done; cat /first").strip() == "shop-db-1"
        assert "bad address" in call(stranger, "db")
        assert call(web, "db.default") == "unrelated"

        database.remove()
        start_in_project(n1, "shop", "db")
        eventually(lambda: call(web, "db") == "shop-db-1", TIMEOUT_S, "a call to the new container")

        n1.run("discovery overlay open db.shop --to blog")
        eventually(lambda: call(stranger, "db.shop") == "shop-db-1", TIMEOUT_S, "a call through the opening")
