"""Docker and Podman on the hosts of a cluster that ``init`` and ``join`` have set up, without the network."""

import contextlib
import json
import re
import signal
import threading
from collections.abc import Iterator

import pytest

from discovery.cli.setup import engine_survey
from discovery.cli.setup.name_servers import Podman
from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import join_commands
from harness.containers.engine_base import IMAGE, Container
from harness.containers.engines import podman
from harness.dev.tree import ROOT
from harness.guides import Reader, steps
from harness.waiting import eventually

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def hosts(tmp_path_factory) -> Iterator[list[Host]]:
    engines = {"n1": docker_on(1), "n2": podman, "n3": podman, "worker": docker_on(4)}
    with hosts_with_engines(tmp_path_factory.mktemp("hosts"), engines) as hosts:
        n1, n2, n3, worker = hosts
        join_node, join_edge = join_commands(n1.set_up_tracking("discovery init --containers"))
        n2.set_up_tracking(join_node)
        n3.set_up_tracking(join_node)
        worker.set_up_tracking(join_edge)
        yield hosts


def wait_until_everywhere(hosts, name, addresses):
    eventually(lambda: all(host.resolve(name) == addresses for host in hosts), TIMEOUT_S, f"{name} at {addresses}")


def wait_until_only_local(host, name, address):
    dig = f"dig +short @{host.machine.address} {name}.svc.cluster.local"
    eventually(lambda: host.machine.shell(dig).stdout.split() == [address], TIMEOUT_S, f"{name} on its own host")
    assert host.resolve(name) == []  # this query comes from outside


def wait_for_finding(host, subject, text):
    def found():
        return [each for each in host.findings() if each["node"] == subject and text in each["what"]]

    return eventually(found, TIMEOUT_S, f"a finding that {subject} {text}")[0]


@contextlib.contextmanager
def steady_lookups(host, names):
    """Fail if one of the names is missing at any lookup during the block."""
    stop, answers = threading.Event(), []

    def look_up():
        while not stop.wait(0.05):
            with contextlib.suppress(TimeoutError):
                answers.extend((name, host.resolve(name)) for name in names)

    thread = threading.Thread(target=look_up)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert answers
    assert {name for name, addresses in answers if not addresses} == set()


@pytest.mark.parametrize("number", [pytest.param(3, id="docker"), pytest.param(1, id="podman", marks=pytest.mark.long)])
def test_frozen_container_with_a_check_label_leaves_dns(hosts, number):
    host, name = hosts[number], f"frozen{number}"
    labels = {"discovery.service": name, "discovery.port": "80"}
    labels |= {"discovery.check.http": "/id", "discovery.check.interval": "1s"}
    container = host.engine.run(name, "sh", "-c", f"echo {name} >/www/id; exec httpd -f -h /www", labels=labels)
    eventually(lambda: host.resolve(f"{name}.default") == [container.address()], TIMEOUT_S, "the first probe")

    container.kill(signal.SIGSTOP)
    wait_until_everywhere(hosts, f"{name}.default", [])
    assert "not_ready" in host.run(f"discovery instances {name}")

    container.kill(signal.SIGCONT)
    [address] = eventually(lambda: host.resolve(f"{name}.default"), TIMEOUT_S, "the container's return")
    assert host.run(f"busybox wget -Y off -qO- http://{address}/id").strip() == name
    container.stop()
    container.remove()


@pytest.mark.long
def test_replica_is_suspect_from_its_first_failed_probe(hosts):
    host = hosts[3]
    name = "replicas"
    labels = {"discovery.service": name, "discovery.check.http": "80/id"}
    labels |= {"discovery.check.interval": "2s", "discovery.check.fall": "10"}
    server = "hostname >/www/id; exec httpd -f -h /www"
    frozen, other = [host.engine.run(f"{name}-{each}", "sh", "-c", server, labels=labels) for each in "ab"]
    both = sorted([frozen.address(), other.address()])
    call = f"timeout 5 busybox wget -Y off -qO- http://{frozen.address()}/id"
    eventually(lambda: sorted(host.resolve(f"{name}.default")) == both, TIMEOUT_S, "both replicas")
    identity = eventually(lambda: host.machine.shell(call).stdout, TIMEOUT_S, "the server")

    frozen.kill(signal.SIGSTOP)
    eventually(lambda: '"probe"' in host.run(f"discovery instances {name} --json"), TIMEOUT_S, "the mark")
    eventually(lambda: host.resolve(f"{name}.default") == [other.address()], TIMEOUT_S, "the other replica")
    assert "not_ready" not in host.run(f"discovery instances {name}")

    frozen.kill(signal.SIGCONT)
    eventually(lambda: sorted(host.resolve(f"{name}.default")) == both, TIMEOUT_S, "the replica's return")
    assert host.machine.shell(call).stdout == identity
    for container in (frozen, other):
        container.kill(signal.SIGKILL)
        container.remove()


