"""What a daemon tells its container process, and what it believes of it."""

import asyncio
import contextlib
import errno
import shutil
from types import SimpleNamespace

import pytest

from discovery.api.app import ApiSettings, serve
from discovery.base.conditions import Condition, unsaved
from discovery.base.config.schema import Config, Containers, with_value
from discovery.base.credentials import tokens
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.traffic.projects import CallerGroup, ContainerService
from discovery.cluster.registry.handovers import FENCE_S_MAX
from discovery.containers.link import short_path
from discovery.containers.model.host_names import EngineProjects, HostNames
from discovery.containers.model.messages import Doubts, Status
from discovery.containers.tracker.daemon import Daemon
from discovery.containers.tracker.name_watcher import NameBoard
from discovery.daemon.frontend import container_link
from discovery.daemon.frontend.container_link import ContainerLink
from discovery.supervisor.launch import NodeSettings
from harness.api.registry import MemoryRegistry
from harness.api.server import make_server
from harness.waiting import until

URL = "unix:///run/d.sock"
ENGINE = Condition("engine", "cannot reach its engine", "start it")
SERVICES = (ContainerService("shop", "db", True),)
NAMES = HostNames({URL: EngineProjects(SERVICES, {"172.18.0.2": CallerGroup("shop")})}, {URL: {}})


@contextlib.asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@contextlib.asynccontextmanager
async def daemon_in(directory, anonymous="operate", overlay=""):
    config = Config(id="h1", data_dir=str(directory), containers=Containers(engines=(URL,), overlay=overlay))
    config = with_value(config, "http.anonymous", anonymous)
    settings = NodeSettings(config, "", "", "", (), -1, -1, "", {}, tracker_socket=str(directory / "news"))
    daemon = SimpleNamespace(doubts=[], registry=MemoryRegistry())
    daemon.link = ContainerLink(settings, daemon.doubts.append, lambda: None, lambda: None)
    daemon.conditions = lambda: list(daemon.link.conditions())
    token = tokens.write_local_token(directory, "h1")
    api = ApiSettings(anonymous=anonymous, own=token, agent=AgentInfo("h1", "10.0.0.1"))
    runner = await serve(make_server(daemon.registry, api), [], shutdown_timeout_s=0.1)
    async with running(daemon.link.run(lambda sock: runner.listen(sock, None))):
        yield daemon
        await runner.cleanup()


@contextlib.asynccontextmanager
async def process_in(directory):
    with short_path(directory) as path:
        process = Daemon(path, lambda: None)
        async with running(process.run()), process.client:
            await process.greeting
            yield process


async def test_stopped_unit_of_the_overlay_is_named_at_once(tmp_path):
    config = Config(id="h1", data_dir=str(tmp_path), containers=Containers(engines=(URL,), overlay="10.210.0.0/16"))
    settings = NodeSettings(config, "", "", "", (), -1, -1, "", {}, tracker_socket=str(tmp_path / "news"))

    [condition] = ContainerLink(settings, lambda _: None, lambda: None, lambda: None).conditions()

    assert "discovery-overlay" in condition.remedy


async def test_process_that_exits_again_and_again_is_a_problem_until_one_reports(tmp_path):
    async with daemon_in(tmp_path) as daemon:
        for _ in range(5):
            assert daemon.conditions() == [container_link.STARTING]
            async with process_in(tmp_path) as process:
                process.link.send(Status())
                await until(lambda: not daemon.conditions())
            await until(daemon.conditions)

        [condition] = daemon.conditions()
        assert condition.what.startswith("has a container process that keeps exiting")

        async with process_in(tmp_path) as process:
            process.link.send(Status())
            await until(lambda: not daemon.conditions())


async def test_daemon_has_the_latest_report_of_its_tracker_and_notices_silence(tmp_path, monkeypatch):
    async with daemon_in(tmp_path) as daemon, process_in(tmp_path) as process:
        assert daemon.conditions() == [container_link.STARTING]

        process.link.send(Doubts(((("default", "web", "c"), "queue"),)))
        process.link.send(Status((ENGINE,)))
        await until(lambda: daemon.conditions() == [ENGINE])
        assert daemon.doubts == [{("default", "web", "c"): "queue"}]

        monkeypatch.setattr(container_link, "SILENT_S_MAX", 0)
        assert daemon.conditions() == [container_link.SILENT]


async def test_process_that_is_too_silent_for_a_promotion_is_a_problem(tmp_path, monkeypatch):
    async with daemon_in(tmp_path, overlay="10.210.0.0/16") as daemon:
        await until((tmp_path / "overlay/news").exists)
        async with process_in(tmp_path / "overlay") as process:
            process.link.send(Status())
            await until(lambda: not daemon.conditions())

            monkeypatch.setattr(ContainerLink, "silent_s", FENCE_S_MAX)

            assert [each.kind for each in daemon.conditions()] == ["problem"]


async def test_deleted_directory_comes_back_with_its_sockets(tmp_path, monkeypatch):
    monkeypatch.setattr(container_link, "CHECK_S", 0.005, raising=False)
    async with daemon_in(tmp_path, overlay="10.210.0.0/16"):
        await until((tmp_path / "overlay/news").exists)

        shutil.rmtree(tmp_path / "overlay")

        await until((tmp_path / "overlay/news").exists)
        async with process_in(tmp_path / "overlay") as process:
            assert (await process.client.send("PUT", "/api/v1/kv/a", body={"value": "1"})).ok


def test_missing_directory_is_not_blamed_on_the_disk():
    condition = unsaved("its report", FileNotFoundError(errno.ENOENT, "No such file or directory"))

    assert "free space" not in condition.remedy


@pytest.mark.parametrize("anonymous", ["none", "operate"])
async def test_process_gets_a_token_only_if_needed_and_writes_as_a_client_of_this_host(tmp_path, anonymous):
    async with daemon_in(tmp_path, anonymous) as daemon, process_in(tmp_path) as process:
        response = await process.client.send("PUT", "/api/v1/kv/a", body={"value": "1"})

    assert response.ok
    assert bool(process.greeting.result().token) == (anonymous == "none")
    assert daemon.registry.actors[-1].startswith("10.0.0.1")


async def test_restarted_daemon_keeps_the_services_but_not_the_callers(tmp_path):
    async with daemon_in(tmp_path), process_in(tmp_path) as process:
        process.link.send(NAMES)
        await until((tmp_path / "project-names.json").exists)
        await until((tmp_path / "projects.json").exists)

    async with daemon_in(tmp_path) as daemon, process_in(tmp_path) as process:
        assert daemon.link.names == NAMES.without_callers()
        assert process.greeting.result().names == NAMES.without_callers()


async def test_new_process_does_not_vouch_for_the_callers_of_its_predecessor(tmp_path, monkeypatch):
    async with daemon_in(tmp_path) as daemon:
        async with process_in(tmp_path) as process:
            monkeypatch.setattr(container_link, "CALLERS_S_MAX", 0)
            process.link.send(NAMES)
            await until(lambda: daemon.link.names == NAMES.without_callers())
            monkeypatch.undo()

        async with process_in(tmp_path) as process:  # its engine is down, so it sends no names
            process.link.send(Status((ENGINE,)))
            await until(lambda: daemon.conditions() == [ENGINE])

            assert daemon.link.names.callers([URL]) == {}


def test_new_process_reports_that_no_caller_is_left():
    sent = []
    board = NameBoard(NAMES.without_callers(), sent.append)

    for _ in range(2):
        board.update(URL, EngineProjects(SERVICES), {})

    assert sent == [NAMES.without_callers()]
