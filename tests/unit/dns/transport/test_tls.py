"""The certificate of encrypted DNS follows its files; work that is costly leaves others their turn."""

from __future__ import annotations

import os
from pathlib import Path

from discovery.dns.transport.loop import READ, SLICE_S, Loop, NestedLoop
from discovery.dns.transport.tls import Certificate
from harness.cluster.certificates import Authority


def test_a_certificate_that_has_stayed_the_same_for_a_look_is_taken_and_one_that_does_not_fit_never(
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
    assert certificate.context is first, "more of them may be about to change"
    certificate.poll()
    assert certificate.context is not first


def test_files_that_do_not_fit_at_first_are_taken_once_they_do(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate = Certificate(str(tmp_path / "n1.pem"), str(tmp_path / "n1-key.pem"))
    before = certificate.context
    authority.files("n1")
    for _ in range(2):
        certificate.poll()
    assert certificate.context is not before


def test_a_loop_aside_has_its_slice_of_each_round_and_everybody_in_it_his_turn() -> None:
    now = 0.0
    called: list[int] = []
    outer = Loop()
    aside = NestedLoop(outer, lambda: now)
    pipes = [os.pipe() for _ in range(5)]

    def work(number: int) -> None:
        nonlocal now
        called.append(number)
        now += SLICE_S / 2

    for number, (reader, writer) in enumerate(pipes):
        os.write(writer, b"x")
        aside.add(reader, READ, lambda events, number=number: work(number))  # type: ignore[misc]
    for turn in range(1, 6):
        outer.poll(0)
        assert len(called) == 2 * turn
    assert sorted(called) == sorted([*range(5), *range(5)])
    for reader, writer in pipes:
        aside.remove(reader)
        os.close(reader)
        os.close(writer)
    outer.poll(0)
    assert len(called) == 10
