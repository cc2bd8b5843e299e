"""Calls through two sidecars, from a node to an edge, have the results of direct calls."""

import contextlib
import json
import os
import resource
import select
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster import mirror_app
from harness.cluster.mesh import APP, connect, get, mesh_cluster
from harness.cluster.mesh_calls import echoes, open_echo
from harness.cluster.mirror_app import read_body, read_fields
from harness.cluster.processes import children
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require_client
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long
MIRROR = f"{sys.executable} -S {mirror_app.__file__}"
GRPC = Path(__file__).with_name("programs") / "grpc_streams.py"
WEB = "spiffe://discovery/ns/default/sa/web"
# The caller's sidecar passes the bytes on, so the server's gets whatever a caller without a sidecar could send.
RAW_CALLER = "--port http=8080 --meta mesh-protocol=tcp"
CHUNKED = "Transfer-Encoding: chunked"
# The headers of one connection, and those that the guide says the sidecars add.
IGNORED = {"connection", "transfer-encoding", "date", "x-forwarded-proto", "discovery-caller"}


def request(line, *headers, body=b""):
    return "\r\n".join([f"{line} HTTP/1.1", "Host: api", *headers, "", ""]).encode() + body


def post(path, body=b"1"):
    return request(f"POST {path}", f"Content-Length: {len(body)}", body=body)


