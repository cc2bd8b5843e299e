"""The status that a series of probe results gives a container."""

import asyncio
from unittest.mock import Mock

import pytest

from discovery.checks.probes import Prober
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.checker import ClaimChecker
from discovery.model import Check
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
    checker = ClaimChecker(reconciler, "h1", Mock(), Mock(start=asyncio.create_task))
    check = Check("tcp", 80, target="127.0.0.1", interval_ms=1, successes=2, failures=3)
    checker.set_claims("c", [Claim(("default", "web", "c"), "c", "web", "", {}, "ready", (check,))], Mock())
    await until(lambda: len(seen) == len(results))
    checker.set_claims("c", [], Mock())
    assert "".join(seen) == expected
