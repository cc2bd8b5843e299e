"""A small certificate authority (CA) for one cluster. It works on PEM bytes and does no I/O.

No process of the daemon imports this module, because ``cryptography`` costs memory. Its certificates meet
the requirements of :mod:`discovery.base.credentials.server_tls`: they contain the node id as a DNS name, and are valid
for both servers and clients.
"""

import datetime
import hashlib
import ipaddress
from collections.abc import Sequence
from typing import Final

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from discovery.base import model
from discovery.base.errors import InvalidInput

DAYS_MAX: Final = 36_500
DAY_S: Final = 86_400
CA_DAYS: Final = 3650
_CA_START: Final = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_BACKDATE_MIN: Final = datetime.timedelta(hours=1)
_CURVE: Final = ec.SECP256R1  # signing takes 0.03 ms; RSA would block a node's event loop for milliseconds

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


class Pair(msgspec.Struct, frozen=True):
    """A certificate and its private key, both PEM."""

    cert: bytes
    key: bytes


class Subject(msgspec.Struct, frozen=True):
    """The subject of a certificate: the node id, and further host names and addresses of its host."""

    node: str
    names: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()


class Description(msgspec.Struct, frozen=True):
    """The contents of a certificate.

    ``begins`` and ``expires`` are Unix times. The field names appear in ``--json``.
    """

    subject: str
    issuer: str
    authority: bool
    names: tuple[str, ...]
    addresses: tuple[str, ...]
    begins: float
    expires: float
    serial: str
    sha256: str


def new_authority(name: str, days: int, now: float) -> Pair:
    """Create a self-signed CA.

    Args:
        name: its common name.
        days: its validity period.
        now: the current Unix time.

    Raises:
        InvalidInput: the name or the validity period is invalid.
    """
    if not 1 <= len(name) <= 64 or not name.isprintable():
        raise InvalidInput(f"the CA name must have 1..64 printable characters (got {name!r})")
    key = ec.generate_private_key(_CURVE())
    return _certify_authority(_name(name), key, key, days, now)


def new_successor(authority: Pair, now: float) -> tuple[Pair, bytes]:
    """Create a CA that replaces another, and their *link certificate*: the new public key, signed with the old key.

    With the link in a server's chain, a client that trusts only the old CA verifies certificates of the new one. Both
    CAs have one name, so the link is self-issued and a path length of 0 allows it (RFC 5280, section 6.1).

    Raises:
        InvalidInput: the CA is unusable or has expired.
    """
    old, old_key = _load_authority(authority, now)
    identifier = x509.SubjectKeyIdentifier.from_public_key(old_key.public_key())
    if not any(extension.value == identifier for extension in old.extensions):
        raise InvalidInput("the CA certificate lacks the usual subject key identifier; replace it by hand")
    key = ec.generate_private_key(_CURVE())
    new, link = (_certify_authority(old.subject, key, signer, CA_DAYS, now) for signer in (key, old_key))
    return new, link.cert


