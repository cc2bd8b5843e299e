"""Warn when a server's ``dns.ttl`` caps the TTL given with ``--dns-ttl``."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from discovery.cli.common import output
from discovery.client import http


def warn_if_capped(client: http.Client, view: Mapping[str, Any], ttl_s: float | None) -> None:
    """Warn if DNS serves the instance or service ``view`` with a lower TTL. Say nothing if the cap is unknown."""
    if not ttl_s:
        return
    with contextlib.suppress(http.Unreachable, ValueError, LookupError, TypeError):
        cap_s = client.get(http.with_query(http.API + "resolve", {"name": view["dns"][0]})).json()["ttl_max"]
        if cap_s < ttl_s:
            output.warn(f"--dns-ttl {ttl_s:g} is capped at {cap_s} s; to allow more, raise dns.ttl on the servers")
