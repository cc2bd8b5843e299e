"""The whole agent, run in this process: its HTTP listener, its options and how it exits."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from click.testing import CliRunner

from discovery.base.config.schema import Containers
from discovery.cli.daemon.track import default_host
from discovery.cli.root import group
from discovery.client.async_http import AsyncClient
from discovery.containers.link import short_path
from discovery.containers.model.messages import Greeting, Status
from discovery.containers.model.settings import PRIVILEGED, TrackerSettings
from discovery.containers.tracker import main
from discovery.containers.tracker.daemon import Daemon
from discovery.containers.tracker.main import Tracker
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.cluster.nodes import free_port
from harness.containers.samples import ID, inspection
from harness.fakes.container_daemon import FakeDaemon
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until


@pytest.fixture
async def running_agent(tmp_path: Path) -> AsyncIterator[Tracker]:
    """An agent whose engine has one valid and one invalid container, and whose registry is unreachable."""
    async with FakeEngine(tmp_path / "engine.sock") as engine:
        state = {"Status": "running", "Pid": os.getpid(), "StartedAt": "1"}
        engine.containers[ID] = inspection(State=state)
        bad = "f" * 64
        engine.containers[bad] = inspection(Id=bad, State=state, Config={"Labels": {"discovery.port": "x"}})
        ready = asyncio.Event()
        settings = TrackerSettings((engine.url,), "h1", listen=f"127.0.0.1:{free_port()}")
        agent = Tracker(settings, AsyncClient(["http://127.0.0.1:1"]), ready.set)
        stop = asyncio.Event()
        task = asyncio.create_task(agent.run(stop))
        async with asyncio.timeout(30):
            await ready.wait()
        yield agent
        stop.set()
        async with asyncio.timeout(30):
            await task


async def get(agent: Tracker, path: str) -> Any:
    async with aiohttp.ClientSession() as session, session.get(f"http://{agent._settings.listen}{path}") as response:
        assert response.status == 200
        return await (response.json() if response.content_type == "application/json" else response.text())


async def test_listener_serves_health_events_and_metrics(running_agent: Tracker) -> None:
    path = running_agent._settings.engines[0].removeprefix("unix://")
    health = await get(running_agent, "/healthz")
    assert health == {"engines": {path: {"listed": True, "living": 2}}, "registered": 0, "registry": False}
    kinds: set[str] = set()
    async with asyncio.timeout(30):
        while not {"engine_up", "refused", "registry_away"} <= kinds:
            kinds = {event["kind"] for event in (await get(running_agent, "/events"))["events"]}
            await asyncio.sleep(0.01)
    metrics = await get(running_agent, "/metrics")
    assert f'discovery_containers_engine_up{{engine="{path}"}} 1.0' in metrics
    assert "discovery_containers_refused 1.0" in metrics
    assert "discovery_containers_registry_up 0.0" in metrics


async def test_tracker_of_a_daemon_registers_before_it_obeys_an_early_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.containers.tracker.main.ADOPTION_S_MAX", 60)
    async with FakeEngine(tmp_path / "engine.sock") as engine, FakeDaemon(tmp_path).serving() as daemon:
        engine.containers[ID] = inspection(State={"Status": "running", "Pid": os.getpid(), "StartedAt": "1"})
        daemon.greet(TrackerSettings((engine.url,), "h1"))
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # as during its imports
        signal.raise_signal(signal.SIGTERM)

        await main.serve(tmp_path, main._stop_on_signals())

    assert len(list(daemon.registry.store.all_instances())) == 1


async def test_tracker_without_containers_notices_that_the_registry_is_back(tmp_path):
    async with FakeEngine(tmp_path / "engine.sock") as engine, serving(MemoryRegistry()) as api:
        settings = TrackerSettings((engine.url,), "h1", listen=f"127.0.0.1:{free_port()}")
        tracker = Tracker(settings, AsyncClient([f"http://127.0.0.1:{api.port}"]))
        tracker._telemetry.registry_unreachable("timed out")
        stop = asyncio.Event()
        task = asyncio.create_task(tracker.run(stop))
        await until(lambda: tracker._swept_engines)
        metrics = await get(tracker, "/metrics")
        stop.set()
        await task

    assert "discovery_containers_registry_up 1.0" in metrics


async def test_process_of_a_daemon_works_on_without_its_metrics_port(tmp_path):
    async with FakeEngine(tmp_path / "engine.sock") as engine, FakeDaemon(tmp_path).serving() as daemon:
        with socket.create_server(("127.0.0.1", 0)) as other:
            daemon.greet(TrackerSettings((engine.url,), "h1", listen=f"127.0.0.1:{other.getsockname()[1]}"))
            stop = asyncio.Event()
            process = asyncio.create_task(main.serve(tmp_path, stop))
            await until(lambda: process.done() or Status in daemon.received)
            stop.set()
            await process

    [advice] = daemon.received[Status].conditions
    assert "containers.listen" in advice.remedy


async def test_daemon_with_other_settings_gets_no_status_from_the_old_process(tmp_path):
    with short_path(tmp_path) as path:
        calls = []
        daemon = Daemon(path, on_new_settings=lambda: calls.append("restart"))
        daemon._greeted(Greeting(TrackerSettings((), "h1")))
        daemon.on_greeting = lambda: calls.append("report")

        daemon._greeted(Greeting(TrackerSettings((), "h2")))

    assert calls == ["restart"]
    assert not daemon.is_greeted


async def test_link_cannot_change_the_privileged_settings(tmp_path):
    options = Containers(engines=("unix:///a",), private_projects=True, environment="staging")
    daemon = Daemon(tmp_path, lambda: None, lambda: options)

    daemon._greeted(Greeting(TrackerSettings(("unix:///b",), "h1", listen="127.0.0.1:1", overlay_public=True)))

    assert daemon.settings == TrackerSettings(("unix:///a",), "h1", private_projects=True, environment="staging")
    [problem] = daemon.conditions()
    assert "containers.environment" in problem.what


async def test_process_restarts_once_the_file_agrees_with_the_daemon_again(tmp_path):
    files = [Containers(environment="test"), Containers(environment="test"), Containers()]
    restarts = []
    daemon = Daemon(tmp_path, lambda: restarts.append(len(files)), lambda: files.pop(0))

    for _ in range(3):
        daemon._greeted(Greeting(TrackerSettings((), "h1")))

    assert restarts == [0]


def test_every_option_but_the_name_and_the_address_of_the_host_is_privileged():
    assert set(Containers.__struct_fields__) - set(PRIVILEGED) == {"host", "host_address"}


async def test_background_task_exception_terminates_agent(tmp_path: Path) -> None:
    async def fail() -> None:
        raise KeyError("internal error")

    agent = Tracker(TrackerSettings((f"unix://{tmp_path}/none",), "h1"), AsyncClient(["http://127.0.0.1:1"]))
    agent._tasks.spawn("test", fail())
    with pytest.raises(ExceptionGroup):
        await asyncio.wait_for(agent.run(asyncio.Event()), 30)


@pytest.mark.parametrize(
    "url",
    [
        "tcp://proxy",
        "tcp://:2375",
        "tcp://h:0",
        "tcp://u@h:1",
        "tcp://h:1/v1",
        "ssh://h:22",
        "unix://relative",
        "unix:///",
    ],
)
def test_engine_url_must_be_a_socket_or_a_tcp_address(url: str) -> None:
    result = CliRunner().invoke(group, ["track", "--engine", url])
    assert result.exit_code == 2
    assert "unix:///path/to/socket" in result.output


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], "Missing option '--engine'"),
        (["--engine", ","], "no engine configured"),
        (
            ["--engine", "tcp://proxy"],
            "invalid engine URL 'tcp://proxy': use unix:///path/to/socket or tcp://HOST:PORT",
        ),
        (["--engine", "unix:///d", "--host-address", "0.0.0.0"], "must not be the unspecified address"),
        (["--engine", "unix:///d", "--host-address", "host.example.com"], "must be an IPv4 or IPv6 address"),
        (["--engine", "unix:///d", "--listen", "9100"], "give a host too"),
        (["--engine", "unix:///d", "--ttl", "0.1"], "ttl must be 1 s to 24 h"),
        (["--engine", "unix:///d", "--namespace", "a b"], "namespace must be"),
        (["--engine", "unix:///d", "--server", "ftp://x"], "is not a server URL"),
    ],
)
def test_invalid_option_is_a_usage_error(options: list[str], expected: str) -> None:
    result = CliRunner().invoke(group, ["track", *options])
    assert result.exit_code == 2
    assert expected in " ".join(result.output.replace("│", " ").split())


@pytest.fixture
def started(monkeypatch):
    """What `discovery track` starts, in place of the log and the tracker."""
    parts = SimpleNamespace(log=Mock(), tracker=Mock())
    monkeypatch.setattr("discovery.cli.daemon.track.log.setup", parts.log)
    monkeypatch.setattr(main, "Tracker", parts.tracker)
    monkeypatch.setattr(main, "run_until_signal", lambda job: job(None))
    return parts


def test_options_become_settings_and_token_stays_in_its_file(tmp_path: Path, started: Any) -> None:
    token = tmp_path / "token"
    token.write_text("web.secret")
    arguments = ["--engine", "unix:///d", "--host", "h", "--token-file", str(token), "--log-format", "json"]
    result = CliRunner().invoke(group, ["track", *arguments, "--log-level", "error"])
    assert result.exit_code == 0, result.output
    settings, client, _ = started.tracker.call_args.args
    assert settings.host == "h"
    assert client.token == ""
    assert client._token_file._path == str(token)
    assert started.log.call_args.args == ("json", "error")


@pytest.mark.parametrize("flag", ["compose", "registrator", "registrator_internal", "registrator_strict"])
def test_source_option_is_off_by_default_and_becomes_a_setting(flag: str, started: Any) -> None:
    for options in ([], [f"--{flag.replace('_', '-')}"]):
        assert CliRunner().invoke(group, ["track", "--engine", "tcp://[::1]:2375/", *options]).exit_code == 0
    captured = [call.args[0] for call in started.tracker.call_args_list]
    assert [getattr(settings, flag) for settings in captured] == [False, True]
    assert captured[0].engines == ("tcp://[::1]:2375",)


def test_default_host_distinguishes_machines_with_same_hostname(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = []
    for machine in ("a", "b"):
        (tmp_path / machine).write_text(machine)
        monkeypatch.setattr("discovery.cli.daemon.track.MACHINE_ID", tmp_path / machine)
        names.append(default_host())
    monkeypatch.setattr("discovery.cli.daemon.track.MACHINE_ID", tmp_path / "none")
    assert len({*names, default_host()}) == 3
    assert all(name.startswith(default_host()) for name in names)
