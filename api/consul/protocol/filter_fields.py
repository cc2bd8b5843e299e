"""The fields that ``filter=`` can select in each kind of response. No I/O."""

from __future__ import annotations

from typing import Any, Final

from discovery.api.consul.protocol.filter import OBJECT_LIST, STRING_LIST, STRING_MAP

SERVICE: Final[dict[str, Any]] = {
    "ID": str,
    "Service": str,
    "Tags": STRING_LIST,
    "Address": str,
    "Meta": STRING_MAP,
    "Port": int,
    "Weights": {"Passing": int, "Warning": int},
    "EnableTagOverride": bool,
    "Datacenter": str,
}
NODE: Final[dict[str, Any]] = {
    "ID": str,
    "Node": str,
    "Address": str,
    "Datacenter": str,
    "TaggedAddresses": STRING_MAP,
    "Meta": STRING_MAP,
}
CHECK: Final[dict[str, Any]] = {
    "Node": str,
    "CheckID": str,
    "Name": str,
    "Status": str,
    "Notes": str,
    "Output": str,
    "ServiceID": str,
    "ServiceName": str,
    "ServiceTags": STRING_LIST,
    "Type": str,
}
CATALOG: Final[dict[str, Any]] = {
    "ID": str,
    "Node": str,
    "Address": str,
    "Datacenter": str,
    "TaggedAddresses": STRING_MAP,
    "NodeMeta": STRING_MAP,
    "ServiceID": str,
    "ServiceName": str,
    "ServiceTags": STRING_LIST,
    "ServiceAddress": str,
    "ServiceMeta": STRING_MAP,
    "ServicePort": int,
    "ServiceWeights": {"Passing": int, "Warning": int},
    "ServiceEnableTagOverride": bool,
}
HEALTH: Final[dict[str, Any]] = {"Node": NODE, "Service": SERVICE, "Checks": OBJECT_LIST}
