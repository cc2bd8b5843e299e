"""What this node shows to its peers, and whom it believes: certificate, key and authorities from files (TLS 1.3).

A node *is* its certificate's name: one of the DNS names in the subject alternative name is the node id, letter for
letter after lower-casing. Wildcards, the common name and addresses count for nothing. Files are judged as a peer would
judge them, by a handshake of the two roles in memory, so that what is wrong is said here and not found by the others.
What the time says is judged apart: a node whose certificate has expired still serves what it knows, and takes the new
one as soon as it is there (:mod:`discovery.security.cert_reloader`).
"""

from __future__ import annotations

import contextlib
import ssl
import time
from typing import Any, Final, Literal, NoReturn

import msgspec

Part = Literal["cert", "key", "ca"]

EXPIRY_WARNING_S: Final = 30 * 24 * 3600.0
_DAY_S: Final = 24 * 3600
_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME, which the module ssl does not name
_HANDSHAKE_ROUNDS_MAX: Final = 8  # a handshake needs three flights


class TlsFiles(msgspec.Struct, frozen=True):
    """Paths of PEM files: the certificate with its intermediates, its key, and the authorities that are trusted."""

    cert: str
    key: str
    ca: str


class InvalidCertificate(Exception):
    """The files make no identity for this node. The text says which file, why, and what to do; ``part`` is the file."""

    def __init__(self, part: Part, text: str) -> None:
        super().__init__(text)
        self.part: Part = part


