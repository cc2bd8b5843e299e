"""Sessions with settings of their own: an adapter changes only where the request to a service goes."""

import asyncio
import contextlib
import copy
import gzip
import inspect
import io
import itertools
import os
import pickle
import socket
import ssl
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import aiohttp
import httpx
import httpx2
import pytest
import requests
import requests_mock
from requests.adapters import BaseAdapter, HTTPAdapter
from urllib3 import Retry

from discovery.client import AsyncClient, Client, InvalidArgument, Unavailable
from discovery.security import ca
from harness.cluster.callers import lift_time_limits
from harness.cluster.nodes import HOST, free_port
from harness.fakes import http_server
from harness.waiting import until

ZONE = "discovery.internal"
SHORT_S = 0.05  # only for requests that never get a response
FAILURES = (requests.RequestException, httpx.TransportError, httpx2.TransportError, aiohttp.ClientError, TimeoutError)
HTTPX = {
    "httpx": (httpx, httpx.Client, httpx.HTTPTransport),
    "httpx-async": (httpx, httpx.AsyncClient, httpx.AsyncHTTPTransport),
    "httpx2": (httpx2, httpx2.Client, httpx2.HTTPTransport),
    "httpx2-async": (httpx2, httpx2.AsyncClient, httpx2.AsyncHTTPTransport),
}
pytestmark = pytest.mark.serve(init=("--zone", ZONE))
each_library = pytest.mark.parametrize("library", ["requests", *HTTPX, "aiohttp"])
each_httpx = pytest.mark.parametrize("library", HTTPX)
_names = (f"orders-{number}" for number in itertools.count())


class Handler(BaseHTTPRequestHandler):
    """A provider that behaves as its `fault` says, or else as the path says."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    # Send a response in one write. The digest middleware of aiohttp drops a 401, and leaks it if the body is late.
    wbufsize = -1

    def respond(self):
        behavior = self.server.fault or self.path.strip("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if behavior == "freeze":
            self.rfile.read(1)  # until the caller gives up
        else:
            headers = {key: value for key, value in self.headers.items() if key not in ("Host", "Authorization")}
            self.server.requests.append((self.command, self.path, headers, body))
        is_first = len(self.server.requests) == 1
        self.close_connection = behavior in ("die", "freeze") or (behavior == "die-once" and is_first)
        if self.close_connection:
            return
        if behavior == "secret" and "Authorization" in self.headers:
            behavior = ""
        content = gzip.compress(b"ok")
        self.send_response({"busy": 503, "moved": 307, "secret": 401}.get(behavior, 200))
        self.send_header("Location", "/")
        self.send_header("Set-Cookie", "seen=1")
        self.send_header("WWW-Authenticate", 'Digest realm="shop", nonce="1", qop="auth"')
        self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = respond

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def hosts_file(monkeypatch):
    """Replace DNS with a set of names that have the providers' address, and remove any proxy."""
    names = set()
    resolve = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        host = host.decode() if isinstance(host, bytes) else host
        if host not in names and not host.startswith("127."):
            raise socket.gaierror(socket.EAI_NONAME, "not in the hosts file")
        return resolve(HOST if host in names else host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    for variable in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(variable, raising=False)
        monkeypatch.delenv(variable.upper(), raising=False)
    return names


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    lift_time_limits(monkeypatch)


@pytest.fixture
def name():
    return next(_names)


@pytest.fixture
def tls(name, tmp_path):
    """Return the files and contexts of a private CA. The server requires a client certificate."""
    authority = ca.new_authority("test", 1, time.time())
    pair = ca.issue(authority, ca.Subject(name, addresses=(HOST,)), 1, time.time())
    ca_file = tmp_path / "ca.pem"
    ca_file.write_bytes(authority.cert)
    cert_file = tmp_path / "cert.pem"
    cert_file.write_bytes(pair.cert + pair.key)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca_file)
    server.verify_mode = ssl.CERT_REQUIRED
    server.load_cert_chain(cert_file)
    client = ssl.create_default_context(cafile=ca_file)
    client.load_cert_chain(cert_file)
    return SimpleNamespace(server=server, client=client, ca_file=str(ca_file), cert_file=str(cert_file))


