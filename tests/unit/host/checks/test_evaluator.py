"""Which results an agent may report for a check."""

from __future__ import annotations

import pytest

from discovery.checks.allowlist import Allowlist
from discovery.checks.evaluator import Evaluator
from discovery.checks.results import ConsulCheck, Script
from discovery.checks.scheduler import Probe
from discovery.checks.scripts import Scripts
from discovery.checks.subjects import CheckedConsul
from discovery.model import Check
from discovery.store import Store


async def evaluate(record, address, scripts=None):
    evaluator = Evaluator("e1", lambda: address, Allowlist(()), None, scripts=scripts)
    return await evaluator.run(Probe(CheckedConsul(record), 0, 0, record.check, record.check.target), Store())


@pytest.mark.parametrize(("address", "status"), [("", None), ("127.0.0.9", "critical")])
async def test_refused_target_is_no_failure_until_the_agent_knows_its_address(address, status):
    outcome = await evaluate(ConsulCheck("k", "web", Check("tcp", 9, target="127.0.0.2"), "e1", "host"), address)
    assert (outcome and outcome.status) == status


async def test_script_of_another_agent_does_not_run_a_command_with_the_same_id(tmp_path):
    scripts, check = Scripts(enabled=True), Check("alias", 0)
    scripts.replace({"c": Script(("touch", str(tmp_path / "ran")), check)})
    outcome = await evaluate(scripts.bind(ConsulCheck("k", "web", check, "e2", "host", script_id="c")), "", scripts)
    assert (outcome.status, (tmp_path / "ran").exists()) == ("critical", False)
