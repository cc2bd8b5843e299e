"""c-ares with its cache, which keeps NODATA for an hour unless the response has a record besides the SOA."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.requirements import CLIENTS, require, require_tool
from harness.waiting import eventually

pytestmark = pytest.mark.long

PREFIX = CLIENTS / "conda-slow"
Lookup = Callable[[str], str]


@pytest.fixture
def lookup(agent: Node, tmp_path: Path) -> Iterator[Lookup]:
    """A function that returns the first address of a name, or the error."""
    require((PREFIX / "include/ares.h").exists(), "c-ares: make .clients/bin/nomad")
    source, program = Path(__file__).with_name("probes") / "cares.c", tmp_path / "cares"
    library = [f"-I{PREFIX}/include", f"-L{PREFIX}/lib", f"-Wl,-rpath,{PREFIX}/lib", "-lcares"]
    subprocess.run([require_tool("cc", "gcc"), "-o", program, source, *library], check=True)
    command = [str(program), f"{agent.host}:{agent.dns_port}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as probe:

        def first_address(name: str) -> str:
            assert probe.stdout is not None
            print(f"{name}.", file=probe.stdin, flush=True)
            return probe.stdout.readline().strip()

        yield first_address


@pytest.mark.parametrize("has_wildcard", [False, True], ids=["alone", "with names below"])
def test_alias_resolves_once_its_service_has_an_instance(agent: Node, lookup: Lookup, has_wildcard: bool) -> None:
    service = f"late-{agent.id}-{int(has_wildcard)}"
    alias = f"{service}.cluster.local"
    run_cli("service", "set", service, "--alias", alias, *(["--alias", f"*.{alias}"] if has_wildcard else []))
    assert lookup(alias) in ("Domain name not found", "DNS server returned answer with no data")
    agent.register(service, "a", "10.0.0.7")
    eventually(lambda: lookup(alias) == "10.0.0.7", 10, "the end of the negative caching")
