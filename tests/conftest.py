"""Fixtures and hooks for all tests. ``docs/internals/testing.md`` describes the test suites."""

import asyncio
import gc
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import hypothesis
import pytest
import uvloop

import discovery.cluster.raft  # noqa: F401 - must come before any import of PySyncObj, which would patch the socket module
from discovery.base.system import resources
from harness.cluster import requirements
from harness.cluster.installations import Host
from harness.cluster.nodes import Cluster, Node, running_cluster, running_node
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.dev import slow_tests
from harness.scale import scaled

CI = os.environ.get("TESTS_FORBID_SKIPS") == "1"  # set by .ci/run
MUTATING = os.environ.get("TESTS_MUTATING") == "1"  # set by tests/mutate
# The paths, below tests/, of the tests that run parts of the daemon in their own process.
DAEMON_TESTS = re.compile(
    r"unit/(api|host/(agent|checks)|cluster/(catalog|feed|lease|raft|registry)|daemon/(edge|node))/"
    r"|unit/integrations/(consul|envoy(?!/mesh)|eureka|login|traefik)/"
    r"|unit/integrations/(syncs/test_(routes|reaper)|dns_primary/test_node_updates)"
    r"|integration/test_(dns_hub|raft|retention|rotation)"
)

# A slow machine is not a failure. CI uses fixed seeds, so that its result depends on the commit and not on chance.
hypothesis.settings.register_profile(
    "project",
    max_examples=scaled(40, 100),
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    print_blob=True,
    derandomize=CI,
)
# `make mutate` runs each test many times in one process, and has no use for the smallest failing example.
hypothesis.settings.register_profile(
    "mutation",
    hypothesis.settings.get_profile("project"),
    phases=[hypothesis.Phase.explicit, hypothesis.Phase.generate],
    report_multiple_bugs=False,
    suppress_health_check=list(hypothesis.HealthCheck),
    derandomize=True,
)
hypothesis.settings.load_profile("mutation" if MUTATING else "project")

os.environ["DISCOVERY_PROFILE"] = ""  # no test may use the machine's client profile
# Nor the configuration and the data of its daemon. A `discovery serve` without options keeps to its current directory.
os.environ["STATE_DIRECTORY"] = "discovery-data"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-slow-list", action="store_true", help="update tests/slow.txt for the tests that run")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # a worker of pytest-xdist sees only some of the tests
        config.pluginmanager.register(slow_tests.Timer())
    requirements.allowed = "not system" not in config.option.markexpr
    gc.set_threshold(50_000, 50, 100)  # as rarely as the daemon


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the marks that choose a test's suite.

    Fault drills, and tests that use ``require_root`` or ``require_tool``, are ``system``. Integration tests, and those
    in ``tests/slow.txt``, are ``slow`` unless they are marked ``quick``.
    """
    listed = slow_tests.read()
    for item in items:
        takes_long = item.path.parent.name == "integration" or slow_tests.function_of(item.nodeid) in listed
        if takes_long and not item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.slow)
        if item.path.parent.name == "drills" or {"require_root", "require_tool"} & set(item.fixturenames):
            item.add_marker(pytest.mark.system)
        if item.path.parent.name not in ("drills", "integration") and item.get_closest_marker("system"):
            is_found = re.search(r"require_root|require_tool|mark\.system", item.path.read_text())
            assert is_found, f"`make test-system` would miss {item.nodeid}: mark it with pytest.mark.system"


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run the daemon's code on uvloop, as the daemon does. Commands and clients use asyncio's own loop.

    Their transports differ. For example, asyncio leaks a connection that it accepted just before its server closed.
    """
    path = item.path.relative_to(Path(__file__).parent)
    if DAEMON_TESTS.match(path.as_posix()):
        return {"uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning thousands of collected tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Make a leaked socket fail the file that leaked it, and not a test that runs minutes later."""
    yield
    gc.collect(1)


@pytest.fixture(autouse=True)
def _forget_shortages() -> None:
    """A process reports a shortage for a while, so one that a test has caused would show in the next test's status."""
    resources._reported_s.clear()


@pytest.fixture(name="require_root")
def _require_root() -> Callable[[], None]:
    return requirements.require_root


@pytest.fixture(name="require_tool")
def _require_tool() -> Callable[[str, str], str]:
    return requirements.require_tool


def _serve_settings(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return the arguments of the closest ``serve`` mark. A fixture that a module shares sees only the module's."""
    mark = request.node.get_closest_marker("serve")
    return {} if mark is None else {"options": mark.args, **mark.kwargs}


@pytest.fixture(scope="module")
def secured(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    """Run a cluster of ``discovery init`` and ``join`` for the tests of a module, which use its client profile."""
    with secured_cluster(tmp_path_factory.mktemp("secured"), **_serve_settings(request)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def node(secured: SecuredCluster) -> Host:
    """Return the first node of the module's cluster."""
    return secured.node


@pytest.fixture(params=["node", "edge"])
def agent(request: pytest.FixtureRequest, secured: SecuredCluster) -> Iterator[Host]:
    """Run the test twice: at the module's node and at its edge, each with the client profile of that host."""
    host = getattr(secured, request.param)
    with patch.dict(os.environ, secured.environment(host)):
        yield host


@pytest.fixture(scope="module")
def open_node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Run a node without TLS and tokens, for a module that tests that mode or speaks plain HTTP itself."""
    with running_node(tmp_path_factory.mktemp("node"), **_serve_settings(request)) as node:
        yield node


@pytest.fixture(scope="module")
def nodes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three nodes without TLS and tokens, into which the tests of a module inject faults."""
    with running_cluster(tmp_path_factory.mktemp("nodes"), **_serve_settings(request)) as cluster:
        yield cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """Run three nodes without TLS and tokens, for one test that harms them."""
    with running_cluster(tmp_path, **_serve_settings(request)) as cluster:
        yield cluster


@pytest.fixture
def freed() -> Iterator[Callable[[Callable[[object], bool]], Awaitable[None]]]:
    """Disable the garbage collector, and return a function that waits until no matching new object is left.

    The daemon collects old objects rarely. Reference cycles in closed connections would pile up, and collecting them
    would then pause the event loop for seconds.
    """

    async def wait(matches: Callable[[object], bool]) -> None:
        deadline = asyncio.get_running_loop().time() + 20
        while left := [type(item) for item in gc.get_objects(0) if matches(item)]:
            assert asyncio.get_running_loop().time() < deadline, f"not freed: {left}"
            await asyncio.sleep(0.01)

    gc.disable()
    gc.collect()
    yield wait
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Iterator[None]:
    """In CI, fail a test that skips because root or a program is missing. The skip would hide untested code."""
    report = yield
    if CI and report.skipped and not hasattr(report, "wasxfail"):
        reason = str(report.longrepr[2])
        if re.search(r"\bneeds\b|\binstall", reason):
            report.outcome = "failed"
            report.longrepr = f"TESTS_FORBID_SKIPS=1 does not allow this skip: {reason}"
    return report
