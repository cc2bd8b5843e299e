"""What programs find by the resolver of their language, with one nameserver line: names inside and outside the zone.

Go has a resolver of its own (netgo), Java one for SRV (JNDI), Node one in c-ares (`resolve*`); Python and Rust ask the
C library. Each program looks all its names up in one run and says what came, by which kind of error, and how fast.
"""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.build import OUT, build, cache
from harness.cluster.nodes import eventually
from harness.cluster.requirements import require_tool
from harness.containers.netns import OUTSIDE_ADDRESSES, OUTSIDE_NAME, Container, forwarding_container

pytestmark = pytest.mark.timeout(300)  # the first build of a Go program on a machine compiles Go's library

PROBES = Path(__file__).with_name("probes")
ZONE = "svc.cluster.local"
MANY = [f"10.2.0.{number}" for number in range(1, 101)]
SOON_S = 4.0  # what is asked at another server, or waited for in vain, takes 5 s and more; seen: at most 0.1
HERE = [f"web.default.{ZONE}.", "web", "web.default", f"web.default.{ZONE}", "WeB"]
NOWHERE = ["absent", "absent.default", f"absent.default.{ZONE}", "absent.example.com", "a.invalid"]
EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "java.security"
JAVA_KEEPS_S, JAVA_DENIES_S = 30.0, 10.0  # how long Java goes on with an answer unless told otherwise
# Resolvers that go by the search list of resolv.conf, each with what else it can.
LANGUAGES = ["go", "java", "node", "python", "rust"]
SRV = ["go", "java", "node"]


@dataclass(frozen=True)
class Found:
    """What a program said about one name."""

    records: list[str]
    error: str
    seconds: float


Find = Callable[[str, str], Found]


def go() -> list[str]:
    line = [require_tool("go", "golang-go"), "build", "-tags", "netgo", "-o", OUT]
    settings = {"CGO_ENABLED": "0", "GO111MODULE": "off", "GOTOOLCHAIN": "local", "GOCACHE": str(cache() / "go")}
    return [str(build(PROBES / "probe.go", line, {**settings, "GOFLAGS": ""}))]


def java() -> list[str]:
    classes = build(PROBES / "Probe.java", [require_tool("javac", "default-jdk-headless"), "-d", OUT])
    quick = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto")
    return [require_tool("java", "default-jdk-headless"), *quick, "-cp", str(classes), "Probe"]


def node() -> list[str]:
    return [require_tool("node", "nodejs"), str(PROBES / "probe.mjs")]


def python() -> list[str]:
    return [sys.executable, "-P", str(PROBES / "probe.py")]


def rust() -> list[str]:
    return [str(build(PROBES / "probe.rs", [require_tool("rustc", "rustc"), "--edition", "2021", "-o", OUT]))]


COMMANDS: Mapping[str, Callable[[], list[str]]] = {"go": go, "java": java, "node": node, "python": python, "rust": rust}


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    with forwarding_container(tmp_path_factory.mktemp("languages")) as made:
        made.register("web", "a", address="10.1.2.3", ports={"http": 8080})
        made.register("web", "b", address="10.1.2.4", ports={"http": 8081})
        made.register("dual", "a", addresses=["10.1.2.5", "fd00::7"])
        made.register("six", "a", address="fd00::8")
        made.register("down", "a", address="10.1.2.9", status="not_ready")
        made.configure_service("default", "door", type="external", external_name=OUTSIDE_NAME)
        for number, address in enumerate(MANY):
            made.register("many", f"i{number}", address=address, ports={"http": 9000 + number})
        yield made


@pytest.fixture(scope="module")
def find(host: Container) -> Find:
    """What a language's program found for a name; each runs once, with all names that any test asks for."""
    names = [*HERE, *NOWHERE, "dual", "six", "down", "many", OUTSIDE_NAME, "WWW.Example.com.", "door", "localhost"]
    services = [f"srv:_http._tcp.{name}.default.{ZONE}" for name in ("web", "many", "absent")]
    cares = [f"{way}:{name}.default.{ZONE}" for name in ("web", "dual", "many", "absent") for way in ("a", "aaaa")]
    cares += [f"{way}:{name}" for name in (OUTSIDE_NAME, "absent.example.com") for way in ("a", "aaaa")]

    @functools.cache
    def run(language: str) -> dict[str, Found]:
        asked = [*names, *(services if language in SRV else []), *(cares if language == "node" else [])]
        done = host.run(*COMMANDS[language](), *asked)
        assert done.returncode == 0, done.stderr
        lines: list[dict[str, Any]] = [json.loads(line) for line in done.stdout.splitlines()]
        return {line["name"]: Found(sorted(line["records"] or []), line["error"], line["seconds"]) for line in lines}

    return lambda language, name: run(language)[name]


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("name", HERE)
def test_a_service_is_found_by_every_form_of_its_name(find: Find, language: str, name: str) -> None:
    found = find(language, name)
    assert set(found.records) == {"10.1.2.3", "10.1.2.4"}, found
    assert found.seconds < SOON_S