@pytest.fixture
def provide(node, name):
    """Return a function that starts a provider, and registers it unless `service` is empty."""
    with contextlib.ExitStack() as stack:

        def start(fault="", tls=None, service=name):
            server = stack.enter_context(ThreadingHTTPServer((HOST, free_port()), Handler))
            server.fault = fault
            server.requests = []
            server.handle_error = lambda *_: None
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=(0.005,)).start()
            stack.callback(server.shutdown)
            if service:
                port = server.server_port
                assert node.register(service, f"i{port}", HOST, port=port, ttl=None).status == 201
            return server

        yield start


async def result(value):
    return await value if inspect.isawaitable(value) else value


def create_session(library, **settings):
    if library == "aiohttp":
        return aiohttp.ClientSession(trust_env=True, **settings)
    if library in HTTPX:
        settings.setdefault("verify", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))  # loading the public CAs is slow
        settings.setdefault("timeout", 60)
        return HTTPX[library][1](**settings)
    session = requests.Session()
    if "adapter" in settings:
        session.mount("http://", settings["adapter"])
        session.mount("https://", settings.pop("adapter"))
    vars(session).update(settings)
    return session


def create_client(library, *servers, **options):
    is_async = library == "aiohttp" or library.endswith("-async")
    options.setdefault("timeout", 60)
    return (AsyncClient if is_async else Client)(*servers, **options)


@contextlib.asynccontextmanager
async def application(library, names, client=None, **settings):
    """Yield a session with the settings and, unless `names` is None, with the one line of the guide."""
    client = client or create_client(library)
    if names is not None and library == "aiohttp":
        settings["middlewares"] = [*settings.get("middlewares", ()), client.aiohttp_middleware(names)]
    session = create_session(library, **settings)
    try:
        if names is not None and library != "aiohttp":
            client.mount(session, names)
        yield session
    finally:
        await result(session.aclose() if hasattr(session, "aclose") else session.close())
        await result(client.close())


async def outcome(session, url, method="GET", **options):
    """Return the status and the body of the response, or the name of the exception."""
    try:
        response = await result(session.request(method, url, **options))
    except FAILURES as error:
        return type(error).__name__
    if isinstance(response, aiohttp.ClientResponse):
        return f"{response.status} {await response.text()}"
    return f"{response.status_code} {response.text}"


class DefaultTimeout(HTTPAdapter):
    def send(self, request, **options):
        return super().send(request, **options | {"timeout": (30, SHORT_S)})


class OwnContext(HTTPAdapter):
    def __init__(self, context):
        self.context = context
        super().__init__()

    def init_poolmanager(self, *arguments, **options):
        super().init_poolmanager(*arguments, ssl_context=self.context, **options)


class Signing(BaseAdapter):
    def __init__(self):
        self.inner = HTTPAdapter()

    def send(self, request, **options):
        request.headers["Signature"] = request.path_url
        return self.inner.send(request, **options)

    def close(self):
        self.inner.close()


class RetryingTransport:
    def __init__(self, inner):
        self.inner = inner

    def handle_request(self, request):
        response = self.inner.handle_request(request)
        if response.status_code != 503:
            return response
        response.close()
        return self.inner.handle_request(request)

    async def handle_async_request(self, request):
        response = await self.inner.handle_async_request(request)
        if response.status_code != 503:
            return response
        await response.aclose()
        return await self.inner.handle_async_request(request)

    def close(self):
        self.inner.close()

    async def aclose(self):
        await self.inner.aclose()


async def retrying_middleware(request, send):
    with contextlib.suppress(aiohttp.ServerDisconnectedError):
        (await send(request)).close()
    return await send(request)


def retrying(total=2, **options):
    return {"adapter": HTTPAdapter(max_retries=Retry(total, status_forcelist=[503], **options))}


