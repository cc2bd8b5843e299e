"""The response types for the targets of Prometheus."""

import msgspec


class Targets(msgspec.Struct, gc=False):
    """A Prometheus target group."""

    targets: list[str]
    labels: dict[str, str]
