"""The GitHub Actions workflow is valid, and tests what the project supports."""

import subprocess

import pytest
import yaml

from harness.cluster.requirements import CLIENTS, require
from harness.dev.tree import ROOT

WORKFLOW = ROOT / ".github/workflows/test.yml"


def test_workflow_runs_the_test_command_on_the_required_python():
    job = yaml.safe_load(WORKFLOW.read_text())["jobs"]["test"]
    assert {"python-version-file": ".python-version"} in [step.get("with") for step in job["steps"]]
    required = (ROOT / ".python-version").read_text().strip()
    assert f'requires-python = ">={required}"' in (ROOT / "pyproject.toml").read_text()
    assert {"run": "make test"} in job["steps"]
    assert {"run": "make test-slow"} in job["steps"]


@pytest.mark.system
def test_actionlint_accepts_the_workflow():
    actionlint = CLIENTS / "bin/actionlint"
    require(actionlint.exists(), "actionlint: make programs")
    result = subprocess.run([actionlint, WORKFLOW], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
