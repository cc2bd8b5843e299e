"""Load and validate this node's TLS 1.3 credentials: its certificate, its key and the trusted CAs.

A node is identified by its certificate: one DNS name in the subject alternative name must equal the node id, ignoring
case. Wildcards, the common name and IP addresses do not count. The files are validated by an in-memory handshake, as a
peer would validate them, so that errors are reported on the node that has them. The validity period is checked
separately: a node with an expired certificate still serves its data, and loads a new one as soon as it appears
(:mod:`discovery.base.credentials.cert_reloader`).
"""

import contextlib
import math
import re
import ssl
import time
from ipaddress import ip_address
from typing import Any, Final, Literal, NoReturn

import msgspec

from discovery.base.credentials.node_only import IS_SERVICE, refuse_services
from discovery.base.credentials.pem_files import in_memory, normalized
from discovery.base.system import user_files

Part = Literal["cert", "key", "ca"]

EXPIRY_WARNING_S: Final = 30 * 24 * 3600.0
_DAY_S: Final = 24 * 3600
_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME, which the ssl module does not export
_KEY: Final = re.compile(r"-----BEGIN ([A-Z ]*PRIVATE KEY)-----(?:-?[^-]++)*+-----END \1-----\n")
_HANDSHAKE_ROUNDS_MAX: Final = 8  # a handshake needs three flights


class TlsFiles(msgspec.Struct, frozen=True):
    """Paths of PEM files: the certificate with its intermediates, its key, and the trusted CAs."""

    cert: str
    key: str
    ca: str


class InvalidCertificate(Exception):
    """The files cannot be used. The message names the file and the reason; ``part`` identifies the file."""

    def __init__(self, part: Part, text: str) -> None:
        super().__init__(text)
        self.part: Part = part


