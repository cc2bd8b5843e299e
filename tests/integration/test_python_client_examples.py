"""The examples in docs/examples/python, run against a real node, also under servers with several workers."""

import contextlib
import functools
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import Client, stop_signal, worker_file
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, free_port, querying
from harness.cluster.nodes import request as http_request
from harness.cluster.processes import alive, children
from harness.cluster.requirements import require_client, require_root
from harness.waiting import eventually, throughout

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "docs/examples/python"


@pytest.fixture(autouse=True)
def db(node: Node) -> None:
    node.register("db", "a", "10.0.0.7", ports=[{"port": 5432}], ttl=None)


@contextlib.contextmanager
def registered(node: Node, argv: list[str], **environ: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run an example and yield it with its URL. Then check that SIGTERM deregisters it."""
    environment = {**os.environ, "DISCOVERY_SERVER": node.url, **environ}
    with (
        Client(node.url) as client,
        subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as child,
    ):
        try:
            [instance] = eventually(lambda: client.instances("web"), 60)
            yield child, f"http://{instance.endpoint()}"
            child.terminate()
            child.wait(60)
        finally:
            child.kill()
        assert client.instances("web", status=None) == []


def test_script_example(node: Node) -> None:
    with registered(node, [sys.executable, str(EXAMPLES / "script.py"), str(free_port())]) as (child, url):
        assert http_request(url, "GET", "/").body == b"hello\n"
        assert child.stdout.readline() == "10.0.0.7 5432\n"


GUNICORN = ["gunicorn", "--workers", "2", "--bind", "127.0.0.1:{port}", "--pythonpath", str(EXAMPLES)]
ASGI = [*GUNICORN, "--worker-class", "uvicorn_worker.UvicornWorker", "fastapi_app:app"]
SERVERS = {
    "gunicorn": [*GUNICORN, "wsgi_app:app"],
    "gunicorn-preload": [*GUNICORN, "--preload", "wsgi_app:app"],
    "gunicorn-user": [*GUNICORN, "--config", "{folder}/as_nobody.py", "wsgi_app:app"],
    "gunicorn-uvicorn": ASGI,
    "gunicorn-uvicorn-preload": [*ASGI, "--preload"],
    "uvicorn": ["uvicorn", "--workers", "2", "--app-dir", str(EXAMPLES), "fastapi_app:app"],
}
OTHER_SERVERS = {
    "gunicorn-alone": ["gunicorn", "--pythonpath", str(EXAMPLES), "--bind", "127.0.0.1:{port}", "wsgi_app:app"],
    "gunicorn-threads": [*GUNICORN, "--threads", "2", "wsgi_app:app"],
    "uvicorn-alone": ["uvicorn", "--app-dir", str(EXAMPLES), "fastapi_app:app"],
    "uvicorn-wsgi": ["uvicorn", "--interface", "wsgi", "--app-dir", str(EXAMPLES), "wsgi_app:app"],
}
DRAIN_S = 5  # as in the examples
# Like `--user`, but the workers can still read an interpreter in root's home, and write to the test's folder.
AS_NOBODY = """
import ctypes, os

def post_fork(server, worker):
    libc = ctypes.CDLL(None)
    libc.prctl(8, 1)  # PR_SET_KEEPCAPS, for CAP_DAC_OVERRIDE and CAP_FOWNER
    os.setuid(65534)
    assert libc.capset((ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)(10, 10)) == 0
"""
IN_CI = {("gunicorn", "node")}


class Application:
    """An example under a server with two workers."""

    def __init__(self, server: str, agent: Node, folder: Path) -> None:
        python, port = require_client(), free_port()
        [applications] = Path(python).parents[1].glob("lib/*/site-packages")  # first: both have `opentelemetry`
        path = [ROOT, applications, Path(pytest.__file__).parents[1], os.environ.get("PYTHONPATH", folder)]
        environment = {**os.environ, "DISCOVERY_SERVER": agent.url, "PYTHONPATH": ":".join(map(str, path))}
        environment["DISCOVERY_TOKEN"] = agent.create_token(f"web-{port}", "register:default/web", "read:default/db")
        environment |= dict.fromkeys(("PORT", "UVICORN_PORT"), str(port))
        environment |= dict.fromkeys(("TMPDIR", "HOME", "XDG_RUNTIME_DIR"), str(folder))
        # Without cached bytecode, every new worker would compile its libraries again.
        environment["PYTHONPYCACHEPREFIX"] = str(folder.parent / "bytecode")
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        if server == "gunicorn-user":
            require_root()
            (folder / "as_nobody.py").write_text(AS_NOBODY)
        arguments = (SERVERS | OTHER_SERVERS)[server]
        argv = [python, "-m", *(argument.format(port=port, folder=folder) for argument in arguments)]
        self.url, self.log, self._folder = f"http://127.0.0.1:{port}", folder / "log", folder
        self._is_preloaded = server == "gunicorn-preload"  # only the master registers
        with self.log.open("w") as log:
            self.process = subprocess.Popen(argv, env=environment, stdout=log, stderr=log, start_new_session=True)

    def registered_workers(self) -> list[int]:
        """Return the processes that take part in the registration: those with a lock on the workers' file."""
        inodes = {str(file.stat().st_ino) for file in self._folder.glob("discovery-workers-*")}
        locks = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
        pids = {int(lock[4]) for lock in locks if lock[5].rpartition(":")[2] in inodes and lock[3] == "READ"}
        return sorted(pids & set(children(self.process.pid)))

    def replace_workers(self, how: signal.Signals, count: int = 1) -> None:
        """End the oldest workers at once, and wait for their successors. SIGHUP is sent to the master instead."""
        workers = functools.partial(children, self.process.pid) if self._is_preloaded else self.registered_workers
        ended = eventually(lambda: len(pids := workers()) == 2 and pids, 90)[:count]
        for pid in [self.process.pid] if how == signal.SIGHUP else ended:
            os.kill(pid, how)
        eventually(lambda: len(set(workers()) - set(ended)) == 2, 90)

    def wait_until_serving(self) -> None:
        eventually(lambda: http_request(self.url, "GET", "/").status == 200, 90)
        if "--workers" in self.process.args and not self._is_preloaded:
            eventually(lambda: len(self.registered_workers()) == 2, 90)

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(self.log.read_text())


@pytest.mark.system
@pytest.mark.parametrize(
    ("server", "role"),
    [
        pytest.param(*case, marks=() if case in IN_CI else pytest.mark.long)
        for case in itertools.product(SERVERS, ("node", "edge"))
    ],
)
def test_service_stays_in_dns_while_workers_are_replaced(node: Node, server: str, role: str, secured, tmp_path) -> None:
    agent = getattr(secured, role)
    with Client(node.url) as client, contextlib.closing(Application(server, agent, tmp_path)) as application:
        [instance] = eventually(lambda: client.instances("web"), 90)
        eventually(lambda: agent.query("web.default").addresses)
        with querying(agent, "web.default") as answers:
            for how in (signal.SIGTERM, signal.SIGKILL):
                application.replace_workers(how)
            if server == "gunicorn-user":  # these workers recognize a reload only by a later generation
                time.sleep(worker_file._SPAWN_S)
            if server != "uvicorn":  # a reload stops all workers before the new ones have started
                application.replace_workers(signal.SIGHUP, 2)
            assert b"10.0.0.7:5432" in http_request(application.url, "GET", "/").body
            node.request("DELETE", "namespaces/default/services/db/instances/a")
            eventually(lambda: http_request(application.url, "GET", "/").status == 503)
        assert set(answers) == {instance.address}
        assert "registration of" not in application.log.read_text()

        run_cli("drain", "web", instance.id, "--server", node.url)
        with querying(node, "web.default") as answers:
            application.replace_workers(signal.SIGKILL)
            if server in ("gunicorn", "uvicorn"):
                application.replace_workers(signal.SIGTERM, 2)
        assert set(answers) <= {""}
        assert [item.status for item in eventually(lambda: client.instances("web", status=None))] == ["draining"]

        application.process.terminate()
        application.process.wait(90)
        assert client.instances("web", status=None, strong=True) == []


@pytest.mark.system
@pytest.mark.long
@pytest.mark.parametrize("server", [*SERVERS, *OTHER_SERVERS])
@pytest.mark.parametrize(("role", "kill"), [("node", os.kill), ("edge", os.killpg)], ids=["master", "all-at-edge"])
def test_server_serves_during_the_drain(node: Node, server: str, role: str, kill, secured, tmp_path) -> None:
    """Docker signals only the master, and systemd all processes."""
    agent = getattr(secured, role)
    with Client(node.url) as client, contextlib.closing(Application(server, agent, tmp_path)) as application:
        application.wait_until_serving()
        eventually(lambda: agent.query("web.default").addresses)
        workers = application.registered_workers()
        throughout(lambda: http_request(application.url, "GET", "/").status == 200, 4 * stop_signal.CHECK_S)

        signaled = time.monotonic()
        kill(application.process.pid, signal.SIGTERM)
        left = None
        while time.monotonic() < signaled + DRAIN_S - 1:
            assert http_request(application.url, "GET", "/").status == 200
            assert all(map(alive, workers))
            left = left or not agent.query("web.default").addresses
        assert left

        application.process.wait(90)
        assert client.instances("web", status=None, strong=True) == []
        assert "cannot defer" not in application.log.read_text()


@pytest.mark.system
@pytest.mark.long
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn-alone"])
def test_server_stops_while_the_cluster_hangs(node: Node, server: str, tmp_path) -> None:
    with contextlib.closing(Application(server, node, tmp_path)) as application:
        application.wait_until_serving()
        eventually(lambda: node.query("web.default").addresses)
        node.signal_processes(signal.SIGSTOP)
        try:
            application.process.terminate()
            application.process.wait(10)  # Docker's default
        finally:
            node.signal_processes(signal.SIGCONT)
    eventually(lambda: not node.query("web.default").addresses, 60)