# Each setup has a request, its expected outcome, and a function that returns the settings of the session.
REQUESTS_SETUPS = {
    "cookies": ("POST http /moved", "200 ok", lambda tls: {}),
    "digest": ("GET http /secret", "200 ok", lambda tls: {"auth": requests.auth.HTTPDigestAuth("a", "b")}),
    "stream": ("GET http /", "200 ok", lambda tls: {"stream": True}),
    "no-retry": ("GET http /die", "ConnectionError", lambda tls: {}),
    "retry-status": ("GET http /busy", "RetryError", lambda tls: retrying()),
    "retry-quietly": ("GET http /busy", "503 ok", lambda tls: retrying(raise_on_status=False)),
    "retry-error": ("GET http /die", "ConnectionError", lambda tls: retrying()),
    "retry-file": ("PUT http /die-once", "200 ok", lambda tls: retrying()),
    "retry-no-post": ("POST http /die-once", "ConnectionError", lambda tls: retrying()),
    "retry-post": ("POST http /die-once", "200 ok", lambda tls: retrying(allowed_methods=None)),
    "timeout": ("GET http /freeze", "ReadTimeout", lambda tls: {"adapter": DefaultTimeout()}),
    "context": ("GET https /", "200 ok", lambda tls: {"adapter": OwnContext(tls.client)}),
    "files": ("GET https /", "200 ok", lambda tls: {"verify": tls.ca_file, "cert": tls.cert_file, "trust_env": False}),
    "unknown-ca": ("GET https /", "SSLError", lambda tls: {}),
    "wrapper": ("GET http /moved", "200 ok", lambda tls: {"adapter": Signing()}),
}
AIOHTTP_SETUPS = {
    "cookies": ("POST http /moved", "200 ok", lambda tls: {"cookie_jar": aiohttp.CookieJar(unsafe=True)}),
    "digest": ("GET http /secret", "200 ok", lambda tls: {"middlewares": [aiohttp.DigestAuthMiddleware("a", "b")]}),
    "own-retry": ("GET http /die-once", "200 ok", lambda tls: {}),
    "own-retry-fails": ("GET http /die", "ServerDisconnectedError", lambda tls: {}),
    "retry-status": ("GET http /busy", "503 ok", lambda tls: {"middlewares": [retrying_middleware]}),
    "retry-error": ("GET http /die", "ServerDisconnectedError", lambda tls: {"middlewares": [retrying_middleware]}),
    "raise": ("GET http /busy", "ClientResponseError", lambda tls: {"raise_for_status": True}),
    "total": ("GET http /freeze", "TimeoutError", lambda tls: {"timeout": aiohttp.ClientTimeout(SHORT_S)}),
    "context": ("GET https /", "200 ok", lambda tls: {"connector": aiohttp.TCPConnector(ssl=tls.client)}),
    "unknown-ca": ("GET https /", "ClientConnectorCertificateError", lambda tls: {}),
}


def httpx_setups(library):
    module, _, transport = HTTPX[library]

    def wrapper(tls):
        return RetryingTransport(transport(verify=tls.client))

    return {
        "cookies": ("POST http /moved", "200 ok", lambda tls: {"follow_redirects": True}),
        "digest": ("GET http /secret", "200 ok", lambda tls: {"auth": module.DigestAuth("a", "b")}),
        "no-retry": ("GET http /die", "RemoteProtocolError", lambda tls: {}),
        "timeout": ("GET http /freeze", "ReadTimeout", lambda tls: {"timeout": module.Timeout(30, read=SHORT_S)}),
        "context": ("GET https /", "200 ok", lambda tls: {"verify": tls.client}),
        "unknown-ca": ("GET https /", "ConnectError", lambda tls: {}),
        "transport": ("GET https /busy", "503 ok", lambda tls: {"transport": wrapper(tls)}),
        "mounts": ("GET http /busy", "503 ok", lambda tls: {"mounts": {"http://": wrapper(tls)}}),
    }


SETUPS = {"requests": REQUESTS_SETUPS, "aiohttp": AIOHTTP_SETUPS} | {key: httpx_setups(key) for key in HTTPX}


