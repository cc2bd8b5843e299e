"""Certificate files are validated as a peer would validate them, and each error names its file."""

import time
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.base.credentials import server_tls
from discovery.base.credentials.server_tls import InvalidCertificate, TlsFiles
from discovery.base.errors import InvalidInput
from discovery.security import ca
from harness.cluster.certificates import Authority

DAY_S = 24 * 3600


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture
def files(authority: Authority) -> TlsFiles:
    return authority.files("n1")


def error_for(files: TlsFiles, node: str = "n1") -> tuple[str, str]:
    with pytest.raises(InvalidCertificate) as caught:
        server_tls.load(files, node)
    return caught.value.part, str(caught.value)


def with_file(files: TlsFiles, part: str, data: bytes, folder: Path) -> TlsFiles:
    path = folder / part
    path.write_bytes(data)
    return msgspec.structs.replace(files, **{part: str(path)})


def test_valid_files_are_loaded_with_their_expiry(files: TlsFiles) -> None:
    loaded = server_tls.load(files, "n1")
    assert abs(loaded.expires - time.time() - 30 * DAY_S) < 60
    assert loaded.not_before < time.time()
    assert loaded.server.num_tickets == 0


def test_certificate_of_another_node_is_rejected(files: TlsFiles) -> None:
    assert error_for(files, "n2") == ("cert", f"{files.cert} must list node id n2 as a DNS SAN (it lists n1)")


def test_name_must_match_the_node_id_exactly(authority: Authority) -> None:
    pair = ca.issue(authority.pair, ca.Subject("node1", ("n1.example.net",)), 1, time.time())
    files = authority.files("n1")
    authority.install(files, pair)
    for node in ("n1", "node", "node1.example.net", "example"):
        assert "must list node id" in error_for(files, node)[1]


def test_certificate_of_another_ca_is_rejected(files: TlsFiles, tmp_path: Path) -> None:
    other = Authority(tmp_path / "other")
    part, text = error_for(msgspec.structs.replace(files, ca=str(other.ca)))
    assert (part, "is not signed by a CA in" in text) == ("cert", True)


def test_ca_with_the_same_name_is_not_trusted(files: TlsFiles, tmp_path: Path) -> None:
    twin = Authority(tmp_path / "twin", "authority of the test")
    assert "is not signed by" in error_for(msgspec.structs.replace(files, ca=str(twin.ca)))[1]


def test_node_certificate_is_rejected_as_a_ca(authority: Authority, files: TlsFiles, tmp_path: Path) -> None:
    assert error_for(msgspec.structs.replace(files, ca=files.cert))[0] == "ca"


@pytest.mark.parametrize("part", ["cert", "key", "ca"])
def test_missing_or_malformed_file_is_named(files: TlsFiles, tmp_path: Path, part: str) -> None:
    gone = msgspec.structs.replace(files, **{part: str(tmp_path / "gone")})
    assert error_for(gone) == (part, f"{tmp_path}/gone cannot be read: No such file or directory")
    assert "in PEM" in error_for(with_file(files, part, b"junk", tmp_path))[1]


def test_mismatched_key_is_named(authority: Authority, files: TlsFiles, tmp_path: Path) -> None:
    changed = with_file(files, "key", authority.issue("n1").key, tmp_path)
    part, text = error_for(changed)
    assert part == "key"
    assert "does not match the certificate" in text


def test_encrypted_key_is_rejected_without_a_prompt(files: TlsFiles, tmp_path: Path) -> None:
    key = serialization.load_pem_private_key(Path(files.key).read_bytes(), None)
    locked = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"word")
    )
    assert "is encrypted" in error_for(with_file(files, "key", locked, tmp_path))[1]


@pytest.mark.parametrize("purpose", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_server_only_or_client_only_certificate_is_rejected(
    authority: Authority, files: TlsFiles, tmp_path: Path, purpose: x509.ObjectIdentifier
) -> None:
    cert = x509.load_pem_x509_certificate(Path(files.cert).read_bytes())
    key = serialization.load_pem_private_key(authority.pair.key, None)
    builder = x509.CertificateBuilder(cert.issuer, cert.subject, cert.public_key(), cert.serial_number)
    builder = builder.not_valid_before(cert.not_valid_before_utc).not_valid_after(cert.not_valid_after_utc)
    for extension in cert.extensions:
        if isinstance(extension.value, x509.ExtendedKeyUsage):
            builder = builder.add_extension(x509.ExtendedKeyUsage([purpose]), False)
        else:
            builder = builder.add_extension(extension.value, extension.critical)
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)  # type: ignore[arg-type]
    assert "must allow both server and client authentication" in error_for(with_file(files, "cert", pem, tmp_path))[1]


def test_validity_period_is_checked_separately(authority: Authority) -> None:
    now = time.time()
    old = server_tls.load(authority.files("n1", days=1, age_days=3), "n1")
    assert "expired on" in old.validity_warning(now)
    early = server_tls.load(authority.files("n1", age_days=-2), "n1")
    assert "is not valid before" in early.validity_warning(early.not_before - 1)
    assert "is not valid before" not in early.validity_warning(early.not_before)
    good = server_tls.load(authority.files("n1", days=90), "n1")
    assert good.validity_warning(now) == ""
    assert "in 29 days" in good.validity_warning(now + 60.5 * DAY_S)


def test_certificate_expires_no_later_than_its_ca(tmp_path: Path) -> None:
    now = time.time()
    short = ca.new_authority("short", 5, now)
    pair = ca.issue(short, ca.Subject("n1"), 300, now)
    described = ca.describe(pair.cert)[0]
    assert abs(described.expires - now - 5 * DAY_S) < 60


def test_expired_ca_cannot_issue() -> None:
    now = time.time()
    old = ca.new_authority("old", 1, now - 3 * DAY_S)
    with pytest.raises(InvalidInput) as caught:
        ca.issue(old, ca.Subject("n1"), 1, now)
    assert caught.value.detail.startswith("the CA expired on")


def test_keys_and_serial_numbers_are_unique(authority: Authority) -> None:
    pairs = [authority.issue("n1") for _ in range(5)]
    assert len({pair.key for pair in pairs}) == 5
    assert len({ca.describe(pair.cert)[0].serial for pair in pairs}) == 5


def test_node_certificate_cannot_issue(authority: Authority) -> None:
    with pytest.raises(InvalidInput):
        ca.issue(authority.issue("n1"), ca.Subject("n2"), 1, time.time())
