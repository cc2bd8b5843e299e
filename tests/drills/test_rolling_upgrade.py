"""A cluster of the previous release is upgraded to this tree as ``docs/upgrade.md`` says, while clients use it.

Starting the daemons is the main cost, so one scenario checks all the data. The release writes it and
answers a list of queries. Every later state of every host must give the same answers, and may only add fields.
"""

import base64
import http.client
import itertools
import os
import re
import signal
import threading
import time
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from discovery import __version__
from discovery.base.feature_levels import FLOOR, LEVEL
from harness.cluster.frozen import differences
from harness.cluster.installations import Deployment, EdgeHost, Host
from harness.cluster.nodes import HOST, free_port
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.site import probing
from harness.dev.tree import ROOT
from harness.fakes.guarded_service import files_of, guarded_service
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually

WAIT_S = 60
AWAY_S_MAX = 8  # an agent that is away for 9 s may fail
SERVICES = "namespaces/default/services"
ONCE = {"headers": {"Idempotency-Key": "once"}}
ROUTING = {"split": {"v1": 100, "v2": 0}, "aliases": ["canary.cluster.local"]}
# Fields that change with time or with unrelated writes.
VOLATILE = frozenset({"remaining", "Index", "KnownLeader", "LastContact"})
# An agent that starts rewrites its own records, and may rewrite the results of its checks.
REWRITTEN = {"revision", "ModifyIndex"}


def call(host, method, path, body=None, **options):
    """Send a request that must succeed, and return its JSON body if it has one."""
    response = host.request(method, path, body, **options)
    assert response.status in (200, 201, 204), f"{method} {path} at {host.id}: {response.status} {response.body}"
    return response.json() if "json" in response.headers.get("content-type", "") and response.body else None


def register(host, service, id, address, **fields):
    response = host.register(service, id, address, ttl=None, **fields)
    assert response.status == 201, response.body


def resolves(hosts, name, *addresses):
    for host in hosts:
        eventually(
            lambda host=host: host.query(*name.split()).addresses == [*addresses], WAIT_S, f"{name} at {host.id}"
        )


def level(node):
    return call(node, "GET", "cluster")["level"]


def versions(node):
    return {member["id"]: member["version"] for member in call(node, "GET", "cluster")["members"]}


def metrics_of(host):
    """Return the name and the label names of each sample that a host exports."""
    samples = re.findall(r"^(discovery_\w+)(\S*) ", host.request("GET", "/metrics").body.decode(), re.M)
    return {(name, *re.findall(r'(\w+)="', labels)) for name, labels in samples}


def local_paths(host):
    return f"/v1/health/service/app-{host.id}", f"/v1/kv/locks/{host.id}", f"/v1/session/node/{host.id}"


def has_adopted(host):
    """Return whether an agent's record has the service that the release registered on its host."""
    record = host.data / "host.json"
    return record.exists() and f"app-{host.id}-1" in record.read_text()


