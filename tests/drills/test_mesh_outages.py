"""Sidecars with real Envoy and short-lived certificates: renewal, CA rotation, outages, and the loss of nodes."""

import contextlib
import shutil
import ssl
import time
from collections import Counter

import pytest

from discovery.base.access import trust
from discovery.security import ca
from harness.cluster.mesh import TIMEOUT_S, connect, get, mesh_cluster
from harness.cluster.mesh_calls import echoes, greeting, is_closed, open_echo, steady_calls
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long
UPSTREAMS = "--upstream api=9191 --upstream api:echo=9192"
LIFETIME_S = 24


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("mesh"), nodes=3, edges=2, identity_s=LIFETIME_S) as mesh:
        yield mesh


@pytest.fixture
def mesh(cluster):
    yield cluster
    cluster.network.heal()
    cluster.stop_runs()


def pair(mesh, options=""):
    mesh.allow("api", "web")
    api = mesh.serve(mesh.edges[0], "api", options)
    web = mesh.run(mesh.edges[1], "web", f"{UPSTREAMS} {options}", reads=["api"])
    api.wait_ready(), web.wait_ready()
    wait_for_calls(web)
    return api, web


def wait_for_calls(run):
    eventually(lambda: get(run.host, 9191).who == "api" and greeting(run.host, 9192), TIMEOUT_S, "a successful call")


def certificate(run):
    return ca.describe(run.identity_file.read_bytes())[0]


def renewals(runs, count):
    """Wait until each run has had ``count`` more certificates, each with a new key."""
    keys = [set() for _ in runs]

    def have_renewed():
        for run, seen in zip(runs, keys, strict=True):
            seen.add(run.identity_file.read_text().rpartition("BEGIN")[2])
        return all(len(seen) > count for seen in keys)

    eventually(have_renewed, TIMEOUT_S + count * LIFETIME_S, f"{count} renewals")


def authorities(run):
    return set(trust.fingerprints(run.ca_file.read_text()))


@contextlib.contextmanager
def down(mesh, hosts):
    for host in hosts:
        mesh.stop_daemon(host)
    try:
        yield
    finally:
        for host in hosts:
            mesh.start_daemon(host)
        mesh.wait_healthy(mesh.nodes)


def test_ten_renewals_and_a_ca_rotation_fail_no_request(mesh):
    runs = api, web = pair(mesh)
    old = authorities(web)
    with steady_calls(web.host):
        renewals(runs, 3)
        mesh.nodes[1].output("discovery certs rotate")
        renewals(runs, 7)
        eventually(lambda: old.isdisjoint(authorities(api) | authorities(web)), TIMEOUT_S, "the end of the old CA")
    assert "envoy:" not in api.log + web.log


def test_renewal_and_calls_go_on_without_a_quorum(mesh):
    runs = _, web = pair(mesh)
    with steady_calls(web.host), down(mesh, mesh.nodes[:2]):
        renewals(runs, 4)  # more than a lifetime


def test_with_all_daemons_down_calls_go_on_until_the_certificates_expire(mesh):
    runs = api, web = pair(mesh)
    renewals([web], 1)
    with contextlib.ExitStack() as stack:
        with down(mesh, [*mesh.nodes, *mesh.edges]):
            held = stack.enter_context(open_echo(web.host, 9192))
            assert get(web.host, 9191).who == "api"
            expires = max(certificate(run).expires for run in runs)
            throughout(lambda: echoes(held), expires + 2 - time.time(), "the open connection")
            assert greeting(web.host, 9192) == b""
            eventually(lambda: "not ready: mesh: the certificate has expired" in api.log, TIMEOUT_S)
        wait_for_calls(web)
        assert echoes(held)


