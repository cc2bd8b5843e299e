"""Certificate renewal with a simulated clock, and PEM files as editors leave them."""

import random
import time
from pathlib import Path

import pytest

from discovery.base.credentials import client_tls, server_tls
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.credentials.renewal_plan import Request
from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.credentials.server_tls import TlsFiles
from discovery.base.errors import InvalidInput
from discovery.security import ca
from discovery.security.identity import FormerCa
from discovery.security.renew import renew

LIFETIME_S = 7200


class Host:
    """The files and the clock of one node."""

    def __init__(self, folder: Path, ca_days: int = 365) -> None:
        self.now = float(int(time.time()))
        self.root = ca.new_authority("test", ca_days, self.now)
        pair = ca.issue(self.root, ca.Subject("n1", ("n1.test",), ("127.0.0.1",)), LIFETIME_S / ca.DAY_S, self.now)
        self.cert, self.key, self.ca, self.ca_key = (folder / name for name in ("cert", "key", "ca", "ca-key"))
        for path, content in zip(
            (self.cert, self.key, self.ca, self.ca_key),
            (pair.cert, pair.key, self.root.cert, self.root.key),
            strict=True,
        ):
            path.write_bytes(content)
        self.files = TlsFiles(str(self.cert), str(self.key), str(self.ca))

    def renewer(self) -> Renewer:
        request = Request(str(self.ca), str(self.ca_key), (str(self.cert),), LIFETIME_S)
        return Renewer(request, clock=lambda: self.now, renew=lambda request: renew(request, self.now))

    def described(self) -> ca.Description:
        return ca.describe(self.cert.read_bytes())[0]