class Data:
    """Every kind of data that a release has, and the queries that show it.

    Attributes:
        paths, names: the HTTP paths, and the DNS names with their type and expected answers.
        hosted: the paths and names whose answers depend on the hosts and clients that wrote the data.
    """

    def __init__(self):
        self.paths, self.names, self.hosted = [], {}, set()

    def show(self, *paths, names=(), hosted=False):
        self.paths += paths
        self.names |= dict(names)
        if hosted:
            self.hosted |= {*paths, *dict(names)}

    def read(self, host, queries):
        answers = {name: host.query(*name.split()).addresses for name in self.names if name in queries}
        absent = ("leases/", "/v1/session/", "tokens") if isinstance(host, EdgeHost) else ()
        with host.connect() as connection:
            for path in (path for path in self.paths if path in queries and not path.startswith(absent)):
                answers[path] = body = call(host, "GET", path, connection=connection)
                if isinstance(body, dict) and body.keys() & {"instances", "items", "tokens"}:
                    body.pop("revision", None)  # that of the whole registry
        return answers

    def changes(self, answers, host):
        """Return how the answers of a host differ from earlier ones."""
        current, found = self.read(host, answers), []
        for query, answer in answers.items():
            ignored = VOLATILE | REWRITTEN if query in self.hosted else VOLATILE
            found += differences(answer, current[query], f"{host.id} {query}", ignored)
        return found

    def write_instances(self, node, checked_port):
        self.lease = call(node, "POST", "leases", {"ttl": 3600})["id"]
        settings = {
            "web": {"dns_ttl": 3, "default_ttl": 1800, "min_healthy": 0.2, "brake_timeout": 60},
            "vip": {"type": "virtual", "virtual_ips": ["10.96.0.1"], "ports": [{"name": "http", "port": 80}]},
            "outside": {"type": "external", "external_name": "db.example"},
        }
        for name, body in settings.items():
            call(node, "PUT", f"{SERVICES}/{name}", body)
        full = {
            "addresses": ["10.1.0.1", "fd00::1"], "hostname": "first", "weight": 7, "priority": 2, "dns_ttl": 2,
            "ports": [{"name": "dns", "port": 53, "protocol": "udp"}], "tags": ["blue"], "meta": {"version": "2.1"},
        }  # fmt: skip
        self.once = ("PUT", f"{SERVICES}/web/instances/full", full)
        self.once_result = call(node, *self.once, **ONCE)
        call(node, "PUT", f"{SERVICES}/web/instances/leased", {"address": "10.1.0.2", "lease": self.lease})
        register(node, "web", "unready", "10.1.0.3", status="not_ready")
        register(node, "web", "drained", "10.1.0.4")
        call(node, "PUT", f"{SERVICES}/web/instances/drained/status", {"status": "draining"})
        register(node, "web", "gone", "10.1.0.5")
        call(node, "DELETE", f"{SERVICES}/web/instances/gone")
        networks = ["10.1.1.1", {"address": "10.9.1.1", "network": "blue"}]
        call(node, "PUT", "namespaces/shop/services/db/instances/a", {"addresses": networks, "ttl": None})
        check = {"type": "tcp", "port": checked_port, "interval": 1, "timeout": 1, "failure_threshold": 5}
        register(node, "checked", "a", HOST, checks=[check])
        names = {
            "web.default": ["10.1.0.1", "10.1.0.2"],
            "first.web.default AAAA": ["fd00::1"],
            "_dns._udp.web.default SRV": ["2 7 53 first.web.default.svc.cluster.local."],
            "1.0.1.10.in-addr.arpa. PTR": ["first.web.default.svc.cluster.local."],
            "vip.default": ["10.96.0.1"],
            "outside.default CNAME": ["db.example."],
        }
        self.show(*(f"{SERVICES}/{name}" for name in settings), f"{SERVICES}/web/instances", names=names)
        self.show("namespaces/shop/services/db/instances/a", f"leases/{self.lease}")
        self.show(f"{SERVICES}/checked/instances/a", names={"checked.default": [HOST]}, hosted=True)

    def write_keys_and_tokens(self, node):
        for key, value in (("bytes", bytes(range(256))), ("%C3%BC%20x", b""), (f"held?lease={self.lease}", b"1")):
            call(node, "PUT", f"kv/app/{key}", value)
        call(
            node,
            "POST",
            "txn",
            {"then": [{"put": {"key": "app/txn", "value_base64": base64.b64encode(b"1").decode()}}]},
        )
        self.token = call(node, "POST", "tokens", {"name": "shop", "allow": ["read:shop"], "ttl": "24h"})["token"]
        self.revoked = call(node, "POST", "tokens", {"name": "revoked", "allow": ["read"]})["token"]
        call(node, "DELETE", "tokens/revoked")
        self.show("kv/app/?prefix=true", "tokens")

    def write_consul(self, node):
        # The external node has a check that is named like the one of an agent.
        external = {
            "Node": "ext", "Address": "10.2.0.7", "Check": {"CheckID": "serfHealth", "Status": "passing"},
            "Service": {"Service": "legacy", "Address": "10.2.0.8", "Port": 5432, "Tags": ["v1"], "Meta": {"a": "b"}},
        }  # fmt: skip
        call(node, "PUT", "/v1/catalog/register", external)
        call(node, "POST", "/v1/query", {"Name": "best", "Service": {"Service": "legacy", "Tags": ["v1"]}})
        call(node, "PUT", "/v1/kv/conf/flagged?flags=42", b"\0value")
        self.session = self.lock(node, "conf/lock", Checks=[], TTL="1h")
        names = {
            "legacy.default": ["10.2.0.8"],
            "v1.legacy.service.consul.": ["10.2.0.8"],
            "ext.node.consul.": ["10.2.0.7"],
            "best.query.consul.": ["10.2.0.8"],
        }
        self.show("/v1/health/service/legacy", "/v1/query/best/execute", "/v1/kv/conf/?recurse", names=names)
        self.show(f"/v1/session/info/{self.session}")

    def write_local(self, host, number):
        """Write what the applications on a host have: a passing and a failing Consul service, and a lock."""
        name = f"app-{host.id}"
        for id, status in ((1, "passing"), (2, "critical")):
            service = {"Name": name, "ID": f"{name}-{id}", "Address": f"10.3.{number}.{id}", "Port": 80, "Tags": ["v1"]}
            call(host, "PUT", "/v1/agent/service/register", service | {"Check": {"TTL": "1h", "Status": status}})
        self.lock(host, f"locks/{host.id}", Node=host.id, **({"TTL": "600s"} if number % 2 else {}))
        self.show(*local_paths(host), names={f"{name}.service.consul.": [f"10.3.{number}.1"]}, hosted=True)

    def lock(self, host, key, **fields):
        session = call(host, "PUT", "/v1/session/create", {"LockDelay": "0s", **fields})["ID"]
        assert call(host, "PUT", f"/v1/kv/{key}?acquire={session}", b"held") is True
        return session

    def write_routing(self, node):
        """Write host names, underscores, a policy, an alias and a locality."""
        for number in (1, 2):
            register(node, "canary", f"i{number}", f"10.4.0.{number}", tags=[f"v{number}"], locality="us/x")
        call(node, "PUT", f"{SERVICES}/canary", ROUTING)
        register(node, "my_db", "a", "10.4.1.1", hostname="db_1", ports={"http-legacy_discovery": 80})
        register(node, "named", "a", "db.example", ports={"http": 80})
        alias_check = {"type": "alias", "alias": {"namespace": "system", "service": "discovery"}}
        register(node, "aliased", "a", "10.4.2.1", checks=[alias_check])
        service = {"Service": "tagged", "Address": "10.4.3.1", "Tags": ["", "t" * 300]}
        call(node, "PUT", "/v1/catalog/register", {"Node": "ext2", "Address": "10.4.3.1", "Service": service})
        call(node, "PUT", f"/v1/kv/{'k' * 4_000}", bytes(512 * 1024))
        call(node, "POST", "tokens", {"name": "team", "allow": ["operate:alias:*.team.cluster.local"]})
        names = {
            "canary.default": ["10.4.0.1"],
            "canary.cluster.local.": ["10.4.0.1"],
            "db_1.my_db.default": ["10.4.1.1"],
            "named.default CNAME": ["db.example."],
            "tagged.default": ["10.4.3.1"],
        }
        self.show(f"{SERVICES}/canary", f"{SERVICES}/canary/instances", "/v1/health/service/tagged", names=names)

    def write_site(self, node, east):
        """Let a service fail over to the mirror of another site."""
        register(east, "remote", "a", "10.5.0.1", ports={"http": 80}, tags=["far"])
        call(node, "PUT", f"{SERVICES}/remote", {"failover": ["east"]})
        names = ("remote.default", "remote.default.svc.clusterset.local.", "remote.service.east.consul.")
        mirror = "namespaces/default@east/services/remote/instances"
        self.show(f"{SERVICES}/remote", mirror, names=dict.fromkeys(names, ["10.5.0.1"]), hosted=True)  # noqa: RUF024


