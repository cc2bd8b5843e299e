"""Server URLs: the forms that users type, and the complete form that clients connect to."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from discovery.core import inputs
from discovery.security import client_tls

DEFAULT_PORT: Final = 8500
DEFAULT_SERVER: Final = f"http://127.0.0.1:{DEFAULT_PORT}"
_SCHEME_PORTS: Final = {"http": 80, "https": 443}
_PLAIN: Final = re.compile(r"[^\x00-\x20\x7f]+")


class InvalidServer(ValueError):
    """A server URL is invalid."""


def server_url(text: str) -> str:
    """Return the complete URL of a server, with its scheme and port.

    ``HOST``, ``HOST:PORT`` and ``:PORT`` mean HTTP, port 8500 and 127.0.0.1 by default. A URL with a scheme and no
    port has the standard port of the scheme. Raises :class:`InvalidServer`.
    """
    try:
        parts = urlsplit(inputs.server_url(text, DEFAULT_PORT))
        (parts.hostname or "").encode("idna")
        port = "" if parts.port else f":{_SCHEME_PORTS[parts.scheme]}"
    except ValueError:
        parts = None
    if parts is None or not text.strip("/ ") or text.rstrip().endswith("://") or not _PLAIN.fullmatch(text.strip()):
        raise InvalidServer(f"{text!r} is not a server URL: use http://HOST:PORT")
    return f"{parts.scheme}://{parts.netloc.lower()}{port}{parts.path}"


def redirect_origin(url: str, location: str) -> str:
    """Return the server at which to repeat a request that ``url`` has redirected. Raises :class:`InvalidServer`."""
    try:
        parts = urlsplit(location)
        origin = server_url(f"{parts.scheme}://{parts.netloc}")
    except ValueError:
        raise InvalidServer(f"invalid redirect to {location!r}") from None
    if client_tls.leaves_tls(url, origin):
        raise InvalidServer(
            f"refusing a redirect from HTTPS to {origin}, which would send the request in plain text: "
            "give the edge an https:// URL with --follow, or send the request to a node"
        )
    return origin


def split_servers(servers: str | Iterable[str]) -> list[str]:
    """Return the entries of one or several lists of servers, each separated by commas or whitespace."""
    texts = [servers] if isinstance(servers, str) else servers
    return [entry for text in texts for entry in text.replace(",", " ").split()]
