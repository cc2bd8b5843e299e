"""TLS settings and tokens for clients of the HTTP API. All commands take them from the same environment variables.

``DISCOVERY_CA_FILE`` names the CAs, or the servers' own certificates, to trust instead of the system's CAs.
``DISCOVERY_CERT_FILE`` and ``DISCOVERY_KEY_FILE`` name a client certificate for servers that require one.
"""

import contextlib
import functools
import math
import os
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from discovery.base.credentials.node_only import refuse_services
from discovery.base.credentials.pem_files import normalized
from discovery.base.system import user_files
from discovery.base.system.disk_thread import DiskThread

CA_VARIABLE: Final = "DISCOVERY_CA_FILE"
CERT_VARIABLE: Final = "DISCOVERY_CERT_FILE"
KEY_VARIABLE: Final = "DISCOVERY_KEY_FILE"
NO_TLS: Final = "the server does not use TLS; write http:// before it, or check whether another program has this port"
_CONTEXTS_MAX: Final = 32
_RECHECK_S: Final = 1.0
_NOT_YET_VALID: Final = 9  # X509_V_ERR_CERT_NOT_YET_VALID
_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED
# OpenSSL's X509_V_ERR codes for an unknown issuer, a self-signed chain, and an issuer with only the name of a known one
UNKNOWN_CA_CODES: Final = frozenset({2, 7, 18, 19, 20, 21})


def read_token(file: str | Path, previous: str) -> str:
    """Return the token in a file, or ``previous`` if the file has no valid token, as happens while it is rewritten."""
    with contextlib.suppress(user_files.InvalidFile):
        return user_files.read_token(file) or previous
    return previous


def tls_option(environ: Mapping[str, str]) -> str:
    """Return the name of a setting for TLS that the environment has, or an empty string."""
    if environ.get(CA_VARIABLE):
        return f"--ca-file or {CA_VARIABLE}"
    return CERT_VARIABLE if environ.get(CERT_VARIABLE) else ""


class TokenFile:
    """A token that follows its file, for a loop that must not wait for the disk.

    Args:
        path: empty for none.
        token: the one that the caller has read at its start. Without one, the file is read at once.
        interval_s: the least time between two reads.
    """

    def __init__(self, path: str | Path, token: str = "", interval_s: float = 0.0) -> None:
        self._path = path
        self._token = read_token(path, "") if path and not token else token
        self._interval_s = interval_s
        self._read_at = -math.inf
        self._disk = DiskThread("token")

    def __call__(self) -> str:
        """Return the token, or an empty string if there is none."""
        if self._path and time.monotonic() - self._read_at >= self._interval_s:
            self._read_at = time.monotonic()
            with contextlib.suppress(TimeoutError):  # the last token stays in use
                self._disk.run(self._read)
        return self._token

    def end_thread(self) -> None:
        """Leave no thread behind. A later call starts another."""
        self._disk.end()

    def _read(self) -> None:
        self._token = read_token(self._path, self._token)


