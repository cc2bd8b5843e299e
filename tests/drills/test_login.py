"""Workloads that log in with a JWT at an edge of a cluster from ``init`` and ``join``, through renewals and faults."""

import asyncio
import contextlib
import itertools
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from discovery.client import AsyncClient, Client
from harness.cluster.clocks import HostClocks
from harness.cluster.debian_hosts import code_blocks
from harness.cluster.dns_query import query_dns
from harness.cluster.mesh import APP, APP_PORTS, TIMEOUT_S, Mesh, Run, get, inside, mesh_cluster
from harness.cluster.mesh_calls import steady_calls
from harness.cluster.processes import children
from harness.cluster.requirements import require_tool
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually, throughout, until

pytestmark = pytest.mark.long
LIFETIME_S = 9
RULES = (
    "--allow 'register:default/{sub}' --allow 'register:shop/{sub}' "
    "--allow 'read if sub=*' --allow 'register:key:locks/* if sub=*'"
)
SIGNER = Signer()
NUMBERS = itertools.count()
FORKING = """
import os, signal, sys
from discovery.client import Client
client = Client(jwt_file=sys.argv[1])
client.instances("forked")
child = os.fork()
with client.register("forked", id="parent" if child else "child", port=80 if child else 81, ttl=5):
    signal.pause()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("login"), nodes=3, edges=1) as mesh:
        yield mesh


@pytest.fixture
def mesh(cluster):
    trust(cluster)
    yield cluster
    cluster.network.heal()
    cluster.stop_runs()


def trust(mesh, lifetime_s=LIFETIME_S):
    (keys := mesh.folder / "keys.json").write_text(SIGNER.jwks)
    options = f"--issuer {ISSUER} --audience {AUDIENCE} --keys {keys} --ttl {lifetime_s} {RULES}"
    mesh.nodes[0].output(f"discovery issuers add test {options}")


def write_jwt(mesh: Mesh, service: str, **claims) -> Path:
    (new := mesh.folder / "new.jwt").write_text(SIGNER.sign(sub=service, **claims))
    return new.replace(mesh.folder / f"{service}.jwt")


def start(mesh, host, service, command) -> Run:
    folder = mesh.folder / f"{service}-{next(NUMBERS)}"
    jwt_file = write_jwt(mesh, service)
    line = command.format(jwt=jwt_file, folder=folder)
    mesh.runs.append(Run(mesh, host, service, "one", folder, jwt_file, line).start())
    return mesh.runs[-1]


def run(mesh, host, service, options="--port 80", command="sleep infinity", prefix="") -> Run:
    line = f"{prefix} discovery run {service} --id one --ttl 6 --jwt-file {{jwt}} {options} -- {command}"
    started = start(mesh, host, service, line)
    eventually(started.instance, TIMEOUT_S, f"the registration of {service}")
    return started


def token_names(mesh):
    return {token["name"] for token in mesh.request("GET", "tokens")["tokens"] if token["name"].startswith("jwt-")}


def revoke_tokens(mesh):
    for name in token_names(mesh):
        mesh.request("DELETE", f"tokens/{name}", allow=404)


def instances(mesh, service):
    listed = mesh.request("GET", f"namespaces/default/services/{service}/instances")["instances"]
    return {instance["id"]: instance["revision"] for instance in listed}


def resolves(host, service):
    with inside(host):
        return bool(query_dns(("127.0.0.1", 8600), f"{service}.service.consul.", timeout_s=30).addresses)


@contextlib.contextmanager
def leader_down(mesh):
    name = mesh.request("GET", "cluster")["leader"]
    leader = next(node for node in mesh.nodes if node.name == name)
    mesh.stop_daemon(leader)
    try:
        yield
    finally:
        mesh.start_daemon(leader)
        mesh.wait_healthy(mesh.nodes)


def test_run_with_a_wrong_clock_survives_a_new_jwt_a_new_token_and_a_leader_kill(mesh, tmp_path):
    clock = HostClocks(require_tool("gcc", "gcc"), tmp_path)["web"]
    clock.set(86_400)
    web = run(mesh, mesh.edges[0], "web", prefix=" ".join(clock.prefix))
    first = instances(mesh, "web")

    def stays(what):
        throughout(lambda: instances(mesh, "web") == first, 1.5 * LIFETIME_S, what)

    clock.set(-86_400)
    jwt = write_jwt(mesh, "web", aud="another").read_text()
    eventually(lambda: "cannot log in" in web.log, TIMEOUT_S, "the refusal")
    write_jwt(mesh, "web")
    stays("the instance after a refused renewal")
    assert web.log.count("cannot log in") == 1
    assert jwt.split(".")[1] not in web.log

    revoke_tokens(mesh)
    stays("the instance after a revocation")
    with leader_down(mesh):
        stays("the instance after a leader kill")
    web.stop()
    assert not instances(mesh, "web")
    assert not token_names(mesh)


def test_command_of_the_guide_registers(mesh):
    command = code_blocks("guides/login.md", "Clients")[0].replace("/run/secrets/discovery/jwt", "{jwt}")
    start(mesh, mesh.nodes[0], "web", command)
    eventually(lambda: mesh.request("GET", "namespaces/shop/services/web/instances")["instances"], TIMEOUT_S)


def test_refused_login_starts_no_command(mesh):
    jwt_file = write_jwt(mesh, "web", exp=int(time.time()) - 3600)
    result = mesh.edges[0].shell(f"DISCOVERY_JWT_FILE={jwt_file} discovery run web --port 80 -- echo started")
    assert result.returncode == 1
    assert not result.stdout
    assert f"cannot log in with the JWT in {jwt_file}" in result.stderr
    assert "expired" in result.stderr


def test_watch_command_outlives_its_token(mesh):
    watch = start(mesh, mesh.edges[0], "watcher", "discovery watch late --jwt-file {jwt}")
    first = eventually(lambda: token_names(mesh), TIMEOUT_S, "the login")
    throughout(lambda: watch.process.poll() is None, 2 * LIFETIME_S, "the watch")
    mesh.nodes[0].output("discovery register late --address 192.0.2.1")
    eventually(lambda: "192.0.2.1" in watch.log, TIMEOUT_S, f"the change after the expiry of {first}")


def test_forked_processes_renew_by_themselves(mesh):
    (program := mesh.folder / "forking.py").write_text(FORKING)
    forked = start(mesh, mesh.edges[0], "forked", f"{sys.executable} {program} {{jwt}}")
    eventually(lambda: len(instances(mesh, "forked")) == 2, TIMEOUT_S, "both registrations")
    first = instances(mesh, "forked")
    try:
        throughout(lambda: instances(mesh, "forked") == first, 2 * LIFETIME_S, "both registrations")
    finally:
        for child in children(forked.pid):
            os.kill(child, signal.SIGKILL)


def test_locks_watches_and_registrations_of_both_clients_survive_a_new_token(mesh, monkeypatch):
    edge = mesh.edges[0]
    monkeypatch.setenv("DISCOVERY_PROFILE", "")
    monkeypatch.setenv("DISCOVERY_CA_FILE", str(edge.folder / "etc/discovery/ca.pem"))
    monkeypatch.setenv("DISCOVERY_JWT_FILE", str(write_jwt(mesh, "both")))
    servers = [f"https://{node.address}:8500" for node in mesh.nodes]

    async def scenario(blocking):
        async with AsyncClient(servers) as client:
            locks = [blocking.lock("a", ttl=9), client.lock("b", ttl=9)]
            locks[0].acquire()
            await locks[1].acquire()
            caches = [blocking.watch("both"), await client.watch("both")]
            blocking.register("both", id="a", port=80, ttl=6)
            await client.register("both", id="b", port=81, ttl=6)
            first = await asyncio.to_thread(instances, mesh, "both")
            await asyncio.sleep(1.5 * LIFETIME_S)
            await asyncio.to_thread(revoke_tokens, mesh)
            await asyncio.sleep(1.5 * LIFETIME_S)
            assert await asyncio.to_thread(instances, mesh, "both") == first
            assert all(lock.held for lock in locks)
            await client.register("both", id="c", port=82)
            await until(lambda: all(len(cache.instances()) == 3 for cache in caches))

    with inside(edge), Client(servers) as blocking:
        asyncio.run(scenario(blocking))


def test_edge_restores_an_instance_whose_client_has_a_new_token(mesh):
    trust(mesh, 600)
    edge = mesh.edges[0]
    web = run(mesh, edge, "moved", "--port 80 --ttl 21")
    revoke_tokens(mesh)
    eventually(lambda: token_names(mesh), TIMEOUT_S, "the second login")
    throughout(web.instance, 8, "the instance")
    mesh.network.isolate(edge.number)
    eventually(lambda: not web.instance(), TIMEOUT_S, "the expiry at the nodes")
    assert resolves(edge, web.service)
    with web.frozen():  # it would register again by itself
        mesh.network.heal()
        eventually(web.instance, TIMEOUT_S / 3, "the restored instance")


def test_cut_that_outlasts_the_token_fails_no_call_on_the_host(mesh):
    edge = mesh.edges[0]
    mesh.allow("api", "web")
    sidecar = "--mesh --mesh-dir {folder}"
    api = run(mesh, edge, "api", f"{sidecar} {APP_PORTS}", f"{APP} api").wait_ready()
    web = run(mesh, edge, "web", f"{sidecar} --upstream api=9191 --upstream api:echo=9192").wait_ready()
    eventually(lambda: get(edge, 9191).who == "api", TIMEOUT_S, "a successful call")
    with steady_calls(edge):
        revoke_tokens(mesh)
        throughout(api.instance, LIFETIME_S, "the instance after a revocation")
        mesh.network.isolate(edge.number)
        throughout(lambda: resolves(edge, "api"), 3 * LIFETIME_S, "the name at the edge")
        mesh.network.heal()
        eventually(lambda: api.instance() and web.instance(), TIMEOUT_S, "both instances")
        throughout(api.instance, LIFETIME_S, "the instance after the cut")
    assert "denying all callers" not in api.log
