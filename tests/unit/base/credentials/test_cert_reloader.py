"""Certificate reloading: it follows file changes, keeps the old certificate on errors, and warns before expiry."""

import asyncio
import logging
import time
from pathlib import Path

import msgspec
import pytest

from discovery.base.credentials import cert_reloader, server_tls
from discovery.base.credentials.cert_reloader import CertReloader
from harness.cluster.certificates import Authority
from harness.waiting import until

DAY_S = 24 * 3600


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "authority")


@pytest.fixture(autouse=True)
def _log(caplog):
    caplog.set_level(logging.INFO, "discovery.base.credentials.cert_reloader")


class FakeWallClock:
    """A wall clock that the test advances."""

    def __init__(self):
        self.now = time.time()

    def __call__(self):
        return self.now


def test_change_is_loaded_once_stable_for_one_poll(authority):
    files = authority.files("n1", days=10)
    reloader = CertReloader(files, "n1")
    first = reloader.current
    reloader.poll()
    assert reloader.current is first
    authority.install(files, authority.issue("n1", days=200))
    reloader.poll()
    assert reloader.current is first  # the key may be written before the certificate
    reloader.poll()
    assert reloader.current.expires - first.expires > 100 * DAY_S
    reloaded = reloader.current
    reloader.poll()
    assert reloader.current is reloaded


def test_half_written_change_is_not_loaded(authority):
    files = authority.files("n1")
    reloader = CertReloader(files, "n1")
    pair = authority.issue("n1", days=200)
    reloader.poll()
    Path(files.key).write_bytes(pair.key)
    reloader.poll()
    Path(files.cert).write_bytes(pair.cert)
    reloader.poll()
    reloader.poll()
    assert reloader.load_error == ""
    assert reloader.current.expires - time.time() > 100 * DAY_S


@pytest.mark.parametrize(
    ("damage", "fragment"),
    [
        (lambda ca, files: Path(files.key).write_text("junk"), "in PEM"),
        (lambda ca, files: Path(files.key).write_bytes(ca.issue("n1").key), "does not match the certificate"),
        (lambda ca, files: Path(files.cert).unlink(), "cannot be read: No such file or directory"),
        (lambda ca, files: ca.install(files, ca.issue("n2")), "must list node id n1"),
        (lambda ca, files: Path(files.ca).write_text(""), "contains no CA certificate"),
    ],
    ids=["junk", "another key", "missing", "another node", "empty CA"],
)
def test_invalid_files_are_logged_once_and_the_old_certificate_is_kept(authority, caplog, damage, fragment):
    files = authority.files("n1")
    reloader = CertReloader(files, "n1")
    first = reloader.current
    damage(authority, files)
    for _ in range(5):
        reloader.poll()
    assert reloader.current is first
    assert fragment in reloader.load_error
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == 1
    assert fragment in errors[0]
    assert errors[0].endswith("keeping the previous one")
    authority.ca.write_bytes(authority.pair.cert)
    authority.install(files, authority.issue("n1"))
    reloader.poll()
    reloader.poll()
    assert reloader.load_error == ""
    assert reloader.current is not first


def test_missing_files_are_loaded_when_they_appear(authority, caplog):
    files = authority.files("n1")
    missing_cert = msgspec.structs.replace(files, cert=files.cert + ".later")
    reloader = CertReloader(missing_cert, "n1")
    assert reloader.current is None
    assert "TLS is unavailable until this is fixed" in caplog.text
    Path(files.cert).rename(missing_cert.cert)
    reloader.poll()
    reloader.poll()
    assert reloader.current is not None
    assert f"loaded the certificate {missing_cert.cert}, valid until" in caplog.text


def test_expiry_warns_daily_and_then_logs_an_error(authority, caplog):
    wall = FakeWallClock()
    reloader = CertReloader(authority.files("n1", days=40), "n1", clock=wall)

    def reminder_levels():
        levels = [r.levelname for r in caplog.records if "expires on" in r.getMessage() or "expired" in r.getMessage()]
        caplog.clear()
        return levels

    assert reminder_levels() == []
    wall.now += 11 * DAY_S
    reloader.poll()
    reloader.poll()
    assert reminder_levels() == ["WARNING"]
    wall.now += DAY_S + 1
    reloader.poll()
    assert reminder_levels() == ["WARNING"]
    wall.now += 30 * DAY_S
    reloader.poll()
    assert reminder_levels() == ["ERROR"]
    assert reloader.current is not None


async def test_run_reloads_periodically_and_on_request(authority, monkeypatch):
    files = authority.files("n1", days=10)
    reloader = CertReloader(files, "n1")
    first = reloader.current
    reloader.request_reload()  # harmless before run(): the files have just been read
    monkeypatch.setattr(cert_reloader, "POLL_INTERVAL_S", 1000.0)
    task = asyncio.create_task(reloader.run())
    await asyncio.sleep(0)
    authority.install(files, authority.issue("n1", days=20))
    reloader.request_reload()
    await until(lambda: reloader.current is not first)
    second = reloader.current
    monkeypatch.setattr(cert_reloader, "POLL_INTERVAL_S", 0.01)
    reloader.request_reload()
    authority.install(files, authority.issue("n1", days=40))
    await until(lambda: reloader.current.expires - second.expires > 10 * DAY_S)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def test_reload_creates_new_contexts(authority):
    """A reload must not modify the old contexts, which existing connections still use."""
    files = authority.files("n1")
    reloader = CertReloader(files, "n1")
    first = reloader.current
    authority.install(files, authority.issue("n1"))
    reloader.reload()
    assert isinstance(reloader.current, server_tls.Credentials)
    assert reloader.current.server is not first.server