class Upgrade:
    """The steps of the scenario."""

    def __init__(self, folder, stack):
        self.old, self.stack = source_of(PREVIOUS), stack
        self.site = Deployment(folder, self.old, stack)
        self.nodes, self.edge, self.hosts = self.site.nodes, self.site.edge, self.site.hosts
        self.data = Data()
        self.client, self.sync = stack.enter_context(ExitStack()), stack.enter_context(ExitStack())
        self.changing = None  # the host whose API is allowed to be away
        self.stopped = None  # the same for DNS
        self.written = set()
        self.writing = threading.Lock()

    # The release

    def start_release(self):
        self.site.start_with_init()
        first = self.nodes[0]
        eventually(lambda: set(versions(first).values()) == {PREVIOUS}, WAIT_S, "three nodes of the release")
        eventually(lambda: level(first) == FLOOR, WAIT_S, "the level of the release")
        self.wait_for_agents(*self.hosts)

    def wait_for_agents(self, *hosts):
        def alive():
            return {
                agent["name"] for agent in call(self.nodes[0], "GET", "agents")["agents"] if agent["status"] == "alive"
            }

        eventually(lambda: alive() >= {host.id for host in hosts}, WAIT_S, "the agents")

    def write_data(self):
        data, node = self.data, self.nodes[0]
        self.backend = self.stack.enter_context(TcpServer(HOST, free_port()))
        data.write_instances(node, self.backend.port)
        data.write_keys_and_tokens(node)
        data.write_consul(node)
        for number, host in enumerate(self.hosts):
            data.write_local(host, number)
        options = "--id", "a", "--address", "10.6.0.1", "--ttl", "30", "--", "sleep", "600"
        self.client.enter_context(self.site.running(self.old, "run live", *options))
        data.show(f"{SERVICES}/live/instances/a", names={"live.default": ["10.6.0.1"]}, hosted=True)
        data.write_routing(node)
        self.of_edge, self.of_node = (self.stack.enter_context(guarded_service()) for _ in range(2))
        self.of_edge.register(self.edge, "guarded")
        self.of_node.register_native(node, "guarded-by-node")
        self.east = self.site.add(Host("east", self.site.folder, options=("--datacenter", "east")), self.old)
        data.write_site(node, self.east.start().wait_ready())
        self.start_sync(self.old)

    def start_sync(self, source):
        options = "--site", "east", "--source", self.east.url, "--namespace", "default"
        self.sync.enter_context(self.site.running(source, "sync cluster", *options))

    def record_answers(self):
        self.wait_for_names(self.hosts)
        self.answers = {host.id: self.data.read(host, [*self.data.names, *self.data.paths]) for host in self.hosts}
        assert all(all(answers.values()) for answers in self.answers.values())
        self.backup = self.site.folder / "release.backup"
        self.nodes[0].run("snapshot", "save", str(self.backup), *self.site.client_flags())
        self.metrics = {host.id: metrics_of(host) for host in self.hosts}

    # Checks

    def check_answers(self, hosts=None):
        """Check that the hosts answer as the release did."""
        for host in hosts or self.hosts:
            assert self.data.changes(self.answers[host.id], host) == []
            self.check_tokens(host)

    def wait_for_names(self, hosts):
        for name, addresses in self.data.names.items():
            resolves(hosts, name, *addresses)

    def check_tokens(self, host):
        allowed, other = "namespaces/shop/services/db/instances/a", f"{SERVICES}/web/instances/full"
        cases = (allowed, self.data.token), (other, self.data.token), (allowed, self.data.revoked), (allowed, "")
        with host.connect() as connection:
            statuses = [host.request("GET", path, token=token, connection=connection).status for path, token in cases]
        assert statuses == [200, 403, 401, 401]

    def check_mixed_cluster(self):
        """Check that both versions hold the same state, and that the new one writes nothing that the old one lacks."""
        self.wait_for_writes()
        self.check_answers()
        for node in self.nodes:
            assert level(node) == FLOOR
            assert call(node, *self.data.once, **ONCE)["lease"]["id"] == self.data.once_result["lease"]["id"]
            call(node, "PUT", f"{SERVICES}/mixed", {"dns_ttl": 1})
            service = {"Name": "mixed", "ID": "mixed", "Address": "10.7.0.1", "Check": {"TTL": "1h"}}
            call(node, "PUT", "/v1/agent/service/register", service)
            call(node, "PUT", "/v1/agent/check/pass/service:mixed")
            resolves(self.hosts, "mixed.service.consul.", "10.7.0.1")
            call(node, "PUT", "/v1/agent/service/deregister/mixed")
            resolves(self.hosts, "mixed.service.consul.")
        new = self.nodes[0]
        call(new, "PUT", f"{SERVICES}/mixed", call(new, "GET", f"{SERVICES}/mixed"))  # it shows fields of later levels
        with self.writing:  # on a busy machine, a write would fall between every two reads
            eventually(lambda: self.stored(new) == self.stored(self.nodes[2]), WAIT_S, "equal states in both versions")

    def stored(self, node):
        """Return the records behind the Consul API, and the sizes that quotas count."""
        keys = call(node, "GET", "kv/consul/?prefix=true&consistency=strong")["items"]
        quotas = call(node, "GET", "quotas")["quotas"]
        return keys, {quota["resource"]: quota["used"] for quota in quotas}

    # Clients

    @contextmanager
    def traffic(self):
        """Write keys through the nodes and query every host during the block. No answer or write may be lost."""
        numbers, names = itertools.count(), itertools.cycle(["live.default", "best.query.consul."])

        def write():
            time.sleep(0.2)
            node = self.nodes[(number := next(numbers)) % 3]
            was_changing = node is self.changing
            try:
                with self.writing:
                    response = node.request("PUT", f"kv/written/{number}", b"x")
            except (OSError, http.client.HTTPException) as error:
                if was_changing or node is self.changing:
                    return
                raise AssertionError(f"{node.id} did not answer a write") from error
            assert response.status in (200, 503, 504), response.body
            if response.status == 200:
                self.written.add(f"written/{number}")

        def resolve():
            time.sleep(0.05)
            name = next(names)
            for host in self.hosts:
                if host is not self.stopped:
                    try:
                        assert host.query(name, timeout_s=10).addresses == self.data.names[name], f"{name} at {host.id}"
                    except OSError as error:
                        if host is not self.stopped:
                            raise AssertionError(f"{host.id} did not answer for {name}") from error

        with probing(write, resolve):
            yield
        self.check_writes()

    def wait_for_writes(self):
        target = len(self.written) + 3
        eventually(lambda: len(self.written) >= target, WAIT_S, "more writes")

    def check_writes(self):
        for host in self.hosts:
            items = call(host, "GET", "kv/written/?prefix=true&consistency=strong&limit=10000")["items"]
            assert self.written <= {item["key"] for item in items}

    # The operator

    @contextmanager
    def changing_to(self, version, host, stops_dns=True):
        """Let the block change a host's version, and wait until the host is healthy again."""
        ready_at = [time.monotonic()]

        def note_readiness():
            time.sleep(0.2)
            if host.request("GET", "/readyz").status == 200:
                ready_at.append(time.monotonic())

        def is_healthy():
            metrics = host.request("GET", "/metrics").body.decode()
            return f'version="{version}"' in metrics and host.request("GET", "/readyz").status == 200

        self.changing, self.stopped = host, host if stops_dns else None
        with probing(note_readiness):
            yield
            eventually(is_healthy, WAIT_S, f"{host.id} with version {version}")
        ready_at.append(time.monotonic())
        eventually(lambda: host.query("live.default", timeout_s=1).addresses, WAIT_S, f"DNS at {host.id}")
        self.changing = self.stopped = None
        if max(end - start for start, end in itertools.pairwise(ready_at)) > AWAY_S_MAX:
            self.excuse_failure(host)

    def excuse_failure(self, host):
        """Allow for a machine so busy that the host's agent may have failed, which ends its sessions."""
        print(f"{host.id} was away for more than {AWAY_S_MAX} s, so its lock is no longer checked")
        for answers, path in itertools.product(self.answers.values(), local_paths(host)):
            answers.pop(path, None)
        self.report_passing(host)
        self.wait_for_names(self.hosts)

    def report_passing(self, host):
        path = f"/v1/agent/check/pass/service:app-{host.id}-1"
        eventually(lambda: host.request("PUT", path).status == 200, WAIT_S, path)

    def upgrade_live(self, host):
        with self.changing_to(__version__, host, stops_dns=False):
            assert f"to {__version__}" in host.install(ROOT).run("upgrade", "--data-dir", str(host.data))

    def replace(self, node, source, version):
        """Stop a node and start another version on its data directory, as with a container."""
        with self.changing_to(version, node):
            assert node.terminate() == 0
            node.install(source).restart()

    def crash_after_install(self, node):
        """Make the old supervisor start children of the new version."""
        with self.changing_to(__version__, node):
            node.install(ROOT)
            for pid in (node.node_process(), *node.worker_processes()):
                os.kill(pid, signal.SIGKILL)

    def make_leader(self, node):
        eventually(lambda: node.request("POST", "cluster/leader", {"to": node.id}).status == 200, WAIT_S, "a transfer")

    def upgrade_nodes(self):
        first, second, third = self.nodes
        self.make_leader(second)
        self.upgrade_live(first)
        self.check_mixed_cluster()  # under an old leader
        self.upgrade_live(second)
        self.make_leader(first)
        self.check_mixed_cluster()  # under a new one
        self.mixed_backup = first.request("GET", "snapshot?consistency=strong").body
        self.replace(second, self.old, PREVIOUS)
        self.check_answers([second])
        self.replace(second, ROOT, __version__)
        self.crash_after_install(third)
        self.upgrade_live(third)
        for node in self.nodes:
            eventually(lambda node=node: level(node) == LEVEL, WAIT_S, f"the new level at {node.id}")
        self.wait_for_agents(*self.nodes)
        eventually(lambda: first.run("status", *self.site.client_flags()), WAIT_S, "a healthy cluster")
        self.check_answers()

    def upgrade_edge_and_sync(self):
        self.of_edge.register(self.edge, "guarded-later")  # the old edge now gets its checks from a new node
        self.of_edge.wait_passing(self.edge, "guarded-later")
        assert self.has_saved(self.of_node)
        self.upgrade_live(self.edge)
        self.wait_for_agents(self.edge)
        self.wait_for_names([self.edge])
        assert call(self.edge, "GET", f"{SERVICES}/canary/instances/i1")["locality"] == "us/x"
        self.sync.close()
        self.start_sync(ROOT)
        register(self.east, "later", "a", "10.5.0.2")
        resolves(self.hosts, "later.service.east.consul.", "10.5.0.2")
        self.check_answers()
        for host in self.hosts:
            self.check_metrics(host)

    def has_saved(self, service):
        """Return whether the edge's disk has the password of a service."""
        return any(service.password.encode() in content for content in files_of(self.edge.data).values())

    def check_metrics(self, host):
        """Wait for the samples of the release. A DNS worker reports its own with a delay."""
        eventually(lambda: self.metrics[host.id] <= metrics_of(host), WAIT_S, f"the metrics of {host.id}")

    def restart_everything(self):
        """Kill the nodes, and restart the edges during their outage."""
        edge = self.edge
        self.report_passing(edge)  # tells the edge the client's token
        eventually(lambda: has_adopted(edge), WAIT_S, "the edge's record")
        self.site.cluster.close()
        eventually(lambda: edge.request("PUT", "/v1/agent/check/fail/service:app-e1-1").status == 200, WAIT_S)
        resolves([edge], "app-e1.service.consul.")
        assert edge.terminate() == 0
        edge.restart()
        resolves([edge], "canary.cluster.local.", "10.4.0.1")
        self.of_edge.wait_probes()
        assert self.of_edge.refused == []
        assert not self.has_saved(self.of_node)
        self.site.cluster.start()
        self.wait_for_agents(*self.hosts)
        for host in self.hosts:  # after a slow start, an agent waits for new reports
            self.report_passing(host)
        self.wait_for_names(self.hosts)
        self.check_writes()
        self.check_answers()
        assert edge.full_syncs() == 0

    def use_old_data(self):
        """Check that the data of the release still has its effects."""
        data, (first, second, third) = self.data, self.nodes
        self.client.close()
        self.sync.close()
        resolves(self.hosts, "live.default")
        joined = self.site.add(Host("n4", self.site.folder), ROOT)
        joined.set_up(*self.site.join_node)
        resolves([joined], "web.default", "10.1.0.1", "10.1.0.2")
        third.kill()
        self.backend.close()
        hosts = first, second, self.edge
        call(self.edge, "PUT", f"leases/{data.lease}")
        call(self.edge, "DELETE", f"leases/{data.lease}")
        resolves(hosts, "web.default", "10.1.0.1")
        assert first.request("GET", "kv/app/held").status == 404
        call(second, "PUT", "/v1/agent/check/pass/service:app-n2-2")
        call(second, "PUT", "/v1/agent/service/deregister/app-n2-1")
        resolves(hosts, "app-n2.service.consul.", "10.3.1.2")
        session = call(first, "PUT", "/v1/session/create", {})["ID"]
        assert call(first, "PUT", f"/v1/kv/conf/lock?acquire={session}", b"") is False
        call(first, "PUT", f"/v1/session/renew/{data.session}")
        call(first, "PUT", f"/v1/session/destroy/{data.session}")
        eventually(lambda: call(first, "PUT", f"/v1/kv/conf/lock?acquire={session}", b""), WAIT_S, "the lock")
        resolves(hosts, "checked.default")
        eventually(lambda: "Session" not in call(first, "GET", "/v1/kv/locks/n3")[0], WAIT_S, "the end of n3's session")

    def restore_backups(self):
        """Restore the release's backup into this version, and the mixed cluster's backup into the release."""
        folder = self.site.folder
        for host in self.hosts:
            host.close()
        fresh = self.site.add(Host("fresh", folder), ROOT).start()
        older = self.site.add(Host("older", folder), self.old).start()
        edge = self.site.add(EdgeHost("e3", folder, follow=[fresh.wait_ready().url]), ROOT).start().wait_ready()
        fresh.run("snapshot", "restore", str(self.backup), "--server", fresh.url, warns=True)  # of its tokens
        older.wait_ready()
        call(older, "PUT", "snapshot", self.mixed_backup)
        resolves([older, edge], "web.default", "10.1.0.1", "10.1.0.2")
        resolves([fresh, edge], "best.query.consul.", "10.2.0.8")
        expected = {query: answer for query, answer in self.answers["n1"].items() if query not in self.data.hosted}
        if "tokens" in expected:  # the leader revokes those of the backup's nodes, which are not members here
            dropped = ("operator-n", "join-node-", "join-edge-")  # and a restore adds no join token
            kept = [token for token in expected["tokens"]["tokens"] if not token["name"].startswith(dropped)]
            expected["tokens"] = {"tokens": kept}
            eventually(lambda: len(call(fresh, "GET", "tokens")["tokens"]) <= len(kept), WAIT_S, "the revocations")
        assert self.data.changes(expected, fresh) == []


