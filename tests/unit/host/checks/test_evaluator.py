"""Which results an agent may report for a check."""

import pytest

from discovery.base.model import Check
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.checks.results import ConsulCheck, Script
from discovery.cluster.store import Store
from discovery.host.checks.evaluator import Evaluator
from discovery.host.checks.scheduler import Probe
from discovery.host.checks.scripts import Scripts
from discovery.host.checks.subjects import CheckedConsul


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