def test_container_on_the_edge_resolves_containers_of_both_engines_until_they_are_killed(hosts):
    n1, n2, _, worker = hosts
    setting = json.loads(re.search(r"(?m)^  (\{.*\})$", worker.output)[1])
    setting["dns-opt"] = setting.pop("dns-opts")  # the flag has another name than the key
    worker.engine.kill(signal.SIGTERM)
    worker.engine.options += tuple(f"--{key}={value}" for key, values in setting.items() for value in values)
    worker.engine.start()
    client = worker.engine.run("client")

    for host, service in ((n1, "web"), (n2, "db"), (worker, "job")):
        container = host.start_container(service)
        wait_until_everywhere(hosts, f"{service}.default", [container.address()])
        assert container.address() in client.execute("nslookup", "-type=a", f"{service}.default.svc.cluster.local")

        container.kill()
        wait_until_everywhere(hosts, f"{service}.default", [])
    verdict = "3 services are down; the cluster itself works, with"  # the advice to add the container network
    eventually(lambda: n1.run("discovery status").startswith(verdict), TIMEOUT_S, "a healthy cluster")


def test_setup_prints_the_setting_of_its_engine_and_a_warning(hosts):
    n1, n2, *_ = hosts
    release = engine_survey.identify(f"unix://{n2.engine.socket}")

    assert Podman(release).setting([n2.machine.address], "cluster.local") in n2.output
    assert "daemon.json" not in n2.output
    assert "equals root access" in n1.output


def test_tutorial_starts_and_kills_a_container(tmp_path, require_tool):
    require_tool("dig", "bind9-dnsutils")
    with hosts_with_engines(tmp_path, {"n1": docker_on(1)}) as [n1]:
        n1.set_up("discovery init")
        n1.engine.import_image("busybox:latest")

        with contextlib.closing(Reader([n1.machine])) as reader:
            reader.follow(steps((ROOT / "docs/tutorial.md").read_text(), "7. Start and kill a container"))


@pytest.mark.long
def test_restarts_of_daemons_and_the_engine_remove_no_container(hosts):
    n1, n2, _, worker = hosts
    on_node, on_edge = n1.start_container("on-node"), worker.start_container("on-edge")
    wait_until_everywhere(hosts, "on-node.default", [on_node.address()])
    wait_until_everywhere(hosts, "on-edge.default", [on_edge.address()])

    with steady_lookups(n2, ["on-node.default", "on-edge.default"]):
        n1.restart()
        worker.restart()
        worker.engine.kill(signal.SIGTERM)
        worker.engine.start()
        eventually(worker.has_no_condition, TIMEOUT_S, "the tracker to reach the engine")

    for service in ("on-node", "on-edge"):
        events = json.loads(n2.run(f"discovery events {service} --json"))["events"]
        assert [event["kind"] for event in events] == ["registered"]
    for host in (n1, worker):
        assert " 401 " not in host.run("cat /var/lib/discovery/discovery.log")
    eventually(lambda: not n1.findings(), TIMEOUT_S, "a healthy cluster")


@pytest.mark.long
def test_status_explain_and_metrics_show_the_stopped_engine_of_an_edge(hosts):
    n1, *_, worker = hosts

    worker.engine.kill(signal.SIGTERM)
    finding = wait_for_finding(n1, "worker", "cannot reach the container engine")

    assert finding["kind"] == "problem"
    assert "start the engine" in finding["remedy"]
    assert "The host worker cannot reach the container engine" in n1.machine.shell("discovery explain new").stdout
    sample = 'discovery_host_condition{condition="engine",host="worker",kind="problem"} 1'
    assert any(sample in metrics_of(node) for node in hosts[:3])

    worker.engine.start()
    eventually(lambda: not n1.findings(), TIMEOUT_S, "a healthy cluster")


def metrics_of(node):
    token = '"Authorization: Bearer $(cat /etc/discovery/operator.token)"'
    return node.run(f"curl -sS --cacert /etc/discovery/ca.pem -H {token} https://localhost:8500/metrics")