METHODS = ("GET", "DELETE", "OPTIONS", "TRACE", "PROPFIND", "PURGE", "LIST", "BAN")
PATHS = ("//a//b", "/a/../b/./c", "/a%2Fb%00", "/a;b=c?d=%zz&&e", "/a\\b", "/?q={a|b}[]^`", "/%C3%A9")
RESPONSES = ("cookies", "large-header", "trailer", "server", "reason", "redirect", "hints", "204", "304", "503")
REQUESTS = {
    **{method: request(f"{method} /", "Content-Length: 0") for method in METHODS},
    **{path: request(f"GET {path}") for path in PATHS},
    **{name: request(f"GET /{name}") for name in RESPONSES},
    "HEAD": request("HEAD /server"),
    "HTTP/1.0": b"GET /server HTTP/1.0\r\n\r\n",
    "long URL": request("GET /" + "a" * 62_000),
    "many headers": request("GET /", *(f"X-{number}: 1" for number in range(110))),
    "large header": request("GET /", "Authorization: " + "a" * 70_000),
    "odd headers": request("GET /", "x-MiXed: 1", "Under_Score: 1", "Empty:", "Twice: 1", "Twice: 2", "Text: é"),
    "proxy headers": request("GET /", "X-Forwarded-For: 192.0.2.1", "X-Request-Id: 1", "Via: 1.1 gateway"),
    "cookies twice": request("GET /", "Cookie: a=1", "Cookie: b=2"),
    "QUERY": request("QUERY /", "Content-Type: text/plain", "Content-Length: 1", body=b"a"),
    "GET with a body": request("GET /", "Content-Length: 2", body=b"{}"),
    "large body": post("/", b"a" * 3_000_000),
    "chunks": request("PUT /", CHUNKED, body=b"1;a=b\r\na\r\n1\r\nb\r\n0\r\n\r\n"),
    "request trailer": request("POST /", CHUNKED, body=b"1\r\na\r\n0\r\nx-checksum: 1\r\n\r\n"),
    "expect": request("POST /", "Expect: 100-continue", "Content-Length: 1", body=b"a"),
    "offer of TLS": request("GET /server", "Connection: Upgrade", "Upgrade: TLS/1.2"),
    "offer of h2c": request("GET /server", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: A"),
    "WebSocket": request("GET /upgrade", "Connection: Upgrade", "Upgrade: websocket"),
    "upgrade to TCP": request("POST /upgrade", "Connection: Upgrade", "Upgrade: tcp"),
}
# What the guide lists under Limits, with the status through the sidecars.
REFUSED = {
    request("GET /?q=é"): 400,
    request("OPTIONS *"): 404,
    request("GET /", "Connection: Upgrade", "Upgrade: SPDY/3.1"): 403,
    request("GET /chunked-204"): 502,
    request("GET /chunked-twice"): 502,
    request("POST /", CHUNKED, "Content-Length: 5", body=b"0\r\n\r\n"): 400,
    request("POST /", CHUNKED, CHUNKED, body=b"0\r\n\r\n"): 501,
    request("POST /", "Content-Length: 2", "Content-Length: 1", body=b"ab"): 400,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with mesh_cluster(tmp_path_factory.mktemp("mesh"), nodes=1, edges=1) as mesh:
        mesh.allow("api", "web")
        mesh.edges[0].output("""printf '[xds]\\nlisten = ["127.0.0.1:8502"]\\n' >> /etc/discovery/discovery.toml""")
        mesh.restart_daemons(mesh.edges)
        yield mesh


@pytest.fixture
def mesh(cluster):
    yield cluster
    cluster.stop_runs()


def with_envoy(mesh, version):
    """Return the prefix for a sidecar with this Envoy. No 1.32 is published for pip, so 1.36 runs its configuration."""
    if version == "newest":
        return ""
    (folder := mesh.folder / f"envoy-{version}").mkdir(exist_ok=True)
    script = f'[ "$1" = --version ] && echo /{version}.0/ || exec {require_client("envoy-oldest")} "$@"'
    (folder / "envoy").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "envoy").chmod(0o700)
    return f"env PATH={folder}:$PATH"


def pair(mesh, ports, command, upstreams="--upstream api=9191", server="", caller=""):
    """Start api at the edge and then web at the node, each with a prefix."""
    api = mesh.run(mesh.edges[0], "api", ports, command, prefix=server).wait_ready()
    return api, mesh.run(mesh.nodes[0], "web", upstreams, reads=["api"], prefix=caller).wait_ready()


def exchange(host, port, data):
    """Send a request on a new connection, and return the status lines, the headers, the body and the trailers."""
    with connect(host, port) as sock, sock.makefile("rb") as file:
        sock.sendall(data)
        statuses = []
        while not statuses or statuses[-1].startswith((b"100", b"103")):
            statuses.append(file.readline()[9:].strip())
            headers = read_fields(file)
        if statuses[-1].startswith(b"101"):
            sock.sendall(b"echo\n")
            return statuses, headers, file.readline(), []
        return statuses, headers, *((b"", []) if statuses[-1].startswith(b"204") else read_body(file, headers))


def stay_idle(sock, seconds):
    throughout(lambda: not select.select([sock], [], [], 0)[0], seconds, "an open and silent connection")


def status(host, port, data):
    return int(exchange(host, port, data)[0][-1][:3] or 0)


def result(host, port, data):
    """Return what the client and the server have seen of an exchange."""

    def compared(headers):
        return sorted((name, value) for name, value in headers if name.lower() not in IGNORED)

    statuses, headers, body, trailers = exchange(host, port, data)
    if body.startswith(b"{"):
        body = json.loads(body)
        body["headers"] = compared(body["headers"])
    return statuses, compared(headers), body, trailers


@pytest.mark.parametrize(
    ("port", "version", "expected"),
    [
        ("http=8080", "newest", set()),
        ("8080", "newest", set()),
        ("http=8080", "1.36", {"upgrade to TCP"}),
        ("http=8080", "1.32", {"upgrade to TCP", "offer of TLS", "trailer", "request trailer"}),
    ],
)
def test_requests_have_the_same_results_as_without_sidecars(mesh, port, version, expected):
    prefix = with_envoy(mesh, version)
    api, web = pair(mesh, f"--port {port}", MIRROR, "--upstream api=9191 --upstream api:http=9192", prefix, prefix)
    direct = {name: result(api.host, 8080, data) for name, data in REQUESTS.items()}
    for local in (9191, 9192):
        proxied = {name: result(web.host, local, data) for name, data in REQUESTS.items()}
        different = {name for name in REQUESTS if proxied[name] != direct[name]}
        for name in different:
            print(f"{name}: {direct[name]!s:.400} became {proxied[name]!s:.400}")
        assert different == expected
    assert "envoy:" not in api.log + web.log


@contextlib.contextmanager
def xds_proxy(mesh, version, port, command):
    """Run api without a sidecar, and the Envoy of ``xds bootstrap`` on port 10000, both at the edge."""
    host, prefix, token = mesh.edges[0], with_envoy(mesh, version), mesh.token("read:default", "register:default/api")
    host.output(f"{prefix} discovery xds bootstrap --token-file {token} > envoy.json")
    commands = (
        f"discovery run api --token-file {token} --address 127.0.0.1 --port {port} -- {command}",
        f"{prefix} envoy -c envoy.json --disable-hot-restart --reject-unknown-dynamic-fields -l warn",
    )
    processes = [host.start(f"exec {each}", "xds.log") for each in commands]
    try:
        yield host
    finally:
        for process in processes:
            os.kill(children(process.pid)[0], signal.SIGTERM)
            process.wait(60)


@pytest.mark.parametrize(("version", "expected"), [("newest", set()), ("1.32", {"upgrade to TCP", "offer of TLS"})])
def test_requests_have_the_same_results_through_the_envoy_of_xds_bootstrap(mesh, version, expected):
    requests = {name: data.replace(b"Host: api", b"Host: api.default") for name, data in REQUESTS.items()}
    requests["HTTP/1.0"] = b"GET /server HTTP/1.0\r\nHost: api.default\r\n\r\n"
    requests = {name: data.replace(b"Host:", b"X-Request-Id: 1\r\nHost:") for name, data in requests.items()}
    del requests["proxy headers"]  # which has its own request ID
    with xds_proxy(mesh, version, "http=8080", MIRROR) as host:
        eventually(lambda: status(host, 10000, requests["GET"]) == 200, 60)
        different = {name for name, data in requests.items() if result(host, 10000, data) != result(host, 8080, data)}
    assert different == expected


def test_envoy_of_xds_bootstrap_carries_over_1024_streams(mesh):
    program = f"{require_client()} {GRPC}"
    with xds_proxy(mesh, "newest", "grpc=9000", f"{program} serve 9000") as host:
        eventually(lambda: host.output(f"{program} call 10000 1 api.default"), 60)
        host.output(f"{program} call 10000 1100 api.default")


def test_refused_requests_pass_on_a_port_with_another_name(mesh):
    api, web = pair(mesh, "--port http=8080 --port raw=8080", MIRROR, "--upstream api=9191 --upstream api:raw=9192")
    assert {data: status(web.host, 9191, data) for data in REFUSED} == REFUSED
    for data in REFUSED:
        assert exchange(web.host, 9192, data) == exchange(api.host, 8080, data)


@pytest.mark.parametrize("version", ["newest", "1.32"])
def test_server_learns_the_caller_whatever_that_sends(mesh, version):
    _, web = pair(mesh, RAW_CALLER, MIRROR, server=with_envoy(mesh, version))
    forged = ("Discovery-Caller: forged", "discovery-caller: forged", "Discovery_Caller: forged")
    for data in (
        request("GET /"),
        request("GET /", *forged),
        request("GET /", "Connection: Discovery-Caller"),
        request("POST /", CHUNKED, body=b"1\r\na\r\n0\r\nDiscovery-Caller: forged\r\n\r\n"),
    ):
        with connect(web.host, 9191) as sock, sock.makefile("rb") as file:
            sock.sendall(data)
            file.readline()
            seen = json.loads(read_body(file, read_fields(file))[0])
        assert [value for name, value in seen["headers"] + seen["trailers"] if "caller" in name.lower()] == [WEB]
        assert [value for name, value in seen["headers"] if name.lower() == "x-forwarded-proto"] == ["http"]


@pytest.mark.parametrize("protocol", ["websocket", "tcp"])
def test_bytes_after_a_declined_upgrade_are_no_request(mesh, tmp_path, protocol):
    _, web = pair(mesh, RAW_CALLER, f"{MIRROR} {tmp_path}/log")
    with connect(web.host, 9191) as sock:
        sock.sendall(request("GET /server", "Connection: Upgrade", f"Upgrade: {protocol}") + request("GET /hidden"))
        assert sock.recv(1000).startswith(b"HTTP/1.1 200")
    assert get(web.host, 9191).status == 200
    assert (tmp_path / "log").read_text().splitlines() == ["GET /server", "GET /"]


@pytest.mark.parametrize(("port", "upstream", "caller"), [("grpc=", "api:grpc", WEB), ("", "api", "forged")])
def test_grpc_channel_carries_over_1024_streams(mesh, port, upstream, caller):
    program = f"{require_client()} {GRPC}"
    _, web = pair(mesh, f"--port {port}9000", f"{program} serve 9000", f"--upstream {upstream}=9191")
    assert web.host.output(f"{program} call 9191 1100").strip() == caller


def carries_bytes(host):
    """Return whether each message, after which the client closes its side, is echoed."""
    for data in (b"", b"P", b"GET /key\r\n", b"CWD /tmp\r\n", b'{"a": 1}\n', b"\x16\x03\x01", bytes(100_000)):
        with connect(host, 9191) as sock, sock.makefile("rb") as file:
            sock.sendall(data)
            sock.shutdown(socket.SHUT_WR)
            if file.read() != b"hello from api\n" + data:
                return False
    return True


def test_unnamed_port_carries_any_protocol(mesh):
    _, web = pair(mesh, "--port 7000", f"{APP} api")
    assert carries_bytes(web.host)
    with open_echo(web.host, 9191) as sock:  # the server speaks first
        stay_idle(sock, 2)  # longer than an HTTP connection may be idle
        assert echoes(sock)


def test_caller_follows_the_naming_of_the_port_and_remembers_it(mesh):
    api, web = pair(mesh, "--port http=8080", f"{APP} api")
    api.stop()
    api = mesh.run(mesh.edges[0], "api", "--port 7000", f"{APP} api").wait_ready()
    eventually(lambda: carries_bytes(web.host), 60)

    web.stop()
    mesh.stop_daemon(mesh.nodes[0])
    try:
        web.start()
        eventually(lambda: carries_bytes(web.host), 60)
    finally:
        mesh.start_daemon(mesh.nodes[0])
        mesh.wait_healthy(mesh.nodes)

    api.stop()
    mesh.run(mesh.edges[0], "api", "--port http=8080", MIRROR).wait_ready()
    eventually(lambda: status(web.host, 9191, request("GET /")) == 200, 60)
    assert b"By=gateway" not in exchange(web.host, 9191, request("GET /", "X-Forwarded-Client-Cert: By=gateway"))[2]


@pytest.mark.parametrize("port", ["8080", "http=8080"])
@pytest.mark.parametrize("old", ["server", "caller"])
def test_http_works_with_a_sidecar_of_the_previous_release(mesh, old, port):
    _, web = pair(mesh, f"--port {port}", MIRROR, **{old: f"env PYTHONPATH={source_of(PREVIOUS)}"})
    for name in ("GET", "large body", "chunks"):
        assert status(web.host, 9191, REQUESTS[name]) == 200
    assert exchange(web.host, 9191, REQUESTS["WebSocket"])[2] == b"echo\n"


@pytest.mark.parametrize(("port", "shares"), [("http=8080", [5, 5]), ("8080", [0, 10])])
def test_only_a_named_port_balances_the_requests_of_one_connection(mesh, port, shares):
    mesh.run(mesh.nodes[0], "api", f"--port {port}", f"{APP} second").wait_ready()
    _, web = pair(mesh, f"--port {port}", f"{APP} first")
    output = web.host.output("curl -s 'http://127.0.0.1:9191/[1-10]'")
    assert sorted([output.count("first"), output.count("second")]) == shares


def test_refused_request_goes_to_another_instance_and_no_post_arrives_twice(mesh, tmp_path):
    log = tmp_path / "log"
    broken = mesh.run(mesh.nodes[0], "api", "--port http=8080", f"{MIRROR} {log}").wait_ready()
    _, web = pair(mesh, "--port http=8080", f"{MIRROR} {log}")
    for path in ("/drop", "/503", "/undelivered"):
        assert status(web.host, 9191, post(path)) == 503
    with broken.frozen():  # so that it stays registered
        exchange(broken.host, 8080, request("GET /quit"))
        assert [status(web.host, 9191, post(f"/{number}")) for number in range(20)] == [200] * 20
    posts = [line.removeprefix("POST /") for line in log.read_text().splitlines() if line.startswith("POST")]
    assert posts == ["drop", "503", "undelivered", *map(str, range(20))]


@pytest.mark.parametrize("version", ["newest", "1.36"])
def test_stopping_server_asks_a_client_to_close_the_connection_that_it_holds(mesh, version):
    api, web = pair(mesh, RAW_CALLER, MIRROR, server=with_envoy(mesh, version))
    with connect(web.host, 9191) as sock, sock.makefile("rb") as file:
        sock.sendall(request("GET /server"))
        file.readline()
        read_body(file, read_fields(file))
        os.kill(api.pid, signal.SIGTERM)
        headers = []
        while ("connection", "close") not in headers:
            sock.sendall(request("GET /server"))
            assert file.readline() == b"HTTP/1.1 200 OK\r\n"
            headers = [(name.lower(), value) for name, value in read_fields(file)]


def test_connect_is_refused_and_a_reserved_header_is_removed(mesh):
    _, web = pair(mesh, "--port http=8080", MIRROR)
    assert status(web.host, 9191, request("CONNECT api:80")) == 404
    assert b"By=gateway" not in exchange(web.host, 9191, request("GET /", "X-Forwarded-Client-Cert: By=gateway"))[2]


@pytest.mark.parametrize("version", ["newest", "1.32"])
def test_get_is_repeated_only_when_its_connection_ends_without_a_response(mesh, tmp_path, version):
    prefix = with_envoy(mesh, version)
    _, web = pair(mesh, "--port http=8080", f"{MIRROR} {tmp_path}/log", server=prefix, caller=prefix)
    for path in ("/interrupted", "/drop"):
        asking = request(f"GET {path}", "X-Forwarded-For: 10.0.0.1", "X-Envoy-Retry-On: 5xx", "X-Envoy-Max-Retries: 5")
        statuses, headers, _, _ = exchange(web.host, 9191, asking)
        assert statuses == [b"503 Service Unavailable"]
        assert [name for name, _ in headers if name.lower().startswith("discovery")] == []
    assert (tmp_path / "log").read_text().splitlines() == ["GET /interrupted"] + ["GET /drop"] * 3


APPLICATIONS = """
def wsgi(environ, start_response):
    start_response("200 OK", [("Content-Length", "0")])
    return []

async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})
"""


# The default worker of gunicorn keeps no connection open, so it has threads here.
@pytest.mark.parametrize("port", ["http=8000", "8000"])
@pytest.mark.parametrize(
    ("server", "arguments", "limit_s"),
    [("uvicorn", "app:asgi", 5), ("gunicorn", "--threads 4 app:wsgi", 2)],
    ids=["uvicorn", "gunicorn"],
)
def test_requests_at_the_keep_alive_limit_fail_no_more_often_than_directly(mesh, server, arguments, limit_s, port):
    (mesh.edges[0].folder / "home/app.py").write_text(APPLICATIONS)
    api, web = pair(mesh, f"--port {port}", f"{require_client(server)} {arguments}")

    def fails(target):
        with contextlib.suppress(ConnectionError):
            return status(*target, post("/", b"")) != 200  # a POST, which nobody may repeat
        return True

    def failures(*target):
        count = 0
        with ThreadPoolExecutor(20) as pool:
            for step in range(60 // limit_s):
                count += sum(pool.map(fails, [target] * 20))
                time.sleep(limit_s - 0.012 + 0.002 * (step % 10))
        return count

    with ThreadPoolExecutor() as pool:
        direct, proxied = pool.map(failures, (api.host, web.host), (8000, 9191))
    print(f"of {60 // limit_s * 20} requests, {direct} failed directly and {proxied} through sidecars")
    assert proxied <= direct


def test_envoy_may_open_as_many_files_as_the_hard_limit_allows(mesh, tmp_path):
    (tmp_path / "envoy").write_text(f'#!/bin/sh\nulimit -n > {tmp_path}/limit\nexec {require_client("envoy")} "$@"\n')
    (tmp_path / "envoy").chmod(0o700)
    prefix = f"prlimit --nofile=1024: env PATH={tmp_path}:$PATH"
    web = mesh.run(
        mesh.nodes[0], "web", "--upstream api=9191", "sh -c 'ulimit -n; exec sleep 600'", reads=["api"], prefix=prefix
    )
    web.wait_ready()
    assert int((tmp_path / "limit").read_text()) == resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert "1024" in web.log.splitlines()


@pytest.mark.parametrize(("version", "needed"), [("newest", 7), ("1.36", 10)])
def test_sidecar_starts_only_if_envoy_gets_its_inotify_instances(mesh, version, needed):
    def start(limit):  # a user namespace has its own limit
        set_limit = f"""sh -c 'echo {limit} > /proc/sys/user/max_inotify_instances && exec "$@"' sh"""
        prefix = f"{with_envoy(mesh, version)} unshare --map-root-user {set_limit}"
        upstreams = "--upstream api=9191 --upstream api:echo=9192"
        return mesh.serve(mesh.edges[0], "api", upstreams, prefix=prefix)

    mesh.allow("api", "web", "api")
    short = start(needed - 1)
    assert short.process.wait(60) == 1
    assert "sysctl fs.inotify.max_user_instances=1024" in short.log
    api = start(needed).wait_ready()
    eventually(lambda: get(api.host, 9191).who == "api")
    links = [os.readlink(link) for link in Path(f"/proc/{api.envoy_pid}/fd").iterdir() if link.exists()]
    assert links.count("anon_inode:inotify") == needed
    assert "Envoy exited" not in api.log


@pytest.mark.parametrize("version", ["newest", "1.32"])
def test_command_may_listen_on_ipv6_loopback(mesh, version):
    options = "--port http=8080 --port echo=7000 --check-http http/ --check-tcp echo"
    api = mesh.run(mesh.edges[0], "api", options, f"{APP} api ::1", prefix=with_envoy(mesh, version))
    web = mesh.run(mesh.nodes[0], "web", "--upstream api=9191 --upstream api:echo=9192", reads=["api"])
    mesh.allow("api", "web")
    api.wait_ready(), web.wait_ready()
    eventually(lambda: get(web.host, 9191).who == "api")
    with connect(web.host, 9192) as sock:
        assert sock.recv(100) == b"hello from api\n"
    assert "warning" not in api.log
