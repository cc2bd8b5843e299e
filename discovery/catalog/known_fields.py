"""The fields that some version of Consul or one of its clients knows in each request body. No I/O.

Consul rejects other fields, and so does this API: ignoring a misspelled ``Check`` would register a service that
never fails. Names are compared after :func:`fold`.
"""

from __future__ import annotations

import difflib
from typing import Final

_NAME_CHARS_SHOWN: Final = 60


def fold(name: str) -> str:
    """Return a field name in lower case and without underscores. Consul's decoder is equally tolerant."""
    return name.replace("_", "").lower()


class KnownFields:
    """The fields of an object, or of each object in a list.

    Args:
        names: the fields whose content is not inspected, separated by spaces.
        is_map: the objects are the values of a map whose keys the client chooses.
        nested: the fields that hold objects.
    """

    def __init__(self, names: str = "", *, is_map: bool = False, **nested: KnownFields) -> None:
        self._spellings: Final = {fold(name): name for name in (*names.split(), *nested)}
        self._nested: Final = {fold(name): fields for name, fields in nested.items()}
        self._is_map: Final = is_map

    def __contains__(self, name: str) -> bool:
        return fold(name) in self._spellings

    def find_unknown(self, value: object, path: str = "") -> str | None:
        """Describe the first unknown field in decoded JSON. Values of the wrong type are left to the parser."""
        items = list(value.values()) if self._is_map and isinstance(value, dict) else value
        for item in items if isinstance(items, list) else [items]:
            for name, content in item.items() if isinstance(item, dict) else ():
                key = fold(name)
                if key not in self._spellings:
                    return self._describe(name[:_NAME_CHARS_SHOWN], path)
                if key in self._nested and (
                    error := self._nested[key].find_unknown(content, f"{path}.{self._spellings[key]}")
                ):
                    return error
        return None

    def _describe(self, name: str, path: str) -> str:
        nearest = difflib.get_close_matches(fold(name), self._spellings, n=1)
        remedy = f'did you mean "{self._spellings[nearest[0]]}"?' if nearest else "remove it"
        return f'unknown field "{name}"{f" in {path[1:]}" if path else ""}: {remedy}'


_TENANCY: Final = "Namespace Partition PeerName EnterpriseMeta"
_INDEXES: Final = "CreateIndex ModifyIndex RaftIndex"
_WRITE: Final = "Datacenter Token WriteRequest"
_LOCALITY: Final = KnownFields("Region Zone")
_PROBE: Final = (
    "Args ScriptArgs Script Shell DockerContainerID HTTP Header Method Body DisableRedirects TCP TCPUseTLS UDP GRPC "
    "GRPCUseTLS H2PING H2PingUseTLS OSService AliasNode AliasService TLSServerName TLSSkipVerify Interval Timeout TTL "
    "DeregisterCriticalServiceAfter SuccessBeforePassing FailuresBeforeWarning FailuresBeforeCritical OutputMaxSize "
    "ProxyHTTP ProxyGRPC SessionName"
)

CHECK: Final = KnownFields(
    "ID CheckID Name Status Notes Output Node ServiceID ServiceName ServiceTags Type ExposedPort Token "
    f"{_PROBE} {_TENANCY} {_INDEXES}",
    Definition=KnownFields(f"{_PROBE} IntervalDuration TimeoutDuration DeregisterCriticalServiceAfterDuration"),
)
CHECK_UPDATE: Final = KnownFields("Status Output")
SERVICE: Final = KnownFields(
    "Kind ID Name Service Tags Address Port SocketPath Meta EnableTagOverride Token Datacenter ContentHash AI "
    f"ProxyDestination LocallyRegisteredAsSidecar {_TENANCY} {_INDEXES}",
    Ports=KnownFields("Name Port Default"),
    TaggedAddresses=KnownFields("Address Port", is_map=True),
    Weights=KnownFields("Passing Warning"),
    Locality=_LOCALITY,
    Check=CHECK,
    Checks=CHECK,
    Connect=KnownFields("Native SidecarService Proxy PeerMeta"),
    Proxy=KnownFields(
        "DestinationServiceName DestinationServiceID LocalServiceAddress LocalServicePort LocalServicePorts "
        "LocalServiceSocketPath Mode MutualTLSMode TransparentProxy Config Upstreams MeshGateway Expose AccessLogs "
        "EnvoyExtensions"
    ),
)
CATALOG_REGISTRATION: Final = KnownFields(
    f"ID Node Address TaggedAddresses NodeMeta SkipNodeUpdate {_WRITE} {_TENANCY} {_INDEXES}",
    Locality=_LOCALITY,
    Service=SERVICE,
    Check=CHECK,
    Checks=CHECK,
)
CATALOG_DEREGISTRATION: Final = KnownFields(f"Node Address ServiceID CheckID {_WRITE} {_TENANCY}")
SESSION: Final = KnownFields(
    f"ID Name Node LockDelay Behavior TTL Checks NodeChecks {_WRITE} {_TENANCY} {_INDEXES}",
    ServiceChecks=KnownFields(f"ID {_TENANCY}"),
)
QUERY: Final = KnownFields(
    f"ID Name Session Token {_INDEXES}",
    Service=KnownFields(
        f"Service Near IgnoreCheckIDs OnlyPassing Tags NodeMeta ServiceMeta Connect Peer SamenessGroup {_TENANCY}",
        Failover=KnownFields("NearestN Datacenters", Targets=KnownFields("Peer Datacenter Partition Namespace")),
    ),
    DNS=KnownFields("TTL"),
    Template=KnownFields("Type Regexp RemoveEmptyTags"),
)
TXN: Final = KnownFields(
    KV=KnownFields(f"Verb Key Value Flags Index Session {_TENANCY}"),
    Node=KnownFields(
        "Verb",
        Node=KnownFields(f"ID Node Address Datacenter TaggedAddresses Meta {_TENANCY} {_INDEXES}", Locality=_LOCALITY),
    ),
    Service=KnownFields("Verb Node", Service=SERVICE),
    Check=KnownFields("Verb", Check=CHECK),
)
