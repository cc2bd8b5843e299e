"""The Python client in web frameworks, under gevent and uWSGI, and in a busy event loop, with TLS and tokens."""

import asyncio
import contextlib
import os
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path

import pytest

from discovery.client import AsyncClient, Client, Unauthorized
from harness.cluster.certificates import Authority
from harness.cluster.nodes import free_port
from harness.cluster.nodes import request as http_request
from harness.cluster.requirements import require_client
from harness.cluster.secured import Host
from harness.fakes import http_server
from harness.guides import Page
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long]

GUIDE = Page("guides/python.md")
IMPORTS = {"PYTHONPATH": str(Path(__file__).parents[2])}
TTL_S = 15
PATCH = "from gevent import monkey; monkey.patch_all()\n"
IMPORT = "from discovery.client import Client\n"
CREATE = "client = Client()\n"
APPLICATION = """
keys = client.kv.watch("{name}")
client.register("{name}", port={port}, ttl={ttl}, drain={drain}, wait=False)

def app(environ, start_response):
    with client.lock("{name}"):
        client.instances("{name}")
    start_response("200 OK", [])
    return [item.value for item in keys.items()]
"""
SERVE = """
from gevent.pywsgi import WSGIServer
WSGIServer(("127.0.0.1", {port}), app, log=None).serve_forever()
"""
HANDSHAKE = f"""
import os, socket
from discovery.security import client_tls
{PATCH}
context = client_tls.context(os.environ["CA"]).current()
context.check_hostname = False
context.wrap_socket(socket.create_connection(("127.0.0.1", os.environ["PORT"])))
"""
DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from backends import session

settings.configure(ROOT_URLCONF="app")
urlpatterns = [path("", lambda request: HttpResponse(session.get("http://orders/", timeout=30).text))]
app = get_wsgi_application()
"""
FASTAPI = """
import fastapi, httpx

session = httpx.AsyncClient(headers=dict(Own="kept"))
app = fastapi.FastAPI(lifespan=lifespan)

@app.get("/")
async def index():
    return (await session.get("http://orders/")).json()
"""
GUNICORN = "-m gunicorn --worker-class gevent --workers 2 --bind 127.0.0.1:{port} app:app"
GEVENT = {
    "gunicorn": (GUNICORN, IMPORT + CREATE + APPLICATION),
    "preload": (f"{GUNICORN} --preload", IMPORT + CREATE + APPLICATION),
    "preload-patched-first": (f"{GUNICORN} --preload", PATCH + IMPORT + CREATE + APPLICATION),
    "preload-patched-later": (f"{GUNICORN} --preload", IMPORT + PATCH + CREATE + APPLICATION),
    "script-patched-first": ("app.py", PATCH + IMPORT + CREATE + APPLICATION + SERVE),
    "script-patched-later": ("app.py", IMPORT + CREATE + PATCH + APPLICATION + SERVE),
}


class Server:
    """An application that registers under a name of its own, and responds with the key of that name."""

    def __init__(self, folder, client):
        self._folder, self._client, self._port = folder, client, free_port()
        self.name = f"web-{self._port}"
        self.log = folder / "log"

    @contextlib.contextmanager
    def running(self, command, source, drain=10):
        fields = {"name": self.name, "port": self._port, "ttl": TTL_S, "drain": drain}
        (self._folder / "app.py").write_text(source.format(**fields))
        environment = os.environ | IMPORTS
        environment |= dict.fromkeys(("TMPDIR", "HOME", "XDG_RUNTIME_DIR"), str(self._folder))
        argv = command.format(**fields).split()
        with self.log.open("w") as log:
            process = subprocess.Popen(argv, cwd=self._folder, env=environment, stderr=log, start_new_session=True)
        try:
            eventually(lambda: self.statuses() == ["ready"], 40)
            eventually(lambda: self.get().status == 200, 40)
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(self.log.read_text())

    def statuses(self):
        return [instance.status for instance in self._client.instances(self.name, status=None, strong=True)]

    def get(self):
        return http_request(f"http://127.0.0.1:{self._port}", "GET", "/")

    def assert_drains(self, process):
        process.terminate()
        eventually(lambda: self.statuses() == ["draining"])
        throughout(lambda: self.get().status == 200, 1.5)
        process.wait(60)
        assert self.statuses() == []


@pytest.fixture
def client(node: Host):
    assert node.url.startswith("https://")
    with Client(node.url) as client:
        yield client


@pytest.fixture
def server(tmp_path, client):
    return Server(tmp_path, client)


@pytest.mark.parametrize("case", GEVENT)
def test_gevent_application_registers_calls_and_drains(server, client, case):
    arguments, source = GEVENT[case]
    with server.running(f"{require_client()} {arguments}", source) as process:
        client.kv.put(server.name, "new")
        eventually(lambda: server.get().body == b"new")
        throughout(lambda: server.statuses() == ["ready"], TTL_S + 1)
        server.assert_drains(process)
    assert "Traceback" not in server.log.read_text()
    assert "registration of" not in server.log.read_text()


def test_gevent_script_without_a_drain_deregisters_on_sigterm(server):
    arguments, source = GEVENT["script-patched-first"]
    with server.running(f"{require_client()} {arguments}", source, drain=None) as process:
        process.terminate()
        assert process.wait(20) == -signal.SIGTERM
        assert server.statuses() == []


def run_script(source, **environment):
    argv = [require_client(), "-c", source]
    return subprocess.run(argv, env=os.environ | IMPORTS | environment, capture_output=True, text=True, check=False)


def test_gevent_client_refuses_a_server_with_the_identity_of_a_service(tmp_path):
    authority = Authority(tmp_path)
    files = authority.service_files()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as impostor:
        result = run_script(HANDSHAKE, CA=str(authority.ca), PORT=impostor.url.rpartition(":")[2])
    assert "it is the identity of a service" in result.stderr


SLOW_HUBS = """
import atexit, signal, sys, time
from gevent.hub import Hub

