"""The values that the check engine exchanges with the APIs, and that edges send to nodes. No I/O."""

from typing import Final, Literal

import msgspec

from discovery.base.model import Check, Verdict
from discovery.base.reserved_keys.agents import ClientPlace

Status = Literal["passing", "warning", "critical"]
Renewal = tuple[str, str, str, int]
"""The namespace, service, ID and lease of an instance."""
OUTPUT_CHARS_MAX: Final = 500
"""Limit for the text of a result. One Raft command must hold a thousand of them."""
SCRIPT_OUTPUT_BYTES_MAX: Final = 4_096  # as in Consul


class ProbeResult(msgspec.Struct, frozen=True, gc=False):
    """What a probe observed.

    Args:
        error: why it failed, unless ``http_status`` says so.
        http_status: the status of the last HTTP response, or 0.
        forbidden: the allowlist refused the target.
    """

    status: Status
    error: str = ""
    http_status: int = 0
    forbidden: bool = False


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The status that one probe found. ``output`` describes it; only that of a script has text from the target."""

    status: Status
    output: str = ""


class Script(msgspec.Struct, frozen=True):
    """A script check as a file defines it. Only the times and thresholds of ``check`` have a meaning."""

    args: tuple[str, ...]
    check: Check
    failures_before_warning: int = 0


class ConsulCheck(msgspec.Struct, frozen=True):
    """An active check that was registered through the Consul API.

    Args:
        key: the key of its record.
        service: the service that it belongs to; empty for a node check.
        agent, locality: the agent that runs it, and where the client that registered it is, relative to that agent.
        fails_with_agent: the agent's liveness check already covers whatever this check covers.
        failures_before_warning: consecutive failures after which it warns; 0 if it goes straight to critical.
        redirects: whether an HTTP probe follows redirects.
        status, output, revision: the stored state. The output is empty until the first result is stored.
        script_id: the ID of a script check; empty for other kinds.
        args: its command, which never comes from the store.
    """

    key: str
    service: str
    check: Check
    agent: str
    locality: ClientPlace = "remote"
    fails_with_agent: bool = False
    failures_before_warning: int = 0
    redirects: bool = False
    status: Status = "critical"
    output: str = ""
    revision: int = 0
    script_id: str = ""
    args: tuple[str, ...] = ()


class ConsulResult(msgspec.Struct, frozen=True):
    """The new state of a Consul check. ``revision`` and ``overdue`` are as in :class:`discovery.base.model.Verdict`."""

    key: str
    revision: int
    status: Status
    output: str
    overdue: bool = False


class ResultBatch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A batch of one agent's results, and the leases to renew. It is the body of ``POST agents/NAME/checks``."""

    verdicts: tuple[Verdict, ...] = ()
    consul: tuple[ConsulResult, ...] = ()
    renewals: tuple[Renewal, ...] = ()