def _certify_authority(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey, days: int, now: float
) -> Pair:
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    builder = (
        _builder(name, name, key.public_key(), days, now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    return _sign(builder, key, signer)


def extend_authority(authority: Pair, now: float) -> bytes:
    """Return a certificate for the same CA that lasts twice as long from the same start.

    The result depends only on the CA, so nodes that renew it independently get the same bytes (RFC 6979).

    Raises:
        InvalidInput: the CA is unusable or has expired.
    """
    old, key = _load_authority(authority, now)
    start, end = old.not_valid_before_utc, old.not_valid_after_utc
    serial = int.from_bytes(hashlib.sha256(old.tbs_certificate_bytes).digest()[:19], "big")
    builder = x509.CertificateBuilder(
        old.subject, old.subject, key.public_key(), serial, extensions=list(old.extensions)
    ).not_valid_before(start)
    builder = builder.not_valid_after(end + min(end - start, datetime.timedelta(days=DAYS_MAX)))
    return builder.sign(key, hashes.SHA256(), ecdsa_deterministic=True).public_bytes(serialization.Encoding.PEM)


def issue(authority: Pair, subject: Subject, days: float, now: float) -> Pair:
    """Create a key and a certificate for a node. The certificate expires no later than the CA.

    Args:
        authority: the CA that signs it.
        subject: the node, with its names and addresses.
        days: its validity period, which may be a fraction.
        now: the current Unix time.

    Raises:
        InvalidInput: the subject or the validity period is invalid, or the CA is unusable or has expired.
    """
    issuer, issuer_key = _load_authority(authority, now)
    names: list[x509.GeneralName] = [x509.DNSName(name) for name in _dns_names(subject)]
    names += [x509.IPAddress(_parse_address(text)) for text in subject.addresses]
    key = ec.generate_private_key(_CURVE())
    usage = x509.KeyUsage(True, False, False, False, False, False, False, False, False)
    purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = _builder(_name(subject.node), issuer.subject, key.public_key(), days, now, issuer.not_valid_after_utc)
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(purposes, critical=False)
        .add_extension(x509.SubjectAlternativeName(list(dict.fromkeys(names))), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    return _sign(builder, key, issuer_key)


def find_authority(bundle: bytes, key: bytes) -> Pair:
    """Return the CA in a bundle that a private key belongs to. Of several, the one that expires last counts.

    Raises:
        InvalidInput: the key or the bundle is malformed, or no certificate matches the key.
    """
    try:
        public = serialization.load_pem_private_key(key, password=None).public_key()
        matches = [cert for cert in x509.load_pem_x509_certificates(bundle) if cert.public_key() == public]
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidInput("the CA certificate and its key must be in PEM format, without a passphrase") from error
    if not matches:
        raise InvalidInput("the CA key does not match the CA certificate")
    cert = max(matches, key=lambda match: match.not_valid_after_utc)
    return Pair(cert.public_bytes(serialization.Encoding.PEM), key)


def is_issued_by(pem: bytes, authority: Pair) -> bool:
    """Return whether the CA signed the first certificate in a PEM file, whatever its dates."""
    try:
        x509.load_pem_x509_certificate(pem).verify_directly_issued_by(x509.load_pem_x509_certificate(authority.cert))
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def extend(
    authority: Pair, pem: bytes, days: float, now: float, addresses: Sequence[str] | None = None, host: str = ""
) -> bytes:
    """Return a certificate of this CA with new dates. Its key and names stay, so only one file has to be replaced.

    Args:
        addresses: replace its IP addresses.
        host: a host name or an IP address to add.

    Raises:
        InvalidInput: the CA is unusable, has expired or did not sign the certificate.
    """
    if not is_issued_by(pem, authority):
        raise InvalidInput("the certificate was not issued by this CA")
    old = x509.load_pem_x509_certificate(pem)
    return _copy(authority, old, old.public_key(), days, now, addresses, host)


def new_key() -> bytes:
    """Return a private key for :func:`reissue`."""
    return _key_pem(ec.generate_private_key(_CURVE()))


def new_request() -> tuple[str, str]:
    """Return a new key and a certificate request for it, both PEM. The node that signs it chooses the names."""
    key = ec.generate_private_key(_CURVE())
    request = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(key, hashes.SHA256())
    return _key_pem(key).decode(), request.public_bytes(serialization.Encoding.PEM).decode()


def reissue(authority: Pair, pem: bytes, key: bytes, days: float, now: float) -> bytes:
    """Return a certificate of this CA for ``key``, with the names of the first one in ``pem``. Raises InvalidInput."""
    public = serialization.load_pem_private_key(key, password=None).public_key()
    assert isinstance(public, ec.EllipticCurvePublicKey)
    return _copy(authority, x509.load_pem_x509_certificate(pem), public, days, now)


def _copy(
    authority: Pair,
    old: x509.Certificate,
    public: CertificatePublicKeyTypes,
    days: float,
    now: float,
    addresses: Sequence[str] | None = None,
    host: str = "",
) -> bytes:
    issuer, issuer_key = _load_authority(authority, now)
    builder = _builder(old.subject, issuer.subject, public, days, now, issuer.not_valid_after_utc)
    identifiers = (extension.value for extension in issuer.extensions)
    if identifier := next((value for value in identifiers if isinstance(value, x509.SubjectKeyIdentifier)), None):
        builder = builder.add_extension(x509.AuthorityKeyIdentifier(identifier.digest, None, None), critical=False)
    for extension in old.extensions:
        value = extension.value
        if isinstance(value, x509.SubjectAlternativeName) and addresses is not None:
            names = [name for name in value if not isinstance(name, x509.IPAddress)]
            names += [x509.IPAddress(_parse_address(text)) for text in addresses]
            value = x509.SubjectAlternativeName(list(dict.fromkeys(names)))
        if isinstance(value, x509.SubjectAlternativeName) and host:
            added = x509.DNSName(host) if model.is_host_name(host) else x509.IPAddress(_parse_address(host))
            value = x509.SubjectAlternativeName(list(dict.fromkeys([*value, added])))
        if not isinstance(value, x509.SubjectKeyIdentifier | x509.AuthorityKeyIdentifier):
            builder = builder.add_extension(value, extension.critical)
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def describe(pem: bytes) -> list[Description]:
    """Describe the certificates in a PEM file, in order.

    Raises:
        InvalidInput: the file contains no certificate, or a malformed one.
    """
    try:
        return [_describe(cert) for cert in x509.load_pem_x509_certificates(pem)]
    except ValueError as error:
        raise InvalidInput("contains no PEM certificate") from error


def subject_of(pem: bytes, node: str) -> Subject:
    """Return the subject of the first certificate in a PEM file, for a renewal.

    Raises:
        InvalidInput: the certificate is malformed or belongs to another node.
    """
    description = describe(pem)[0]
    if node not in description.names:
        raise InvalidInput(f"is not for node {node}, but for {', '.join(description.names) or description.subject}")
    return Subject(node, tuple(name for name in description.names if name != node), description.addresses)


def _load_authority(authority: Pair, now: float) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    try:
        cert = x509.load_pem_x509_certificate(authority.cert)
        key = serialization.load_pem_private_key(authority.key, password=None)
        cert.verify_directly_issued_by(cert)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise InvalidInput(f"cannot use the CA: {str(error) or 'it is not self-signed'}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or cert.public_key() != key.public_key():
        raise InvalidInput("the CA key does not match the CA certificate")
    if not _describe(cert).authority:
        raise InvalidInput("the signing certificate is not a CA certificate")
    if cert.not_valid_after_utc.timestamp() <= now:
        raise InvalidInput(f"the CA expired on {cert.not_valid_after_utc:%Y-%m-%d}: create a new one")
    return cert, key


def _dns_names(subject: Subject) -> list[str]:
    if not model.is_label(subject.node):
        raise InvalidInput(f"a node id must be a DNS label: a-z, 0-9 and hyphens, at most 63 (got {subject.node!r})")
    names = [name.removesuffix(".").lower() for name in subject.names]
    for name in names:
        if len(name) > 253 or not all(model.is_label(label) for label in name.split(".")):
            raise InvalidInput(f"a host name must be DNS labels joined by dots (got {name!r})")
        if "." not in name and name not in (subject.node, "localhost"):
            raise InvalidInput(
                f"a host name must contain a dot; otherwise {subject.node} could use the certificate to "
                f"impersonate node {name!r}"
            )
    return [subject.node, *names]


def _parse_address(text: str) -> Address:
    try:
        return ipaddress.ip_address(text)
    except ValueError as error:
        raise InvalidInput(f"an address must be IPv4 or IPv6 (got {text!r})") from error


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: CertificatePublicKeyTypes,
    days: float,
    now: float,
    latest: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    """Begin a certificate, backdated by a tenth of its lifetime because its issuer's clock may be ahead.

    One that lasts as long as the cluster's CA starts on a fixed day, because no renewal would correct its start.
    """
    if not 0 < days <= DAYS_MAX:
        raise InvalidInput(f"days must be 1..{DAYS_MAX} (got {days})")
    start = datetime.datetime.fromtimestamp(int(now), datetime.UTC)
    if start < _CA_START:
        raise InvalidInput(f"cannot date a certificate, because this host's clock shows {start:%Y-%m-%d}: correct it")
    end = start + datetime.timedelta(seconds=round(days * DAY_S))
    begins = _CA_START if days >= CA_DAYS else start - max(_BACKDATE_MIN, (end - start) / 10)
    return (
        x509.CertificateBuilder(issuer, subject, public, x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(end if latest is None else min(end, latest))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _sign(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, issuer_key: ec.EllipticCurvePrivateKey
) -> Pair:
    return Pair(builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM), _key_pem(key))


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())


def _describe(cert: x509.Certificate) -> Description:
    names: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    authority = False
    for extension in cert.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names = tuple(name.lower() for name in extension.value.get_values_for_type(x509.DNSName))
            addresses = tuple(str(address) for address in extension.value.get_values_for_type(x509.IPAddress))
        if isinstance(extension.value, x509.BasicConstraints):
            authority = extension.value.ca
    return Description(
        subject=cert.subject.rfc4514_string(),
        issuer=cert.issuer.rfc4514_string(),
        authority=authority,
        names=names,
        addresses=addresses,
        begins=cert.not_valid_before_utc.timestamp(),
        expires=cert.not_valid_after_utc.timestamp(),
        serial=f"{cert.serial_number:x}",
        sha256=cert.fingerprint(hashes.SHA256()).hex(":"),
    )
