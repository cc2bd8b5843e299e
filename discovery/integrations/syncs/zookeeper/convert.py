"""Convert Curator service instances and serverset members to instances. No I/O.

Both are JSON objects in the children of one znode per service. The path of that znode gives the service's name.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from discovery.base import limits, model
from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs import json_fields
from discovery.integrations.syncs.engine.adapter import Entry, Malformed, Record
from discovery.integrations.syncs.engine.model import Body, Key
from discovery.integrations.syncs.json_fields import InvalidRecord

MAIN_PORT: Final = "service"
"""The name of a Curator instance's ``port`` and of a member's ``serviceEndpoint``."""
_MEMBER_STATUSES: Final = {"": "ready", "ALIVE": "ready", "WARNING": "ready", "STOPPING": "draining"}
_SPRING_STATUSES: Final = {"": "ready", "UP": "ready", "OUT_OF_SERVICE": "maintenance"}
_WEIGHTS_PREFIX: Final = "vector_"  # Finagle keeps the weights of a serverset next to its members
_SHARD_MAX: Final = 2**31 - 1
_STEM_CHARS_MAX: Final = 40  # fewer than a shortened label keeps


def is_below(path: str, ancestor: str) -> bool:
    """Return whether ``path`` is ``ancestor`` or one of its descendants."""
    return f"{path}/".startswith(f"{ancestor.rstrip('/')}/")


def is_record(root: str, path: str, data: bytes, ephemeral: bool) -> bool:
    """Return whether a znode without children is meant as an instance, rather than as a service that has none."""
    parent, _, name = path.rpartition("/")
    if path == root or name.startswith(_WEIGHTS_PREFIX):
        return False
    if ephemeral or data.lstrip().startswith(b"{"):
        return True
    # Unless it is given data, Curator writes the client's address to a znode that it creates.
    return bool(data.strip(b"0123456789.")) and (parent or "/") != root


def service_name(root: str, path: str) -> str:
    """Return the name of an instance's service: its parent's path below the root, or else the root's own name."""
    parent = path.rpartition("/")[0]
    name = (parent.removeprefix(root).strip("/") or parent.rpartition("/")[2]).replace("/", "-").lower()
    return name if model.is_name(name) else catalog_names.label(name)


def instance_id(path: str, *, is_member: bool) -> str:
    """Return the ID of a znode. Every serverset numbers its members from 0, and two may have the same name."""
    return json_fields.instance_id(path.rpartition("/")[2], path, unique=not is_member)


def convert(namespace: str, root: str, path: str, data: bytes) -> Entry:
    """Convert one znode below ``root``."""
    try:
        fields = json_fields.decode(data)
        is_member = "serviceEndpoint" in fields
        if not (is_member or "address" in fields):
            raise InvalidRecord("the value has neither address (Curator) nor serviceEndpoint (serverset)")
        body = _member(fields) if is_member else _curator_instance(fields)
    except InvalidRecord as error:
        return Malformed(path, str(error))
    id = instance_id(path, is_member=is_member)
    return Record(path, (namespace, service_name(root, path)), id, {**body, "host": ""})


def _curator_instance(fields: Mapping[str, Any]) -> Body:
    port, tls_port = json_fields.number(fields, "port"), json_fields.number(fields, "sslPort")
    enabled = fields.get("enabled")
    if not isinstance(enabled, bool | None):
        raise InvalidRecord("enabled must be true or false")
    pairs = _payload_pairs(fields.get("payload"))
    status = _SPRING_STATUSES.get(str(pairs.get("instance_status") or "").upper(), "not_ready")
    return {
        "addresses": [json_fields.address(fields, "address")],
        "ports": _ports({MAIN_PORT: 0 if port == tls_port else port, "https": tls_port}),
        "status": "maintenance" if enabled is False else status,
        "meta": json_fields.meta(pairs),
    }


def _payload_pairs(payload: object) -> Mapping[str, Any]:
    """Return the ``metadata`` of a Spring Cloud payload, or else the payload's own members."""
    if not isinstance(payload, dict):
        return {"payload": payload}
    pairs = payload["metadata"] if isinstance(payload.get("metadata"), dict) else payload
    return {key: value for key, value in pairs.items() if key != "@class"}


def _member(fields: Mapping[str, Any]) -> Body:
    address, port = _endpoint(fields["serviceEndpoint"])
    ports = {MAIN_PORT: port}
    additional = fields.get("additionalEndpoints")
    for name, endpoint in sorted(additional.items()) if isinstance(additional, dict) else ():
        try:
            other_address, other_port = _endpoint(endpoint)
        except InvalidRecord:
            continue  # the main endpoint is still usable
        if other_address == address and model.is_port_label(name.lower()):
            ports.setdefault(name.lower(), other_port)
    metadata = fields.get("metadata")
    pairs = metadata if isinstance(metadata, dict) else {}
    body: Body = {
        "addresses": [address],
        "ports": _ports(ports),
        "status": _MEMBER_STATUSES.get(json_fields.text(fields, "status").upper(), "not_ready"),
    }
    if type(shard := fields.get("shard")) is int and 0 <= shard <= _SHARD_MAX:
        return {**body, "hostname": f"shard-{shard}", "meta": json_fields.meta({"shard": shard, **pairs})}
    return {**body, "meta": json_fields.meta(pairs)}


def _endpoint(endpoint: object) -> tuple[str, int]:
    if not isinstance(endpoint, dict):
        raise InvalidRecord("serviceEndpoint must be an object with host and port")
    return json_fields.address(endpoint, "host"), json_fields.number(endpoint, "port")


def _ports(numbers: Mapping[str, int]) -> list[Body]:
    ports = [{"name": name, "port": number, "protocol": "tcp"} for name, number in numbers.items() if number]
    return ports[: limits.PORTS_PER_INSTANCE_MAX]


class UnreadableZnodes:
    """Some unreadable znodes below the roots. It implements ``syncs.engine.adapter.Unreadable``.

    It finds the one from which a mirrored instance may have come. Only the path of such a znode is known. It may be an
    instance, a service, or an ancestor of services.

    Args:
        parents: for each service that has been read, the znode that held its records.
    """

    def __init__(self, roots: Sequence[str], paths: Iterable[str], parents: Mapping[str, str]) -> None:
        self.paths: Final = frozenset(paths)
        self._parents = parents
        self._instances: dict[tuple[str, str], str] = {}
        self._services: dict[str, str] = {}
        self._stems: dict[str, str] = {}
        for path in self.paths:
            root = next(root for root in roots if is_below(path, root))
            service = service_name(root, path)
            for is_member in (False, True):
                self._instances[service, instance_id(path, is_member=is_member)] = path
            self._services[service_name(root, f"{path}/x")] = path
            self._stems[_stem(path.removeprefix(root))] = path

    def __call__(self, key: Key, id: str) -> str:
        """Return the path of the znode that may hold an instance, or an empty string."""
        service = key[1]
        if not self.paths:
            return ""
        if path := self._instances.get((service, id)) or self._services.get(service):
            return path
        # The service web-api may be web/api, unless it has been read elsewhere.
        stem = _stem(service)
        ancestors = filter(None, (self._stems.get(stem[:length]) for length in range(len(stem) + 1)))
        return next((path for path in ancestors if is_below(self._parents.get(service, path), path)), "")


def _stem(name: str) -> str:
    """Return the start of a name in a form that survives its conversion to a DNS label."""
    return "".join(f"{word}-" for word in re.findall("[a-z0-9]+", name.lower()))[:_STEM_CHARS_MAX]