def verifying_context(*, cafile: user_files.UserPath | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the given CAs, or else the system's. Raises OSError."""
    ssl_context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    ssl_context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Python sets this flag. It rejects CAs without a key usage or key identifiers, which curl accepts.
    ssl_context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return ssl_context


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
        if error.verify_code == _NOT_YET_VALID:
            return "the server's certificate is not yet valid: its clock is ahead, or this host's clock is behind"
        if error.verify_code == _EXPIRED:
            return "the server's certificate has expired; run `discovery certs renew NODE` and replace its files"
        if error.verify_code in UNKNOWN_CA_CODES:
            return (
                f"the server's certificate is not signed by a trusted CA ({error.verify_message}); "
                f"pass the cluster's CA certificate with --ca-file or {CA_VARIABLE}"
            )
        return f"cannot verify the server's certificate: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and "WRONG_VERSION_NUMBER" in str(error):
        return NO_TLS
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio replaces strerror with "Connect call failed"
    text = error.strerror if isinstance(error, OSError) else None
    return text or str(error) or type(error).__name__


class PemFiles(NamedTuple):
    """The files of a TLS client. Without ``ca`` it trusts the system's CAs. ``key`` defaults to ``cert``.

    Attributes:
        ca_label, cert_label: precede the path in an error message.
        password: of the key. With ``None``, OpenSSL asks for it on the terminal.
    """

    ca: str | Path | None = None
    cert: str | Path | None = None
    key: str | Path | None = None
    ca_label: str = ""
    cert_label: str = ""
    password: str | None = None

    def contents(self) -> list[bytes | None]:
        """Return the content of each file, or ``None`` for one that is not set or cannot be read."""
        return [_content(path) for path in (self.ca or ssl.get_default_verify_paths().cafile, self.cert, self.key)]

    def load(self) -> ssl.SSLContext:
        """Return a context for the files as they are now. Raises an OSError that names the invalid file."""
        culprit = f"{self.ca_label}{self.ca}"
        try:
            with normalized(self.ca) if self.ca else contextlib.nullcontext() as ca:
                ssl_context = refuse_services(verifying_context(cafile=ca))
            if self.cert:
                culprit = f"{self.cert_label}{self.cert}"
                _load_certificate(ssl_context, self.cert, self.key or self.cert, self.password)
        except OSError as error:
            raise OSError(f"{culprit}: {error.strerror or error}") from error
        return ssl_context


def _load_certificate(
    ssl_context: ssl.SSLContext, cert: user_files.UserPath, key: user_files.UserPath, password: str | None
) -> None:
    try:
        with normalized(cert) as cert_file, normalized(key) as key_file:
            ssl_context.load_cert_chain(cert_file, key_file, password)
    except ssl.SSLError as error:  # for most faults of either file, OpenSSL says only "PEM lib"
        raise OSError(f"must be a certificate in PEM format, with its private key in {key} ({error})") from error


def _content(path: user_files.UserPath | None) -> bytes | None:
    with contextlib.suppress(user_files.InvalidFile):
        return user_files.read_bytes(path) if path else None
    return None


class ReloadingContext(ssl.SSLContext):
    """A context that makes each new connection with the current content of its files. Thread-safe.

    An HTTP library can keep it for the life of the process. While a file is missing or invalid, as happens while it
    is rewritten, the last valid content stays in use. The object itself trusts no CA, and its settings have no effect.

    Raises:
        OSError: a file is invalid from the start.
    """

    def __new__(cls, _files: PemFiles) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, files: PemFiles) -> None:
        self._files = files
        self._loaded = files.contents(), files.load()
        self._checked_at = time.monotonic()
        self._disk = DiskThread("CA file")

    def refresh(self) -> None:
        """Load the files if they have changed. Raises OSError."""
        contents = self._files.contents()
        loaded_contents, loaded_context = self._loaded
        is_unpatched = type(loaded_context).wrap_socket is not ssl.SSLContext.wrap_socket  # gevent has patched since
        if contents != loaded_contents or is_unpatched:
            self._loaded = contents, self._files.load()

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        with contextlib.suppress(OSError):
            self.refresh()
        return self._loaded[1]

    def promptly(self) -> ssl.SSLContext:
        """Like :meth:`current`, for a loop: read the files in a thread, and keep the last context if the disk hangs."""
        with contextlib.suppress(OSError):
            self._disk.run(self.refresh)
        return self._loaded[1]

    def end_thread(self) -> None:
        """Leave no thread behind. A later call of :meth:`promptly` starts another."""
        self._disk.end()

    def recent(self) -> ssl.SSLContext:
        """Like :meth:`promptly`, but read the files at most once a second.

        aiohttp pools connections by context. With this one, it reuses none that a dropped CA has authenticated.
        """
        if (now := time.monotonic()) - self._checked_at >= _RECHECK_S:
            self._checked_at = now
            return self.promptly()
        return self._loaded[1]

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Start a blocking connection."""
        return self.current().wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Start a connection of an event loop."""
        return self.promptly().wrap_bio(*args, **kwargs)


context_of: Final = functools.lru_cache(_CONTEXTS_MAX)(ReloadingContext)
"""Return the process's context for some :class:`PemFiles`. Raises OSError if they have never been valid."""


def promptly(factory: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
    """Return a factory's context for one new blocking connection, without waiting for a disk that hangs."""
    made = factory()
    return made.promptly() if isinstance(made, ReloadingContext) else made


def context(ca_file: user_files.UserPath | None = None) -> ReloadingContext:
    """Return the TLS context for connections to a server. ``ca_file`` takes precedence over the variable.

    Raises:
        OSError: a file has never been readable PEM. The message names the file.
    """
    paths = ca_file or os.environ.get(CA_VARIABLE), os.environ.get(CERT_VARIABLE), os.environ.get(KEY_VARIABLE)
    ca, cert, key = (os.path.abspath(os.path.expanduser(path)) if path else None for path in paths)
    return context_of(PemFiles(ca, cert, key, "" if ca_file else f"{CA_VARIABLE}=", f"{CERT_VARIABLE}="))
