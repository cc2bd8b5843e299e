"""Requirements of system tests, and how the test suites treat them."""

import os
import subprocess
import sys
import unittest
from pathlib import Path

import pytest

from harness.cluster import requirements

CONFTEST = Path(__file__).parents[3] / "conftest.py"
WITH_FIXTURE = "def test_it(require_tool):\n    require_tool('no-such-tool', 'some-package')\n"
UNMARKED = "from harness.cluster.requirements import require_root\ndef test_it():\n    require_root()\n"


@pytest.fixture(autouse=True)
def _allowed(monkeypatch):
    monkeypatch.setattr(requirements, "allowed", True)


def test_require_tool_returns_path():
    assert Path(requirements.require_tool("sh", "dash")).name == "sh"


def test_require_tool_skips_and_names_package():
    with pytest.raises(unittest.SkipTest, match="needs nothing-like-this: apt-get install some-package"):
        requirements.require_tool("nothing-like-this", "some-package")


def test_require_client_skips_until_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(requirements, "CLIENTS", tmp_path)
    program = tmp_path / "bin" / "envoy"
    with pytest.raises(unittest.SkipTest, match="needs envoy: make clients"):
        requirements.require_client("envoy")
    program.parent.mkdir()
    program.touch(mode=0o755)
    assert requirements.require_client("envoy") == str(program)


def test_require_root_skips_for_other_users(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    requirements.require_root()
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(unittest.SkipTest, match="root"):
        requirements.require_root()


def run_pytest(folder, source, markers, ci="0"):
    (folder / "conftest.py").write_text(CONFTEST.read_text())
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = system\n")
    (folder / "test_it.py").write_text(source)
    command = [sys.executable, "-P", "-m", "pytest", "-rs", "-p", "no:cacheprovider", "-m", markers]
    environment = {**os.environ, "TESTS_FORBID_SKIPS": ci, "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(("ci", "outcome"), [("0", "1 skipped"), ("1", "1 failed")])
def test_missing_tool_fails_only_in_ci(tmp_path, ci, outcome):
    output = run_pytest(tmp_path, WITH_FIXTURE, "system", ci)
    assert outcome in output
    assert "apt-get install some-package" in output


def test_unmarked_system_test_fails_in_quick_suite(tmp_path):
    output = run_pytest(tmp_path, UNMARKED, "not system")
    assert "1 failed" in output
    assert "mark it with @pytest.mark.system" in output
