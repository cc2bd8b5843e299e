"""A year of maintenance with the manual's commands, on machines in namespaces, while users stay undisturbed.

The users are two edges, a gunicorn application, a client of the nodes, a sync in each direction and a DNS client on
each edge. None of them is restarted or reconfigured.
"""

import json
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, HTTP_PORT, NETWORK, RAFT_PORT, in_namespace
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import join_commands, machines
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(1200)]

WAIT_S = 90
TTL_S = 10
NEW_ADDRESS = f"{NETWORK}.100"
OTHER_SITE = "--server 127.0.0.1:8501"
TOKEN = re.compile(rb"[a-z0-9@~-]+\.[A-Za-z0-9_-]{43}")


def join(host, member, *options):
    (command,) = join_commands(member.output(f"discovery tokens join {' '.join(options)}"))
    host.output(command)


def move(host, address):
    """Give a machine another address, and make its neighbors forget the previous owner."""
    host.output(
        f"ip address flush dev eth0 && ip address add {address}/24 dev eth0 && ip route add default via {NETWORK}.254"
    )
    host.address = address
    for name in host.network.names:
        subprocess.run(["ip", "-n", name, "neighbor", "flush", "to", address], check=True)


def wait_until_healthy(host):
    eventually(lambda: host.output("discovery status"), WAIT_S, f"a healthy status on {host.name}")


def lookup(host, name):
    with in_namespace(host.network.names[host.number]):
        return query_dns(("127.0.0.1", DNS_PORT), name).addresses


def status_with(token, host, node):
    """Return the status of a read that ``host`` sends to ``node`` with a token."""
    request = f"-H 'Authorization: Bearer {token}' https://{node.address}:{HTTP_PORT}/api/v1/namespaces"
    return int(host.output(f"curl -s --insecure -o /dev/null -w '%{{http_code}}' {request}"))


