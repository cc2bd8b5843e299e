"""What every test may ask for by name: ``require_root()`` and ``require_tool("dig", "bind9-dnsutils")``.

Without it the test is skipped. In CI, where everything is installed, that is a failure: it would hide what is untested.
"""

from __future__ import annotations

import asyncio
import gc
import os
import re
from collections.abc import Awaitable, Callable, Iterator

import hypothesis
import pytest

import discovery.raft  # noqa: F401 - before any test has PySyncObj imported as it is: it would patch socket
from harness.cluster import requirements

CI = os.environ.get("DISCOVERY_CI") == "1"  # set by .ci/run

hypothesis.settings.register_profile("house", deadline=None, print_blob=True)  # a busy machine is no counterexample
hypothesis.settings.load_profile("house")


@pytest.fixture(name="require_root")
def _require_root() -> Callable[[], None]:
    return requirements.require_root


@pytest.fixture(name="require_tool")
def _require_tool() -> Callable[[str, str], str]:
    return requirements.require_tool


@pytest.fixture
def freed() -> Iterator[Callable[[Callable[[object], bool]], Awaitable[None]]]:
    """Disable the garbage collector, and return a function that waits until no matching new object is left.

    The daemon collects old objects rarely. Reference cycles in closed connections would pile up, and collecting them
    would then pause the event loop for seconds.
    """

    async def wait(matches: Callable[[object], bool]) -> None:
        deadline = asyncio.get_running_loop().time() + 20
        while left := [type(one) for one in gc.get_objects(0) if matches(one)]:
            assert asyncio.get_running_loop().time() < deadline, f"not freed: {left}"
            await asyncio.sleep(0.01)

    gc.disable()
    gc.collect()
    yield wait
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Iterator[None]:
    """In CI, whoever skips because he needs something of the machine fails."""
    report = yield
    if CI and report.skipped and not hasattr(report, "wasxfail"):
        reason = str(report.longrepr[2])
        if re.search(r"\bneeds\b|\binstall", reason):
            report.outcome = "failed"
            report.longrepr = f"DISCOVERY_CI=1 does not allow this skip: {reason}"
    return report