started, ended = [], []

def destroy(hub, original=Hub.destroy, **options):
    started.append(hub)
    monkey.get_original("time", "sleep")(len(started))
    original(hub, **options)
    ended.append(hub)

Hub.destroy = destroy
atexit.register(lambda: print(len(started), len(ended)))
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
Client().register("web", port=80, drain=0)
"""
ENDINGS = {
    "exit": "",
    "sigterm": "\nimport signal, threading; signal.raise_signal(signal.SIGTERM); threading.Event().wait(60)",
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_gevent_hubs_of_native_threads_are_gone_before_the_interpreter_ends(node, ending):
    assert run_script(PATCH + IMPORT + SLOW_HUBS + ENDINGS[ending]).stdout == "2 2\n"


@pytest.fixture
def jwt_file(node, tmp_path):
    signer = Signer()
    (tmp_path / "jwt").write_text(signer.sign(sub="job"))
    issuer = {
        "issuer": ISSUER,
        "audience": AUDIENCE,
        "keys": signer.jwks,
        "allow": ["register:default/job if sub=*", "register:default/kept if sub=*"],
    }
    added = node.request("PUT", "issuers/test", issuer)
    assert added.status < 300, added.body
    return tmp_path / "jwt"


def test_instance_without_a_ttl_outlasts_the_logout_of_its_command(node, agent, client, jwt_file):
    tokens = node.request("GET", "tokens").body.count(b"jwt-test")
    arguments = f"register kept --address 10.0.0.7 --ttl none --jwt-file {jwt_file} --server {agent.url}"
    subprocess.run([sys.executable, "-m", "discovery", *arguments.split()], check=True)
    eventually(lambda: node.request("GET", "tokens").body.count(b"jwt-test") == tokens)
    eventually(lambda: agent.query("kept.default").addresses)
    throughout(lambda: client.instances("kept", strong=True), 5)


@pytest.mark.parametrize("ending", ENDINGS)
def test_gevent_script_deregisters_and_logs_out_at_its_end(node, agent, client, jwt_file, ending):
    source = PATCH + IMPORT + "from discovery.client import login, stop_signal\n"
    source += "login.LOGOUT_TIMEOUT_S = stop_signal.EXIT_HANDLER_S = 60\n"
    source += f"client = Client(jwt_file='{jwt_file}')\n"
    source += 'client.register("job", port=80); print(client._token.token, flush=True)'
    result = run_script(source + ENDINGS[ending])

    assert result.stderr == ""
    assert client.instances("job", status=None, strong=True) == []
    with Client(node.url, token=result.stdout.strip()) as later, pytest.raises(Unauthorized):
        later.instances("job")


# gunicorn can repeat its SIGQUIT, whose handler exits, while a worker is already exiting.
QUIT_DURING_EXIT = """
import atexit, os, signal, sys
from discovery.client import login

