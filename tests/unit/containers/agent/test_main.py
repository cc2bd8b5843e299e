"""The agent as a whole, in this process: what its listener tells, and how it ends."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from click.testing import CliRunner

from discovery.cli.daemon.agent import default_host
from discovery.cli.root import group
from discovery.containers.agent.main import Agent
from discovery.containers.model.settings import Settings, validate_settings
from harness.containers.samples import ID, inspection
from harness.fakes.container_engine import FakeEngine


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Agent]:
    """An agent of an engine with one container of ours, without a registry."""
    async with FakeEngine(tmp_path / "engine.sock") as engine:
        state = {"Status": "running", "Pid": os.getpid(), "StartedAt": "1"}
        engine.containers[ID] = inspection(State=state)
        bad = "f" * 64
        engine.containers[bad] = inspection(Id=bad, State=state, Config={"Labels": {"discovery.port": "x"}})
        ready = asyncio.Event()
        settings = Settings((engine.url,), ("http://127.0.0.1:1",), "h1", listen="127.0.0.1:0")
        agent = Agent(settings, ready.set)
        task = asyncio.create_task(agent.run())
        async with asyncio.timeout(30):
            await ready.wait()
        yield agent
        os.kill(os.getpid(), signal.SIGTERM)
        async with asyncio.timeout(30):
            await task


async def get(agent: Agent, path: str) -> Any:
    assert agent.listen_address is not None
    host, port = agent.listen_address
    async with aiohttp.ClientSession() as session, session.get(f"http://{host}:{port}{path}") as answer:
        assert answer.status == 200
        return await (answer.json() if answer.content_type == "application/json" else answer.text())


async def test_its_listener_tells_what_it_sees(running: Agent) -> None:
    path = running._settings.engines[0].removeprefix("unix://")
    health = await get(running, "/healthz")
    assert health == {"engines": {path: {"listed": True, "living": 2}}, "registered": 0, "registry": False}
    kinds: set[str] = set()
    async with asyncio.timeout(30):
        while not {"engine_up", "refused", "registry_away"} <= kinds:
            kinds = {one["kind"] for one in (await get(running, "/events"))["events"]}
            await asyncio.sleep(0.01)
    metrics = await get(running, "/metrics")
    assert f'discovery_containers_engine_up{{engine="{path}"}} 1.0' in metrics
    assert "discovery_containers_refused 1.0" in metrics
    assert "discovery_containers_registry_up 0.0" in metrics


async def test_what_a_task_raises_ends_the_agent_rather_than_being_lost(tmp_path: Path) -> None:
    async def fail() -> None:
        raise KeyError("a fault of ours")

    agent = Agent(Settings((f"unix://{tmp_path}/none",), ("http://127.0.0.1:1",), "h1"))
    agent._tasks.start(fail())
    with pytest.raises(ExceptionGroup):
        await asyncio.wait_for(agent.run(), 30)


@pytest.mark.parametrize("url", ["tcp://127.0.0.1:2375", "unix://relative", "unix:///", "/run/docker.sock"])
def test_an_engine_is_a_unix_socket(url: str) -> None:
    assert "unix:///path/to/socket" in validate_settings(Settings((url,), (), "h1"))[0]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ([], "Missing option '--engine'"),
        (["--engine", "tcp://127.0.0.1:2375"], "is no engine: write unix:///path/to/socket"),
        (["--engine", "unix:///d", "--host-address", "0.0.0.0"], "must not be the unspecified address"),
        (["--engine", "unix:///d", "--host-address", "host"], "must be an IPv4 or IPv6 address"),
        (["--engine", "unix:///d", "--listen", "9100"], "must be an IP address and a port"),
        (["--engine", "unix:///d", "--ttl", "0.1"], "ttl must be 1 s to 24 h"),
        (["--engine", "unix:///d", "--namespace", "a_b"], "namespace must be"),
        (["--engine", "unix:///d", "--server", "ftp://x"], "is no server"),
    ],
)
def test_an_option_that_makes_no_sense_is_named_before_anything_starts(options: list[str], said: str) -> None:
    done = CliRunner().invoke(group, ["agent", *options])
    assert done.exit_code == 2
    assert said in " ".join(done.output.replace("│", " ").split())


def test_its_options_are_its_settings_and_the_token_stays_in_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, given = tmp_path / "token", list[Settings]()
    token.write_text("web.secret")
    monkeypatch.setattr("discovery.cli.daemon.agent.log.setup", lambda *_, **__: None)
    monkeypatch.setattr("discovery.containers.agent.main.run", lambda settings, ready: given.append(settings))
    line = ["--engine", "unix:///d", "--host", "h", "--token-file", str(token), "--log-format", "json"]
    done = CliRunner().invoke(group, ["agent", *line, "--log-level", "error"])
    assert done.exit_code == 0, done.output
    [found] = given
    assert (found.host, found.token, found.token_file) == ("h", "", str(token))
    assert (found.log_format, found.log_level) == ("json", "error")


def test_without_an_engine_there_is_nothing_to_do() -> None:
    assert validate_settings(Settings((), (), "h1"))
    assert not validate_settings(Settings(("unix:///run/docker.sock",), (), "h1"))


def test_the_hosts_name_tells_machines_of_one_name_apart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = []
    for machine in ("a", "b"):
        (tmp_path / machine).write_text(machine)
        monkeypatch.setattr("discovery.cli.daemon.agent.MACHINE_ID", tmp_path / machine)
        names.append(default_host())
    monkeypatch.setattr("discovery.cli.daemon.agent.MACHINE_ID", tmp_path / "none")
    assert len({*names, default_host()}) == 3
    assert all(name.startswith(default_host()) for name in names)