def test_renewal_at_half_life_keeps_the_key_names_and_mode(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.cert.write_bytes(host.cert.read_bytes() + host.key.read_bytes())
    host.cert.chmod(0o640)
    renewer, old = host.renewer(), host.described()
    host.now += LIFETIME_S / 2 - 1
    assert not renewer.check()
    host.now += 1
    assert renewer.is_due()
    assert renewer.check()
    new = host.described()
    assert (new.names, new.addresses, new.expires) == (old.names, old.addresses, host.now + LIFETIME_S)
    assert server_tls.load(TlsFiles(str(host.cert), str(host.cert), str(host.ca)), "n1").expires == new.expires
    assert host.cert.stat().st_mode & 0o777 == 0o640
    assert "PRIVATE" not in repr(renewer.report)


@pytest.mark.parametrize("seed", range(5))
def test_certificate_is_valid_after_any_clock_step(tmp_path: Path, seed: int) -> None:
    host, rng = Host(tmp_path), random.Random(seed)
    renewer, start = host.renewer(), host.now
    for _ in range(40):
        host.now = max(start, host.now + rng.choice((1, -1, 1)) * rng.choice((10, 3000, 5000, 500_000)))
        if renewer.is_due():
            renewer.check()
        assert host.described().begins <= host.now <= host.described().expires - LIFETIME_S / 2


def test_clock_before_the_ca_changes_nothing(tmp_path: Path) -> None:
    host = Host(tmp_path)
    old, host.now = host.described(), 0
    assert "check this host's clock" in host.renewer().report.error
    assert host.described() == old


def test_failed_write_keeps_the_old_certificate_and_is_retried(tmp_path: Path) -> None:
    host = Host(tmp_path)
    old = host.described()
    (tmp_path / ".cert.new").mkdir()
    host.now += LIFETIME_S
    renewer = host.renewer()
    assert "cannot replace" in renewer.report.error
    assert host.described() == old
    (tmp_path / ".cert.new").rmdir()
    host.now += 60
    assert renewer.is_due()
    assert renewer.check()
    assert not renewer.report.error


def test_certificate_of_another_ca_is_left_alone(tmp_path: Path) -> None:
    host = Host(tmp_path)
    foreign = ca.issue(ca.new_authority("test", 5, host.now), ca.Subject("n1"), 1, host.now).cert
    host.cert.write_bytes(foreign)
    host.now += 2 * ca.DAY_S
    assert "did not issue" in host.renewer().report.error
    assert host.cert.read_bytes() == foreign


def test_ca_renews_itself_identically_on_every_node(tmp_path: Path) -> None:
    host = Host(tmp_path, ca_days=10)
    renewer, start = host.renewer(), host.now
    assert host.ca.read_bytes() == host.root.cert
    bundles = set()
    for days in (6, 7):
        host.ca.write_bytes(host.root.cert)
        host.now = start + days * ca.DAY_S
        renewer.check()
        bundles.add(renewer.report.trusted)
    assert bundles == {host.ca.read_text()}
    assert ca.is_issued_by(host.cert.read_bytes(), host.root)
    for days in range(8, 100, 4):
        host.now = start + days * ca.DAY_S
        renewer.check()
        assert server_tls.load(host.files, "n1").expires == host.now + LIFETIME_S


def test_cluster_ca_is_valid_on_any_earlier_clock_and_is_extended_after_five_years(tmp_path: Path) -> None:
    host = Host(tmp_path, ca.CA_DAYS)
    successor, link = ca.new_successor(host.root, host.now + 3000 * ca.DAY_S)
    assert (
        max(ca.describe(pem)[0].begins for pem in (host.root.cert, successor.cert, link)) < host.now - 1000 * ca.DAY_S
    )
    host.now += ca.CA_DAYS * ca.DAY_S / 2 - 1
    assert host.renewer().report.trusted == host.root.cert.decode()
    host.now += 1
    assert len(ca.describe(host.renewer().report.trusted.encode())) == 2


def test_ca_is_not_created_by_a_clock_that_was_never_set() -> None:
    with pytest.raises(InvalidInput, match="clock shows 1970-01-01"):
        ca.new_authority("test", ca.CA_DAYS, 0)


def test_renewal_stops_at_the_expiry_of_a_ca_that_cannot_be_replaced(tmp_path: Path) -> None:
    host = Host(tmp_path, ca_days=1)
    (tmp_path / ".ca.new").mkdir()
    host.now += ca.DAY_S - 100
    renewer = host.renewer()
    assert host.described().expires == host.now + 100
    host.now += 99
    assert not renewer.check()
    host.now += 1
    assert not renewer.check()
    assert "the CA expired" in renewer.report.error


@pytest.mark.parametrize(("ca_days", "has_key", "warns"), [(365, True, False), (20, True, True), (365, False, True)])
def test_expiry_warning_only_if_renewal_cannot_prevent_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, ca_days: int, has_key: bool, warns: bool
) -> None:
    host = Host(tmp_path, ca_days)
    if not has_key:
        host.ca_key.unlink()
    reloader = CertReloader(host.files, "n1", clock=lambda: host.now, renewer=host.renewer())
    assert reloader.expires == host.now + (ca_days * ca.DAY_S if has_key else LIFETIME_S)
    assert ("certificate needs attention" in caplog.text) == warns


def test_pem_files_may_have_a_byte_order_mark_crlf_and_indentation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    for path in (host.cert, host.key, host.ca, host.ca_key):
        path.write_bytes(b"\xef\xbb\xbf" + b"".join(b"  %s \r\n" % line for line in path.read_bytes().splitlines()))
    assert server_tls.load(host.files, "n1").expires == server_tls.load_https(host.files, "n1.test").expires
    assert len(client_tls.context(host.ca).current().get_ca_certs()) == 1
    host.now += LIFETIME_S
    assert host.renewer().report.managed[str(host.cert)].renewed


def test_ca_that_was_dropped_by_a_clock_that_was_ahead_does_not_hold_up_distrust() -> None:
    assert FormerCa.dropped("", 1000).is_being_replaced(1000)
    assert not FormerCa.dropped("", 1000 + ca.DAY_S).is_being_replaced(1000)


@pytest.mark.parametrize("external", ["lb.example.com", "192.0.2.1", "2001:db8::1"])
def test_external_host_is_added_once_and_outlasts_renewals(tmp_path, external):
    host = Host(tmp_path)
    cert = str(host.cert)
    request = Request(str(host.ca), str(host.ca_key), (cert,), LIFETIME_S, {cert: external})
    assert renew(request, host.now).managed[cert].renewed
    assert not renew(request, host.now).managed[cert].renewed
    assert renew(request, host.now + LIFETIME_S).managed[cert].renewed
    assert server_tls.load_https(host.files, external).is_valid_for("n1.test")