@pytest.mark.parametrize(("library", "setup"), [(library, setup) for library in SETUPS for setup in SETUPS[library]])
async def test_session_behaves_the_same_by_address_and_by_name(library, setup, name, provide, tls):
    request, expected, settings = SETUPS[library][setup]
    method, scheme, path = request.split()
    provider = provide(tls=tls.server if scheme == "https" else None)
    address = f"{HOST}:{provider.server_port}"

    async def delivered(names, host):
        provider.requests = []
        body = {"GET": None, "POST": {"item": "1"}, "PUT": io.BytesIO(b"file")}[method]
        async with application(library, names, **settings(tls)) as session:
            assert await outcome(session, f"{scheme}://{host}{path}", method, data=body) == expected
        return provider.requests

    without_adapter = await delivered(None, address)
    assert await delivered([], address) == without_adapter
    assert await delivered([name], name) == without_adapter


@each_library
async def test_request_that_breaks_its_connection_is_delivered_three_times(library, name, provide):
    providers = [provide("die") for _ in range(4)]
    async with application(library, [name]) as session:
        for attempts in (1, 2):
            await outcome(session, f"http://{name}/")
            assert sum(len(provider.requests) for provider in providers) == 3 * attempts


async def test_each_retry_of_the_application_has_three_deliveries(name, provide):
    providers = [provide("die") for _ in range(4)]
    async with application("requests", [name], **retrying(1)) as session:
        assert await outcome(session, f"http://{name}/") == "ConnectionError"
    assert sum(len(provider.requests) for provider in providers) == 6


@pytest.mark.parametrize("library", ["requests", *HTTPX])
async def test_retry_of_the_application_goes_to_another_instance(library, name, provide, tls):
    provide("busy")
    provide()
    settings = retrying(1) if library == "requests" else SETUPS[library]["transport"][2](tls)
    async with application(library, [name], **settings) as session:
        for _ in range(20):
            assert await outcome(session, f"http://{name}/") == "200 ok"


@each_library
async def test_connection_that_was_verified_for_one_name_serves_no_other(library, name, provide, node, tls):
    port = provide(tls=tls.server).server_port
    node.register(f"{name}-other", "a", HOST, port=port, ttl=None)
    async with application(library, [name, f"{name}-other"], **SETUPS[library]["context"][2](tls)) as session:
        assert await outcome(session, f"https://{name}/") == "200 ok"
        assert await outcome(session, f"https://{HOST}:{port}/") == "200 ok"
        with pytest.raises(FAILURES, match=r"(?i)hostname mismatch"):
            await result(session.get(f"https://{name}-other/"))


@each_httpx
async def test_httpx_keeps_its_limit_and_reuses_its_connection(library, name, provide, tls):
    provide(tls=tls.server)
    module = HTTPX[library][0]
    url = f"https://{name}/"
    async with application(library, [name], verify=tls.client, limits=module.Limits(max_connections=1)) as session:
        first = await result(session.get(url))
        unread = await result(session.send(session.build_request("POST", url), stream=True))
        assert unread.extensions["network_stream"] is first.extensions["network_stream"]
        assert await outcome(session, url, timeout=module.Timeout(30, pool=SHORT_S)) == "PoolTimeout"


async def test_full_pool_of_aiohttp_is_no_failure_of_an_instance(name, provide):
    provide()
    provide()
    waits = []

    async def on_wait(*_):
        waits.append(True)

    trace = aiohttp.TraceConfig()
    trace.on_connection_queued_start.append(on_wait)
    async with application(
        "aiohttp", [name], connector=aiohttp.TCPConnector(limit=1), trace_configs=[trace]
    ) as session:
        frozen = asyncio.gather(*(outcome(session, f"http://{name}/freeze") for _ in range(2)))
        await until(lambda: waits)
        timeout = aiohttp.ClientTimeout(connect=SHORT_S)
        assert await outcome(session, f"http://{name}/", timeout=timeout) == "ConnectionTimeoutError"
        frozen.cancel()
        await asyncio.gather(frozen, return_exceptions=True)
    assert len(waits) == 2


@pytest.mark.parametrize("prefix", ["http://", "http://{}/"])
async def test_adapter_that_is_mounted_later_serves_the_service(prefix, name, provide):
    provider = provide()
    async with application("requests", [name]) as session:
        session.mount(prefix.format(name), Signing())
        assert await outcome(session, f"http://{name}/a") == "200 ok"
    [(_, _, headers, _)] = provider.requests
    assert headers["Signature"] == "/a"


