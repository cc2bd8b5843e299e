"""Find the Kubernetes API server and its credentials: from a pod's service account, a kubeconfig file or a URL.

A kubeconfig must be JSON, as written by ``kubectl config view --raw --minify --flatten -o json``. For ``exec``
credentials, run ``kubectl proxy`` and pass its URL.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import json
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.security.pem_files import normalized
from discovery.system import user_files

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory with a pod's token and the cluster's CA (Kubernetes: "Accessing the API from a Pod")."""
REMEDY: Final = (
    "create a kubeconfig with `kubectl config view --raw --minify --flatten -o json > FILE`, "
    "or run `kubectl proxy` and pass --api URL"
)


class KubeconfigError(ValueError):
    """No API server is configured, or its configuration is invalid. The message includes the remedy."""


@dataclass(frozen=True)
class ApiConfig:
    """The address of an API server and the credentials for it.

    Args:
        url: an ``http`` or ``https`` URL.
        token_file: read again for each connection, because service account tokens are rotated.
    """

    url: str
    tls: ssl.SSLContext | None = None
    token: str = ""
    token_file: Path | None = None

    def __post_init__(self) -> None:
        parts = urlsplit(self.url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise KubeconfigError(f"{self.url!r} is not a valid API server URL: use https://HOST:PORT")

    def headers(self) -> dict[str, str]:
        """Return the request headers. Raises OSError, without the token's text, if it is unreadable or invalid."""
        try:
            token = user_files.read_text(self.token_file, errors="replace").strip() if self.token_file else self.token
        except user_files.InvalidFile as error:
            raise OSError(str(error)) from error
        if not (token.isascii() and token.isprintable()):
            raise OSError(f"{self.token_file or 'the kubeconfig'} does not contain a valid token")
        return {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})


def find(
    api: str | None,
    kubeconfig: Path | None,
    token_file: Path | None,
    ca_file: Path | None,
    env: Mapping[str, str] = os.environ,
    account: Path = SERVICE_ACCOUNT_DIR,
) -> ApiConfig:
    """Return the configuration selected by the options, or by default that of the pod in which this process runs.

    Raises:
        KubeconfigError: if there is none.
    """
    if api is not None:
        return ApiConfig(api, _tls_context(api, ca_file), token_file=token_file)
    if kubeconfig is not None:
        return from_kubeconfig(kubeconfig)
    host, port = env.get("KUBERNETES_SERVICE_HOST"), env.get("KUBERNETES_SERVICE_PORT", "443")
    if not host or not (account / "token").exists():
        raise KubeconfigError(
            f"no API server configured: run in a pod with a service account, or pass --kubeconfig or --api ({REMEDY})"
        )
    url = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    return ApiConfig(url, _tls_context(url, ca_file or account / "ca.crt"), token_file=token_file or account / "token")


def _tls_context(url: str, ca_file: Path | None) -> ssl.SSLContext | None:
    if not url.startswith("https"):
        return None
    try:
        with normalized(ca_file) if ca_file else contextlib.nullcontext() as path:
            return ssl.create_default_context(cafile=path)
    except (OSError, ssl.SSLError) as error:
        raise KubeconfigError(f"cannot load the API server's CA certificate from {ca_file}: {error}") from error


def from_kubeconfig(file: Path) -> ApiConfig:
    """Return the configuration of the current context of a JSON kubeconfig.

    Raises:
        KubeconfigError: if the file cannot be read or uses an unsupported feature.
    """
    try:
        config = json.loads(user_files.read_text(file))
        context = _find_named(config, "context", config["current-context"])
        cluster = _find_named(config, "cluster", context["cluster"])
        user = _find_named(config, "user", context["user"])
        return _api_config(cluster, user)
    except (OSError, ValueError, LookupError, TypeError) as error:
        if isinstance(error, KubeconfigError):
            raise
        raise KubeconfigError(f"cannot load {file} as a JSON kubeconfig ({error!r}): {REMEDY}") from error


def _find_named(config: Any, kind: str, name: str) -> Any:
    matches = [item[kind] for item in config[f"{kind}s"] if item["name"] == name]
    if not matches:
        raise LookupError(f"no {kind} is named {name!r}")
    return matches[0]


def _api_config(cluster: Mapping[str, Any], user: Mapping[str, Any]) -> ApiConfig:
    for field in ("exec", "auth-provider", "username"):
        if field in user:
            raise KubeconfigError(f"users[].user.{field} is not supported: {REMEDY}")
    if cluster.get("insecure-skip-tls-verify"):
        raise KubeconfigError(
            "clusters[].cluster.insecure-skip-tls-verify is not supported: configure the CA certificate instead"
        )
    url = cluster["server"]
    tls = _tls_context(url, None)
    if tls is not None:
        if text := cluster.get("certificate-authority-data"):
            tls = ssl.create_default_context(cadata=_decode_base64(text).decode("ascii"))
        elif path := cluster.get("certificate-authority"):
            tls = _tls_context(url, Path(path))
        _load_client_certificate(tls, user)
    token_file = Path(user["tokenFile"]) if "tokenFile" in user else None
    return ApiConfig(url, tls, token=user.get("token", ""), token_file=token_file)


def _load_client_certificate(tls: ssl.SSLContext | None, user: Mapping[str, Any]) -> None:
    """Load the client certificate, if any. The ssl module reads only files, so inline data goes to a temporary one."""
    if tls is None:
        return
    if "client-certificate-data" in user:
        with NamedTemporaryFile() as file:
            file.write(
                _decode_base64(user["client-certificate-data"]) + b"\n" + _decode_base64(user["client-key-data"])
            )
            file.flush()
            tls.load_cert_chain(file.name)
    elif "client-certificate" in user:
        with normalized(user["client-certificate"]) as certificate, normalized(user["client-key"]) as key:
            tls.load_cert_chain(certificate, key)


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error as error:
        raise ValueError(f"not base64: {error}") from error