@pytest.mark.long
def test_failed_reload_stays_in_the_status_until_one_succeeds(hosts):
    n1, *_, worker = hosts
    config = "/etc/discovery/discovery.toml"

    worker.run(f"cp {config} good.toml; echo 'bogus = = 1' >>{config}")
    worker.run(f"kill -HUP {worker.supervisor()}")
    wait_for_finding(n1, "worker", "could not reload its configuration")

    killed = worker.main_process()
    worker.run(f"kill -KILL {killed}")
    eventually(lambda: worker.main_process() != killed, TIMEOUT_S, "a new edge process")
    wait_for_finding(worker, "worker", "could not reload its configuration")

    worker.run(f"cp good.toml {config}")
    worker.run(f"kill -HUP {worker.supervisor()}")
    eventually(lambda: not n1.findings(), TIMEOUT_S, "a healthy cluster")


@pytest.mark.long
def test_edge_that_is_cut_off_drops_its_dead_containers_and_keeps_the_others(hosts):
    *_, worker = hosts
    network, names = worker.machine.network, ("first", "second", "survivor")
    first, second, survivor = containers = [worker.start_container(name) for name in names]
    for name, container in zip(names, containers, strict=True):
        wait_until_everywhere(hosts, f"{name}.default", [container.address()])

    network.isolate(worker.machine.number)
    for name, container in (("first", first), ("second", second)):
        container.kill()
        wait_until_everywhere([worker], f"{name}.default", [])
    assert worker.resolve("survivor.default") == [survivor.address()]

    newcomer = worker.start_container("newcomer")
    wait_until_only_local(worker, "newcomer.default", newcomer.address())
    assert f"resolves to {newcomer.address()}" in worker.machine.shell("discovery explain newcomer").stdout
    explanation = worker.machine.shell("discovery explain first").stdout
    assert "does not resolve" in explanation
    assert "1 of 1 ready" not in explanation

    worker.stop_and_start()
    wait_until_only_local(worker, "newcomer.default", newcomer.address())
    for name in ("first", "second"):
        wait_until_everywhere([worker], f"{name}.default", [])
    assert worker.resolve("survivor.default") == [survivor.address()]

    network.heal()
    wait_until_everywhere(hosts, "newcomer.default", [newcomer.address()])
    wait_until_everywhere(hosts, "survivor.default", [survivor.address()])
    for name in ("first", "second"):
        wait_until_everywhere(hosts, f"{name}.default", [])
    eventually(lambda: not hosts[0].findings(), TIMEOUT_S, "a healthy cluster")


TWO_NETWORKS = """
x-common: &common {{image: "{image}", dns: [{dns}], stop_grace_period: 0s, command: [httpd, -f, -p, "8080", -h, /]}}
services:
  web: {{<<: *common, networks: [front, back], labels: {{discovery.service: {service}, discovery.port: "8080"}}}}
  front: {{<<: *common, networks: [front]}}
  back: {{<<: *common, networks: [back]}}
networks: {{front: {{}}, back: {{}}}}
"""


def wait_until_reached(caller, service, address):
    """Wait until a container resolves a service to only this address, and then request a file by the name."""
    name = f"{service}.default.svc.cluster.local"

    def answers():
        return re.findall(r"(?m)^Address: (\S+)$", caller.execute("nslookup", "-type=a", name).partition("Name:")[2])

    eventually(lambda: answers() == [address], TIMEOUT_S, f"{service} at {address} for {caller.name}")
    assert "nameserver" in caller.execute(
        "busybox", "timeout", "20", "wget", "-qO-", f"http://{name}:8080/etc/resolv.conf"
    )


@pytest.mark.long
@pytest.mark.parametrize("number", [0, 3], ids=["node", "edge"])
def test_compose_service_on_two_networks_is_reached_from_each(hosts, number):
    host, service = hosts[number], f"both-{number}"
    file = host.machine.folder / "compose.yaml"
    file.write_text(TWO_NETWORKS.format(image=IMAGE, dns=host.machine.address, service=service))
    host.run(f"{require_client('docker-compose')} --project-name shop --file {file} up --detach")
    web, front, back = (Container(host.engine, f"shop-{name}-1") for name in ("web", "front", "back"))

    wait_until_reached(front, service, web.address("shop_front"))
    wait_until_reached(back, service, web.address("shop_back"))
    first = web.address(web.inspect()["HostConfig"]["NetworkMode"])
    wait_until_everywhere(hosts, f"{service}.default", [first])
    for caller, network in ((front, "shop_front"), (back, "shop_back")):
        assert web.address(network) in host.run(f"discovery resolve {service}.default --from {caller.address(network)}")

    host.restart()
    wait_until_reached(front, service, web.address("shop_front"))
    wait_until_reached(back, service, web.address("shop_back"))
    events = json.loads(host.run(f"discovery events {service} --json"))["events"]
    assert [event["kind"] for event in events] == ["registered"]


