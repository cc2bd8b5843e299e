"""Wait until the hosts have a change of access in their kernels, and name those that do not."""

import time
from collections.abc import Collection
from typing import Final

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.base.text import brief
from discovery.cli.common import decoding, output
from discovery.client import http

WAIT_S_MAX: Final = 2.25 * HEARTBEAT_S  # an edge skips one heartbeat when it sends a new description
POLL_S: Final = 0.2


def pending_hosts(client: http.Client, effect: str, hosts: Collection[str] | None = None) -> list[str] | None:
    """Warn about the hosts that lack the changes so far, and return them. ``None`` means that this is unknown.

    Args:
        effect: what holds on such a host.
        hosts: those that matter, if not all with the container network.
    """
    deadline_s = time.monotonic() + WAIT_S_MAX
    revision = 0
    while response := decoding.get_optional(client, http.path("agents"), consistency="strong"):
        revision = revision or int(response.headers.get("x-registry-revision", 0))
        agents = [each for each in decoding.decode(response, Agents).agents if hosts is None or each.name in hosts]
        pending = [each for each in agents if _lacks(each, revision)]
        if time.monotonic() > deadline_s or not any(map(_may_report, pending)):
            names = [each.name for each in pending]
            if names:
                output.warn(f"{brief(names)} has not installed this change, so {effect}; see `discovery status`")
            return names
        time.sleep(POLL_S)
    output.warn("cannot tell whether the hosts have installed this change; see `discovery status`")
    return None


def _lacks(agent: AgentView, revision: int) -> bool:
    if agent.network is None or not agent.network.has_overlay:
        return False
    if agent.installed_revision is not None:
        return agent.installed_revision < revision
    has_no_rules = any(each.name == "overlay" and each.kind == "problem" for each in agent.conditions)
    return has_no_rules or agent.status != "alive" or agent.lag_revisions is None  # all that an older host tells


def _may_report(agent: AgentView) -> bool:
    return agent.status == "alive" and agent.installed_revision is not None
