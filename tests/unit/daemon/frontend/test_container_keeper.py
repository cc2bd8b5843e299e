"""What the daemon does for real processes while its container process is silent."""

import asyncio
import os
import subprocess
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from discovery.base.system import syscalls
from discovery.base.traffic.projects import CallerGroup
from discovery.containers.linux import pidfd
from discovery.containers.model.messages import LeasedInstance, Watched, WatchedContainer
from discovery.daemon.frontend import container_keeper
from harness.api.registry import MemoryRegistry
from harness.waiting import until

WEB = LeasedInstance(("shop", "web", "a"), "00000000000000ab", 0.003)
CALLERS = {"172.18.0.2": CallerGroup("shop")}
HEARTBEAT = ("POST", "heartbeats")
REMOVAL = ("DELETE", "namespaces/shop/services/web/instances/a")


class Daemon:
    """A keeper, and the link that it uses."""

    def __init__(self, directory):
        self.silent_s = 60
        self.has_callers = False
        self.requests = []
        self.link = SimpleNamespace(on=lambda kind, handler: setattr(self, "receive", handler))
        self.keeper = container_keeper.ContainerKeeper(directory, self, MemoryRegistry(), lambda: None)

    async def request(self, method, path, query=None, body=None):
        self.requests.append((method, path))
        return 200

    async def __aenter__(self):
        self._task = asyncio.create_task(self.keeper.run())
        await asyncio.sleep(0)
        return self

    async def __aexit__(self, *_):
        self._task.cancel()
        await asyncio.wait([self._task])


@pytest.fixture(autouse=True)
def quickly(monkeypatch, tmp_path):
    monkeypatch.setattr(container_keeper, "TICK_S", 0.001)
    monkeypatch.setattr(container_keeper, "SILENCE_S", 0.001)
    (tmp_path / "overlay").mkdir()


@pytest.fixture
def process():
    with subprocess.Popen(["/bin/sleep", "60"]) as child:
        yield child
        child.kill()


def watched(process, identity_offset=0):
    with open(syscalls.pidfd_open(process.pid), "rb") as file:
        identity = os.fstat(file.fileno()).st_ino + identity_offset
    return Watched(pidfd.pid_space(), {"c1": WatchedContainer(process.pid, identity, (WEB,), CALLERS)})


async def test_container_is_renewed_until_it_exits_and_is_then_removed(tmp_path, process):
    async with Daemon(tmp_path) as daemon:
        daemon.receive(watched(process))
        await until(lambda: daemon.requests.count(HEARTBEAT) > 1)
        assert daemon.keeper.callers() == CALLERS

        process.kill()
        await until(lambda: REMOVAL in daemon.requests)
        await asyncio.sleep(0.01)

        assert daemon.requests[-1] == REMOVAL
        assert daemon.requests.count(REMOVAL) == 1
        assert daemon.keeper.callers() == {}


async def test_daemon_sends_nothing_while_the_process_reports(tmp_path, process):
    async with Daemon(tmp_path) as daemon:
        daemon.silent_s = 0
        daemon.receive(watched(process))
        process.kill()
        await until(lambda: not daemon.keeper.callers())
        await asyncio.sleep(0.01)

        assert daemon.requests == []


async def test_other_process_with_the_pid_proves_nothing(tmp_path, process):
    async with Daemon(tmp_path) as daemon:
        daemon.receive(watched(process, identity_offset=1))
        await until(lambda: daemon.requests)

        assert daemon.requests == [REMOVAL]


async def test_pid_of_another_boot_proves_nothing(tmp_path, process):
    async with Daemon(tmp_path) as daemon:
        daemon.receive(replace(watched(process), pid_space="another"))
        await asyncio.sleep(0.01)

        assert daemon.requests == []
        assert daemon.keeper.callers() == {}


@pytest.mark.parametrize("has_identities", [True, False])
async def test_next_daemon_takes_over_only_if_it_can_recognize_the_processes(
    tmp_path, process, monkeypatch, has_identities
):
    monkeypatch.setattr(pidfd, "has_identities", lambda: has_identities)
    async with Daemon(tmp_path) as daemon:
        daemon.receive(watched(process))
        await until((tmp_path / "overlay/watched.json").exists)

    async with Daemon(tmp_path) as daemon:
        assert bool(daemon.keeper.callers()) == has_identities
