"""A real worker, queried with dig and its EDNS options."""

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode

WEB = "web.default.svc.cluster.local"
WARNINGS = ("malformed", "extra bytes", "mismatch", "bad packet")


@pytest.fixture(name="worker", scope="module")
def _worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsWorker]:
    node = FeedNode(Path(tmp_path_factory.mktemp("feed")) / "feed")
    with DnsWorker(node.path, settings={"node": "n1", "log_level": "warning"}) as worker:
        node.accept()
        meta = (("alpn", "h2"), ("path", "/index"))
        specs = [
            instance("web", f"web-{n}", f"10.0.0.{n}", ports={"https": 443, "http": 80}, meta=meta) for n in range(3)
        ]
        node.sync([instance_record(spec) for spec in specs])
        yield worker
    node.close()


@pytest.fixture(name="dig")
def _dig(worker: DnsWorker, require_tool: Callable[[str, str], str]) -> Callable[..., str]:
    require_tool("dig", "bind9-dnsutils")

    def run_dig(*arguments: str) -> str:
        command = ["dig", f"@{worker.host}", "-p", str(worker.port), "+tries=3", "+time=10", *arguments]
        process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert process.returncode == 0, process.stdout + process.stderr
        output = process.stdout + process.stderr
        assert not [word for word in WARNINGS if word in output.lower()], output
        return output

    return run_dig


def test_dig_nsid_and_id_server_return_node_id(dig: Callable[..., str]) -> None:
    assert '("n1")' in dig("+nsid", WEB)
    assert dig("+short", "CH", "TXT", "id.server") == '"n1"\n'


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_dig_cookie_round_trip(dig: Callable[..., str], transport: str) -> None:
    """dig prints "(good)" if the response repeats its client cookie."""
    first = dig(transport, "+cookie=0123456789abcdef", WEB)
    match = re.search(r"COOKIE: ([0-9a-f]{48}) \(good\)", first)
    assert match, first
    assert f"COOKIE: {match[1]} (good)" in dig(transport, f"+cookie={match[1]}", WEB)


def test_dig_cookie_request_without_question(dig: Callable[..., str]) -> None:
    output = dig("+header-only", "+cookie=0123456789abcdef")
    assert "status: NOERROR" in output
    assert "QUERY: 0" in output
    assert re.search(r"COOKIE: [0-9a-f]{48} \(good\)", output)


def test_dig_tcp_keepalive_reports_idle_timeout(dig: Callable[..., str]) -> None:
    assert "TCP KEEPALIVE: 10.0 secs" in dig("+tcp", "+keepalive", WEB) or "TCP-KEEPALIVE: 10.0 secs" in dig(
        "+tcp", "+keepalive", WEB
    )
    assert "KEEPALIVE" not in dig("+notcp", "+keepalive", WEB)


def test_dig_parses_https_records(dig: Callable[..., str]) -> None:
    output = sorted(dig("+short", WEB, "HTTPS").splitlines())
    assert output == [f'1 web-{n}.{WEB}. alpn="h2" port=443 ipv4hint=10.0.0.{n}' for n in range(3)]


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (("+edns=1", "+noednsneg"), "BADVERS"),
        (("+edns=1", "+noednsneg", "+ednsopt=100"), "BADVERS"),
        (("+ednsopt=100:00",), "NOERROR"),
        (("+ednsflags=0x40",), "NOERROR"),
        (("+dnssec", "+ednsflags=0x40"), "NOERROR"),
        (("+opcode=15",), "NOTIMP"),
        (("+tcp", "+dnssec"), "NOERROR"),
        (("+bufsize=512", "+dnssec", "+ignore"), "NOERROR"),
    ],
)
def test_dig_edns_compliance(dig: Callable[..., str], arguments: tuple[str, ...], status: str) -> None:
    output = dig(*arguments, WEB)
    assert f"status: {status}" in output
    assert re.search(r"EDNS: version: 0, flags:( do)?; udp: 1232", output), output
    assert ("flags: do" in output) == ("+dnssec" in arguments)


def test_rate_limited_dig_succeeds_with_tcp_or_cookie(tmp_path: Path, require_tool: Callable[[str, str], str]) -> None:
    require_tool("dig", "bind9-dnsutils")
    node = FeedNode(tmp_path / "feed")
    settings = {"rate_limit": 20, "rate_slip": 1, "rate_exempt": ["10.0.0.0/8"], "log_level": "warning"}
    with DnsWorker(node.path, host="0.0.0.0", settings=settings) as worker:
        node.accept()
        node.sync([instance_record(instance("web", "web-0", "10.0.0.1"))])
        packet = query_packet(WEB, edns=1232)
        flags: set[int] = set()
        end = time.monotonic() + 30
        with worker.udp() as sock:
            sock.settimeout(30)
            # send bursts, so that even a slow machine exceeds the limit
            while flags != {0, 2} and time.monotonic() < end:
                for _ in range(60):
                    sock.send(packet)
                flags |= {sock.recv(65535)[2] & 2 for _ in range(60)}
        assert flags == {0, 2}, "expected both complete and truncated responses"
        command = ["dig", "@127.0.0.1", "-p", str(worker.port), "+short", "+tries=3", "+time=10", WEB]
        for option in ("+nocookie", "+cookie"):
            process = subprocess.run([*command, option], capture_output=True, text=True, timeout=60, check=False)
            assert process.stdout == "10.0.0.1\n", process.stdout + process.stderr
    node.close()


def test_dig_with_class_any_gets_the_records_of_class_in(dig: Callable[..., str]) -> None:
    for transport in ("+notcp", "+notcp", "+tcp"):  # also from the cache
        output = dig(transport, "-c", "ANY", "-t", "A", "-q", f"web-1.{WEB}")
        assert re.search(r"\sIN\s+A\s+10\.0\.0\.1$", output, re.M), output
