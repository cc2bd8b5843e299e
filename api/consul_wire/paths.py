"""Redirects to the canonical form of a path, which Consul's HTTP server sends for ``//``, ``.`` and ``..``."""

from typing import Final
from urllib.parse import quote

from aiohttp import hdrs

PREFIX: Final = "/v1/"
_URL_PUNCTUATION: Final = "%/:?=&@!$'()*+,;[]"


def clean(path: str) -> str:
    """Remove the empty and dot segments of a raw absolute path. A trailing slash stays."""
    segments: list[str] = []
    for segment in path.split("/"):
        if segment == "..":
            del segments[-1:]
        elif segment not in ("", "."):
            segments.append(segment)
    return "/" + "/".join([*segments, ""] if path.endswith("/") else segments)


def redirect_headers(path: str, query: str) -> dict[str, str]:
    """Return the headers of a 301 to a raw path of this server. It may depend on the state, so it is not cached."""
    target = quote(f"{path}?{query}" if query else path, safe=_URL_PUNCTUATION, errors="surrogateescape")
    return {hdrs.LOCATION: target, hdrs.CACHE_CONTROL: "no-store"}


def redirect(path: str, query: str) -> dict[str, str] | None:
    """Return the headers of the 301 that Consul sends for a raw path with ``//``, ``.`` or ``..``, or ``None``."""
    canonical = clean(path)
    return redirect_headers(canonical, query) if canonical != path and canonical.startswith(PREFIX) else None
