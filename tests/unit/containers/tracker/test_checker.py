"""The status that a series of probe results gives a container."""

import asyncio
from unittest.mock import Mock

import pytest

from discovery.base.model import Check
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.checker import ClaimChecker
from discovery.host.checks.probes import Prober
from harness.waiting import until


@pytest.mark.parametrize(("results", "expected"), [("+--+---+-++", "++++++----+"), ("-++", "--+")])
async def test_first_result_decides_and_later_ones_must_repeat(monkeypatch, results, expected):
    reconciler, remaining, seen = Mock(), list(results), []

    async def attempt(*_, **__):
        _container, claims, _cause = reconciler.set_claims.call_args.args
        seen.extend("+" if claim.status == "ready" else "-" for claim in claims)
        if not remaining:
            await asyncio.Event().wait()
        return Mock(status="passing" if remaining.pop(0) == "+" else "critical")

    monkeypatch.setattr(Prober, "attempt", attempt)
    checker = ClaimChecker(reconciler, "h1", Mock(), Mock(spawn=lambda name, work: asyncio.create_task(work)))
    check = Check("tcp", 80, target="127.0.0.1", interval_ms=1, successes=2, failures=3)
    checker.set_claims("c", [Claim(("default", "web", "c"), "c", "web", "", {}, "ready", (check,))], Mock())
    await until(lambda: len(seen) == len(results))
    checker.set_claims("c", [], Mock())
    assert "".join(seen) == expected


@pytest.mark.parametrize(("results", "expected"), [("+-+----+", ".x.xxx.."), ("--+", "...")])
async def test_failed_probe_is_a_doubt_until_one_passes_or_the_status_has_changed(monkeypatch, results, expected):
    remaining = list(results)
    seen = []

    async def attempt(*_, **__):
        if len(remaining) < len(results):
            seen.append("x" if list(checker.failing()) == [key] else ".")
        if not remaining:
            await asyncio.Event().wait()
        return Mock(status="passing" if remaining.pop(0) == "+" else "critical")

    monkeypatch.setattr(Prober, "attempt", attempt)
    checker = ClaimChecker(Mock(), "h1", Mock(), Mock(spawn=lambda name, work: asyncio.create_task(work)))
    key = ("default", "web", "c")
    check = Check("tcp", 80, target="127.0.0.1", interval_ms=1, failures=3)
    checked = Claim(key, "c", "web", "", {}, "ready", (check,))
    unchecked = Claim(("default", "admin", "c"), "c", "web", "", {}, "ready")

    checker.set_claims("c", [checked, unchecked], Mock())
    await until(lambda: len(seen) == len(results))
    checker.set_claims("c", [], Mock())

    assert "".join(seen) == expected


def test_change_of_health_is_announced_before_the_new_status():
    seen = []
    sink = Mock(set_claims=lambda container, claims, cause: seen.extend(claim.status for claim in claims))
    checker = ClaimChecker(sink, "h1", Mock(), Mock())
    checker.on_health_change = seen.append

    for status in ("not_ready", "not_ready", "ready"):
        checker.set_claims("c", [Claim(("default", "web", "c"), "c", "web", "", {}, status)], Mock())

    assert seen == ["not_ready", "not_ready", "c", "ready"]
