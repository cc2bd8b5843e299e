"""Sidecars with real Envoy on a healthy cluster of three nodes and two edges, which all tests share."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import ssl
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.base.access.mesh import identity
from discovery.security import ca
from discovery.security.identity import Issuer, sign
from harness.cluster.mesh import APP, APP_PORTS, connect, descendants, get, inside, mesh_cluster
from harness.cluster.mesh_calls import capture, echoes, greeting, is_closed, open_echo, steady_calls
from harness.cluster.processes import alive
from harness.cluster.requirements import require_client
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long
API = "namespaces/default/services/api"
UPSTREAMS = "--upstream default/api=9191 --upstream default/api:echo=9192"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("mesh"), nodes=3, edges=2) as mesh:
        yield mesh


@pytest.fixture
def mesh(cluster):
    yield cluster
    cluster.stop_runs()
    for id in ("wrong", "plain"):
        cluster.request("DELETE", f"{API}/instances/{id}", allow=404)
    cluster.nodes[0].output("discovery service set api --unset all")


def caller(mesh, host, service="web", options=""):
    return mesh.run(host, service, f"{UPSTREAMS} {options}", reads=["api"])


def pair(mesh, api_options="", web_options=""):
    """Start api on one edge and web on the other, and wait until web can call it."""
    mesh.allow("api", "web")
    api, web = mesh.serve(mesh.edges[0], "api", api_options), caller(mesh, mesh.edges[1], options=web_options)
    api.wait_ready(), web.wait_ready()
    eventually(lambda: get(web.host, 9191).who == "api" and greeting(web.host, 9192))
    return api, web


def answers(host, count):
    return Counter(get(host, 9191).who for _ in range(count))


def direct_greeting(host, server, certificate=None, key=None, name=None):
    """Return what a TLS client without a sidecar reads from the echo port of a sidecar."""
    context = ssl.create_default_context(cafile=server.ca_file)
    context.check_hostname = False
    if certificate:
        context.load_cert_chain(certificate, key)
    port = json.loads((server.folder / "sidecar.json").read_text())["ports"]["echo"]  # it may not be registered
    with connect(host, port, server.host.address) as sock:
        try:
            with context.wrap_socket(sock, server_hostname=name) as tls:
                return tls.recv(100)
        except ssl.SSLError, ConnectionError:
            return b""


def metric(run, name, label):
    text = get(run.mesh.nodes[0], 9102, "/metrics", run.host.address).text
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(f"{name}{{") and label in line)


# Who may call


def test_calls_fail_until_allowed_and_no_packet_has_plain_text(mesh):
    server, client = mesh.edges
    api, web = mesh.serve(server, "api").wait_ready(), caller(mesh, client).wait_ready()
    mesh.run(mesh.nodes[1], "exposed", "", f"{APP} exposed 0.0.0.0").wait_ready()
    with capture(client) as packets:
        eventually(lambda: "reset" in get(client, 9191, "/secret-path").text)
        assert get(client, 9191).status == 503
        mesh.allow("api", "web")
        eventually(lambda: "/secret-path" in get(client, 9191, "/secret-path").text)
        eventually(lambda: greeting(web.host, 9192))  # each port has its own listener
        with open_echo(web.host, 9192) as sock:
            assert echoes(sock, b"secret-echo")
        eventually(lambda: get(client, 8080, "/control-path", mesh.nodes[1].address).who == "exposed")
    seen = b"".join(packets)
    assert b"GET /control-path" in seen
    assert b"web.default.caller.invalid" in seen  # the handshakes of the mesh were captured too
    assert [text for text in (b"secret-path", b"secret-echo", b"hello from", b'"api"', b"spiffe") if text in seen] == []
    assert "warning" not in api.log


def test_denial_closes_only_the_connections_of_that_caller(mesh):
    _, web = pair(mesh)
    other = caller(mesh, mesh.nodes[1], "ops/probe").wait_ready()
    with open_echo(web.host, 9192) as first:
        mesh.allow("api", "web", "ops/*")
        eventually(lambda: get(other.host, 9191).who == "api" and greeting(other.host, 9192))
        throughout(lambda: echoes(first), 3, "a connection that was open when another caller was added")
    with steady_calls(other.host):
        for _ in range(5):
            with open_echo(web.host, 9192) as sock:
                mesh.allow("api", "ops/*")
                eventually(lambda: is_closed(sock), what="the end of the denied connection")
            assert [greeting(web.host, 9192) for _ in range(4)] == [b""] * 4  # the server speaks first
            eventually(lambda: get(web.host, 9191).status == 503)
            mesh.allow("api", "web", "ops/*")
            eventually(lambda: greeting(web.host, 9192) and get(web.host, 9191).who == "api")


def test_caller_keeps_its_connections_while_a_wildcard_replaces_its_entry(mesh):
    api, web = pair(mesh)
    with open_echo(web.host, 9192) as sock:
        for entry in ("default/*", "default/web", "default/*"):
            mesh.allow("api", entry)
            eventually(lambda: json.loads((api.folder / "sidecar.json").read_text())["allowed"] == [entry])  # noqa: B023
            throughout(lambda: echoes(sock), 3, f"the connection under {entry}")
        mesh.allow("api", "ops/*")
        eventually(lambda: is_closed(sock))
    assert greeting(web.host, 9192) == b""


def test_handshake_refuses_every_certificate_but_that_of_an_allowed_caller(mesh, tmp_path):
    api, web = pair(mesh)
    others = [mesh.run(web.host, name).wait_ready() for name in ("web2", "ops2/web")]
    tls = mesh.nodes[0].folder / "lib/discovery/tls"
    issuer, issuer_key = Issuer((tls / "ca.pem").read_text(), "", ""), (tls / "ca-key.pem").read_text()
    key, request = ca.new_request()
    for name, age_s in (("fresh", 0), ("expired", 400)):
        names = identity("default", "web"), "web.default.svc.cluster.local"
        (tmp_path / name).write_text(sign(issuer, issuer_key, request, *names, 300, time.time() - age_s)[0] + key)
    mesh.allow("api", "web", "ops/*")
    refused = [(), (tmp_path / "expired",), (tls / "node.pem", tls / "node-key.pem")]
    refused += [(other.identity_file,) for other in others]
    for name in (None, "api.default.svc.cluster.local", "web.default.caller.invalid"):
        for allowed in (web.identity_file, tmp_path / "fresh"):
            eventually(lambda: direct_greeting(web.host, api, allowed, name=name) == b"hello from api\n")  # noqa: B023
    for name in (None, "web.default.caller.invalid", "web.ops.caller.invalid", "web2.default.caller.invalid"):
        assert [files for files in refused if direct_greeting(web.host, api, *files, name=name)] == []
    with connect(web.host, api.port(), api.host.address) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            assert b"HTTP" not in sock.recv(100)


def test_empty_list_and_deleted_service_admit_no_certificate(mesh):
    api, web = pair(mesh, "--ttl 600")  # no heartbeat restores the registration
    unset = "service set api --unset allow-from"
    for command in (unset, f"deregister api e1 && discovery {unset} && discovery service delete api"):
        mesh.allow("api", "web")
        eventually(lambda: direct_greeting(web.host, api, web.identity_file))
        with open_echo(web.host, 9192) as sock:
            mesh.nodes[0].output(f"discovery {command}")
            eventually(lambda: is_closed(sock))
        assert [direct_greeting(web.host, api, run.identity_file) for run in (web, api)] == [b"", b""]


def test_denial_that_cannot_be_written_stops_envoy(mesh):
    api, web = pair(mesh)
    mesh.allow("api", "web", "ops/*")
    eventually(lambda: "ops/*" in (api.folder / "sidecar.json").read_text())
    api.host.output(f"mount --bind -o ro {api.folder}/envoy {api.folder}/envoy")
    with open_echo(web.host, 9192) as sock:
        mesh.allow("api", "ops/*")
        eventually(lambda: is_closed(sock))
    assert greeting(web.host, 9192) == b""
    api.host.output(f"umount --lazy {api.folder}/envoy")
    mesh.allow("api", "web")
    eventually(lambda: greeting(web.host, 9192))


def test_sidecar_whose_token_is_revoked_denies_everyone(mesh):
    api, web = pair(mesh, "--ttl 600")
    with open_echo(web.host, 9192) as sock:
        mesh.nodes[0].output(f"discovery tokens revoke {api.token_file.stem}")
        eventually(lambda: is_closed(sock), 20)
    with pytest.raises(ConnectionRefusedError):
        direct_greeting(web.host, api, web.identity_file)
    assert api.log.count("denying all callers") == 1
    os.replace(mesh.token("register:default/api"), api.token_file)
    eventually(lambda: greeting(web.host, 9192))


def test_identity_needs_a_valid_token_that_names_the_service(mesh):
    host, revoked = mesh.edges[0], mesh.token("register:default/web")
    mesh.nodes[0].output(f"discovery tokens revoke {revoked.stem}")
    for service, token, status in (
        ("web", mesh.token("register:default/other"), 403),
        ("web", mesh.token("operate:*"), 403),
        ("system/web", mesh.token("operate"), 403),
        ("web", revoked, 401),
    ):
        run = mesh.run(host, service, command="echo started", token_file=token)
        assert run.process.wait(60) == 1
        assert f"({status} from" in run.log
        assert "started" not in run.log
        assert run.log.count("tokens create") == 1
        assert not run.identity_file.exists()
    run = mesh.run(host, "web", UPSTREAMS, "echo started")
    assert run.process.wait(60) == 1
    assert "discovery tokens create NAME --allow register:default/web --allow read:default/api" in run.log
    assert "Check the spelling of --upstream default/api" in run.log


# Who is called


def test_upstream_without_its_mesh_port_is_logged_once(mesh):
    web = caller(mesh, mesh.edges[1], options="--upstream api:htp=9193").wait_ready()
    eventually(lambda: "upstream default/api:http has no instance: " in web.log)
    mesh.serve(mesh.edges[0], "api").wait_ready()
    eventually(lambda: "upstream default/api:http has an instance now" in web.log)
    eventually(lambda: "its mesh ports are echo, http" in web.log)
    assert [web.log.count(f"upstream default/api:{port} ") for port in ("http", "htp")] == [2, 2]


def test_instance_with_the_certificate_of_another_service_gets_no_request(mesh):
    _, web = pair(mesh, web_options="--port envoy-metrics=9102")
    mesh.allow("other", "web")
    other = mesh.serve(mesh.nodes[1], "other").wait_ready()
    body = {"address": other.host.address, "ports": [{"name": "mesh-http", "port": other.port()}], "ttl": None}
    mesh.request("PUT", f"{API}/instances/wrong", body)
    eventually(lambda: metric(web, "envoy_cluster_membership_healthy", "http_to_default/api") == 2)
    assert answers(web.host, 100) == {"api": 100}
    assert metric(web, "envoy_cluster_ssl_fail_verify_san", "http_to_default/api") > 0


def test_plain_instances_and_virtual_ips_are_never_called(mesh):
    api, web = pair(mesh)
    plain = mesh.nodes[1]
    mesh.run(plain, "exposed", "", f"{APP} exposed 0.0.0.0").wait_ready()
    eventually(lambda: get(web.host, 8080, address=plain.address).who == "exposed")
    body = {"address": plain.address, "ports": [{"name": "http", "port": 8080}], "ttl": None}
    with capture(web.host) as packets:
        mesh.request("PUT", f"{API}/instances/plain", body)
        virtual = f"--type virtual --virtual-ip {plain.address} --port http=8080 --port mesh-http=8080"
        plain.output(f"discovery service set api {virtual}")
        throughout(lambda: get(web.host, 9191).who == "api", 2)
        api.stop()
        eventually(lambda: get(web.host, 9191).text == "no healthy upstream")
        # Nor does a plain server that is registered under the name of a mesh port get a request.
        body["ports"] = [{"name": "mesh-http", "port": 8080}]
        mesh.request("PUT", f"{API}/instances/plain", body)
        eventually(lambda: "reset" in get(web.host, 9191).text)
    assert b"caller.invalid" in b"".join(packets)
    assert b"GET /" not in b"".join(packets)


def test_failover_to_another_site_sends_no_plain_text(mesh):
    api, web = pair(mesh)
    remote, path = mesh.nodes[1], "namespaces/default@east/services/api/instances/remote"
    mesh.run(remote, "exposed", "", f"{APP} exposed 0.0.0.0").wait_ready()
    eventually(lambda: get(web.host, 8080, address=remote.address).who == "exposed")
    ports = [{"name": name, "port": 8080} for name in ("http", "mesh-http")]
    mesh.request("PUT", path, {"address": remote.address, "ports": ports, "ttl": None})
    with capture(web.host) as packets:
        remote.output("discovery service set api --failover east")
        api.stop()
        endpoints = web.folder / "envoy/_instances._mesh-http._tcp.api.default.json"
        eventually(lambda: f'"{remote.address}"' in endpoints.read_text(), what="the failover")
        eventually(lambda: "upstream connect error" in get(web.host, 9191).text)
    mesh.request("DELETE", path)
    assert b"caller.invalid" in b"".join(packets)
    assert b"GET /" not in b"".join(packets)


def test_split_and_locality_apply(mesh):
    mesh.allow("api", "web")
    near, far = mesh.edges
    runs = [mesh.serve(near, "api", "--tag v1", name="v1"), mesh.serve(far, "api", "--tag v2", name="v2")]
    for run in (*runs, caller(mesh, near)):
        run.wait_ready()
    eventually(lambda: answers(near, 10).keys() == {"v1", "v2"})
    mesh.nodes[0].output("discovery service split api v1=90 v2=10")
    eventually(lambda: answers(near, 40)["v1"] > 30)
    counts = answers(near, 500)
    assert counts["v1"] + counts["v2"] == 500
    assert 35 <= counts["v2"] <= 65
    mesh.nodes[0].output("discovery service set api --unset split --prefer host")
    eventually(lambda: answers(near, 50) == {"v1": 50})
    runs[0].stop()
    eventually(lambda: answers(near, 10) == {"v2": 10})


GRPC = """
import sys, grpc
from concurrent.futures import ThreadPoolExecutor
if sys.argv[1] == "serve":
    server = grpc.server(ThreadPoolExecutor())
    methods = {"Shout": grpc.unary_unary_rpc_method_handler(lambda request, _: request.upper())}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port("127.0.0.1:9000")
    server.start()
    server.wait_for_termination()
