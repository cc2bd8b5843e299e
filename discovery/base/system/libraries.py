"""Import libraries with less memory. Only the entry point of a process calls these functions, before its imports."""

import importlib
import os
import sys
from typing import Final

_VARIABLE: Final = "SSL_CERT_FILE"  # openssl-env(7)


def import_aiohttp() -> None:
    """Import aiohttp without the system's CA certificates.

    On import, aiohttp parses the system's CA file into its default TLS context, which takes 2 MiB. A node or an edge
    never uses that context: it passes its own (:mod:`discovery.base.credentials.client_tls`) with every HTTPS request.
    """
    previous = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = os.devnull
    importlib.import_module("aiohttp")
    if previous is None:
        del os.environ[_VARIABLE]
    else:
        os.environ[_VARIABLE] = previous


def import_msgspec() -> None:
    """Import msgspec as if its optional dependency ``typing_extensions`` were not installed.

    That library loads ``inspect`` and ``ast``, which takes over 1 MiB in a process that has no other use for them.
    """
    if "typing_extensions" not in sys.modules:
        sys.modules["typing_extensions"] = None  # type: ignore[assignment]  # makes its import fail
        importlib.import_module("msgspec")
        del sys.modules["typing_extensions"]