@pytest.mark.parametrize("library", ["requests", "httpx", "httpx-async"])
async def test_second_mount_adds_services(library, name, provide):
    provide()
    provide("busy", service=f"{name}-other")
    client = create_client(library)
    async with application(library, [name], client) as session:
        client.mount(session, [f"{name}-other"])
        assert await outcome(session, f"http://{name}/") == "200 ok"
        assert await outcome(session, f"http://{name}-other/") == "503 ok"


async def test_mocks_get_urls_as_the_application_wrote_them(name, secured):
    adapter = requests_mock.Adapter()
    adapter.register_uri("GET", f"http://{name}/", text="service")
    adapter.register_uri("GET", "http://other.test/", text="other")
    async with application("requests", [name], adapter=adapter) as session:
        assert await outcome(session, f"http://{name}/") == "200 service"
        assert await outcome(session, "http://other.test/") == "200 other"
        with requests_mock.Mocker() as mocker:
            mocker.get(f"http://{name}/", text="patched")
            assert await outcome(session, f"http://{name}/") == "200 patched"

    transport = httpx.MockTransport(lambda request: httpx.Response(200, text=request.url.host))
    async with application("httpx", [name], transport=transport) as session:
        assert await outcome(session, f"http://{name}/") == f"200 {name}"


async def test_session_keeps_its_own_choice_of_an_adapter(name, provide):
    provider = provide()
    with contextlib.closing(Signing()) as adapter:
        async with application("requests", [name], get_adapter=lambda url: adapter) as session:
            session.get(f"http://{HOST}:{provider.server_port}/a")
            session.get(f"http://{name}/b")
            pickle.dumps(session)
    assert [headers.get("Signature") for _, _, headers, _ in provider.requests] == ["/a", "/b"]


async def test_session_works_after_it_was_mocked(name, provide):
    provide()
    async with application("requests", [name]) as session:
        with requests_mock.Mocker(session=session) as mocker:
            mocker.get(f"http://{name}/", text="mocked")
            assert await outcome(session, f"http://{name}/") == "200 mocked"
        assert await outcome(session, f"http://{name}/") == "200 ok"


async def test_setting_on_the_adapter_of_a_url_takes_effect(name, provide):
    provide("busy")
    async with application("requests", [name]) as session:
        session.get_adapter(f"http://{name}/").max_retries = Retry(1, status_forcelist=[503])
        assert await outcome(session, f"http://{name}/") == "RetryError"


@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
@pytest.mark.long
async def test_concurrent_calls_keep_their_own_verification(name, provide, tls):
    provide(tls=tls.server)
    async with application("requests", [name], cert=tls.cert_file, trust_env=False) as session:
        choices = [False, True, tls.ca_file] * 2
        calls = [asyncio.to_thread(session.get, f"https://{name}/", verify=verify) for verify in choices]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each).__name__ for each in results] == ["Response", "SSLError", "Response"] * 2


async def test_patch_of_the_transport_class_applies_after_a_call_to_a_service(name, provide, monkeypatch):
    provide()
    async with application("httpx", [name]) as session:
        assert await outcome(session, f"http://{name}/") == "200 ok"
        monkeypatch.setattr(httpx.HTTPTransport, "handle_request", lambda *_: httpx.Response(200, text="patched"))
        assert await outcome(session, "http://other.test/") == "200 patched"


def test_mount_refuses_an_httpx_whose_proxies_it_cannot_recognize(silent_registry, monkeypatch):
    with Client(silent_registry) as client, create_session("httpx") as session:
        monkeypatch.setattr(httpx, "HTTPTransport", lambda **_: object())
        with pytest.raises(InvalidArgument, match="use httpx_mounts"):
            client.mount(session)


def test_mount_names_the_versions_of_httpx_that_have_transports(silent_registry, monkeypatch):
    with Client(silent_registry) as client, create_session("httpx") as session:
        monkeypatch.delattr(httpx, "HTTPTransport")
        with pytest.raises(InvalidArgument, match="install 'httpx<1'"):
            client.mount(session)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda session: pickle.loads(pickle.dumps(session))])
