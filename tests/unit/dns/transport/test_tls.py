"""Certificate reloading for encrypted DNS, and the time slices of the nested loop."""

import os
from pathlib import Path

from discovery.dns.transport.loop import READ, SLICE_S, Loop, NestedLoop
from discovery.dns.transport.tls import Certificate
from harness.cluster.certificates import Authority


def test_certificate_is_reloaded_only_when_stable_and_valid(
    tmp_path: Path,
) -> None:
    authority = Authority(tmp_path)
    files = authority.files("n1")
    certificate = Certificate(files.cert, files.key)
    first = certificate.context
    assert first.cert_store_stats()["x509"] == 0
    certificate.poll()
    assert certificate.context is first, "the files are the same"
    Path(files.cert).write_text("no certificate")
    for _ in range(3):
        certificate.poll()
    assert certificate.context is first
    authority.install(files, authority.issue("n1"))
    certificate.poll()
    assert certificate.context is first, "the files must be stable for one poll"
    certificate.poll()
    assert certificate.context is not first


def test_initially_missing_certificate_is_loaded_later(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate = Certificate(str(tmp_path / "n1.pem"), str(tmp_path / "n1-key.pem"))
    before = certificate.context
    authority.files("n1")
    for _ in range(2):
        certificate.poll()
    assert certificate.context is not before


def test_nested_loop_limits_its_time_slice_and_is_fair() -> None:
    now = 0.0
    called: list[int] = []
    outer = Loop()
    nested = NestedLoop(outer, lambda: now)
    pipes = [os.pipe() for _ in range(5)]

    def work(number: int) -> None:
        nonlocal now
        called.append(number)
        now += SLICE_S / 2

    for number, (reader, writer) in enumerate(pipes):
        os.write(writer, b"x")
        nested.add(reader, READ, lambda events, number=number: work(number))  # type: ignore[misc]
    for iteration in range(1, 6):
        outer.poll(0)
        assert len(called) == 2 * iteration
    assert sorted(called) == sorted([*range(5), *range(5)])
    for reader, writer in pipes:
        nested.remove(reader)
        os.close(reader)
        os.close(writer)
    outer.poll(0)
    assert len(called) == 10