print(grpc.insecure_channel("127.0.0.1:9191").unary_unary("/Test/Shout")(b"hello", timeout=30))
"""


def test_grpc_passes_through_both_sidecars(mesh, tmp_path):
    (tmp_path / "program.py").write_text(GRPC)
    program = f"{require_client()} {tmp_path}/program.py"
    mesh.allow("api", "web")
    mesh.run(mesh.edges[0], "api", "--port grpc=9000", f"{program} serve").wait_ready()
    job = mesh.run(mesh.edges[1], "web", "--upstream api:grpc=9191", f"{program} call", reads=["api"])
    assert job.process.wait(60) == 0
    assert "b'HELLO'" in job.log


def test_calls_work_over_ipv6(mesh):
    for number, host in enumerate(mesh.edges):
        host.output(f"ip address add fd77::{number + 1}/64 dev eth0 nodad")
    api, _ = pair(mesh, "--address fd77::1")
    assert api.instance()["addresses"] == ["fd77::1"]


def test_metrics_name_callers_and_upstreams_and_hide_the_admin_interface(mesh):
    api, web = pair(mesh, "--port envoy-metrics=9102", "--port envoy-metrics=9102")
    denied = caller(mesh, mesh.nodes[1], "denied").wait_ready()
    eventually(lambda: "reset" in get(denied.host, 9191).text)
    assert api.port("envoy-metrics") == 9102
    assert metric(api, "envoy_tcp_downstream_cx_total", 'envoy_tcp_prefix="http_from_default/web"') >= 1
    assert metric(api, "envoy_tcp_downstream_cx_rx_bytes_total", "http_from_default/web") > 0
    assert metric(api, "envoy_listener_ssl_fail_verify_san", "mesh-http") >= 1
    assert metric(web, "envoy_cluster_upstream_rq", '"200",envoy_cluster_name="http_to_default/api"') >= 1
    eventually(lambda: metric(web, "envoy_cluster_upstream_rq_time_count", "http_to_default/api") >= 1)
    for method, path in (("GET", "/"), ("GET", "/stats"), ("GET", "/metrics/../certs"), ("POST", "/metrics")):
        assert get(web.host, 9102, path, api.host.address, method).status == 404


# Starts and stops


def test_graceful_restarts_fail_no_request_and_keep_the_ports(mesh):
    api, web = pair(mesh)
    second = mesh.serve(mesh.nodes[1], "api").wait_ready()
    ports = api.instance()["ports"]
    with steady_calls(web.host, holds_connection=False) as calls:
        for run in (api, second, api):
            calls.wait(20)
            run.stop()
            run.start().wait_ready()
            endpoints = web.folder.glob("envoy/_instances*.json")
            for file in endpoints:
                eventually(lambda: file.read_text().count('"HEALTHY"') == 2)  # noqa: B023
    assert api.instance()["ports"] == ports


def test_shutdown_finishes_a_request_in_flight(mesh):
    api, web = pair(mesh, "--port envoy-metrics=9102")
    received = lambda: metric(api, "envoy_tcp_downstream_cx_rx_bytes_total", "http_from")  # noqa: E731
    before, envoy = received(), api.envoy_pid
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(get, web.host, 9191, "/slow")
        eventually(lambda: received() > before)
        os.kill(envoy, signal.SIGTERM)  # as systemd does
        api.stop()
        assert reply.result().who == "api"
    assert "Envoy exited" not in api.log
    assert not alive(envoy)


def test_denial_reaches_a_command_that_is_shutting_down(mesh):
    mesh.allow("api", "web")
    api = mesh.run(mesh.edges[0], "api", APP_PORTS, f"env --ignore-signal=TERM {APP} api").wait_ready()
    web, port = caller(mesh, mesh.edges[1]).wait_ready(), api.port("mesh-echo")
    eventually(lambda: greeting(web.host, 9192))
    try:
        with open_echo(web.host, 9192) as sock:
            os.kill(api.pid, signal.SIGTERM)
            eventually(lambda: f":{port} " not in api.host.output("ss -ltn"), what="the closed mesh port")
            throughout(lambda: echoes(sock), 2)
            mesh.allow("api")
            eventually(lambda: is_closed(sock))
    finally:
        os.kill(descendants(api.pid, "api")[0], signal.SIGKILL)


def test_killed_envoy_fails_no_later_request_and_is_restarted(mesh):
    api, web = pair(mesh)
    mesh.serve(mesh.nodes[1], "api", name="second").wait_ready()
    eventually(lambda: answers(web.host, 10).keys() == {"api", "second"})
    envoy, (application,) = api.envoy_pid, descendants(api.pid, "api")
    with api.frozen():  # so that the instance stays registered without an Envoy
        os.kill(envoy, signal.SIGKILL)
        eventually(lambda: ":21" not in api.host.output("ss -tan state established state listening"))
        assert answers(web.host, 50) == {"second": 50}
    with steady_calls(web.host, holds_connection=False):
        eventually(lambda: answers(web.host, 10)["api"])
    assert "Envoy exited with status 137; starting it again" in api.log
    assert alive(application)


def test_killed_application_leaves_at_once_and_takes_envoy_with_it(mesh):
    api, web = pair(mesh)
    mesh.serve(mesh.nodes[1], "api", name="second").wait_ready()
    eventually(lambda: answers(web.host, 10).keys() == {"api", "second"})
    envoy = api.envoy_pid
    os.kill(descendants(api.pid, "api")[0], signal.SIGKILL)
    assert api.process.wait(60) == 137
    assert not alive(envoy)
    assert api.instance() == {}
    assert answers(web.host, 50) == {"second": 50}


def test_envoy_dies_with_discovery_run(mesh):
    web = caller(mesh, mesh.edges[0]).wait_ready()
    envoy = web.envoy_pid
    web.stop(signal.SIGKILL)
    eventually(lambda: not alive(envoy))
    web.start().wait_ready()


def test_instance_is_not_ready_and_its_mesh_port_is_closed_until_the_command_listens(mesh):
    gate = mesh.folder / "gate"
    command = f"sh -c 'until [ -e {gate} ]; do sleep 0.1; done; exec {APP} api'"
    api = mesh.run(mesh.edges[0], "api", f"{APP_PORTS} --check-http http/ --check-tcp echo", command)
    eventually(lambda: "the command does not listen on 127.0.0.1:8080" in api.log and api.instance())
    with pytest.raises(ConnectionRefusedError):  # a caller that still has the endpoint then tries another
        connect(mesh.edges[1], api.port(), api.host.address).close()
    throughout(lambda: api.instance()["status"] == "not_ready", 2)
    gate.touch()
    api.wait_ready()  # the checks reach the application on loopback


def test_upstream_works_when_the_command_starts(mesh):
    pair(mesh)
    call = "curl -sS http://127.0.0.1:9191"
    job = mesh.run(mesh.nodes[1], "web", UPSTREAMS, call, reads=["api"])
    for _ in range(5):
        assert job.process.wait(60) == 0
        assert '"who": "api"' in job.log
        shutil.rmtree(job.folder)
        job.start()
    job.process.wait(60)


def test_silent_server_delays_neither_the_command_for_long_nor_the_end_of_pid_1(mesh):
    host = mesh.edges[0]
    with inside(host), socket.create_server(("127.0.0.1", 9300)) as silent:
        command = f"discovery run web --mesh --mesh-dir {mesh.folder}/silent --server 127.0.0.1:9300 -- echo started"
        process = host.start(f"exec unshare --pid --fork {command}", "silent.log")
        silent.settimeout(60)
        with silent.accept()[0]:
            os.kill(descendants(process.pid, "started")[-1], signal.SIGTERM)
            assert process.wait(60) == 143
        assert "started" not in (host.folder / "silent.log").read_text()
        assert host.output(command) == "started\n"


def test_application_that_can_be_reached_around_its_proxy_gets_a_warning(mesh):
    api = mesh.run(mesh.edges[0], "api", "--port 8080", f"{APP} api 0.0.0.0").wait_ready()
    assert "warning: the command listens on 0.0.0.0:8080" in api.log


def test_long_names_and_a_long_folder_work(mesh):
    host, port, service = mesh.edges[0], "p" * 57, "a" * 40 + "/" + "b" * 40
    folder = mesh.folder / ("d" * 150)
    mesh.allow(service, service)
    options = f"--port {port}=7000 --upstream {service}:{port}=9192 --mesh-dir {folder}"
    mesh.run(host, service, options, f"{APP} long").wait_ready()
    eventually(lambda: greeting(host, 9192) == b"hello from long\n")
    modes = {path.name: path.stat().st_mode & 0o777 for path in (folder, *folder.rglob("*"))}
    assert {"identity.pem", "admin.sock"} <= modes.keys()
    assert {name for name, mode in modes.items() if mode & 0o077} == {"ca.pem", "cert.pem"}


def test_identity_alone_needs_no_envoy_and_no_home(mesh):
    host, token = mesh.edges[0], mesh.token("register:default/web")
    (temporary := mesh.folder / "temporary").mkdir()
    environment = f"PATH=${{PATH#*:}} HOME=/dev/null/home TMPDIR={temporary}"
    command = f"{environment} discovery run web --mesh --token-file {token}"
    output = host.output(f"{command} -- sh -c 'ls $DISCOVERY_MESH_DIR/tls/*'", as_user=True)
    folder = temporary / "discovery-mesh-1000/default/web/e1/tls"
    assert output.split() == [f"{folder}/{name}.pem" for name in ("ca", "cert", "identity")]
    assert "there is no `envoy` on the PATH" in host.shell(f"{command} --port 8080 -- true").stderr


def test_taken_port_and_taken_folder_are_errors(mesh):
    web = caller(mesh, mesh.edges[0]).wait_ready()
    second = web.host.shell(web.command)
    assert (second.returncode, f"another sidecar uses {web.folder}" in second.stderr) == (1, True)
    with inside(web.host), socket.create_server(("127.0.0.1", 9300)):
        run = mesh.run(web.host, "web", "--upstream api=9300", reads=["api"])
        assert run.process.wait(60) == 1
    assert re.search("port 9300: address already in use; choose a free port with --upstream", run.log)
