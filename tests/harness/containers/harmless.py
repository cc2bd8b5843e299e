"""The requests that are known to change nothing in Docker or Podman.

Read the engines' handlers before you add one, because a GET can have effects too. ``archive``, ``export`` and
``changes`` mount a container's file system, and so can the parameter ``size``.
"""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qs, urlsplit

_PARAMETERS_BY_PATH: Final = {
    "/_ping": set(),
    "/version": set(),
    "/info": set(),
    "/events": {"stream", "since", "filters"},
    "/networks": set(),
    "/containers/json": {"all"},
    "/containers/ID/json": set(),
    "/libpod/info": set(),
    "/libpod/containers/ID/json": set(),
}


def others(requests: Iterable[str]) -> list[str]:
    """Return the requests that are not known to be harmless. Each is a line such as ``GET /v1.41/info``."""
    return [request for request in requests if not _is_harmless(request)]


def _is_harmless(request: str) -> bool:
    method, target = request.split(" ", 1)
    url = urlsplit(target)
    path = re.sub(r"^/v[\d.]+/", "/", url.path)
    path = re.sub(r"/containers/[^/]+/", "/containers/ID/", path)
    if method not in ("GET", "HEAD") or path not in _PARAMETERS_BY_PATH:
        return False
    return parse_qs(url.query, keep_blank_values=True).keys() <= _PARAMETERS_BY_PATH[path]
