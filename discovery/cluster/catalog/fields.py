"""The fields of Consul's request bodies: which exist, how to read them, and how to reject invalid ones. No I/O.

A body is *folded* before it is read: its field names are in lower case and without underscores.

Consul rejects the fields that it does not know, and so does this API: ignoring a misspelled ``Check`` would register a
service that never fails. The tables at the end list what some version of Consul or one of its clients knows.
"""

import difflib
from collections.abc import Mapping
from typing import Any, Final, NoReturn

from discovery.base import limits
from discovery.base.syntax import inputs
from discovery.base.validation import instance_rules

DATA_FIELDS: Final = frozenset(
    {"meta", "servicemeta", "nodemeta", "taggedaddresses", "servicetaggedaddresses", "header"}
)
"""Fields whose objects have client-defined keys, which must not be folded."""
_NAME_CHARS_SHOWN: Final = 60


class ConsulError(Exception):
    """An error response: the status and the plain text that Consul clients match on."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def reject(text: str, status: int = 400) -> NoReturn:
    """Raise :class:`ConsulError`."""
    raise ConsulError(status, text)


def fold(name: str) -> str:
    """Return a field name in lower case and without underscores. Consul's decoder is equally tolerant."""
    return name.replace("_", "").lower()


def fold_keys(value: Any) -> Any:
    """Fold the field names of all nested objects, except inside :data:`DATA_FIELDS`. See :func:`fold`."""
    if isinstance(value, dict):
        folded = {}
        for name, item in value.items():
            key = fold(name)
            folded[key] = fold_keys(item) if isinstance(item, (dict, list)) and key not in DATA_FIELDS else item
        return folded
    if isinstance(value, list):
        return [fold_keys(item) for item in value]
    return value


# Typed fields


def duration_ms(name: str, value: object) -> int:
    """Parse a duration with a unit (``10s``, ``1m30s``) or a number of nanoseconds. Only zero rounds to 0 ms.

    Raises:
        ConsulError: if the value is not a duration or is negative.
    """
    try:
        return inputs.duration_ms(value, bare_unit=None if isinstance(value, str) else "ns")
    except inputs.InvalidValue as error:
        reject(f"Invalid {name}: {f'{value[:40]!r} ' if isinstance(value, str) else ''}{error}")


def string_field(fields: Mapping[str, Any], name: str) -> str:
    """Return a string field of a folded body. ``null`` counts as absent. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None:
        return ""
    if not isinstance(value, str):
        reject(f"Request decode failed: {name} must be a string")
    return value


def list_field(fields: Mapping[str, Any], name: str, items_max: int = limits.CONSUL_LIST_MAX) -> list[Any]:
    """Return a list field of a folded body, which may be one string or object. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None:
        return []
    if isinstance(value, str) and "," in value:
        reject(f'Invalid {name}: is ambiguous; write a list, ["a", "b"] for two items or ["a,b"] for one')
    value = inputs.one_or_many(value or None) if isinstance(value, str | dict) else value
    if not isinstance(value, list):
        reject(f"Request decode failed: {name} must be a list")
    if len(value) > items_max:
        reject(f"Invalid {name}: must be at most {items_max} items")
    return value


