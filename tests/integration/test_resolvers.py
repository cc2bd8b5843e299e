"""Unmodified resolvers in a network namespace whose resolv.conf lists only a node.

The node listens on 127.0.0.53:53, like a container's nameserver. Short names use the search list with ``ndots:4``. The
behavior of glibc and musl here is what containers get.
"""

import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import dnslib
import pytest

from harness.containers.netns import OPTIONS, OUTSIDE_ADDRESSES, Container, container, forwarding_container
from harness.waiting import eventually

PAGE = Path(__file__).parents[2] / "docs/guides/clients.md"
NOT_FOUND = ("Name or service not known", "Name does not resolve")
PROBE = """
#include <netdb.h>
#include <stdio.h>
#include <arpa/inet.h>
int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *result, *a;
    int code = getaddrinfo(argv[1], "80", &hints, &result);
    if (code) { printf("%s\\n", gai_strerror(code)); return 1; }
    for (a = result; a; a = a->ai_next) {
        char text[INET6_ADDRSTRLEN];
        void *address = a->ai_family == AF_INET ? (void *)&((struct sockaddr_in *)a->ai_addr)->sin_addr
                                                : (void *)&((struct sockaddr_in6 *)a->ai_addr)->sin6_addr;
        puts(inet_ntop(a->ai_family, address, text, sizeof text));
    }
    return 0;
}
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Compile the probe against glibc and musl, and return the paths by library."""
    folder = tmp_path_factory.mktemp("programs")
    source = folder / "probe.c"
    source.write_text(PROBE)
    paths = {}
    for name, compiler in (("glibc", ["cc"]), ("musl", ["musl-gcc", "-static"])):
        if shutil.which(compiler[0]):
            paths[name] = str(folder / name)
            subprocess.run([*compiler, "-o", paths[name], str(source)], check=True)
    return paths


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    with container(tmp_path_factory.mktemp("host")) as host:
        yield host


@pytest.fixture(scope="module")
def forwarding_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    """A node that forwards external names to an upstream server, which knows one of them."""
    with forwarding_container(tmp_path_factory.mktemp("host")) as host:
        yield host


def lookup(host: Container, program: str, name: str) -> list[str]:
    return sorted(set(host.run(program, name).stdout.split("\n")) - {""})


def library(programs: dict[str, str], require_tool: Callable[[str, str], str], name: str) -> str:
    require_tool(*{"glibc": ("cc", "gcc"), "musl": ("musl-gcc", "musl-tools")}[name])
    return programs[name]


@pytest.mark.parametrize("libc", ["glibc", "musl"])
@pytest.mark.parametrize("name", ["twin", "twin.default", "twin.default.svc", "twin.default.svc.cluster.local", "TwiN"])
def test_getaddrinfo_resolves_every_form_of_service_name(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str, name: str
) -> None:
    host.register("twin", "a", address="10.1.2.3")
    host.register("twin", "b", address="10.1.2.4")
    assert lookup(host, library(programs, require_tool, libc), name) == ["10.1.2.3", "10.1.2.4"]


@pytest.mark.parametrize("libc", ["glibc", "musl"])
def test_dead_nameserver_is_queried_once_for_full_name(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str
) -> None:
    assert f"options {OPTIONS}\n" in PAGE.read_text()
    host.register("single", "a", address="10.1.2.3")
    program, name = library(programs, require_tool, libc), "single.default.svc.cluster.local"
    config = host.etc / "resolv.conf"
    before = config.read_text()
    with host.inside():
        dead_server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with dead_server:
        dead_server.settimeout(10)
        dead_server.bind(("127.0.0.99", 53))
        config.write_text(f"nameserver 127.0.0.99\n{before}options timeout:1 attempts:2\n")
        try:
            assert lookup(host, program, name) == ["10.1.2.3"]
        finally:
            config.write_text(before)
        assert {str(dnslib.DNSRecord.parse(dead_server.recv(512)).q.qname) for _ in "46"} == {f"{name}."}


@pytest.mark.parametrize("libc", ["glibc", "musl"])
def test_getaddrinfo_resolves_instances_aliases_and_virtual_services(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str
) -> None:
    host.register("web", "web-1", address="10.1.2.3")
    host.register("down", "a", address="10.1.2.9", status="not_ready")
    host.configure_service("prod", "vip", type="virtual", virtual_ips=["10.96.0.1"])
    host.configure_service("default", "alias", type="external", external_name="web-1.web.default.svc.cluster.local")
    program = library(programs, require_tool, libc)
    for name, addresses in (
        ("web-1.web", ["10.1.2.3"]),
        ("web-1.web.default.svc.cluster.local.", ["10.1.2.3"]),
        ("vip.prod", ["10.96.0.1"]),
        ("alias", ["10.1.2.3"]),
    ):
        assert lookup(host, program, name) == addresses, name
    assert host.run(program, "down").stdout.strip() in NOT_FOUND


