"""The counts of calls through the container network."""

from typing import Annotated, get_args

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.base.traffic.calls import Reason


class CallerName(msgspec.Struct, frozen=True):
    """A caller.

    Args:
        kind: ``service`` for a registered container and for any container of a project; ``container`` for another
            one; ``host`` for a program on the host; ``hidden`` for a service that the client may not read.
        project: its Compose project, without the environment.
    """

    kind: Annotated[str, known("service", "container", "host", "hidden")]
    namespace: str = ""
    service: str = ""
    project: str = ""


class CallView(msgspec.Struct):
    """The calls of one caller to one port of a service.

    Args:
        address: the called address if it has no known service. The namespace and the service are then empty.
        port: such as ``80/tcp``, or ``other`` for the further ports of a caller that has used many.
        hosts: where the caller runs, unless it is hidden.
        connections: the new connections and UDP flows since those hosts booted, including the refused ones.
        reasons: how many were refused for each reason.
        last_seen_ms: in Unix milliseconds.
        last_refused_ms: likewise, or 0.
    """

    namespace: str
    service: str
    address: str
    port: str
    caller: CallerName
    hosts: list[str]
    connections: int
    refused: int
    reasons: dict[Annotated[str, known(*get_args(Reason))], int]
    last_seen_ms: int
    last_refused_ms: int


class Calls(msgspec.Struct):
    """The calls to the readable services, sorted by service, caller and port.

    Args:
        silent_hosts: those with the container network that did not answer.
        truncated_hosts: those whose counts have reached their bound.
        uncounted_hosts: those without the container network, which count nothing.
    """

    calls: list[CallView]
    silent_hosts: list[str]
    truncated_hosts: list[str]
    uncounted_hosts: list[str]
