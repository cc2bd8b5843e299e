"""The response types for the targets of Prometheus and Envoy."""

from typing import Any

import msgspec


class Targets(msgspec.Struct, gc=False):
    """A Prometheus target group."""

    targets: list[str]
    labels: dict[str, str]


class Endpoints(msgspec.Struct, gc=False):
    """An Envoy DiscoveryResponse."""

    version_info: str
    type_url: str
    resources: list[dict[str, Any]]
