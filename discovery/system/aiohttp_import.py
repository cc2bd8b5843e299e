"""Import aiohttp without the system's CA certificates."""

from __future__ import annotations

import importlib
import os
from typing import Final

_VARIABLE: Final = "SSL_CERT_FILE"  # openssl-env(7)


def without_default_cas() -> None:
    """Import aiohttp for the first time, before any thread starts.

    On import, aiohttp parses the system's CA file into its default TLS context, which takes 2 MiB. A node or an edge
    never uses that context: it passes its own (:mod:`discovery.security.client_tls`) with every HTTPS request.
    """
    previous = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = os.devnull
    importlib.import_module("aiohttp")
    if previous is None:
        del os.environ[_VARIABLE]
    else:
        os.environ[_VARIABLE] = previous