def test_rolling_upgrade_keeps_all_data_and_loses_no_write_or_answer(tmp_path):
    with ExitStack() as stack:
        upgrade = Upgrade(tmp_path, stack)
        upgrade.start_release()
        upgrade.write_data()
        upgrade.record_answers()
        with upgrade.traffic():
            upgrade.upgrade_nodes()
            upgrade.upgrade_edge_and_sync()
        upgrade.restart_everything()
        upgrade.use_old_data()
        upgrade.restore_backups()
    assert "Traceback" not in upgrade.site.logs()


@pytest.mark.long
def test_live_upgrade_of_nodes_and_edge_fails_no_request(tmp_path, print_result):
    """Each host gets writes, heartbeats, strong reads and lookups throughout. No client retries or fails over.

    It needs an idle machine: an exiting process does not wait for a new connection that has sent no request yet.
    """
    with ExitStack() as stack:
        upgrade = Upgrade(tmp_path, stack)
        upgrade.start_release()
        first, second, third = upgrade.nodes
        lease = call(first, "POST", "leases", {"ttl": 60})["id"]
        call(first, "PUT", f"{SERVICES}/live/instances/a", {"address": "10.6.0.1", "lease": lease})
        resolves(upgrade.hosts, "live.default", "10.6.0.1")
        upgrade.make_leader(second)
        numbers, lookups = itertools.count(), itertools.count()

        def use_api(host):
            key = f"written/{next(numbers)}"
            call(host, "PUT", f"kv/{key}", b"x")
            upgrade.written.add(key)
            call(host, "PUT", f"leases/{lease}")
            call(host, "GET", f"{SERVICES}/live/instances/a?consistency=strong")

        def resolve(host):
            assert host.query("live.default", timeout_s=10).addresses == ["10.6.0.1"]
            next(lookups)

        def must_answer(probe, host):
            try:
                probe(host)
            except (OSError, http.client.HTTPException) as error:  # which `probing` would ignore
                raise AssertionError(f"{host.id} did not answer") from error

        with probing(*(partial(must_answer, probe, host) for host in upgrade.hosts for probe in (use_api, resolve))):
            for host in (first, second, third, upgrade.edge):  # a follower, the leader, the last node
                upgrade.wait_for_writes()
                assert f"to {__version__}" in host.install(ROOT).run("upgrade", "--data-dir", str(host.data))
                eventually(lambda: first.run("status", *upgrade.site.client_flags()), WAIT_S, "a healthy cluster")
            eventually(lambda: level(first) == LEVEL, WAIT_S, "the new level")
            upgrade.wait_for_writes()
        upgrade.check_writes()
        print_result(f"none of {3 * len(upgrade.written)} requests and {next(lookups)} lookups failed")
    assert "Traceback" not in upgrade.site.logs()
