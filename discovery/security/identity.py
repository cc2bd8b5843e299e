"""The certificates of services (X.509 SVIDs): their lifetime, the CAs that they trust, and their signing. No I/O.

A node signs in its own process, because a child process for each request would cost a hundred times as much. Only
:func:`sign` imports ``cryptography``, so a node that never signs does not load it. It cannot use
:mod:`discovery.security.ca`: after an installation, a late import would load that module from another version.
"""

import datetime
import math
import os
import re
from typing import Final

import msgspec
lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives import hashes, serialization
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
lazy from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.base.access import trust
from discovery.base.errors import InvalidInput, Unavailable

LIFETIME_S: Final = 72 * 3600.0
CUT_OFF_LIFETIME_S: Final = 3600.0
"""The lifetime at a node without a leader, which cannot know whether the token was revoked."""
CHECK_INTERVAL_S: Final = 10.0
"""How often the holder of a certificate asks whether the CAs have changed."""
_VARIABLE: Final = "DISCOVERY_TESTING_IDENTITY_S"
_GRACE_LINE: Final = "Services trust the next certificate until the Unix time {}\n"
_CERTIFICATE: Final = "-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----"
_FORMER: Final = re.compile(f"(?:{_GRACE_LINE.format('([0-9]{1,12})')})?({_CERTIFICATE})")
_CSR_COMMAND: Final = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj / -keyout key.pem"


class Issuer(msgspec.Struct, frozen=True):
    """The public certificates with which a node issues identities, as PEM.

    Args:
        ca: the CA that signs.
        links: follow a service's certificate, so that a peer which has missed a rotation accepts it.
        trusted: the CAs that services must trust.
        distrusted: identifies the last CA that ``discovery certs distrust`` has covered; empty if there is none.
    """

    ca: str
    links: str
    trusted: str
    distrusted: str = ""

    @property
    def version(self) -> str:
        """A text that changes whenever services must renew at once."""
        return trust.digest(self.ca)[:16] + trust.digest(self.trusted)[:16] + self.distrusted


class FormerCa(msgspec.Struct, frozen=True):
    """A CA that a rotation has dropped. Services trust it until the last identity that it may have signed expires.

    The time is a comment in the file of former CAs, so it reaches joining nodes and ``discovery certs save`` with them.
    """

    pem: str
    trusted_until: int = 0

    @classmethod
    def dropped(cls, pem: str, now: float) -> FormerCa:
        """Return a CA that is dropped now."""
        return cls(pem, math.ceil(now + lifetime_s()))

    def is_being_replaced(self, now: float) -> bool:
        """Return whether running services may not have noticed yet that the CA was dropped."""
        return abs(self.trusted_until - lifetime_s() - now) < 3 * check_interval_s()  # the clock may have been ahead

    def __str__(self) -> str:
        return (_GRACE_LINE.format(self.trusted_until) if self.trusted_until else "") + self.pem


def read_former(text: str) -> list[FormerCa]:
    """Parse the file of former CAs."""
    return [FormerCa(pem + "\n", int(until or 0)) for until, pem in _FORMER.findall(text)]


def lifetime_s(*, is_cut_off: bool = False) -> float:
    """Return the lifetime of a new certificate. Tests shorten it with ``DISCOVERY_TESTING_IDENTITY_S``."""
    return min(float(os.environ.get(_VARIABLE) or LIFETIME_S), CUT_OFF_LIFETIME_S if is_cut_off else LIFETIME_S)


def check_interval_s() -> float:
    """Return :data:`CHECK_INTERVAL_S`, or less for a shortened lifetime."""
    return min(CHECK_INTERVAL_S, lifetime_s() / 30)


def sign(issuer: Issuer, ca_key: str, csr: str, id: str, host: str, valid_s: float, now: float) -> tuple[str, float]:
    """Certify the key in a request, and return the chain and the seconds until it expires.

    Args:
        id: the SPIFFE ID.
        host: the DNS name. It has dots, so it is never a node's ID.

    Raises:
        InvalidInput: the request is invalid.
        Unavailable: the key is not that of the CA, or the CA is not valid now.
    """
    public, root = _requested_key(csr), x509.load_pem_x509_certificate(issuer.ca.encode())
    try:
        key = serialization.load_pem_private_key(ca_key.encode(), password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != root.public_key():
        raise Unavailable("this node's CA key is being replaced or is damaged; retry, or try another node")
    start = datetime.datetime.fromtimestamp(int(now), datetime.UTC)
    end = min(start + datetime.timedelta(seconds=valid_s), root.not_valid_after_utc)
    if not root.not_valid_before_utc <= start < end:
        raise Unavailable("the CA is not valid now; check this node's clock, or replace the CA (docs/security.md)")
    subject = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "discovery")])  # a CN could be a host
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        x509.CertificateBuilder(root.subject, subject, public, x509.random_serial_number())
        .not_valid_before(root.not_valid_before_utc)  # so that a clock that is ahead does no harm
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(True, False, False, False, False, False, False, False, False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(id), x509.DNSName(host)]), False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )
    for extension in root.extensions:  # successive CAs have one name, so only this tells them apart
        if isinstance(extension.value, x509.SubjectKeyIdentifier):
            builder = builder.add_extension(x509.AuthorityKeyIdentifier(extension.value.digest, None, None), False)
    leaf = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
    return leaf + issuer.links, (end - start).total_seconds()


def _requested_key(csr: str) -> EllipticCurvePublicKey:
    """Return the key in a certificate request. Raises InvalidInput."""
    try:
        request = x509.load_pem_x509_csr(csr.encode())
        key = request.public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
            fault = "does not have a P-256 key"
        elif not request.is_signature_valid:
            fault = "is not signed with its own key"
        else:
            return key
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        fault = "is not a certificate request in PEM format"
    raise InvalidInput(f"csr {fault}; create one with `{_CSR_COMMAND}`")
