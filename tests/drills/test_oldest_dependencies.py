"""The product works with the lower bounds of all its dependencies at once, which ``requirements/oldest.txt`` pins."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.requirements import require
from harness.dev.tree import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

OLDEST = ROOT / ".venv/oldest"
# The tests that run again with those versions: their paths, and the marks that select among them.
TESTS = {
    "secured-cluster": ("quick", "tests/integration/test_main_job.py"),
    "every-package": ("not slow", "tests/unit"),
    "adapters": ("slow", "tests/integration/test_python_adapters.py", "tests/integration/test_python_sessions.py"),
}
# These fail in urllib3 1.26 itself. It accepts a short body, and cannot verify an IP address with a given SSL context.
NEED_URLLIB3_2 = (
    "test_python_adapters.py::test_get_survives_a_failed_instance_which_is_then_avoided[truncate-requests]",
    "test_python_sessions.py::test_session_behaves_the_same_by_address_and_by_name[requests-context]",
    "test_python_sessions.py::test_connection_that_was_verified_for_one_name_serves_no_other[requests]",
)


def run(*command: str | Path) -> str:
    """Run a command. It and every process that it starts import the oldest versions first."""
    require(OLDEST.is_dir(), "the oldest dependencies: make test-long PARTS=oldest")
    environment = os.environ | {"PYTHONPATH": str(OLDEST), "TESTS_FULL": "0"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_processes_find_the_pinned_versions() -> None:
    code = "import sys, importlib.metadata as m; print(*(f'{name}=={m.version(name)}' for name in sys.argv[1:]))"
    pins = re.findall(r"^([\w-]+)==(\S+) \\$", (ROOT / "requirements/oldest.txt").read_text(), re.M)
    found = run(sys.executable, "-c", code, *(name for name, _ in pins))
    assert found.split() == [f"{name}=={version}" for name, version in pins]


def test_packages_can_be_built(tmp_path: Path) -> None:
    run("packaging/build-python", sys.executable, tmp_path)
    assert len(list(tmp_path.glob("*.whl"))) == 2


@pytest.mark.parametrize("subject", TESTS)
def test_tests_pass(subject: str) -> None:
    marks, *paths = TESTS[subject]
    options = ["-q", "-m", f"{marks} and not long and not system"]
    options += [f"--deselect=tests/integration/{test}" for test in NEED_URLLIB3_2]
    print(run(sys.executable, "-m", "pytest", *options, *paths).splitlines()[-1])