@pytest.mark.parametrize("language", LANGUAGES)
def test_both_families_are_found_and_the_one_that_is_there(find: Find, language: str) -> None:
    assert {plain(text) for text in find(language, "dual").records} == {"10.1.2.5", "fd00::7"}
    assert {plain(text) for text in find(language, "six").records} == {"fd00::8"}


def plain(address: str) -> str:
    """Java writes IPv6 addresses without ``::``."""
    return address.replace(":0:0:0:0:0:0:", "::")


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("name", [*NOWHERE, "down"])
def test_what_is_nowhere_is_not_found_at_once_and_no_temporary_failure(find: Find, language: str, name: str) -> None:
    found = find(language, name)
    assert found.error == "not found", found
    assert found.seconds < SOON_S


@pytest.mark.parametrize("language", LANGUAGES)
def test_names_outside_are_found_by_the_same_nameserver_line(find: Find, language: str) -> None:
    for name in (OUTSIDE_NAME, "WWW.Example.com.", "door"):
        found = find(language, name)
        assert {plain_outside(text) for text in found.records} == set(OUTSIDE_ADDRESSES), (name, found)
        assert found.seconds < SOON_S
    assert "127.0.0.1" in find(language, "localhost").records


def plain_outside(address: str) -> str:
    return address.replace(":0:0:0:0:0:7", "::7")


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_hundred_instances_are_all_found_by_tcp(find: Find, language: str) -> None:
    assert set(find(language, "many").records) == set(MANY)


@pytest.mark.parametrize("language", SRV)
def test_ports_are_found_by_srv(find: Find, language: str) -> None:
    found = find(language, f"srv:_http._tcp.web.default.{ZONE}").records
    ports = {record.rpartition(":")[2] for record in found}
    assert ports == {"8080", "8081"}
    assert all(record.split(":")[0].endswith(f".web.default.{ZONE}") for record in found), found
    many = find(language, f"srv:_http._tcp.many.default.{ZONE}").records
    assert {int(record.rpartition(":")[2]) for record in many} == set(range(9000, 9100))
    assert find(language, f"srv:_http._tcp.absent.default.{ZONE}").error == "not found"


def test_cares_in_node_finds_each_family_alone_inside_and_outside(find: Find) -> None:
    for asked, records in (
        (f"a:web.default.{ZONE}", ["10.1.2.3", "10.1.2.4"]),
        (f"a:dual.default.{ZONE}", ["10.1.2.5"]),
        (f"aaaa:dual.default.{ZONE}", ["fd00::7"]),
        (f"a:many.default.{ZONE}", sorted(MANY)),
        (f"a:{OUTSIDE_NAME}", [OUTSIDE_ADDRESSES[0]]),
        (f"aaaa:{OUTSIDE_NAME}", [OUTSIDE_ADDRESSES[1]]),
    ):
        assert find("node", asked).records == records, asked


def test_cares_in_node_tells_a_name_that_lacks_a_family_from_one_that_is_nowhere(find: Find) -> None:
    assert find("node", f"aaaa:web.default.{ZONE}").error == "ENODATA"
    for name in (f"absent.default.{ZONE}", "absent.example.com"):
        assert {find("node", f"{way}:{name}").error for way in ("a", "aaaa")} == {"not found"}


def test_java_follows_changes_with_the_settings_of_the_example(host: Container, tmp_path: Path) -> None:
    program, *rest = java()
    out = tmp_path / "out"

    def says(what: str) -> Callable[[], bool]:
        return lambda: out.read_text().splitlines()[-1:] == [what]

    with host.running(program, f"-Djava.security.properties={EXAMPLE}", *rest, "follow:moving", out=out):
        eventually(says("not found"), 60, "Java's first words")
        host.register("moving", "a", address="10.1.2.6")
        eventually(says("10.1.2.6"), JAVA_DENIES_S - 1, "the first instance")
        host.register("moving", "a", address="10.1.2.7")
        eventually(says("10.1.2.7"), JAVA_KEEPS_S - 1, "its new address")
