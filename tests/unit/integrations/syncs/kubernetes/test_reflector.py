"""The reflector's backoff, and its recovery from an invalid token file."""

import contextlib
import random
from pathlib import Path

import pytest

from discovery.base.kubernetes.credentials import StoredCredentials
from discovery.base.kubernetes.transport import ApiConfig
from discovery.integrations.syncs.kubernetes import reflector
from discovery.integrations.syncs.kubernetes.reflector import RELIST_DELAY_S_MAX, RETRY_S_MAX, Backoff
from harness.fakes.kubernetes import ApiServer, error
from harness.fakes.kubernetes_mirror import running_mirror
from harness.waiting import eventually


@pytest.mark.parametrize("text", [b"\xff\xff", b"two\nlines", "línes".encode(), None])
def test_reflector_recovers_from_invalid_token_file(tmp_path: Path, text: bytes | None) -> None:
    api, token = ApiServer(), tmp_path / "token"
    api.service("web")
    if text is not None:
        token.write_bytes(text)
    try:
        with running_mirror(ApiConfig(api.url, StoredCredentials(token))) as mirror:
            mirror.wait_for_log(str(token))
            assert ("nes" not in mirror.messages[0].replace(str(token), ""), api.requests) == (True, [])
            token.write_text("secret\n")
            mirror.wait_for("web")
    finally:
        api.close()


@pytest.mark.parametrize("seed", range(20))
def test_backoff_is_short_during_and_after_an_outage_whatever_came_before(seed: int) -> None:
    draw, backoff = random.Random(seed), Backoff()
    for _ in range(50):
        for _ in range(draw.randrange(30)):
            assert 0 < backoff.after_list(draw.choice((0, 0, 0, 0.5, 300))) <= RELIST_DELAY_S_MAX
        for _ in range(draw.randrange(1, 30)):
            assert 0 < backoff.after_refusal() <= RETRY_S_MAX
        assert backoff.after_list(0) <= RETRY_S_MAX


def test_backoff_spares_a_server_that_serves_lists_but_no_watches() -> None:
    backoff = Backoff()
    assert [backoff.after_list(0) for _ in range(2000)][10:] == [RELIST_DELAY_S_MAX] * 1990
    assert backoff.after_list(60) <= RETRY_S_MAX


def test_alternating_errors_are_reported_once_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reflector, "REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(reflector, "RETRY_S_MAX", 0.01)
    with contextlib.closing(ApiServer()) as api:
        api.faults["list"] = error(503, "reset")
        with running_mirror(ApiConfig(api.url)) as mirror:
            for reason in ("reset", "closed", "reset", "closed"):
                api.faults["list"] = error(503, reason)
                eventually(lambda reason=reason: reason in mirror.status.error, what=reason)
            api.faults.clear()
            mirror.wait_for_log("connected again")
    assert [sum(reason in text for text in mirror.messages) for reason in ("reset", "closed")] == [1, 1]
