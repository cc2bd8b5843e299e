"""A worker's command line, and the CPU cost of a change."""

import time

import pytest

from discovery.dns import worker
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import instance


def test_command_line_is_parsed() -> None:
    ports = ["--listen", "127.0.0.1:53", "--tcp-fd", "7", "--listen", "[::1]:54", "--tcp-fd", "8"]
    others = ["--index", "1", "--feed", "/run/f", "--zone", "cluster.local", "--settings", "{}", "--join", "synced"]
    options = worker.parse([*ports, *others])
    assert options.listen == [("127.0.0.1", 53), ("::1", 54)]
    assert options.tcp_fd == [7, 8]
    assert options.join == "synced"


@pytest.mark.parametrize("arguments", [[], ["--index", "x"], ["--join", "later"]])
def test_invalid_command_line_exits_with_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        worker.parse(arguments)
    assert ended.value.code == 2
    capsys.readouterr()


def test_change_takes_microseconds() -> None:
    """A change takes about 5 us. The bound allows for a loaded machine and for coverage measurement."""
    zone = Zone(Origin("cluster.local", DnsSettings()))
    specs = [instance(f"s{n // 50}", f"web-{n}", f"10.0.{n >> 8}.{n & 255}", ports={"http": 80}) for n in range(5000)]
    best = 1e9
    for _ in range(3):
        started = time.process_time()
        for spec in specs:
            zone.put_instance(spec)
        for spec in specs:
            zone.drop_instance("default", spec.service, spec.id)
        best = min(best, (time.process_time() - started) / (2 * len(specs)) * 1e6)
    print(f"{best:.1f} us of CPU per change")
    assert best < 40


def test_change_cost_is_independent_of_service_size() -> None:
    zone = Zone(Origin("cluster.local", DnsSettings()))
    for number in range(10_000):
        zone.put_instance(instance("web", f"w{number}", f"10.0.{number >> 8}.{number & 255}", ports={"http": 80}))
    started = time.process_time()
    for number in range(2000):
        zone.drop_instance("default", "web", f"w{number}")
    each = (time.process_time() - started) / 2000 * 1e6
    assert each < 100, f"{each:.1f} us"
    assert zone.find(b"default", b"web") is not None