class Credentials(msgspec.Struct, frozen=True):
    """What :func:`load` read: contexts for both roles, and from when to when it is valid (seconds since 1970)."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    not_before: float
    expires: float
    verifiers: str = "peers"

    def validity_warning(self, now: float) -> str:
        """What the time says against them, or an empty text."""
        if now < self.not_before:
            return (
                f"is not valid before {format_time(self.not_before)}: {self.verifiers} refuse it. Is the clock right?"
            )
        if now >= self.expires:
            return f"has expired on {format_time(self.expires)}: {self.verifiers} refuse it. Put a new one in its place"
        if self.expires - now < EXPIRY_WARNING_S:
            days = int((self.expires - now) / _DAY_S)
            return f"expires on {format_time(self.expires)}, in {days} days: put a new one in its place before"
        return ""


def format_time(seconds: float) -> str:
    """A time as people read it."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def dns_names(certificate: dict[str, Any]) -> frozenset[str]:
    """The DNS names, in lower case, of a certificate as :meth:`ssl.SSLObject.getpeercert` shows it."""
    return frozenset(value.lower() for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS")


def load(files: TlsFiles, node: str) -> Credentials:
    """Read the files and judge them as a peer would, except for the time. Blocks for some milliseconds.

    Raises:
        Unfit: a file cannot be read, they do not belong together, or the certificate is not this node's.
    """
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    server.num_tickets = 0  # every connection shows its certificate anew
    certificate = _self_test(server, client, files)
    names = dns_names(certificate)
    if node not in names:
        found = ", ".join(sorted(names)) or "no DNS name at all"
        raise InvalidCertificate(
            "cert", f"{files.cert} is not for node {node}, whose id must be a DNS name in it (it has {found})"
        )
    begins, expires = _validity(certificate, _intermediates(files), client.get_ca_certs())
    return Credentials(server, client, begins, expires)


def load_https(files: TlsFiles, host: str) -> Credentials:
    """Read and judge the certificate that clients of the HTTP API are shown, except for the time. Blocks for a moment.

    Args:
        files: ``ca`` are the authorities of clients that must show one, or empty.
        host: under which clients are told to come, or empty.

    Raises:
        Unfit: a file cannot be read, they do not belong together, or the certificate is for other hosts.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _load_pair(server, files)
    server.set_alpn_protocols(["http/1.1", "h2"])  # h2 for xDS, whose clients take nothing else
    client.load_verify_locations(cafile=files.cert)  # whoever believes it has his own reasons
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    client.check_hostname = bool(host)
    try:
        certificate = _handshake(server, client, host)[0].getpeercert() or {}
    except ssl.SSLCertVerificationError as error:
        raise InvalidCertificate("cert", f"{files.cert} cannot be shown to clients: {error.verify_message}") from error
    except ssl.SSLError as error:
        raise InvalidCertificate("cert", f"{files.cert} cannot be used for TLS 1.3 ({_reason(error)})") from error
    if files.ca:
        _load_authorities(server, files)
        server.verify_mode = ssl.CERT_REQUIRED
    client_authorities = server.get_ca_certs()
    begins, expires = _validity(certificate, client.get_ca_certs(), client_authorities)
    expires = min(expires, max(map(_not_after, client_authorities), default=expires))
    return Credentials(server, client, begins, expires, "clients")


def _context(protocol: ssl._SSLMethod, files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False  # who a peer is, is checked against its id, see raft/transport/handshake.py
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate may be all that is trusted
    _load_pair(context, files)
    _load_authorities(context, files)
    return context


def _load_pair(context: ssl.SSLContext, files: TlsFiles) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    _require_readable("cert", files.cert)
    _require_readable("key", files.key)
    try:
        context.load_cert_chain(files.cert, files.key, password=_no_password)
    except _Encrypted:
        raise InvalidCertificate("key", f"{files.key} is encrypted: a node needs it without a passphrase") from None
    except (ssl.SSLError, OSError) as error:
        _raise_pair_error(files, error)


def _load_authorities(context: ssl.SSLContext, files: TlsFiles) -> None:
    _require_readable("ca", files.ca)
    try:
        context.load_verify_locations(cafile=files.ca)
    except (ssl.SSLError, OSError) as error:
        raise InvalidCertificate("ca", f"{files.ca} holds no certificate of an authority in PEM") from error
    if not context.get_ca_certs():
        raise InvalidCertificate("ca", f"{files.ca} holds certificates, but none of an authority")


class _Encrypted(Exception):
    pass


def _no_password() -> NoReturn:
    raise _Encrypted


def _require_readable(part: Part, path: str) -> None:
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        raise InvalidCertificate(part, f"{path} cannot be read: {error.strerror}") from error


def _raise_pair_error(files: TlsFiles, error: OSError) -> NoReturn:
    reason = _reason(error)
    if "KEY_VALUES_MISMATCH" in reason or "KEY_TYPE_MISMATCH" in reason:
        raise InvalidCertificate(
            "key", f"{files.key} is not the key of {files.cert}: they were not issued together"
        ) from error
    if "PEM" not in reason:
        raise InvalidCertificate("cert", f"{files.cert} with {files.key} cannot be used ({reason})") from error
    raise InvalidCertificate(
        "cert", f"{files.cert} with {files.key} is no certificate with its private key, both in PEM"
    ) from error


def _reason(error: OSError) -> str:
    return str(getattr(error, "reason", None) or error.strerror or error)


def _self_test(server: ssl.SSLContext, client: ssl.SSLContext, files: TlsFiles) -> dict[str, Any]:
    """A handshake of both roles in memory, without regard to the time; gives the certificate."""
    flags = client.verify_flags
    for context in (server, client):
        context.verify_flags = flags | _NO_CHECK_TIME
    try:
        return _handshake(server, client)[1].getpeercert() or {}
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == 26:  # X509_V_ERR_INVALID_PURPOSE
            text = "must be for servers and clients alike (extended key usage): each node is both"
            raise InvalidCertificate("cert", f"{files.cert} {text}") from error
        text = f"is not signed by an authority in {files.ca} ({error.verify_message})"
        raise InvalidCertificate("cert", f"{files.cert} {text}") from error
    except ssl.SSLError as error:
        raise InvalidCertificate("cert", f"{files.cert} cannot be used for TLS 1.3 ({_reason(error)})") from error
    finally:
        for context in (server, client):
            context.verify_flags = flags


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, host: str = "") -> list[ssl.SSLObject]:
    """The client's end and the server's after a handshake in memory."""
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
        context.load_verify_locations(cafile=files.cert)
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
        issuers = [one for one in trusted if one["subject"] == name]
        issuers = issuers or [one for one in intermediates if one["subject"] == name]
        issuer = max(issuers, key=_not_after, default=None)
        if issuer is None or issuer in chain:
            break
        chain.append(issuer)
    return ssl.cert_time_to_seconds(certificate["notBefore"]), min(map(_not_after, chain))


def _not_after(certificate: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])
