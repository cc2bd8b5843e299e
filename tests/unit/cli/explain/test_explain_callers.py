"""``explain`` shows the callers that the real API lists."""

import time
from types import SimpleNamespace
from unittest import mock

import pytest

from discovery.base import errors
from discovery.base.model import Instance
from discovery.base.traffic.calls import CallerName, Tally, Update
from discovery.cli.common import callers


@pytest.fixture
def gather(site, monkeypatch):
    """Register ``db``, and return the source of the node's counts. The caller appN called it N minutes ago."""
    monkeypatch.setattr(callers, "WAIT_S", 30)  # the machine may be busy
    site.registry.register(Instance("default", "db", "d1", ("10.0.0.1",)))
    tallies = []
    for number in range(1, 13):
        caller = CallerName("service", "blog", f"app{number}", "blog")
        seen_ms = int(time.time() - 60 * number) * 1000
        tallies.append(Tally("default", "db", "80/tcp", caller, connections=7, last_seen_ms=seen_ms))
    gather = mock.AsyncMock(return_value={"h2": Update("run", 0, 1, tallies=tuple(tallies))})
    site.registry.agents = SimpleNamespace(calls=SimpleNamespace(gather=gather), lags=mock.AsyncMock(return_value={}))
    return gather


async def test_ten_latest_callers_are_shown(site, gather):
    text = (await site.text("explain", "db", "--skip-resolver")).stdout

    _, *rows, more, advice = text.partition("Recent callers:\n")[2].splitlines()
    assert [row.split()[1] for row in rows] == [f"blog/app{number}" for number in range(1, 11)]
    assert more == "  and 2 more"
    assert advice.endswith("discovery calls default/db")


async def test_json_has_all_that_calls_lists(site, gather):
    listed = await site.run("calls", "db")

    assert len(listed["calls"]) == 12
    assert (await site.explain("db"))["callers"] == listed


async def test_failure_to_list_the_callers_changes_nothing_else(site, gather):
    gather.side_effect = errors.NotApplied("no leader")

    assert "Recent callers" not in (await site.text("explain", "db", "--skip-resolver")).stdout
    assert (await site.explain("db"))["callers"] is None
