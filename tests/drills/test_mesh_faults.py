"""Sidecars with real Envoy during wrong clocks, full disks, revocations and restores."""

import contextlib
import os
from collections import Counter
from pathlib import Path

import pytest

from discovery.security import ca
from harness.cluster.clocks import HostClocks
from harness.cluster.mesh import TIMEOUT_S, get, mesh_cluster
from harness.cluster.mesh_calls import echoes, greeting, is_closed, open_echo, steady_calls
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long
UPSTREAMS = "--upstream api=9191 --upstream api:echo=9192"
HOUR_S = 3600
FILE_SYSTEMS = {
    "tmpfs": "mount -t tmpfs -o size=2m,mode=700 tmpfs {0}",
    "ext4": "truncate -s 8M {0}.img && mkfs.ext4 -q {0}.img && mount -o loop {0}.img {0} && chmod 700 {0}",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("mesh"), nodes=1, edges=2) as mesh:
        mesh.allow("api", "web")
        yield mesh


@pytest.fixture
def mesh(cluster):
    yield cluster
    cluster.stop_runs()


def serve(mesh, host, options=""):
    return mesh.serve(host, "api", options, name=host.name).wait_ready()


def caller(mesh):
    return mesh.run(mesh.edges[1], "web", UPSTREAMS, reads=["api"]).wait_ready()


def answers(run, count=20):
    return Counter(get(run.host, 9191).who for _ in range(count))


def wait_for_answers(run, *hosts):
    eventually(lambda: answers(run).keys() == set(hosts), 30, f"answers from {hosts} only")


@contextlib.contextmanager
def mounted(run, command):
    """Mount something on the folder of a run, in which ``{0}`` is its path."""
    run.host.output(command.format(run.folder))
    try:
        yield
    finally:
        run.host.output(f"umount --lazy {run.folder}/envoy || umount --lazy {run.folder}")


def test_identity_from_a_node_whose_clock_is_ahead_works(mesh, require_tool, tmp_path):
    (node,), clock = mesh.nodes, HostClocks(require_tool("gcc", "gcc"), tmp_path)["n1"]
    environment = dict(node.environment)
    node.environment.update(variable.split("=") for variable in clock.prefix[1:])
    mesh.restart_daemons([node])
    node.environment = environment
    web = caller(mesh)

    clock.set(2 * HOUR_S)
    serve(mesh, mesh.edges[0])
    clock.set(0)

    wait_for_answers(web, "e1")


@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
def test_caller_follows_its_upstream_on_a_full_disk(mesh, file_system):
    old, web = serve(mesh, mesh.edges[0]), caller(mesh)
    web.stop()
    with mounted(web, FILE_SYSTEMS[file_system]):
        web.start().wait_ready()
        wait_for_answers(web, "e1")
        fill = f"cd {web.folder}; cat /dev/zero > filler; sync; while echo > more-$((++n)); do :; done"
        assert "No space left" in web.host.shell(fill).stderr
        refill = f"cd {web.folder}; while [ -e filler ]; do echo > later-$((++n)); sleep 0.01; done"  # as a log would
        filler = web.host.start(refill, "filler.log")

        serve(mesh, mesh.nodes[0])
        wait_for_answers(web, "e1", "n1")
        old.stop()
        serve(mesh, mesh.edges[1])
        mesh.nodes[0].output("discovery drain api n1")
        wait_for_answers(web, "e2")

        assert "cannot" not in web.log
        web.host.output(f"rm {web.folder}/filler")
        filler.wait(TIMEOUT_S)


def test_caller_that_cannot_store_endpoints_is_not_ready(mesh):
    web = caller(mesh)
    with mounted(web, "mount --bind -o ro {0}/envoy {0}/envoy"):
        serve(mesh, mesh.edges[0])
        eventually(lambda: web.instance()["status"] == "not_ready", 40)
        eventually(lambda: "not ready: mesh: cannot follow the upstream default/api" in web.log)
    eventually(lambda: web.instance()["status"] == "ready")


def test_callers_avoid_an_instance_whose_token_is_revoked(mesh):
    revoked, web = serve(mesh, mesh.edges[0], "--ttl 600"), caller(mesh)
    serve(mesh, mesh.nodes[0])
    wait_for_answers(web, "e1", "n1")

    mesh.nodes[0].output(f"discovery tokens revoke {revoked.token_file.stem}")
    eventually(lambda: "denying all callers" in revoked.log)
    wait_for_answers(web, "n1")
    throughout(lambda: answers(web) == {"n1": 20} and greeting(web.host, 9192) == b"hello from n1\n", 3)
    assert revoked.instance()["status"] == "ready"

    os.replace(mesh.token("register:default/api"), revoked.token_file)
    wait_for_answers(web, "e1", "n1")


def test_restore_of_a_backup_from_before_a_redeployment_fails_no_call(mesh):
    (node,), (first, second) = mesh.nodes, mesh.edges
    old, web = serve(mesh, first), mesh.run(node, "web", UPSTREAMS, reads=["api"]).wait_ready()
    node.output("discovery snapshot save before.snapshot")
    new = serve(mesh, second)
    old.stop()
    wait_for_answers(web, "e2")

    with steady_calls(node) as calls:
        for edge in mesh.edges:  # so that the caller sees the backup's instance before the edges correct it
            mesh.stop_daemon(edge)
        node.output("discovery snapshot restore --force before.snapshot")
        eventually(lambda: f'"{first.address}"' in "".join(map(Path.read_text, web.folder.glob("envoy/_*.json"))))
        calls.wait(20)
        for edge in mesh.edges:
            mesh.start_daemon(edge)
        new.wait_ready()


def test_distrust_closes_the_connections_of_both_sides_and_a_rotation_closes_none(mesh):
    api = serve(mesh, mesh.edges[0], "--ttl 5m")  # its lease must outlast the freeze
    web = caller(mesh)
    wait_for_answers(web, "e1")

    for absent, present in ((web, api), (api, web)):  # the absent one stands for a holder of the old key
        with open_echo(web.host, 9192) as held:
            mesh.nodes[0].output("discovery certs rotate")
            eventually(lambda: all(len(ca.describe(run.ca_file.read_bytes())) == 2 for run in (api, web)), TIMEOUT_S)
            throughout(lambda: echoes(held), 3)
            envoy = present.envoy_pid
            with absent.frozen():
                mesh.nodes[0].output("discovery certs distrust --force")
                eventually(lambda: is_closed(held), 20, f"{present.service} to close the connection")
                eventually(lambda: greeting(web.host, 9192), what="the new listeners and clusters")
                probe = open_echo(web.host, 9192)
        with probe:
            eventually(lambda: is_closed(probe), TIMEOUT_S, f"{absent.service} to follow")  # noqa: B023
        absent.wait_ready()
        wait_for_answers(web, "e1")
        assert present.envoy_pid == envoy
    assert "envoy:" not in api.log + web.log
