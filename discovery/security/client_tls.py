"""Whom clients of the HTTP API believe, and what they show: from the environment, the same for every command.

``DISCOVERY_CA_FILE`` names authorities (or the servers' own certificates) to believe instead of the system's;
``DISCOVERY_CERT_FILE`` and ``DISCOVERY_KEY_FILE`` a certificate for servers that ask for one.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
from pathlib import Path
from typing import Final

CA_VARIABLE: Final = "DISCOVERY_CA_FILE"
CERT_VARIABLE: Final = "DISCOVERY_CERT_FILE"
KEY_VARIABLE: Final = "DISCOVERY_KEY_FILE"


def read_token(file: str | Path, before: str) -> str:
    """The bearer token in a file at this moment; while it holds none, as when it is written, the one ``before``."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        text = Path(file).read_text("ascii").strip()
        if text and text.isprintable():
            return text
    return before


def unverified_context() -> ssl.SSLContext:
    """For a process of this host that was found by other means, and is told nothing that others may not know."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.check_hostname = False
    made.verify_mode = ssl.CERT_NONE
    return made


def speaks_tls(host: str, port: int, within_s: float) -> bool:
    """Whether a server that did not answer plain HTTP wants HTTPS; it is not asked who it is, and told nothing."""
    try:
        with socket.create_connection((host, port), within_s) as sock, unverified_context().wrap_socket(sock):
            return True
    except OSError:
        return False


def context() -> ssl.SSLContext:
    """For a connection to a server.

    Raises:
        OSError: a file cannot be read or is no PEM; the text names it.
    """
    authorities, cert = os.environ.get(CA_VARIABLE), os.environ.get(CERT_VARIABLE)
    try:
        made = ssl.create_default_context(cafile=authorities or None)
    except OSError as problem:
        raise OSError(f"{CA_VARIABLE}={authorities}: {problem.strerror or problem}") from problem
    made.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if cert:
        try:
            made.load_cert_chain(cert, os.environ.get(KEY_VARIABLE) or None)
        except OSError as problem:
            raise OSError(f"{CERT_VARIABLE}={cert}: {problem.strerror or problem}") from problem
    return made
