"""The Python client library (docs/guides/python.md). The command line and the agents use its modules too.

Only the names exported here are public. The asyncio classes are loaded on first use, because they import aiohttp.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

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
from discovery.client.sync_client import KV, Client, InstanceCache, Lock, RegistrationGroup, ServiceRegistration

if TYPE_CHECKING:
    from discovery.client.async_client import (
        AsyncClient,
        AsyncInstanceCache,
        AsyncKV,
        AsyncLock,
        AsyncRegistrationGroup,
        AsyncServiceRegistration,
    )
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module("discovery.client.async_client"), name)


__all__ = [
    "KV", "AsyncClient", "AsyncInstanceCache", "AsyncKV", "AsyncLock", "AsyncRegistrationGroup",
    "AsyncServiceRegistration", "Client", "ClientClosed", "Conflict", "DiscoveryError", "Forbidden", "Instance",
    "InstanceCache", "InstanceSpec", "InvalidArgument", "InvalidRequest", "KeyValue", "Lock", "LockLost", "LockTimeout",
    "Mirror", "NoInstances", "NotFound", "OutcomeUnknown", "RegisterOptions", "RegistrationGroup", "RequestRejected",
    "RevisionMismatch", "Selection", "SelectionGroup", "ServiceRegistration", "Status", "Unauthorized", "Unavailable",
    "UnexpectedResponse",
]  # fmt: skip