def test_cut_off_sidecar_keeps_its_callers_only_while_its_certificate_is_valid(mesh):
    api, web = pair(mesh, "--ttl 600")
    port = api.port("mesh-echo")

    def greeting_without_verification():
        """Call as web, but like a client that does not notice the expiry of the server's certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(web.identity_file)
        sock = connect(web.host, port, api.host.address)
        with sock, contextlib.suppress(ssl.SSLError, ConnectionError), context.wrap_socket(sock) as tls:
            return tls.recv(100)
        return b""

    renewals([api], 1)
    links = [(api.host.number, node.number) for node in mesh.nodes]
    mesh.network.cut([*links, *(link[::-1] for link in links)])
    with open_echo(web.host, 9192) as held:
        mesh.allow("api")
        assert greeting_without_verification()
        eventually(lambda: not greeting_without_verification(), TIMEOUT_S, "the end of the outdated list")
        assert certificate(api).expires <= time.time() < certificate(web).expires
        assert "cannot follow the callers of default/api" in api.log
        mesh.network.heal()
        eventually(lambda: is_closed(held), TIMEOUT_S, "the denial")
    mesh.allow("api", "web")
    wait_for_calls(web)


def test_revoked_token_ends_the_identity_when_its_certificate_expires(mesh):
    _, web = pair(mesh, "--ttl 600")
    renewals([web], 1)
    mesh.nodes[0].output(f"discovery tokens revoke {web.token_file.stem}")
    assert greeting(web.host, 9192)
    eventually(lambda: not greeting(web.host, 9192), TIMEOUT_S)
    assert certificate(web).expires <= time.time()
    assert "cannot get a certificate for default/web" in web.log


def test_command_gets_a_signal_after_each_renewal(mesh):
    script = "trap 'sha256sum $DISCOVERY_MESH_DIR/tls/identity.pem' USR2; while :; do sleep 0.1; done"
    run = mesh.run(mesh.edges[0], "web", "--mesh-signal usr2", f'sh -c "{script.replace("$", chr(92) + "$")}"')
    digests = lambda: [line for line in run.log.splitlines() if line.endswith("identity.pem")]  # noqa: E731
    eventually(lambda: len(digests()) >= 2, TIMEOUT_S)
    assert len(set(digests())) == len(digests())


# With certificates of the usual lifetime


def test_sidecars_start_and_restart_while_all_daemons_are_down(tmp_path):
    with mesh_cluster(tmp_path, nodes=1, edges=2) as mesh:
        runs = _, web = pair(mesh)
        with down(mesh, [*mesh.nodes, *mesh.edges]):
            with steady_calls(web.host) as calls:
                calls.wait(50)
            for run in runs:
                run.stop()
                run.start()
            wait_for_calls(web)
            new = mesh.run(
                mesh.nodes[0], "web", UPSTREAMS, "sh -c 'echo started; exec sleep 600'", token_file=web.token_file
            )
            eventually(lambda: "started" in new.log and "there is no certificate yet" in new.log)
        wait_for_calls(new.wait_ready())
        mesh.stop_runs()


def test_caller_without_a_leader_avoids_a_lost_host_and_nothing_else(tmp_path):
    with mesh_cluster(tmp_path, nodes=1, edges=2) as mesh, contextlib.ExitStack() as stack:
        mesh.allow("api", "web")
        (node,), (client, lost) = mesh.nodes, mesh.edges
        runs = [mesh.serve(host, "api", f"--ttl 600 --tag {host.name}", name=host.name) for host in (node, lost)]
        web = mesh.run(client, "web", f"{UPSTREAMS} --port envoy-metrics=9102", reads=["api"])
        node.output("discovery service split api n1=75 e2=25")
        for run in (*runs, web):
            run.wait_ready()

        def answers(path="/"):
            return Counter(get(client, 9191, path).who for _ in range(40))

        def usable():
            lines = get(client, 9102, "/metrics").text.splitlines()
            return [
                line[-1] for line in lines if line.startswith("envoy_cluster_membership_healthy{") and "_to_" in line
            ]

        eventually(lambda: usable() == ["2", "2"] and 8 <= answers()["e2"] <= 12)
        assert 28 <= answers("/fail/n1")[""] <= 32
        mesh.allow("api")
        eventually(lambda: answers() == {"": 40})
        throughout(lambda: answers() == {"": 40} and usable() == ["2", "2"], 5)
        mesh.allow("api", "web")
        eventually(lambda: 8 <= (counts := answers())["e2"] <= 12 and not counts[""])

        held = {}
        while len(held) < 2:
            sock = stack.enter_context(connect(client, 9192))
            held[sock.recv(100).split()[-1].decode()] = sock
        mesh.stop_daemon(node)
        mesh.network.isolate(lost.number)
        began = time.monotonic()
        assert answers()["n1"] >= 38  # each of Envoy's two workers may fail a request on a pooled connection
        assert is_closed(held["e2"])
        eventually(lambda: usable() == ["1", "1"])
        print(f"the lost host was avoided after {time.monotonic() - began:.1f} s")
        assert answers() == {"n1": 40}
        assert {greeting(client, 9192) for _ in range(10)} == {b"hello from n1\n"}
        assert echoes(held["n1"])

        mesh.network.isolate(client.number)
        eventually(lambda: usable() == ["0", "0"], TIMEOUT_S)
        mesh.network.heal()
        began = time.monotonic()
        assert get(client, 9191).who  # instances are tried even if all seem lost
        eventually(lambda: usable() == ["2", "2"])
        print(f"both hosts were back after {time.monotonic() - began:.1f} s")
        assert 8 <= answers()["e2"] <= 12
        assert "envoy:" not in "".join(run.log for run in mesh.runs)


def test_expiry_that_arrives_when_a_cut_heals_fails_no_request(tmp_path):
    with mesh_cluster(tmp_path, nodes=1, edges=2) as mesh:
        api, web = pair(mesh)
        with (
            steady_calls(web.host) as calls,
            api.frozen(),
        ):  # so that it registers again only after the caller has heard
            mesh.network.isolate(mesh.nodes[0].number)
            eventually(lambda: not is_registered(mesh), TIMEOUT_S, "the expiry")
            mesh.network.heal()
            eventually(lambda: "default/api:http has no instance" in web.log, TIMEOUT_S)
            calls.wait(20)
        mesh.stop_runs()


def is_registered(mesh):
    return '"e1"' in mesh.nodes[0].shell("discovery instances api --json").stdout


def test_sidecar_that_misses_a_ca_rotation_works_until_the_old_ca_is_distrusted(tmp_path):
    with mesh_cluster(tmp_path, nodes=1, edges=2) as mesh:
        runs = api, web = pair(mesh, "--ttl 600")
        for late, prompt in (runs, runs[::-1]):
            with steady_calls(web.host) as calls:
                with late.frozen():
                    before = authorities(prompt)
                    mesh.nodes[0].output("discovery certs rotate")
                    eventually(lambda: has_new_issuer(prompt, mesh) and authorities(prompt) > before, TIMEOUT_S)  # noqa: B023
                    calls.wait(20)
                eventually(lambda: has_new_issuer(late, mesh), TIMEOUT_S)  # noqa: B023
        with web.frozen():
            mesh.nodes[0].output("discovery certs rotate && discovery certs distrust --force")
            eventually(lambda: len(authorities(api)) == 1 and not greeting(web.host, 9192), TIMEOUT_S)
        wait_for_calls(web)
        mesh.stop_runs()


def has_new_issuer(run, mesh):
    tls = mesh.nodes[0].folder / "lib/discovery/tls"
    authority = ca.find_authority((tls / "ca.pem").read_bytes(), (tls / "ca-key.pem").read_bytes())
    return ca.is_issued_by(run.identity_file.read_bytes(), authority)


def test_calls_and_renewals_survive_the_replacement_of_the_node_and_a_restore(tmp_path):
    with mesh_cluster(tmp_path, nodes=1, edges=2, spares=2, identity_s=60) as mesh:
        runs = _, web = pair(mesh, "--ttl 60")
        (first,), (second, third) = mesh.nodes, mesh.spares
        with steady_calls(web.host):
            second.output(join_commands(first.output("discovery init"))[0])
            mesh.nodes.insert(0, second)
            mesh.restart_daemons([second])
            eventually(lambda: second.output("discovery members remove n1"), TIMEOUT_S)
            mesh.nodes.pop().power_off()
            renewals(runs, 1)

            second.output("discovery certs save ca.saved && discovery snapshot save last.snapshot")
            for file in ("ca.saved", "last.snapshot"):
                shutil.copy(second.folder / "home" / file, third.folder / "home")
            mesh.network.unplug(second.number)
            second.power_off()
            third.output(f"ip address add {second.address}/24 dev eth0")
            third.output(f"discovery init --restore last.snapshot --ca ca.saved --address {second.address}")
            mesh.nodes[0] = third
            for edge in mesh.edges:
                edge.output("ip neighbor flush all")
            renewals(runs, 1)
        with open_echo(web.host, 9192) as sock:
            mesh.allow("api")
            eventually(lambda: is_closed(sock), TIMEOUT_S, "a denial by the restored cluster")
        mesh.stop_runs()