async def test_copy_of_a_session_calls_services_with_its_settings(duplicate, name, provide):
    provide()
    async with application("requests", [name], **retrying()) as session:
        assert await outcome(session, f"http://{name}/") == "200 ok"
        with duplicate(duplicate(session)) as other:
            assert await outcome(other, f"http://{name}/busy") == "RetryError"


@pytest.mark.long
async def test_pickled_session_works_in_another_process_and_has_no_token(name, provide, node):
    provide()
    async with application("requests", [name], Client(token=node.token)) as session:
        data = pickle.dumps(session)
    assert node.token.encode() not in data
    program = f"import pickle, sys; print(pickle.load(sys.stdin.buffer).get('http://{name}/').text)"
    environment = {**os.environ, "http_proxy": f"http://{HOST}:{free_port()}"}  # a failure must not reach DNS
    command = [sys.executable, "-c", program]
    assert await asyncio.to_thread(subprocess.check_output, command, input=data, env=environment, timeout=60) == b"ok\n"


@each_library
async def test_unlisted_names_that_cannot_be_balanced_are_passed_on(library, name, provide, node, hosts_file):
    port = provide(service="").server_port
    settings = {"type": "external", "external_name": "billing.test"}
    assert node.request("PUT", f"namespaces/default/services/{name}", settings).status in (200, 201)
    hosts_file.update({f"{name}.default.svc.{ZONE}", f"unknown.shop.svc.{ZONE}", "billing.shop.svc.cluster.local"})
    refused = create_client(library, token="x" * 40)
    cut_off = create_client(library, f"http://{HOST}:{free_port()}")
    for client in (create_client(library), refused, cut_off):
        async with application(library, [], client) as session:
            for host in hosts_file:
                assert await outcome(session, f"http://{host}:{port}/") == "200 ok"


@pytest.mark.long
@each_library
async def test_zone_is_that_of_the_cluster(library, name, provide, node, agent):
    provide()
    await until(lambda: agent.request("GET", f"namespaces/default/services/{name}").status == 200)
    async with application(library, []) as session:
        with pytest.raises(FAILURES, match="not in the hosts file"):
            await result(session.get(f"http://{name}.default.svc.cluster.local/"))
        assert await outcome(session, f"http://{name}.default.svc.{ZONE}/") == "200 ok"


@pytest.mark.parametrize(("headers", "zone"), [({"X-Registry-Zone": ZONE}, ZONE), ({}, "cluster.local")])
async def test_zone_is_the_default_if_the_server_reports_none(headers, zone):
    with http_server.server() as registry:
        registry.respond_with((200, b'{"kind": "synced", "revision": 5}\n', headers))
        async with application("requests", ["orders"], create_client("requests", registry.url)) as session:
            with pytest.raises(FAILURES, match="no ready instance"):
                session.get(f"http://orders.default.svc.{zone}/")


@pytest.fixture
def silent_registry():
    with socket.create_server((HOST, 0)) as listener:
        yield f"http://{HOST}:{listener.getsockname()[1]}"


@each_library
async def test_silent_registry_delays_one_unlisted_call(library, provide, hosts_file, silent_registry, monkeypatch):
    port = provide(service="").server_port
    hosts_file.update({"a.shop.svc.cluster.local", "b.shop.svc.cluster.local"})
    async with application(library, [], create_client(library, silent_registry)) as session:
        monkeypatch.setattr("discovery.client.adapters.router.SERVER_TIMEOUT_S", SHORT_S)
        assert await outcome(session, f"http://a.shop.svc.cluster.local:{port}/") == "200 ok"
        monkeypatch.setattr("discovery.client.adapters.router._POLL_S", None)  # any further wait raises
        for host in hosts_file:
            assert await outcome(session, f"http://{host}:{port}/") == "200 ok"


async def test_cancelled_wait_for_a_silent_registry_is_not_repeated(provide, hosts_file, silent_registry, monkeypatch):
    hosts_file.add("a.shop.svc.cluster.local")
    url = f"http://a.shop.svc.cluster.local:{provide(service='').server_port}/"
    async with application("aiohttp", [], AsyncClient(silent_registry)) as session:
        await outcome(session, url, timeout=aiohttp.ClientTimeout(SHORT_S))
        monkeypatch.setattr("discovery.client.adapters.router._POLL_S", None)  # any further wait raises
        assert await outcome(session, url) == "200 ok"


