"""Give a registration the host and locality of its client (:mod:`discovery.core.placement`)."""

from __future__ import annotations

from discovery.api.request.context import Call
from discovery.core import feature_levels, placement
from discovery.model import Instance
from discovery.registry.agent_directory import AgentDirectory


def place(call: Call, spec: Instance, *, host_given: bool, shown: Instance | None) -> Instance:
    """Return the instance with what it inherits. Below feature level 10 it inherits nothing.

    Args:
        host_given: the registration has the field ``host``.
        shown: the stored instance, if the registration repeats a response.
    """
    if call.registry.level < feature_levels.POLICIES:
        return spec
    agents, own = AgentDirectory.of(call.registry), call.app.agent
    if shown is not None:
        if completed := placement.resubmit(spec, shown, agents):
            return completed
        spec = placement.without_inherited(spec, shown)
    caller = call.forwarded or call.caller  # an edge that is not registered yet can still forward registrations
    return placement.inherit(
        spec,
        agents,
        host_given=host_given,
        local_agent=caller.agent if caller.is_local else "",
        locality=own.locality if caller.agent == own.name else agents.locality(caller.agent) or "",
    )
