"""The Python client library (docs/guides/python.md). The command line and the agents use its modules too.

Only the names exported here are public. Each is loaded on first use: the asyncio classes import aiohttp, and an edge
needs only a few modules of this package.
"""

import importlib.util
import sys

lazy from discovery.client.base import InstanceSpec, RegisterOptions
lazy from discovery.client.errors import (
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
lazy from discovery.client.instance import Instance, Mirror, Status
lazy from discovery.client.operations import KeyValue
lazy from discovery.client.service_state import Selection, SelectionGroup
lazy from discovery.client.sync_client import (
    KV,
    Client,
    InstanceCache,
    KeyCache,
    Lock,
    RegistrationGroup,
    ServiceRegistration,
)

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
_ASYNC_NAMES = frozenset(name for name in __all__ if name.startswith("Async"))

if sys.modules.get("aiohttp") or importlib.util.find_spec("aiohttp"):
    lazy from discovery.client.async_client import (
        AsyncClient,
        AsyncInstanceCache,
        AsyncKeyCache,
        AsyncKV,
        AsyncLock,
        AsyncRegistrationGroup,
        AsyncServiceRegistration,
    )
else:
    __all__ = [name for name in __all__ if name not in _ASYNC_NAMES]  # `import *` and `help` load every listed name

    def _explain_missing(name: str) -> object:
        if name not in _ASYNC_NAMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        command = f'{sys.executable} -m pip install "discovery-registry-client[asyncio]"'
        raise ModuleNotFoundError(f"{name} needs aiohttp; install the extra with `{command}`", name="aiohttp")

    globals()["__getattr__"] = _explain_missing  # hidden from type checkers, which would accept any misspelled name