@pytest.mark.long
@pytest.mark.parametrize("number", [0, 1, 3], ids=["docker", "podman", "edge"])
def test_answers_follow_a_network_that_is_connected_and_disconnected(hosts, number):
    host, service = hosts[number], f"moving-{number}"
    engine, callers = host.engine, {}
    for network in ("one", "two"):
        engine.make_network(network)
        callers[network] = engine.run(f"on-{network}", network=network, host={"Dns": [host.machine.address]})
    server = ("httpd", "-f", "-p", "8080", "-h", "/")
    web = engine.run(service, *server, network="one", labels={"discovery.service": service})

    def instance():
        [found] = json.loads(host.run(f"discovery instances {service} --json"))["instances"]
        return found

    wait_until_reached(callers["one"], service, web.address("one"))
    assert "networks" not in instance()

    engine.connect("two", web)
    wait_until_reached(callers["two"], service, web.address("two"))
    wait_until_reached(callers["one"], service, web.address("one"))
    assert len(instance()["addresses"]) == 2

    engine.disconnect("one", web)
    wait_until_everywhere(hosts, f"{service}.default", [web.address("two")])
    wait_until_reached(callers["two"], service, web.address("two"))
    assert "networks" not in instance()
    assert instance()["id"] == web.id[:12]


@pytest.mark.long
def test_status_shows_a_tracker_that_hangs(hosts):
    n1, n2, *_ = hosts
    tracker = n2.run("pgrep --full 'discovery[.]containers'").strip()

    n2.run(f"kill -STOP {tracker}")
    wait_for_finding(n1, "n2", "has a container tracker that does not respond")

    n2.run(f"kill -CONT {tracker}")
    # Earlier tests have left containers in subnets that both Docker hosts have, which is a reason for advice.
    eventually(lambda: all(each["kind"] == "advice" for each in n1.findings()), TIMEOUT_S, "a healthy cluster")


@pytest.mark.long
def test_repeated_commands_add_containers_and_limit_an_edge_to_its_namespaces(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(2)}) as hosts:
        n1, worker = hosts
        _, plain_join = join_commands(n1.set_up("discovery init"))
        assert "repeat this command with --container-network" in n1.output
        assert "discovery tokens join --edge --containers" in worker.set_up(plain_join)

        refused = worker.machine.shell(f"{plain_join} --containers")
        assert refused.returncode == 2
        assert "does not let an edge register containers" in refused.stderr

        for host in hosts:
            host.add_engine()
        n1.set_up("discovery init --containers")
        worker.set_up(n1.run("discovery tokens join --edge --containers --namespace shop,billing"))
        web, cart = n1.start_container("web"), worker.start_container("cart", namespace="shop")
        invoice = worker.start_container("invoice", namespace="billing")
        wait_until_everywhere(hosts, "web.default", [web.address()])
        wait_until_everywhere(hosts, "cart.shop", [cart.address()])
        wait_until_everywhere(hosts, "invoice.billing", [invoice.address()])

        with steady_lookups(n1, ["cart.shop"]):
            worker.set_up(n1.run("discovery tokens join --edge --containers --namespace shop"))
            finding = wait_for_finding(n1, "worker", "has not registered the container invoice: rejected")
            wait_until_everywhere(hosts, "invoice.billing", [])
        assert "discovery tokens join --edge --containers" in finding["remedy"]

        n1.run("discovery members remove worker --yes")
        eventually(lambda: "removed" in worker.machine.shell("discovery status").stderr, TIMEOUT_S, "the removal")
        assert "would not let it" in worker.machine.shell(plain_join).stderr
        rejoined = worker.machine.shell(n1.run("discovery tokens join --edge --containers"))
        assert rejoined.returncode == 0
        assert rejoined.stderr == ""
        wait_until_everywhere(hosts, "invoice.billing", [invoice.address()])