def revoke(token, original=login._revoke):
    login._revoke = original
    signal.raise_signal(signal.SIGALRM)

login.LOGOUT_TIMEOUT_S = 60
signal.signal(signal.SIGALRM, lambda *_: sys.exit())
client = Client(jwt_file=os.environ["JWT"])
client.register("job", port=80, drain=2)
print(client._token.token)
"""
INTERRUPTIONS = {"drain": "atexit.register(signal.alarm, 1)", "logout": "login._revoke = revoke"}


@pytest.mark.parametrize("patch", ["", PATCH], ids=["threads", "gevent"])
@pytest.mark.parametrize("step", INTERRUPTIONS)
def test_repeated_stop_signal_leaves_no_instance_or_token(node, agent, client, jwt_file, patch, step):
    result = run_script(patch + IMPORT + QUIT_DURING_EXIT + INTERRUPTIONS[step], JWT=str(jwt_file))

    with Client(node.url, token=result.stdout.strip()) as later, pytest.raises(Unauthorized):
        later.instances("job")
    assert client.instances("job", status=None, strong=True) == []
    assert result.stderr == ""


@pytest.fixture
def uwsgi():
    """Return the guide's command, in two parts: ``discovery run`` and uWSGI."""
    program = require_client("pyuwsgi")
    command = for_server(GUIDE.blocks("uWSGI")[0].text).replace("--module wsgi", "--module app:app")
    run, arguments = command.replace(" :", " 127.0.0.1:").split("uwsgi")
    return f"{sys.executable} -m {run}", program + arguments


def for_server(recipe):
    return recipe.replace("web", "{name}").replace("8080", "{port}")


def test_registration_under_uwsgi_warns(server, uwsgi):
    _, alone = uwsgi
    with server.running(alone, IMPORT + CREATE + APPLICATION):
        assert "uWSGI handles SIGTERM itself" in server.log.read_text()


def test_uwsgi_drains_with_the_command_of_the_guide(server, client, uwsgi):
    source = IMPORT + CREATE + APPLICATION.replace("client.register", "# client.register")
    with server.running("".join(uwsgi), source) as process:
        client.kv.put(server.name, "new")
        eventually(lambda: server.get().body == b"new")
        server.assert_drains(process)


@pytest.fixture
def orders(client):
    with http_server.server() as provider:
        provider.respond_with((200, b"1"))
        with client.register("orders", address="127.0.0.1", port=int(provider.url.rpartition(":")[2])):
            yield provider


@pytest.mark.parametrize("command", [GUNICORN.replace("gevent", "sync"), GUNICORN, f"{GUNICORN} --preload"])
def test_recipe_for_django(server, orders, tmp_path, command):
    mount, register = GUIDE.blocks("Django and Flask")
    session = 'import requests\nsession = requests.Session()\nsession.headers["Own"] = "kept"\n'
    (tmp_path / "backends.py").write_text(session + mount.text)
    with server.running(f"{require_client()} {command}", DJANGO + for_server(register.text)) as process:
        server.assert_drains(process)
    assert orders.requests[-1].headers["Own"] == "kept"


def test_recipe_for_fastapi(server, orders):
    source = for_server(GUIDE.blocks("FastAPI")[0].text) + FASTAPI
    with server.running(require_client() + " -m uvicorn --port {port} app:app", source) as process:
        server.assert_drains(process)
    assert orders.requests[-1].headers["Own"] == "kept"


@pytest.mark.parametrize("pause_s", [0.3, 0.6])
async def test_cache_loads_in_a_busy_event_loop(node, pause_s):
    async def block():
        while True:
            time.sleep(pause_s)
            await asyncio.sleep(0)

    node.register("db", "a", "10.0.0.7", ttl=None)
    blocker = asyncio.create_task(block())
    try:
        async with AsyncClient(node.url, timeout=100) as client, client.watch("db") as cache:
            assert cache.pick().id == "a"
    finally:
        blocker.cancel()