class Credentials(msgspec.Struct, frozen=True):
    """TLS contexts for both roles, and their validity period in Unix time.

    ``verifiers`` names the side that verifies the certificate, "peers" or "clients", for use in warnings. ``names``
    are the DNS names of an HTTPS certificate, in lower case, and ``addresses`` its IP addresses.
    ``authority_expires`` is when the last CA for client certificates expires.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    not_before: float
    expires: float
    verifiers: str = "peers"
    names: tuple[str, ...] = ()
    authority_expires: float = math.inf
    addresses: tuple[str, ...] = ()

    def is_valid_for(self, host: str) -> bool:
        """Return whether an HTTPS certificate has a host name or a canonical IP address."""
        _, _, parent = host.partition(".")
        wildcard = f"*.{parent}"
        return host in self.addresses or host in self.names or wildcard in self.names

    def validity_warning(self, now: float) -> str:
        """Return a warning if the certificate is not yet valid, expired or expiring, otherwise an empty string."""
        if now < self.not_before:
            return f"is not valid before {format_time(self.not_before)}, so {self.verifiers} reject it. Check the clock"
        if now >= self.expires:
            return f"expired on {format_time(self.expires)}, so {self.verifiers} reject it. Replace it"
        if self.expires - now < EXPIRY_WARNING_S:
            days = int((self.expires - now) / _DAY_S)
            return f"expires on {format_time(self.expires)}, in {days} days. Replace it before then"
        return ""


def format_time(seconds: float) -> str:
    """Format a Unix time in UTC."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def dns_names(certificate: dict[str, Any]) -> frozenset[str]:
    """Return the lower-case DNS names of a certificate, given as by :meth:`ssl.SSLObject.getpeercert`."""
    return frozenset(value.lower() for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS")


def load(files: TlsFiles, node: str) -> Credentials:
    """Load peer credentials and validate them as a peer would, except for their dates. Blocks for a few milliseconds.

    Raises:
        InvalidCertificate: a file is unreadable, the files do not match, or the certificate is for another node.
    """
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    server.num_tickets = 0  # no session resumption: every connection presents its certificate
    certificate = _self_test(server, client, files)
    names = dns_names(certificate)
    if node not in names:
        listed = ", ".join(sorted(names)) or "none"
        raise InvalidCertificate("cert", f"{files.cert} must list node id {node} as a DNS SAN (it lists {listed})")
    not_before, expires = _validity(certificate, _intermediates(files), client.get_ca_certs())
    return Credentials(server, client, not_before, expires)


def load_https(files: TlsFiles, host: str) -> Credentials:
    """Load and validate the HTTPS certificate, except for its dates. Blocks briefly.

    Args:
        files: ``ca`` is the CA bundle for client certificates, or empty.
        host: the advertised host name, or empty.

    Raises:
        InvalidCertificate: a file is unreadable, the files do not match, or the certificate is for another host.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = refuse_services(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    _load_pair(server, files)
    server.set_alpn_protocols(["http/1.1", "h2"])  # h2 is for xDS clients, which accept nothing else
    _trust(client, files.cert)  # trust it as is, because the clients' CAs are unknown here
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    client.check_hostname = bool(host)
    try:
        certificate = _handshake(server, client, host)[0].getpeercert() or {}
    except ssl.SSLCertVerificationError as error:
        raise InvalidCertificate(
            "cert", f"{files.cert} would be rejected by clients: {error.verify_message}"
        ) from error
    except ssl.SSLError as error:
        raise InvalidCertificate("cert", f"{files.cert} cannot be used for TLS 1.3 ({_reason(error)})") from error
    if files.ca:
        _load_authorities(server, files)
        server.verify_mode = ssl.CERT_REQUIRED
    client_authorities = server.get_ca_certs()
    not_before, expires = _validity(certificate, client.get_ca_certs(), client_authorities)
    authority_expires = max(map(_not_after, client_authorities), default=math.inf)
    alternatives: Any = certificate.get("subjectAltName", ())
    names = tuple(name.lower() for kind, name in alternatives if kind == "DNS")
    addresses = tuple(str(ip_address(text)) for kind, text in alternatives if kind == "IP Address")
    expires = min(expires, authority_expires)
    return Credentials(server, client, not_before, expires, "clients", names, authority_expires, addresses)


def _context(protocol: ssl._SSLMethod, files: TlsFiles) -> ssl.SSLContext:
    context = refuse_services(ssl.SSLContext(protocol))
    context.check_hostname = False  # the Raft handshake compares the certificate's names with the peer's id
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the only trusted CA may be an intermediate
    _load_pair(context, files)
    _load_authorities(context, files)
    return context


def _load_pair(context: ssl.SSLContext, files: TlsFiles) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    _require_readable("cert", files.cert)
    _require_readable("key", files.key)
    try:
        with normalized(files.cert) as cert, normalized(files.key) as key:
            context.load_cert_chain(cert, key, password=_no_password)
    except _Encrypted:
        raise InvalidCertificate("key", f"{files.key} is encrypted; remove its passphrase") from None
    except (ssl.SSLError, OSError) as error:
        if not _load_last_key(context, files):
            _raise_pair_error(files, error)


def _load_last_key(context: ssl.SSLContext, files: TlsFiles) -> bool:
    """Try the last key of the file, which holds the old and the new one while a rotation replaces the certificate."""
    with contextlib.suppress(OSError, user_files.InvalidFile, _Encrypted):
        for match in list(_KEY.finditer(user_files.read_pem(files.key)))[1:][-1:]:
            with normalized(files.cert) as cert, in_memory(match[0].encode()) as key:
                context.load_cert_chain(cert, key, password=_no_password)
            return True
    return False


def _load_authorities(context: ssl.SSLContext, files: TlsFiles) -> None:
    _require_readable("ca", files.ca)
    try:
        _trust(context, files.ca)
    except (ssl.SSLError, OSError) as error:
        raise InvalidCertificate("ca", f"{files.ca} contains no CA certificate in PEM format") from error
    if not context.get_ca_certs():
        raise InvalidCertificate("ca", f"{files.ca} contains certificates, but no CA certificate")


def _trust(context: ssl.SSLContext, path: str) -> None:
    with normalized(path) as file:
        context.load_verify_locations(cafile=file)


class _Encrypted(Exception):
    """The key needs a passphrase."""


def _no_password() -> NoReturn:
    raise _Encrypted


def _require_readable(part: Part, path: str) -> None:
    try:
        user_files.read_pem(path)
    except user_files.InvalidFile as error:
        raise InvalidCertificate(part, f"{path} {error.reason}") from error


def _raise_pair_error(files: TlsFiles, error: OSError) -> NoReturn:
    reason = _reason(error)
    if "KEY_VALUES_MISMATCH" in reason or "KEY_TYPE_MISMATCH" in reason:
        raise InvalidCertificate("key", f"{files.key} does not match the certificate {files.cert}") from error
    if "PEM" not in reason:
        raise InvalidCertificate("cert", f"{files.cert} and {files.key} cannot be used ({reason})") from error
    raise InvalidCertificate(
        "cert", f"{files.cert} and {files.key} must be a certificate and its key in PEM format"
    ) from error


def _reason(error: OSError) -> str:
    return str(getattr(error, "reason", None) or error.strerror or error)


def _self_test(server: ssl.SSLContext, client: ssl.SSLContext, files: TlsFiles) -> dict[str, Any]:
    """Run an in-memory handshake between both roles, ignoring dates, and return the certificate."""
    flags = client.verify_flags
    for context in (server, client):
        context.verify_flags = flags | _NO_CHECK_TIME
    try:
        return _handshake(server, client)[1].getpeercert() or {}
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == 26:  # X509_V_ERR_INVALID_PURPOSE
            text = "must allow both server and client authentication (extended key usage)"
            raise InvalidCertificate("cert", f"{files.cert} {text}") from error
        text = f"is not signed by a CA in {files.ca} ({error.verify_message})"
        if error.verify_code == IS_SERVICE:
            text = f"would be rejected by peers: {error.verify_message}"
        raise InvalidCertificate("cert", f"{files.cert} {text}") from error
    except ssl.SSLError as error:
        raise InvalidCertificate("cert", f"{files.cert} cannot be used for TLS 1.3 ({_reason(error)})") from error
    finally:
        for context in (server, client):
            context.verify_flags = flags


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, host: str = "") -> list[ssl.SSLObject]:
    """Run an in-memory handshake and return the client's and the server's end."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_side=False, server_hostname=host or None),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for _ in range(_HANDSHAKE_ROUNDS_MAX):
        for end in ends:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return ends


def _intermediates(files: TlsFiles) -> list[dict[str, Any]]:
    """Return the CA certificates in the certificate file."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        _trust(context, files.cert)
    except OSError as error:
        _raise_pair_error(files, error)
    return context.get_ca_certs()


def _validity(
    certificate: dict[str, Any], intermediates: list[dict[str, Any]], trusted: list[dict[str, Any]]
) -> tuple[float, float]:
    """Return when a certificate becomes valid, and when the first certificate of its chain expires.

    The chain ends at the first trusted CA. Of several CAs with the same name, the one that expires last counts.
    """
    chain = [certificate]
    while chain[-1] not in trusted:
        name = chain[-1]["issuer"]
        issuers = [candidate for candidate in trusted if candidate["subject"] == name]
        issuers = issuers or [candidate for candidate in intermediates if candidate["subject"] == name]
        issuer = max(issuers, key=_not_after, default=None)
        if issuer is None or issuer in chain:
            break
        chain.append(issuer)
    return ssl.cert_time_to_seconds(certificate["notBefore"]), min(map(_not_after, chain))


def _not_after(certificate: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])