def accepts_as_peer(node, tls):
    """Return whether the Raft port of a node accepts the certificate in the folder ``tls``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(tls / "node.pem", tls / "node-key.pem")
    with node.network.inside(), context.wrap_socket(socket.create_connection((node.address, RAFT_PORT), 30)) as peer:
        try:
            peer.recv(1)
        except ssl.SSLError as error:
            return "ALERT" not in (error.reason or "")
        except ConnectionResetError:
            pass  # the node has waited in vain for the handshake that follows TLS
    return True


class Users:
    """The programs that use the cluster. ``office`` is outside it, and has a site of its own."""

    def __init__(self, node, edges, office):
        self.edges, self.office, self.step, self.failures, self.lookups = edges, office, "start", [], 0
        self.names = {
            "web.default.svc.cluster.local": [edges[0].address],
            "batch.default.svc.cluster.local": [office.address],
            "db.default.svc.cluster.local": ["10.1.0.7"],
            "mail.default.svc.clusterset.local": ["10.2.0.7"],
        }
        node.output("discovery register db --id db-0 --address 10.1.0.7 --port sql=5432 --ttl none")
        office.output(node.output("discovery tokens create office --allow operate --login"))
        self.give_token(node.output("discovery tokens create web --allow register:default/web --allow read:default/db"))
        self.processes = [self._start_gunicorn(), *self._start_office(node)]
        self.daemons = self._edge_processes()
        for name, addresses in self.names.items():
            for edge in edges:
                eventually(lambda e=edge, n=name, a=addresses: lookup(e, n) == a, WAIT_S, f"{name} at {edge.name}")

    def give_token(self, token):
        self.token = token.strip()
        self.edges[0].output(f"umask 077; echo '{self.token}' > new.token && mv new.token web.token")

    def _start_gunicorn(self):
        [clients] = Path(require_client()).parents[1].glob("lib/*/site-packages")
        path = f"{ROOT}:{Path(pytest.__file__).parents[1]}:{clients}"
        settings = f"PORT=8080 DISCOVERY_TOKEN_FILE=$PWD/web.token PYTHONPATH={path}"
        arguments = f"--workers 2 --pythonpath {ROOT}/docs/examples/python wsgi_app:app"
        return self.edges[0].start(f"{settings} {sys.executable} -P -m gunicorn {arguments}", "gunicorn.log")

    def _start_office(self, node):
        office, source = self.office, f"--source https://{node.address}:{HTTP_PORT}"
        source += " --source-ca ~/.config/discovery/client.ca.pem --source-token-file ~/.config/discovery/client.token"
        commands = {
            "site": "serve --datacenter west --data-dir west --http 127.0.0.1:8501 --dns 127.0.0.1:8600",
            "batch": f"run batch --id batch-0 --address {office.address} --ttl {TTL_S} -- sleep infinity",
            "import": "sync cluster --site west --source 127.0.0.1:8501",
            "export": f"sync cluster --site dc1 {OTHER_SITE} {source}",
        }
        processes = [office.start(f"discovery {command}", f"{name}.log") for name, command in commands.items()]
        register = f"discovery register mail --id mail-0 --address 10.2.0.7 --ttl none {OTHER_SITE}"
        eventually(lambda: office.output(register), WAIT_S, "the other site")
        return processes

    def _edge_processes(self):
        return [edge.output("pgrep -f 'discovery[.](edge|dns)'") for edge in self.edges]

    @contextmanager
    def looking_up(self):
        stop = threading.Event()

        def repeat(edge):
            while not stop.wait(0.1):
                for name, expected in self.names.items():
                    try:
                        answer = lookup(edge, name)
                    except OSError as error:
                        answer = error
                    self.lookups += 1
                    if answer != expected:
                        self.failures.append(f"{self.step}: {name} at {edge.name}: {answer!r}")

        with ThreadPoolExecutor() as threads:
            results = [threads.submit(repeat, edge) for edge in self.edges]
            try:
                yield
            finally:
                stop.set()
                for result in results:
                    result.result()

    @contextmanager
    def during(self, step):
        """Check after the block that all users still follow the cluster, and that none was disturbed."""
        self.step, office = step, self.office
        yield
        finished = time.monotonic()
        marker = re.sub(r"\W+", "-", step)
        office.output(f"discovery register {marker} --id a --address 10.1.0.9 --ttl none")
        office.output(f"discovery register {marker}-west --id a --address 10.2.0.9 --ttl none {OTHER_SITE}")
        expected = [(office, marker)] + [(edge, name) for edge in self.edges for name in (marker, f"{marker}-west")]
        for host, name in expected:
            name = f"{name}.default.svc.clusterset.local"
            eventually(lambda h=host, n=name: lookup(h, n), WAIT_S, f"{name} at {host.name}")
        eventually(lambda: time.monotonic() > finished + 1.5 * TTL_S, 2 * TTL_S, "one and a half TTLs")
        wait_until_healthy(office)
        assert self.failures == []
        assert "10.1.0.7:5432" in self.edges[0].output("curl -s http://127.0.0.1:8080/")
        for service in ("web", "batch"):
            events = json.loads(office.output(f"discovery events --service {service} --json"))["events"]
            kinds = {event["kind"] for event in events if event["id"] != "gone"}  # that one dies with its host
            assert kinds <= {"registered", "updated"}, (step, events)
        assert [process.poll() for process in self.processes] == [None] * len(self.processes)
        assert self._edge_processes() == self.daemons


def create_cluster(nodes, edges, release):
    for host in (*nodes, *edges):
        host.install(source_of(release) if release else ROOT)
    for_node, for_edge = join_commands(nodes[0].output("discovery init"))
    for host in (*nodes[1:], *edges):
        host.output(for_node if host in nodes else for_edge)
    for host in (*nodes, *edges) if release else ():
        host.install(ROOT)
        host.output("discovery upgrade --data-dir /var/lib/discovery")
    wait_until_healthy(nodes[0])


def retire(host, node):
    node.output(f"discovery members remove {host.name} --yes")
    host.power_off()


def assert_disk_gives_no_access(host, office, node):
    files = [file for file in host.files() if file.is_file()]
    tokens = {match.decode() for file in files for match in TOKEN.findall(file.read_bytes())}
    assert tokens
    assert {token: status_with(token, office, node) for token in tokens} == dict.fromkeys(tokens, 401)
    if (tls := host.folder / "lib/discovery/tls").exists():
        assert not accepts_as_peer(node, tls)
        for name in ("ca-key.pem", "cluster-secret"):
            secret = (node.folder / "lib/discovery/tls" / name).read_bytes().strip()
            assert [file for file in files if secret in file.read_bytes()] == []


@pytest.mark.parametrize("release", ["", PREVIOUS], ids=["new", "upgraded"])
def test_users_are_undisturbed_by_a_year_of_maintenance(tmp_path, require_tool, print_result, release):
    require_tool("curl", "curl")
    require_tool("pgrep", "procps")
    names = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9", "w1", "w2", "w3", "office"]
    with machines(tmp_path, names) as hosts:
        first, second, third, (*edges, spare, office) = hosts[:3], hosts[3:6], hosts[6:9], hosts[9:]
        create_cluster(first, [*edges, spare], release)
        users = Users(first[0], edges, office)
        with users.looking_up():
            with users.during("replace the nodes"):
                first[0].output("discovery secret rotate")
                for old, new in zip(first, second, strict=True):
                    join(new, old)
                    retire(old, new)
                spare.output(f"DISCOVERY_TOKEN={users.token} discovery register web --id gone --status not_ready")
                retire(spare, second[0])

            with users.during("change an address"):
                move(second[2], NEW_ADDRESS)
                second[2].output(f"discovery set-address {NEW_ADDRESS}")
                assert f"{NEW_ADDRESS}:{RAFT_PORT}" in second[0].output("discovery members --json")

            with users.during("rotate the ca"):
                assert accepts_as_peer(second[0], first[0].folder / "lib/discovery/tls")
                office.output("discovery certs rotate")
                office.output("discovery secret rotate")
                for host in (*first, spare):
                    assert_disk_gives_no_access(host, office, second[0])
                old_ca = (first[0].folder / "etc/discovery/ca.pem").read_text()
                for host in (*second, *edges):
                    trusted = host.folder / "etc/discovery/ca.pem"
                    eventually(lambda f=trusted: old_ca not in f.read_text(), WAIT_S, f"a new CA on {host.name}")

            with users.during("rotate a token"):
                old_token = users.token
                users.give_token(office.output("discovery tokens rotate web --overlap 20s"))
                eventually(lambda: status_with(old_token, office, second[0]) == 401, WAIT_S, "the end of the overlap")
                assert status_with(users.token, office, second[0]) == 200
                trail = office.output("discovery audit --json")
                assert all(name in trail for name in ("n1", "n4", "w3", "web"))
                assert not TOKEN.search(trail.encode())

            with users.during("lose all nodes"):
                second[0].output("discovery certs save cluster.ca && discovery snapshot save last.snapshot")
                for name in ("cluster.ca", "last.snapshot"):
                    shutil.copy(second[0].folder / "home" / name, third[0].folder / "home")
                for host in second:
                    host.power_off()
                    host.network.unplug(host.number)
                move(third[0], second[1].address)
                third[0].output("discovery init --restore last.snapshot --ca cluster.ca")
                for host in third[1:]:
                    join(host, third[0])

        print_result(f"{users.lookups} lookups, none failed")
        for host in (*third, *edges):
            wait_until_healthy(host)
