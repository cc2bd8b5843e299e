"""Credentials for the API server: fixed ones, files that may be rotated, and the output of ``exec`` plugins.

Plugins follow "client-go credential plugins" in the Kubernetes reference. No error raised here quotes a credential or
a plugin's output.
"""

import atexit
import contextlib
import os
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import IO, Annotated, Any, Final, Protocol

import msgspec

from discovery.base.system import user_files

PLUGIN_VERSIONS: Final = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")
PLUGIN_S_MAX: Final = 30.0
PLUGIN_INTERVAL_S_MIN: Final = 2.0  # between two runs, however many requests fail
PLUGIN_OUTPUT_BYTES_MAX: Final = 1024 * 1024
EXPIRY_MARGIN_S: Final = 10.0


class CredentialError(Exception):
    """The credentials cannot be obtained."""


@dataclass(frozen=True)
class Credential:
    """A bearer token, and a client certificate with its key in PEM format. Each may be empty."""

    token: str = field(default="", repr=False)
    certificate: str = field(default="", repr=False)
    key: str = field(default="", repr=False)


class CredentialSource(Protocol):
    """The provider of the credential for each request. Thread-safe."""

    def get(self, rejected: Credential | None = None) -> Credential:
        """Return the current credential. ``rejected`` is one that the server answered with 401.

        Raises:
            CredentialError: there is none at the moment.
        """


@dataclass(frozen=True)
class StoredCredentials:
    """Credentials given as text or as files. Files are read for each request, because they may be rotated."""

    token: str | Path = field(default="", repr=False)
    certificate: str | Path = field(default="", repr=False)
    key: str | Path = field(default="", repr=False)

    def get(self, rejected: Credential | None = None) -> Credential:
        try:
            token = user_files.read_text(self.token) if isinstance(self.token, Path) else self.token
            certificate, key = (
                user_files.read_pem(pem) if isinstance(pem, Path) else pem for pem in (self.certificate, self.key)
            )
        except user_files.InvalidFile as error:
            raise CredentialError(str(error)) from None
        source = str(self.token) if isinstance(self.token, Path) else "the kubeconfig"
        return Credential(_validate_token(token, source), certificate, key)


def _validate_token(text: str, source: str) -> str:
    token = text.strip()
    if not (token.isascii() and token.isprintable()):
        raise CredentialError(f"{source} does not contain a valid token")
    return token


class _Status(msgspec.Struct, rename="camel"):
    token: str | None = None
    client_certificate_data: str | None = None
    client_key_data: str | None = None
    expiration_timestamp: Annotated[datetime, msgspec.Meta(tz=True)] | None = None


class _ExecCredential(msgspec.Struct, rename="camel"):
    api_version: str
    status: _Status


_decoder: Final = msgspec.json.Decoder(_ExecCredential)


class ExecPlugin:
    """A program that prints credentials. It runs again when they expire or are rejected.

    Args:
        env: variables that are added to those of this process.
        cluster: the description of the cluster, for plugins that ask for it with ``provideClusterInfo``.
        install_hint: the remedy if the program does not exist.
    """

    def __init__(
        self,
        command: Sequence[str],
        api_version: str,
        *,
        env: Mapping[str, str] | None = None,
        cluster: Mapping[str, Any] | None = None,
        install_hint: str = "",
        clock: Callable[[], float] = time.time,
    ) -> None:
        spec = {"interactive": False} | ({"cluster": cluster} if cluster else {})
        request = msgspec.json.encode({"kind": "ExecCredential", "apiVersion": api_version, "spec": spec})
        self._command = command
        self._api_version = api_version
        self._env = {**(env or {}), "KUBERNETES_EXEC_INFO": request.decode()}
        self._install_hint = install_hint or "install it, or correct users[].user.exec.command"
        self._clock = clock
        self._lock = threading.Lock()
        self._credential: Credential | None = None
        self._failure = ""
        self._expires_at = self._ran_at = float("-inf")

    def get(self, rejected: Credential | None = None) -> Credential:
        with self._lock:
            if rejected is not None and rejected is self._credential:
                self._expires_at = float("-inf")
            now = self._clock()
            if now >= self._expires_at - EXPIRY_MARGIN_S and abs(now - self._ran_at) >= PLUGIN_INTERVAL_S_MIN:
                self._refresh()
            if self._credential is None:
                raise CredentialError(self._failure)
            return self._credential

    def _refresh(self) -> None:
        try:
            self._credential, self._expires_at = self._parse(self._run())
        except CredentialError as error:
            self._credential, self._expires_at = None, float("-inf")
            self._failure = f"credential plugin {self._command[0]} failed: {error}"
        self._ran_at = self._clock()

    def _run(self) -> bytes:
        try:
            process = subprocess.Popen(  # noqa: S603 - the user's kubeconfig names the program
                self._command,
                env={**os.environ, **self._env},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,  # may contain secrets
                start_new_session=True,
            )
        except OSError as error:
            raise CredentialError(f"{error.strerror}: {self._install_hint}") from None
        except ValueError:
            raise CredentialError("its args or env contain an invalid character") from None
        output = _collect_output(process)
        if process.returncode != 0:
            raise CredentialError(
                f"exit status {process.returncode}; run kubectl with the same kubeconfig to see its messages"
            )
        return output

    def _parse(self, output: bytes) -> tuple[Credential, float]:
        """Return the credential in the plugin's output, and the Unix time at which it expires."""
        try:
            result = _decoder.decode(output)
        except msgspec.ValidationError as error:  # names types and fields, but no values
            raise CredentialError(f"its output is not an ExecCredential: {error}") from None
        except ValueError, RecursionError:
            raise CredentialError("its output is not JSON") from None
        if result.api_version != self._api_version:
            raise CredentialError(f"its output does not have the kubeconfig's apiVersion, {self._api_version}")
        status = result.status
        token = _validate_token(status.token or "", "its output")
        certificate, key = status.client_certificate_data or "", status.client_key_data or ""
        if bool(certificate) != bool(key) or not (token or key):
            raise CredentialError("its output must have a token, or both clientCertificateData and clientKeyData")
        expiry = status.expiration_timestamp
        return Credential(token, certificate, key), expiry.timestamp() if expiry else float("inf")


def _collect_output(process: subprocess.Popen[bytes]) -> bytes:
    """Return the output of a process after it has exited. Kill its group if it exceeds a limit or if we exit first."""

    def kill() -> None:
        if process.returncode is None:
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)

    assert process.stdout is not None
    deadline = time.monotonic() + PLUGIN_S_MAX
    atexit.register(kill)
    with process:
        try:
            output = _read_until(process.stdout, deadline)
            process.wait(max(deadline - time.monotonic(), 0))
        except TimeoutError, subprocess.TimeoutExpired:
            raise CredentialError(f"timed out after {PLUGIN_S_MAX:g} s; it must not wait for a login") from None
        finally:
            kill()
            atexit.unregister(kill)
    return output


def _read_until(pipe: IO[bytes], deadline: float) -> bytes:
    output = bytearray()
    with selectors.DefaultSelector() as selector:
        selector.register(pipe, selectors.EVENT_READ)
        while (remaining_s := deadline - time.monotonic()) > 0 and selector.select(remaining_s):
            if not (chunk := os.read(pipe.fileno(), 65536)):
                return bytes(output)
            output += chunk
            if len(output) > PLUGIN_OUTPUT_BYTES_MAX:
                raise CredentialError(f"its output exceeds {PLUGIN_OUTPUT_BYTES_MAX} bytes")
    raise TimeoutError
