"""The Python client library (docs/guides/python.md). The command line and the agents use its modules too.

Only the names exported here are public. Each is loaded on first use: the asyncio classes import aiohttp, and an edge
needs only a few modules of this package.
"""

from __future__ import annotations

import importlib.util
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from discovery.client.async_client import (
        AsyncClient,
        AsyncInstanceCache,
        AsyncKeyCache,
        AsyncKV,
        AsyncLock,
        AsyncRegistrationGroup,
        AsyncServiceRegistration,
    )
    from discovery.client.base import InstanceSpec, RegisterOptions
    from discovery.client.errors import (
        ClientClosed,
        Conflict,
        DiscoveryError,
        Forbidden,
        InvalidArgument,
        InvalidRequest,
        LockLost,
        LockTimeout,
        NoInstances,
        NotFound,
        OutcomeUnknown,
        RequestRejected,
        RevisionMismatch,
        Unauthorized,
        Unavailable,
        UnexpectedResponse,
    )
    from discovery.client.instance import Instance, Mirror, Status
    from discovery.client.operations import KeyValue
    from discovery.client.service_state import Selection, SelectionGroup
    from discovery.client.sync_client import (
        KV,
        Client,
        InstanceCache,
        KeyCache,
        Lock,
        RegistrationGroup,
        ServiceRegistration,
    )
else:
    # Each module is searched before those that import it.
    _MODULES = ("errors", "instance", "operations", "service_state", "base", "sync_client")

    def _lacks_extra(name: str) -> bool:
        if not name.startswith("Async"):
            return False
        return sys.modules.get("aiohttp") is None and importlib.util.find_spec("aiohttp") is None

    def __getattr__(name: str) -> object:
        if name not in _EXPORTED:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if _lacks_extra(name):
            command = f'{sys.executable} -m pip install "discovery-registry-client[asyncio]"'
            raise ModuleNotFoundError(f"{name} needs aiohttp; install the extra with `{command}`", name="aiohttp")
        homes = ("async_client",) if name.startswith("Async") else _MODULES
        modules = (vars(importlib.import_module(f"{__name__}.{home}")) for home in homes)
        globals()[name] = next(names[name] for names in modules if name in names)
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "KV",
    "AsyncClient",
    "AsyncInstanceCache",
    "AsyncKV",
    "AsyncKeyCache",
    "AsyncLock",
    "AsyncRegistrationGroup",
    "AsyncServiceRegistration",
    "Client",
    "ClientClosed",
    "Conflict",
    "DiscoveryError",
    "Forbidden",
    "Instance",
    "InstanceCache",
    "InstanceSpec",
    "InvalidArgument",
    "InvalidRequest",
    "KeyCache",
    "KeyValue",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Mirror",
    "NoInstances",
    "NotFound",
    "OutcomeUnknown",
    "RegisterOptions",
    "RegistrationGroup",
    "RequestRejected",
    "RevisionMismatch",
    "Selection",
    "SelectionGroup",
    "ServiceRegistration",
    "Status",
    "Unauthorized",
    "Unavailable",
    "UnexpectedResponse",
]
_EXPORTED = frozenset(__all__)
if not TYPE_CHECKING and _lacks_extra("AsyncClient"):  # `import *` and `help` load every listed name
    __all__ = [name for name in __all__ if not name.startswith("Async")]
