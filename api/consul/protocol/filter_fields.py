"""What ``filter=`` may select of each kind of answer. Pure."""

from __future__ import annotations

from typing import Any, Final

from discovery.api.consul.protocol.filter import MANY, MAP, TEXTS

SERVICE: Final[dict[str, Any]] = {
    "ID": str,
    "Service": str,
    "Tags": TEXTS,
    "Address": str,
    "Meta": MAP,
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
    "TaggedAddresses": MAP,
    "Meta": MAP,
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
    "ServiceTags": TEXTS,
    "Type": str,
}
CATALOG: Final[dict[str, Any]] = {
    "ID": str,
    "Node": str,
    "Address": str,
    "Datacenter": str,
    "TaggedAddresses": MAP,
    "NodeMeta": MAP,
    "ServiceID": str,
    "ServiceName": str,
    "ServiceTags": TEXTS,
    "ServiceAddress": str,
    "ServiceMeta": MAP,
    "ServicePort": int,
    "ServiceWeights": {"Passing": int, "Warning": int},
    "ServiceEnableTagOverride": bool,
}
HEALTH: Final[dict[str, Any]] = {"Node": NODE, "Service": SERVICE, "Checks": MANY}
