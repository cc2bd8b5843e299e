"""Name resolution in several languages with one nameserver line, for names inside and outside the zone.

Go has its own resolver (netgo), Java has one for SRV (JNDI), and Node has c-ares (`resolve*`). Python and Rust use the
C library. Each program looks up all names in one run, and prints the records, the error and the time for each.
"""

import functools
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.build import OUT, build, cache
from harness.cluster.requirements import require_toolchain
from harness.containers.netns import OUTSIDE_ADDRESSES, OUTSIDE_NAME, Container, forwarding_container
from harness.waiting import eventually

pytestmark = pytest.mark.system

PROBES = Path(__file__).with_name("probes")
ZONE = "svc.cluster.local"
MANY = [f"10.2.0.{number}" for number in range(1, 101)]
LOOKUP_S_MAX = 4.0  # a resolver timeout takes at least 5 s; measured lookups take at most 0.1 s
KNOWN_NAMES = [f"web.default.{ZONE}.", "web", "web.default", f"web.default.{ZONE}", "WeB"]
UNKNOWN_NAMES = ["absent", "absent.default", f"absent.default.{ZONE}", "absent.example.com", "a.invalid"]
EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "java.security"
JAVA_TTL_S, JAVA_NEGATIVE_TTL_S = 30.0, 10.0  # Java's default positive and negative cache times
GO = pytest.param("go", marks=pytest.mark.long)  # its probe compiles Go's standard library
# These resolvers use the search list of resolv.conf.
LANGUAGES = [GO, "java", "node", "python", "rust"]
SRV = ["go", "java", "node"]


@dataclass(frozen=True)
class Lookup:
    """The result of one lookup."""

    records: list[str]
    error: str
    seconds: float


Find = Callable[[str, str], Lookup]


def go() -> list[str]:
    line = [require_toolchain("go"), "build", "-tags", "netgo", "-o", OUT]
    settings = {"CGO_ENABLED": "0", "GO111MODULE": "off", "GOTOOLCHAIN": "local", "GOCACHE": str(cache() / "go")}
    return [str(build(PROBES / "probe.go", line, {**settings, "GOFLAGS": ""}))]


def java() -> list[str]:
    classes = build(PROBES / "Probe.java", [require_toolchain("javac"), "-d", OUT])
    quick = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto")
    return [require_toolchain("java"), *quick, "-cp", str(classes), "Probe"]


def nodejs() -> list[str]:
    return [require_toolchain("node"), str(PROBES / "probe.mjs")]


def python() -> list[str]:
    return [sys.executable, "-P", str(PROBES / "probe.py")]


def rust() -> list[str]:
    return [str(build(PROBES / "probe.rs", [require_toolchain("rustc"), "--edition", "2024", "-o", OUT]))]


COMMANDS: Mapping[str, Callable[[], list[str]]] = {
    "go": go,
    "java": java,
    "node": nodejs,
    "python": python,
    "rust": rust,
}


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    with forwarding_container(tmp_path_factory.mktemp("languages")) as host:
        host.register("web", "a", address="10.1.2.3", ports={"http": 8080})
        host.register("web", "b", address="10.1.2.4", ports={"http": 8081})
        host.register("dual", "a", addresses=["10.1.2.5", "fd00::7"])
        host.register("six", "a", address="fd00::8")
        host.register("down", "a", address="10.1.2.9", status="not_ready")
        host.configure_service("default", "door", type="external", external_name=OUTSIDE_NAME)
        for number, address in enumerate(MANY):
            host.register("many", f"i{number}", address=address, ports={"http": 9000 + number})
        yield host


@pytest.fixture(scope="module")
def find(host: Container) -> Find:
    """Return a lookup function. Each language's program runs once, with the names of all tests."""
    names = [
        *KNOWN_NAMES,
        *UNKNOWN_NAMES,
        "dual",
        "six",
        "down",
        "many",
        OUTSIDE_NAME,
        "WWW.Example.com.",
        "door",
        "localhost",
    ]
    services = [f"srv:_http._tcp.{name}.default.{ZONE}" for name in ("web", "many", "absent")]
    cares = [f"{kind}:{name}.default.{ZONE}" for name in ("web", "dual", "many", "absent") for kind in ("a", "aaaa")]
    cares += [f"{kind}:{name}" for name in (OUTSIDE_NAME, "absent.example.com") for kind in ("a", "aaaa")]

    @functools.cache
    def run(language: str) -> dict[str, Lookup]:
        queries = [*names, *(services if language in SRV else []), *(cares if language == "node" else [])]
        queries += [f"any:web.default.{ZONE}"] if language == "java" else []
        result = host.run(*COMMANDS[language](), *queries)
        assert result.returncode == 0, result.stderr
        lines: list[dict[str, Any]] = [json.loads(line) for line in result.stdout.splitlines()]
        return {line["name"]: Lookup(sorted(line["records"] or []), line["error"], line["seconds"]) for line in lines}

    return lambda language, name: run(language)[name]


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("name", KNOWN_NAMES)
def test_service_resolves_by_every_form_of_its_name(find: Find, language: str, name: str) -> None:
    result = find(language, name)
    assert set(result.records) == {"10.1.2.3", "10.1.2.4"}, result
    assert result.seconds < LOOKUP_S_MAX