@pytest.mark.long
async def test_silent_registry_leaves_an_unlisted_call_time_to_succeed(provide, hosts_file, silent_registry):
    port = provide(service="").server_port
    hosts_file.add("a.shop.svc.cluster.local")
    async with application("aiohttp", [], AsyncClient(silent_registry), timeout=aiohttp.ClientTimeout(20)) as session:
        assert await outcome(session, f"http://a.shop.svc.cluster.local:{port}/") == "200 ok"


NO_PROXY = ["", "{name}", "{name}:{port}", "http://{name}", f".default.svc.{ZONE}", f"{ZONE}:{{port}}"]


@each_library
async def test_services_bypass_the_proxy_whatever_no_proxy_says(library, name, provide, monkeypatch):
    port = provide().server_port
    monkeypatch.setenv("http_proxy", f"http://{HOST}:{provide('busy', service='').server_port}")
    for no_proxy in NO_PROXY:
        monkeypatch.setenv("no_proxy", no_proxy.format(name=name, port=port))
        async with application(library, [name]) as session:
            assert await outcome(session, f"http://{name}:{port}/") == "200 ok"
            assert await outcome(session, f"http://{name}.default.svc.{ZONE}:{port}/") == "200 ok"
            assert await outcome(session, "http://billing.shop.svc.cluster.local/") == "503 ok"


@each_httpx
async def test_httpx_mounts_find_services_whatever_no_proxy_says(library, name, provide, monkeypatch, tls):
    port = provide().server_port
    for no_proxy in NO_PROXY:
        monkeypatch.setenv("no_proxy", no_proxy.format(name=name, port=port))
        client = create_client(library)
        mounts = client.httpx_mounts([name], zone=ZONE, verify=tls.client)
        async with application(library, None, client, mounts=mounts) as session:
            assert await outcome(session, f"http://{name}:{port}/") == "200 ok"
            assert await outcome(session, f"http://{name}.default.svc.{ZONE}:{port}/") == "200 ok"


@each_library
async def test_first_call_waits_for_the_registry_no_longer_than_its_timeout(library, name):
    client = create_client(library, f"http://{HOST}:{free_port()}", timeout=300)  # outlasts the limit of a test
    settings = {"timeout": aiohttp.ClientTimeout(sock_connect=SHORT_S)} if library == "aiohttp" else {}
    options = {} if settings else {"timeout": SHORT_S}
    async with application(library, [name], client, **settings) as session:
        with pytest.raises(FAILURES) as raised:
            await result(session.get(f"http://{name}/", **options))
    assert isinstance(raised.value.__cause__, Unavailable)


FORKING_PROGRAM = """
import os, signal, sys, requests
from discovery.client import Client, sync_client

sync_client.SERVER_TIMEOUT_S = 300  # how long a child waits for the changes since the fork
session = requests.Session()
session.proxies = {"http": sys.argv[1]}  # a failure must not reach DNS
Client(sys.argv[1]).mount(session, ["orders"])
if os.fork() == 0:
    signal.alarm(20)
    try:
        session.get("http://orders/", timeout=0.05)
    except requests.ConnectionError as error:
        print(type(error.__cause__).__name__, flush=True)
    os._exit(0)
os.wait()
"""


def test_first_call_after_a_fork_keeps_its_timeout():
    command = [sys.executable, "-c", FORKING_PROGRAM, f"http://{HOST}:{free_port()}"]
    assert subprocess.check_output(command, text=True, timeout=60) == "Unavailable\n"


@each_library
async def test_listed_services_are_loaded_before_their_first_call(library, name, provide):
    registry = provide("busy", service="")
    async with application(library, [name], create_client(library, f"http://{HOST}:{registry.server_port}")):
        await until(lambda: any(name in path for _, path, _, _ in registry.requests))


@each_library
async def test_name_may_have_an_underscore(library, name, provide):
    provide(service=f"my_{name}")
    async with application(library, [f"my_{name}"]) as session:
        assert await outcome(session, f"http://my_{name}/") == "200 ok"
