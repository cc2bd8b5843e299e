"""Server URLs: the forms that users type, and the complete form that clients connect to."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

DEFAULT_PORT: Final = 8500
DEFAULT_SERVER: Final = f"http://127.0.0.1:{DEFAULT_PORT}"
_SCHEME_PORTS: Final = {"http": 80, "https": 443}


class InvalidServer(ValueError):
    """A server URL is invalid."""


def server_url(text: str) -> str:
    """Return the complete URL of a server, with its scheme and port.

    ``HOST``, ``HOST:PORT`` and ``:PORT`` mean HTTP, port 8500 and 127.0.0.1 by default. A URL with a scheme and no
    port has the standard port of the scheme. Raises :class:`InvalidServer`.
    """
    url = text.strip()
    has_scheme = "://" in url
    if not has_scheme:
        url = url.removeprefix("//")
        if url.count(":") > 1 and not url.startswith("["):
            url = f"[{url}]"
        url = f"http://127.0.0.1{url}" if url.startswith(":") else f"http://{url}"
    try:
        parts = urlsplit(url)
        valid = parts.scheme in _SCHEME_PORTS and parts.port != 0 and (parts.hostname or "").encode("idna")
    except ValueError:
        valid = False
    if not valid or " " in url or not url.isprintable():
        raise InvalidServer(f"{text!r} is not a server URL: use http://HOST:PORT")
    netloc = parts.netloc if "@" in parts.netloc else parts.netloc.lower()
    if parts.port is None:
        netloc = f"{netloc.removesuffix(':')}:{_SCHEME_PORTS[parts.scheme] if has_scheme else DEFAULT_PORT}"
    return f"{parts.scheme}://{netloc}{parts.path.rstrip('/')}"


def split_servers(servers: str | Iterable[str]) -> list[str]:
    """Return the entries of one or several lists of servers, each separated by commas or whitespace."""
    texts = [servers] if isinstance(servers, str) else servers
    return [entry for text in texts for entry in text.replace(",", " ").split()]
