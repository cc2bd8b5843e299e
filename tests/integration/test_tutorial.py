"""The README and the tutorial, followed on empty machines in namespaces."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.cluster.setup_hosts import machines
from harness.dev.tree import ROOT
from harness.guides import Reader, steps
from harness.waiting import eventually

pytestmark = pytest.mark.system
TUTORIAL = (ROOT / "docs/tutorial.md").read_text()
START = "discovery dev --data-dir .run"  # test_make_run.py covers `make run`, which starts the same processes


@pytest.fixture(autouse=True)
def tools(require_tool: Callable[[str, str], str]) -> None:
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")


def follow(reader: Reader, *titles: str) -> None:
    for title in titles:
        reader.follow(steps(TUTORIAL, title))


def test_first_screen_of_the_readme(tmp_path: Path) -> None:
    with machines(tmp_path, ["laptop"]) as [laptop], contextlib.closing(Reader([laptop])) as reader:
        laptop.start(START, "dev.log")
        eventually(lambda: "Press Ctrl-C to stop" in (laptop.folder / "dev.log").read_text(), 90, "the cluster")
        reader.follow(steps((ROOT / "README.md").read_text(), "discovery"))
        assert "expired" in laptop.output("discovery events web")


def test_tutorial_on_one_machine(tmp_path: Path) -> None:
    assert f"`{START}`" in TUTORIAL
    with machines(tmp_path, ["laptop"]) as [laptop], contextlib.closing(Reader([laptop])) as reader:
        cluster = laptop.start(f"echo $$ >dev.pid; exec {START}", "dev.log")
        eventually(lambda: "Press Ctrl-C to stop" in (laptop.folder / "dev.log").read_text(), 90, "the cluster")
        follow(reader, "1. Start a cluster", "2. Register and resolve", "3. Kill an instance", "4. Kill the leader")
        laptop.output("kill -INT $(cat dev.pid)")
        assert cluster.wait(60) == 0
        follow(reader, "On one machine", "6. Give a service a token")
        assert not (laptop.folder / "etc/discovery").exists()


@pytest.mark.long
def test_tutorial_on_three_hosts(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "n3"]) as hosts, contextlib.closing(Reader(hosts)) as reader:
        follow(reader, "On three hosts", "6. Give a service a token")