@pytest.mark.parametrize("libc", ["glibc", "musl"])
def test_getaddrinfo_resolves_dual_stack_and_ipv6_only_services(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str
) -> None:
    host.register("dual", "a", addresses=["10.1.2.3", "fd00::7"])
    host.register("six", "a", address="fd00::8")
    program = library(programs, require_tool, libc)
    assert lookup(host, program, "dual") == ["10.1.2.3", "fd00::7"]
    assert lookup(host, program, "six") == ["fd00::8"]


@pytest.mark.parametrize("libc", ["glibc", "musl"])
@pytest.mark.parametrize("name", ["absent", "absent.default.svc.cluster.local", "not-in-any-zone"])
def test_unknown_name_is_not_found_rather_than_temporary_failure(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str, name: str
) -> None:
    result = host.run(library(programs, require_tool, libc), name)
    assert result.returncode == 1
    assert result.stdout.strip() in NOT_FOUND


@pytest.mark.parametrize("libc", ["glibc", "musl"])
def test_sixty_instances_resolve_with_and_without_tcp(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str
) -> None:
    for number in range(60):
        host.register("many", f"i{number}", address=f"10.2.0.{number + 1}")
    addresses = lookup(host, library(programs, require_tool, libc), "many")
    # musl 1.2.3 has no TCP fallback and uses the truncated UDP response; glibc retries over TCP.
    assert len(addresses) == 60 if libc == "glibc" else len(addresses) >= 20


def test_musl_sees_all_sixty_instances_within_a_few_queries(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str]
) -> None:
    program = library(programs, require_tool, "musl")
    for number in range(60):
        host.register("crowd", f"i{number}", address=f"10.2.0.{number + 1}")
    seen: set[str] = set()
    for _ in range(16):
        seen.update(lookup(host, program, "crowd"))
    assert len(seen) == 60


@pytest.mark.parametrize("libc", ["glibc", "musl"])
def test_one_nameserver_resolves_internal_and_external_names(
    forwarding_host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str], libc: str
) -> None:
    host, program = forwarding_host, library(programs, require_tool, libc)
    host.register("inside", "a", address="10.1.2.3")
    host.configure_service("default", "door", type="external", external_name="www.example.com")
    outside = list(OUTSIDE_ADDRESSES)
    for name, addresses in (
        ("inside", ["10.1.2.3"]),
        ("inside.default", ["10.1.2.3"]),
        ("www.example.com", outside),
        ("WWW.Example.com.", outside),
        ("door", outside),
        ("localhost.", ["127.0.0.1", "::1"]),
    ):
        assert lookup(host, program, name) == addresses, name
    for name in ("absent", "absent.default", "absent.example.com", "absent.default.svc.cluster.local", "a.invalid"):
        assert host.run(program, name).stdout.strip() in NOT_FOUND, name


def test_musl_ends_its_search_at_a_namespace(
    host: Container, programs: dict[str, str], require_tool: Callable[[str, str], str]
) -> None:
    """The remedies are those of the manual. The alias stands for any name that is later in the search."""
    glibc, musl = library(programs, require_tool, "glibc"), library(programs, require_tool, "musl")
    host.request("PUT", "namespaces/kafka/services/kafka/instances/a", {"address": "10.1.2.3", "ttl": None})
    host.configure_service("kafka", "kafka", aliases=["kafka.cluster.local"])
    assert lookup(host, glibc, "kafka") == ["10.1.2.3"]
    assert host.run(musl, "kafka").returncode == 1
    assert lookup(host, musl, "kafka.kafka") == ["10.1.2.3"]
    config = host.etc / "resolv.conf"
    before = config.read_text()
    config.write_text(before.replace(" svc.cluster.local", ""))
    try:
        assert lookup(host, musl, "kafka") == ["10.1.2.3"]
    finally:
        config.write_text(before)


def test_curl_reaches_service_by_short_name(
    host: Container, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    require_tool("curl", "curl")
    server = [sys.executable, "-P", "-m", "http.server", "8088", "--bind", "127.0.0.1", "--directory", str(tmp_path)]
    process = subprocess.Popen(
        ["ip", "netns", "exec", host.name, *server], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        host.register("page", "a", address="127.0.0.1", ports={"http": 8088})
        curl = ("curl", "-sS", "-o", "/dev/null", "-w", "%{http_code}", "http://page:8088/")
        assert eventually(lambda: "200" in host.run(*curl).stdout, 30, "a response from the service")
    finally:
        process.kill()
        process.wait()
