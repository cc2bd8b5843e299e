"""The way to an API server: inside a pod by its service account, outside by a kubeconfig file or a URL.

A kubeconfig is read as JSON, which ``kubectl config view --raw --minify --flatten -o json`` writes; what needs a
program to make a token (``exec``) is left to ``kubectl proxy`` and its URL.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final
from urllib.parse import urlsplit

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""Where a pod finds its token and the cluster's CA (Kubernetes: Accessing the API from a Pod)."""
REMEDY: Final = "kubectl config view --raw --minify --flatten -o json > FILE, or kubectl proxy and --api URL"


class KubeconfigError(ValueError):
    """No way to an API server is known, or what describes it is wrong; the text says the way out."""


@dataclass(frozen=True)
class ApiConfig:
    """An API server and what it must be shown.

    Args:
        url: ``http`` or ``https``.
        token_file: read again for each connection, as service accounts' tokens are renewed.
    """

    url: str
    tls: ssl.SSLContext | None = None
    token: str = ""
    token_file: Path | None = None

    def __post_init__(self) -> None:
        parts = urlsplit(self.url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise KubeconfigError(f"{self.url!r} is no API server: write https://HOST:PORT")

    def headers(self) -> dict[str, str]:
        """What each request carries. Raises OSError when the token cannot be read, or is none, without showing it."""
        token = self.token_file.read_text("ascii", "replace").strip() if self.token_file else self.token
        if not (token.isascii() and token.isprintable()):
            raise OSError(f"{self.token_file or 'the kubeconfig'} holds no token")
        return {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})


def find(
    api: str | None,
    kubeconfig: Path | None,
    token_file: Path | None,
    ca_file: Path | None,
    env: Mapping[str, str] = os.environ,
    account: Path = SERVICE_ACCOUNT_DIR,
) -> ApiConfig:
    """The access that the options name; without any, that of the pod this runs in.

    Raises:
        NoAccess: there is none.
    """
    if api is not None:
        return ApiConfig(api, _tls_context(api, ca_file), token_file=token_file)
    if kubeconfig is not None:
        return from_kubeconfig(kubeconfig)
    host, port = env.get("KUBERNETES_SERVICE_HOST"), env.get("KUBERNETES_SERVICE_PORT", "443")
    if not host or not (account / "token").exists():
        raise KubeconfigError(
            f"no API server: run in a pod with a service account, or give --kubeconfig or --api ({REMEDY})"
        )
    url = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    return ApiConfig(url, _tls_context(url, ca_file or account / "ca.crt"), token_file=token_file or account / "token")


def _tls_context(url: str, ca_file: Path | None) -> ssl.SSLContext | None:
    if not url.startswith("https"):
        return None
    try:
        return ssl.create_default_context(cafile=ca_file)
    except (OSError, ssl.SSLError) as problem:
        raise KubeconfigError(
            f"{ca_file} cannot be used as certificates of the API server's CA: {problem}"
        ) from problem


def from_kubeconfig(file: Path) -> ApiConfig:
    """The current context of a kubeconfig in JSON.

    Raises:
        NoAccess: it cannot be read, or asks for what is not supported, by name.
    """
    try:
        config = json.loads(file.read_text("utf-8"))
        context = _find_named(config["contexts"], config["current-context"])["context"]
        cluster = _find_named(config["clusters"], context["cluster"])["cluster"]
        user = _find_named(config["users"], context["user"])["user"]
        return _api_config(cluster, user)
    except (OSError, ValueError, LookupError, TypeError) as problem:
        if isinstance(problem, KubeconfigError):
            raise
        raise KubeconfigError(f"{file} is no kubeconfig in JSON ({problem!r}): {REMEDY}") from problem


def _find_named(many: list[Any], name: str) -> Any:
    found = [one for one in many if one["name"] == name]
    if not found:
        raise LookupError(f"nothing is named {name!r}")
    return found[0]


def _api_config(cluster: Mapping[str, Any], user: Mapping[str, Any]) -> ApiConfig:
    for odd in ("exec", "auth-provider", "username"):
        if odd in user:
            raise KubeconfigError(f"users[].user.{odd} is not supported: {REMEDY}")
    if cluster.get("insecure-skip-tls-verify"):
        raise KubeconfigError("clusters[].cluster.insecure-skip-tls-verify is not supported: give the CA's certificate")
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
    """The client certificate, if there is one; ssl takes files only, so data are put in one for a moment."""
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
        tls.load_cert_chain(user["client-certificate"], user["client-key"])


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error as problem:
        raise ValueError(f"not base64: {problem}") from problem
