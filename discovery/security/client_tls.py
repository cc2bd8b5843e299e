"""TLS settings and tokens for clients of the HTTP API. All commands take them from the same environment variables.

``DISCOVERY_CA_FILE`` names the CAs, or the servers' own certificates, to trust instead of the system's CAs.
``DISCOVERY_CERT_FILE`` and ``DISCOVERY_KEY_FILE`` name a client certificate for servers that require one.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
from pathlib import Path
from typing import Final

from discovery.security.pem_files import normalized
from discovery.system import user_files

CA_VARIABLE: Final = "DISCOVERY_CA_FILE"
CERT_VARIABLE: Final = "DISCOVERY_CERT_FILE"
KEY_VARIABLE: Final = "DISCOVERY_KEY_FILE"
_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED
_UNTRUSTED: Final = frozenset({2, 7, 18, 19, 20, 21})  # X509_V_ERR_*: the issuer is unknown or did not sign it


def read_token(file: str | Path, previous: str) -> str:
    """Return the token in a file, or ``previous`` if the file has no valid token, as happens while it is rewritten."""
    with contextlib.suppress(user_files.InvalidFile):
        return user_files.read_token(file) or previous
    return previous


def leaves_tls(url: str, location: str) -> bool:
    """Return whether following a redirect from ``url`` would send a request that TLS protected in plain text."""
    return url.lower().startswith("https://") and not location.lower().startswith("https://")


def unverified_context() -> ssl.SSLContext:
    """Return a context that does not verify the server. Use it only for requests that carry no secrets."""
    ssl_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ssl_context.check_hostname = False
    ssl_context.verify_mode = ssl.CERT_NONE
    return ssl_context


def speaks_tls(host: str, port: int, timeout_s: float) -> bool:
    """Return whether a server completes a TLS handshake. Its certificate is not verified, and no request is sent."""
    try:
        with socket.create_connection((host, port), timeout_s) as sock, unverified_context().wrap_socket(sock):
            return True
    except OSError:
        return False


def describe_error(error: Exception) -> str:
    """Describe a connection error for the user, with a remedy for the common certificate errors."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code == _EXPIRED:
            return "the server's certificate has expired; run `discovery certs renew NODE` and replace its files"
        if error.verify_code in _UNTRUSTED:
            return (
                f"the server's certificate is not signed by a trusted CA ({error.verify_message}); "
                f"pass the cluster's CA certificate with --ca-file or {CA_VARIABLE}"
            )
        return f"cannot verify the server's certificate: {error.verify_message}"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio replaces strerror with "Connect call failed"
    text = error.strerror if isinstance(error, OSError) else None
    return text or str(error) or type(error).__name__


def context(ca_file: user_files.UserPath | None = None) -> ssl.SSLContext:
    """Return the TLS context for a connection to a server. ``ca_file`` takes precedence over the variable.

    Raises:
        OSError: a file cannot be read or is not PEM. The message names the file.
    """
    origin = "" if ca_file else f"{CA_VARIABLE}="
    ca_file, cert = ca_file or os.environ.get(CA_VARIABLE), os.environ.get(CERT_VARIABLE)
    try:
        with normalized(ca_file) if ca_file else contextlib.nullcontext() as path:
            ssl_context = ssl.create_default_context(cafile=path)
    except OSError as error:
        raise OSError(f"{origin}{ca_file}: {error.strerror or error}") from error
    ssl_context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    ssl_context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # set from Python 3.13; rejects CAs without key identifiers
    if cert:
        try:
            with normalized(cert) as cert_path, normalized(os.environ.get(KEY_VARIABLE) or cert) as key_path:
                ssl_context.load_cert_chain(cert_path, key_path)
        except OSError as error:
            raise OSError(f"{CERT_VARIABLE}={cert}: {error.strerror or error}") from error
    return ssl_context
