"""A live upgrade loads the new processes before the old ones stop, and reports what was lost nevertheless."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.base.reserved_keys.agents import TTL_MS
from discovery.host.agent.row import SILENCE_S_MIN
from harness.cluster.edges import running_edge
from harness.cluster.nodes import querying, running_node
from harness.cluster.processes import alive, children
from harness.cluster.releases import PREVIOUS, install, source_of
from harness.cluster.requirements import PIP_PROGRAM
from harness.containers.samples import ID, inspection
from harness.dev.tree import ROOT
from harness.fakes.container_engine import FakeEngine
from harness.waiting import eventually

pytestmark = pytest.mark.long

SHORT_DEADLINE = Path(__file__).with_name("stand_ins") / "short_deadline.py"
TRACKER = "discovery.containers"
SITECUSTOMIZE = """
import os, pathlib, sys, time

order = pathlib.Path(__file__).with_name("order")
action, module = order.read_text().split() if order.exists() else ("", None)
if module in sys.orig_argv:
    order.with_name("pid").write_text(str(os.getpid()))
    if action == "break":
        sys.modules["aiohttp"] = None
    while action == "hold" and order.exists():
        time.sleep(0.02)
"""


class Imports:
    """Holds up or breaks the imports of one kind of child, but not those of the preflight check."""

    def __init__(self, folder):
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
        self.folder = folder
        self.prefix = ("env", f"PYTHONPATH={folder}")
        self.order = folder / "order"
        self._pid = folder / "pid"

    def held_process(self):
        return int(eventually(lambda: self._pid.exists() and self._pid.read_text(), 90, "the successor"))


@pytest.fixture
def imports(tmp_path):
    return Imports(tmp_path / "imports")


@pytest.fixture
def engine(tmp_path_factory):
    """A container engine in a thread. Its ``start`` runs a container of the service ``web``."""
    loop = asyncio.new_event_loop()
    fake = FakeEngine(tmp_path_factory.mktemp("e") / "sock")

    def start():
        fake.containers[ID] = inspection(State={"Status": "running", "Pid": os.getpid(), "StartedAt": "1"})
        fake.containers[ID]["NetworkSettings"]["Networks"]["bridge"]["IPAddress"] = "127.0.0.2"
        eventually(lambda: fake.listeners, 60, "the tracker")
        asyncio.run_coroutine_threadsafe(fake.emit("start", ID), loop).result()

    fake.start = start
    loop.run_until_complete(fake.__aenter__())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield fake
    asyncio.run_coroutine_threadsafe(fake.__aexit__(None, None, None), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@contextlib.contextmanager
def upgrading(host, *options):
    line = [host.program, "upgrade", "--data-dir", host.data, *options]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as command:
        try:
            yield command
        finally:
            command.kill()


def finish(command, code=0):
    output, _ = command.communicate(timeout=150)
    assert command.returncode == code, output
    return output


def conditions(host):
    return {each["name"]: each["what"] for each in host.request("GET", "cluster").json()["conditions"]}


def addresses(host):
    return host.query("web.default").addresses


def test_load_that_outlasts_the_leases_evicts_nothing(tmp_path, imports, engine):
    settings = {"prefix": imports.prefix, "options": ["--containers-engine", engine.url]}
    with running_node(tmp_path) as node, running_edge(tmp_path, [node.url], **settings) as edge:
        engine.start()
        [address] = eventually(lambda: addresses(node), 60)
        session = edge.request("PUT", "/v1/session/create", {}).json()["ID"]
        imports.order.write_text("hold discovery.edge")

        with querying(node, "web.default") as answers, upgrading(edge) as command:
            imports.held_process()
            # This lease outlasts the agent's and the container's, unless those are renewed.
            assert node.register("timer", "a", "10.1.2.3", ttl=2 * TTL_MS // 1000).status == 201
            eventually(lambda: not node.query("timer.default").addresses, 60, "the expiry of the longest lease")
            imports.order.unlink()
            finish(command)

        assert set(answers) == {address}
        assert [each["ID"] for each in node.request("GET", "/v1/session/list").json()] == [session]


@pytest.mark.parametrize("module", ["discovery.node", "discovery.edge", TRACKER])
def test_old_processes_serve_until_every_successor_has_loaded(tmp_path, imports, engine, module):
    settings = {"prefix": imports.prefix, "options": ["--containers-engine", engine.url]}
    with contextlib.ExitStack() as stack:
        if module == "discovery.edge":
            node = stack.enter_context(running_node(tmp_path))
            host = stack.enter_context(running_edge(tmp_path, [node.url], **settings))
        else:
            host = stack.enter_context(running_node(tmp_path, **settings))
        engine.start()
        eventually(lambda: addresses(host), 60)
        old = set(children(host.supervisor))
        imports.order.write_text(f"hold {module}")

        command = stack.enter_context(upgrading(host))
        successor = imports.held_process()
        assert all(map(alive, old))
        assert host.request("PUT", "/v1/session/create", {}).status == 200
        index = host.request("GET", "instances").json()["revision"]
        paths = ("namespaces/default/services/db/instances", "/v1/health/service/db")
        with ThreadPoolExecutor() as pool:
            queries = [
                pool.submit(host.request, "GET", f"{path}?index={index}&wait=20s", timeout_s=90) for path in paths
            ]
            imports.order.unlink()
            output = finish(command)

        assert [query.result().status for query in queries] == [200, 200]
        assert "warning" not in output
        assert successor in children(host.supervisor)
        assert not any(map(alive, old))
        assert len(host.request("GET", "/v1/session/list").json()) == 1
        assert addresses(host)


@pytest.mark.parametrize("module", ["discovery.node", TRACKER])
def test_successor_that_fails_to_load_leaves_the_old_processes(tmp_path, imports, engine, module):
    with running_node(tmp_path, prefix=imports.prefix, options=["--containers-engine", engine.url]) as node:
        eventually(lambda: engine.listeners, 60)
        old = set(children(node.supervisor))
        imports.order.write_text(f"break {module}")

        with upgrading(node) as command:
            assert "failed to load (ModuleNotFoundError: import of aiohttp" in finish(command, code=1)
        eventually(lambda: set(children(node.supervisor)) == old)
        assert node.register("web", "a", "10.1.2.3", ttl=None).status == 201
        assert addresses(node) == ["10.1.2.3"]
        assert "failed to load" in conditions(node)["upgrade"]

        imports.order.unlink()
        with upgrading(node) as command:
            finish(command)
        assert not any(map(alive, old))
        assert "upgrade" not in conditions(node)


def test_previous_release_reports_a_failed_load_and_is_replaced_if_it_hangs(tmp_path, imports):
    install(source_of(PREVIOUS), imports.folder)
    prefix = (*imports.prefix, sys.executable, "-P", str(SHORT_DEADLINE))
    with running_node(tmp_path, prefix=prefix, program=PIP_PROGRAM) as node:
        old = node.node_process()
        install(ROOT, imports.folder)
        imports.order.write_text("break discovery.node")
        with upgrading(node) as command:
            finish(command, code=1)
        imports.order.unlink()
        assert alive(old)
        assert "failed to load" in conditions(node)["upgrade"]

        os.kill(old, signal.SIGSTOP)

        eventually(lambda: not alive(old), 45, "the end of the hung process")
        eventually(lambda: node.request("GET", "/readyz").status == 200, 60)


def test_stop_while_a_successor_loads_ends_it(tmp_path, imports):
    with running_node(tmp_path, prefix=imports.prefix) as node:
        imports.order.write_text("hold discovery.node")
        os.kill(node.supervisor, signal.SIGUSR2)
        successor = imports.held_process()

        assert node.terminate() == 0
        assert not alive(successor)
        assert "did not exit in time" not in node.log()


def test_command_names_what_an_edge_has_lost(tmp_path, imports):
    with running_node(tmp_path) as node, running_edge(tmp_path, [node.url], prefix=imports.prefix) as edge:
        session = edge.request("PUT", "/v1/session/create", {}).json()["ID"]
        assert edge.register("web", "here", "10.1.2.3", ttl=15).status == 201
        assert node.register("web", "elsewhere", "10.1.2.4", ttl=15).status == 201
        assert node.register("web", "nowhere", "10.1.2.5", ttl=15, host="").status == 201
        old = edge.node_process()
        imports.order.write_text("hold discovery.edge")

        with upgrading(edge, "--json") as command:
            imports.held_process()
            os.kill(old, signal.SIGKILL)
            eventually(lambda: not node.request("GET", "/v1/session/list").json(), 60)
            eventually(lambda: not addresses(node), 60)
            imports.order.unlink()
            output = finish(command)

        losses = json.loads(output.partition("warning")[0])["losses"]
        assert losses["evicted"] == ["default/web/here"]
        assert losses["agent_failed"]
        assert losses["ended_sessions"] == [session]


def test_upgrade_during_a_cut_keeps_a_declared_container_unless_it_exits(tmp_path, engine):
    options = ["--containers-engine", engine.url]
    with running_node(tmp_path) as node, running_edge(tmp_path, [node.url], options=options) as edge:
        node.kill()
        engine.start()
        [address] = eventually(lambda: addresses(edge), 60)

        with querying(edge, "web.default") as answers, upgrading(edge) as command:
            assert "could not check for evictions" in finish(command)
        assert set(answers) == {address}

        engine.containers.clear()  # without an event, so that only the next tracker notices
        with upgrading(edge) as command:
            finish(command)
        eventually(lambda: not addresses(edge), SILENCE_S_MIN / 2, "the tracker to withdraw it before it lapses")
