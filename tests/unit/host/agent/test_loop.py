"""The loop that registers and renews an agent."""

import asyncio
import logging

import pytest
from msgspec.structs import replace

from discovery.base import errors
from discovery.base.reserved_keys.agents import COPIED_ID, HEARTBEAT_S, TAKEN_NAME, AgentInfo
from discovery.host.agent import loop as agent_loop
from discovery.host.agent.loop import AgentLoop


class Cluster:
    """A transport that records its calls and raises the queued errors."""

    def __init__(self) -> None:
        self.agent: AgentInfo | None = AgentInfo("h4", "10.0.0.4")
        self.calls: asyncio.Queue[str] = asyncio.Queue()
        self.errors: list[errors.RegistryError] = []
        self.loop = AgentLoop(lambda: self.agent, self)

    async def register(self, agent: AgentInfo) -> str:
        self._record(f"register {agent.address}")
        return agent.address

    async def renew(self, name: str, registration: str) -> None:
        self._record(f"renew {registration}")

    def _record(self, call: str) -> None:
        self.calls.put_nowait(call)
        if self.errors:
            raise self.errors.pop(0)

    async def run(self, calls: int) -> list[str]:
        """Run the loop without its pauses until it has made this many calls."""
        task = asyncio.create_task(self.loop.run())
        seen = []
        while len(seen) < calls:
            self.loop.wake()
            seen.append(await asyncio.wait_for(self.calls.get(), 30))
        task.cancel()
        return seen


async def test_outage_keeps_registration_and_loss_renews_it() -> None:
    cluster = Cluster()
    assert await cluster.run(2) == ["register 10.0.0.4", "renew 10.0.0.4"]
    cluster.errors = [errors.NotApplied("no leader"), errors.TooManyRequests("slow down")]
    assert (await cluster.run(2), cluster.loop.registered) == (["renew 10.0.0.4"] * 2, True)
    cluster.errors = [errors.NotFound("expired")]
    assert await cluster.run(3) == ["renew 10.0.0.4", "register 10.0.0.4", "renew 10.0.0.4"]


async def test_changed_description_is_registered_and_renewed_at_shutdown() -> None:
    cluster = Cluster()
    await cluster.run(1)
    assert cluster.agent is not None
    cluster.agent = replace(cluster.agent, address="10.0.0.5")
    assert await cluster.run(1) == ["register 10.0.0.5"]
    await cluster.loop.renew_last()
    assert cluster.calls.get_nowait() == "renew 10.0.0.5"


async def test_registration_is_logged_only_if_it_is_new_or_has_another_address(caplog) -> None:
    caplog.set_level(logging.INFO)
    cluster = Cluster()
    await cluster.run(1)
    cluster.agent = replace(cluster.agent, ca="another")
    await cluster.run(1)
    assert caplog.text.count("registered as agent") == 1

    cluster.agent = replace(cluster.agent, address="10.0.0.5")
    await cluster.run(1)
    assert caplog.text.count("registered as agent") == 2

    cluster.errors = [errors.NotFound("expired")]
    await cluster.run(2)
    assert caplog.text.count("registered as agent") == 3


async def test_host_that_is_moving_does_not_renew_at_shutdown() -> None:
    cluster = Cluster()
    await cluster.run(1)
    cluster.agent = AgentInfo("h4", "10.0.0.5")
    await cluster.loop.renew_last()
    assert cluster.calls.empty()


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (errors.Forbidden("denied"), "register:system/agents"),
        (errors.Conflict("use another --id"), "use another --id"),
    ],
)
async def test_refusal_is_logged_once_and_retried(
    error: errors.RegistryError, remedy: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster()
    cluster.errors = [error] * 3
    await cluster.run(3)
    [warning] = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert (remedy in warning, cluster.loop.registered) == (True, False)
    await cluster.run(1)
    assert (cluster.loop.registered, cluster.loop.refusal) == (True, "")


@pytest.mark.parametrize(("kind", "lasts"), [(errors.TooManyRequests, False), (errors.Conflict, True)])
async def test_only_a_refused_name_stays_contested_during_an_outage(
    kind: type[errors.RegistryError], lasts: bool
) -> None:
    cluster = Cluster()
    cluster.errors = [kind("any text", (TAKEN_NAME, COPIED_ID)), errors.NotApplied("no leader")]
    await cluster.run(1)
    assert cluster.loop.is_contested
    await cluster.run(1)
    assert cluster.loop.is_contested == lasts
    assert [condition.name for condition in cluster.loop.conditions()] == ["duplicate_id"] * lasts


async def test_invalid_name_or_id_is_no_duplicate() -> None:
    cluster = Cluster()
    cluster.errors = [errors.InvalidInput("invalid", (errors.FieldError("name", "?"), errors.FieldError("id", "?")))]
    await cluster.run(1)
    assert cluster.loop.refusal == "invalid"
    assert not cluster.loop.is_duplicate
    assert not cluster.loop.is_contested


async def test_readiness_does_not_hang_on_registration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_loop, "READY_WAIT_S", 0.01)
    cluster = Cluster()
    cluster.agent = None
    assert await cluster.loop._step() < HEARTBEAT_S
    await asyncio.wait_for(cluster.loop.wait_decided(), 30)
    assert (cluster.loop.registered, cluster.calls.empty()) == (False, True)
