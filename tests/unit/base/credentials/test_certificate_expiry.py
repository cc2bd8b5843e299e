"""The reported expiry of a certificate is that of the first certificate it depends on."""

import time
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from discovery.base.credentials import server_tls

NOW = int(time.time())
DAY_S = 86_400
PEM = serialization.Encoding.PEM
KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("root", "intermediate", "other", "n1")}


def certificate(subject: str, issuer: str, days: int) -> bytes:
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={subject}"))
        .issuer_name(x509.Name.from_rfc4514_string(f"CN={issuer}"))
        .public_key(KEYS[subject].public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(NOW - DAY_S, UTC))
        .not_valid_after(datetime.fromtimestamp(NOW + days * DAY_S, UTC))
        .add_extension(x509.BasicConstraints(subject != "n1", None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(subject)]), critical=False)
    )
    return builder.sign(KEYS[issuer], hashes.SHA256()).public_bytes(PEM)


def write_files(folder, chain: bytes, authorities: bytes) -> server_tls.TlsFiles:
    key = KEYS["n1"].private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    contents = {folder / "cert": chain, folder / "key": key, folder / "ca": authorities}
    for path, content in contents.items():
        path.write_bytes(content)
    return server_tls.TlsFiles(*map(str, contents))


@pytest.mark.parametrize("load", [server_tls.load, server_tls.load_https])
@pytest.mark.parametrize(("leaf", "intermediate", "root"), [(5, 90, 90), (90, 5, 90), (90, 90, 5)])
def test_expiry_is_the_earliest_in_the_chain(tmp_path, load, leaf, intermediate, root):
    chain = certificate("n1", "intermediate", leaf) + certificate("intermediate", "root", intermediate)
    assert load(write_files(tmp_path, chain, certificate("root", "root", root)), "n1").expires == NOW + 5 * DAY_S


@pytest.mark.parametrize("load", [server_tls.load, server_tls.load_https])
def test_replaced_authority_in_a_bundle_does_not_count(tmp_path, load):
    bundle = certificate("other", "other", 1) + certificate("root", "root", 2) + certificate("root", "root", 90)
    assert load(write_files(tmp_path, certificate("n1", "root", 60), bundle), "n1").expires == NOW + 60 * DAY_S


def test_https_expiry_includes_the_client_authority(tmp_path):
    files = write_files(tmp_path, certificate("n1", "root", 60), certificate("other", "other", 5))
    assert server_tls.load_https(files, "n1").expires == NOW + 5 * DAY_S