def object_list(fields: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    """Return a list of objects, without its ``null`` items. Raises :class:`ConsulError`."""
    values = [value for value in list_field(fields, name) if value is not None]
    if values and not all(isinstance(value, Mapping) for value in values):
        reject(f"Request decode failed: {name} must contain objects")
    return values


def string_list(fields: Mapping[str, Any], name: str) -> list[str]:
    """Return a list of strings within the limits for tags. ``null`` is an empty string. Raises :class:`ConsulError`."""
    values = ["" if value is None else value for value in list_field(fields, name, limits.CONSUL_TAGS_MAX)]
    if not all(isinstance(value, str) and len(value) <= limits.CONSUL_TAG_CHARS_MAX for value in values):
        reject(f"Invalid {name}: must contain strings of at most {limits.CONSUL_TAG_CHARS_MAX} characters")
    return values


def object_field(fields: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return an object field of a folded body, or an empty object. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None or value == []:  # PHP and Lua encode an empty object as an empty list
        return {}
    if not isinstance(value, Mapping):
        reject(f"Request decode failed: {name} must be an object")
    return value


def string_map(fields: Mapping[str, Any], name: str) -> dict[str, str]:
    """Return a metadata field: an object of strings. ``null`` is an empty string. Raises :class:`ConsulError`."""
    if not (given := object_field(fields, name)):
        return {}
    mapping = {key: "" if value is None else value for key, value in given.items()}
    if not all(isinstance(value, str) for value in mapping.values()):
        reject(f"Request decode failed: {name} must contain strings")
    if errors := instance_rules.meta(tuple(sorted(mapping.items()))):
        reject(f"Invalid {name}: {errors[0].rule}")
    return mapping


def integer_field(fields: Mapping[str, Any], name: str, maximum: int, parent: str = "") -> int:
    """Return a non-negative integer field of a folded body, 0 by default. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None:
        return 0
    if isinstance(value, float) and value.is_integer() and value < 2**53:
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        reject(f"Invalid {parent}{name}: must be an integer from 0 to {maximum}")
    return value


def bool_field(fields: Mapping[str, Any], name: str) -> bool:
    """Return a boolean field of a folded body, false by default. Raises :class:`ConsulError`."""
    value = fields.get(fold(name), False)
    if value is not None and not isinstance(value, bool):
        reject(f"Request decode failed: {name} must be true or false")
    return bool(value)


def is_empty(value: object) -> bool:
    """Return whether a value is a zero value, or an object of zero values. Go clients send every field of a struct."""
    if isinstance(value, Mapping):
        return all(map(is_empty, value.values()))
    return value in (None, "", False, 0, [])


def check_name(name: str, text: str) -> str:
    """Validate a name or ID, which may be empty, and return it. Raises :class:`ConsulError`."""
    if len(text) > limits.CONSUL_NAME_CHARS_MAX or not text.isprintable():
        reject(f"Invalid {name}: must be at most {limits.CONSUL_NAME_CHARS_MAX} printable characters")
    return text


# Known fields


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

CHECK_BODY: Final = KnownFields(
    "ID CheckID Name Status Notes Output Node ServiceID ServiceName ServiceTags Type ExposedPort Token "
    f"{_PROBE} {_TENANCY} {_INDEXES}",
    Definition=KnownFields(f"{_PROBE} IntervalDuration TimeoutDuration DeregisterCriticalServiceAfterDuration"),
)
CHECK_UPDATE_BODY: Final = KnownFields("Status Output")
SERVICE_BODY: Final = KnownFields(
    "Kind ID Name Service Tags Address Port SocketPath Meta EnableTagOverride Token Datacenter ContentHash AI "
    f"ProxyDestination LocallyRegisteredAsSidecar {_TENANCY} {_INDEXES}",
    Ports=KnownFields("Name Port Default"),
    TaggedAddresses=KnownFields("Address Port", is_map=True),
    Weights=KnownFields("Passing Warning"),
    Locality=_LOCALITY,
    Check=CHECK_BODY,
    Checks=CHECK_BODY,
    Connect=KnownFields("Native SidecarService Proxy PeerMeta"),
    Proxy=KnownFields(
        "DestinationServiceName DestinationServiceID LocalServiceAddress LocalServicePort LocalServicePorts "
        "LocalServiceSocketPath Mode MutualTLSMode TransparentProxy Config Upstreams MeshGateway Expose AccessLogs "
        "EnvoyExtensions"
    ),
)
CATALOG_REGISTRATION_BODY: Final = KnownFields(
    f"ID Node Address TaggedAddresses NodeMeta SkipNodeUpdate {_WRITE} {_TENANCY} {_INDEXES}",
    Locality=_LOCALITY,
    Service=SERVICE_BODY,
    Check=CHECK_BODY,
    Checks=CHECK_BODY,
)
CATALOG_DEREGISTRATION_BODY: Final = KnownFields(f"Node Address ServiceID CheckID {_WRITE} {_TENANCY}")
SESSION_BODY: Final = KnownFields(
    f"ID Name Node LockDelay Behavior TTL Checks NodeChecks {_WRITE} {_TENANCY} {_INDEXES}",
    ServiceChecks=KnownFields(f"ID {_TENANCY}"),
)
QUERY_BODY: Final = KnownFields(
    f"ID Name Session Token {_INDEXES}",
    Service=KnownFields(
        f"Service Near IgnoreCheckIDs OnlyPassing Tags NodeMeta ServiceMeta Connect Peer SamenessGroup {_TENANCY}",
        Failover=KnownFields("NearestN Datacenters", Targets=KnownFields("Peer Datacenter Partition Namespace")),
    ),
    DNS=KnownFields("TTL"),
    Template=KnownFields("Type Regexp RemoveEmptyTags"),
)
TXN_BODY: Final = KnownFields(
    KV=KnownFields(f"Verb Key Value Flags Index Session {_TENANCY}"),
    Node=KnownFields(
        "Verb",
        Node=KnownFields(f"ID Node Address Datacenter TaggedAddresses Meta {_TENANCY} {_INDEXES}", Locality=_LOCALITY),
    ),
    Service=KnownFields("Verb Node", Service=SERVICE_BODY),
    Check=KnownFields("Verb", Check=CHECK_BODY),
)