@pytest.mark.parametrize("language", LANGUAGES)
def test_dual_stack_and_ipv6_only_services_resolve(find: Find, language: str) -> None:
    assert {compress(text) for text in find(language, "dual").records} == {"10.1.2.5", "fd00::7"}
    assert {compress(text) for text in find(language, "six").records} == {"fd00::8"}


def compress(address: str) -> str:
    """Compress an IPv6 address, which Java prints without ``::``."""
    return address.replace(":0:0:0:0:0:0:", "::")


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("name", [*UNKNOWN_NAMES, "down"])
def test_unknown_name_fails_fast_with_not_found(find: Find, language: str, name: str) -> None:
    result = find(language, name)
    assert result.error == "not found", result
    assert result.seconds < LOOKUP_S_MAX


@pytest.mark.parametrize("language", LANGUAGES)
def test_external_names_resolve_through_same_nameserver(find: Find, language: str) -> None:
    for name in (OUTSIDE_NAME, "WWW.Example.com.", "door"):
        result = find(language, name)
        assert {compress_external(text) for text in result.records} == set(OUTSIDE_ADDRESSES), (name, result)
        assert result.seconds < LOOKUP_S_MAX
    assert "127.0.0.1" in find(language, "localhost").records


def compress_external(address: str) -> str:
    return address.replace(":0:0:0:0:0:7", "::7")


@pytest.mark.parametrize("language", LANGUAGES)
def test_hundred_instances_resolve_over_tcp(find: Find, language: str) -> None:
    assert set(find(language, "many").records) == set(MANY)


@pytest.mark.parametrize("language", [GO, "java", "node"])
def test_srv_lookup_returns_ports(find: Find, language: str) -> None:
    result = find(language, f"srv:_http._tcp.web.default.{ZONE}").records
    ports = {record.rpartition(":")[2] for record in result}
    assert ports == {"8080", "8081"}
    assert all(record.split(":")[0].endswith(f".web.default.{ZONE}") for record in result), result
    many = find(language, f"srv:_http._tcp.many.default.{ZONE}").records
    assert {int(record.rpartition(":")[2]) for record in many} == set(range(9000, 9100))
    assert find(language, f"srv:_http._tcp.absent.default.{ZONE}").error == "not found"


def test_java_gets_an_answer_in_class_any(find: Find) -> None:
    assert find("java", f"any:web.default.{ZONE}").records == ["HINFO"]


def test_cares_resolves_each_family_inside_and_outside_zone(find: Find) -> None:
    for query, records in (
        (f"a:web.default.{ZONE}", ["10.1.2.3", "10.1.2.4"]),
        (f"a:dual.default.{ZONE}", ["10.1.2.5"]),
        (f"aaaa:dual.default.{ZONE}", ["fd00::7"]),
        (f"a:many.default.{ZONE}", sorted(MANY)),
        (f"a:{OUTSIDE_NAME}", [OUTSIDE_ADDRESSES[0]]),
        (f"aaaa:{OUTSIDE_NAME}", [OUTSIDE_ADDRESSES[1]]),
    ):
        assert find("node", query).records == records, query


def test_cares_distinguishes_nodata_from_nxdomain(find: Find) -> None:
    assert find("node", f"aaaa:web.default.{ZONE}").error == "ENODATA"
    for name in (f"absent.default.{ZONE}", "absent.example.com"):
        assert {find("node", f"{kind}:{name}").error for kind in ("a", "aaaa")} == {"not found"}


def test_java_sees_changes_with_example_cache_settings(host: Container, tmp_path: Path) -> None:
    program, *rest = java()
    out = tmp_path / "out"

    def last_line_is(text: str) -> Callable[[], bool]:
        return lambda: out.read_text().splitlines()[-1:] == [text]

    with host.running(program, f"-Djava.security.properties={EXAMPLE}", *rest, "follow:moving", out=out):
        eventually(last_line_is("not found"), 60, "Java's first lookup")
        host.register("moving", "a", address="10.1.2.6")
        eventually(last_line_is("10.1.2.6"), JAVA_NEGATIVE_TTL_S - 1, "the first instance")
        host.register("moving", "a", address="10.1.2.7")
        eventually(last_line_is("10.1.2.7"), JAVA_TTL_S - 1, "its new address")
