"""Give a registration the host and locality of its client (:mod:`discovery.traffic.placement`)."""

from __future__ import annotations

from discovery import feature_levels
from discovery.api.request.context import Call
from discovery.api.schema.requests import Registration
from discovery.model import Instance
from discovery.registry.agent_directory import AgentDirectory
from discovery.traffic import placement


def place(call: Call, spec: Instance, registration: Registration, *, is_resubmission: bool) -> Instance:
    """Return the instance of a registration with what it inherits. Below feature level 10 it inherits nothing.

    Neither does a mirrored instance: its host and locality are those in its source.

    Args:
        is_resubmission: the registration repeats a response.
    """
    if call.registry.level < feature_levels.POLICIES or spec.is_mirrored:
        return spec
    agents, own = AgentDirectory.of(call.registry), call.app.agent
    record = call.store.instance(spec.namespace, spec.service, spec.id)
    if record is not None and is_resubmission:
        stored = record.spec
        if completed := placement.resubmit(spec, stored, agents):
            return completed
        spec = placement.without_inherited(spec, stored)
    caller = call.forwarded or call.caller  # an edge that is not registered yet can still forward registrations
    local_agent = caller.agent if caller.is_local else ""
    is_permanent = registration.ttl_given and registration.ttl_ms is None and not registration.join
    if record is not None and is_permanent and placement.is_elsewhere(spec, record.spec, agents, local_agent):
        local_agent = ""
    return placement.inherit(
        spec,
        agents,
        host_given=registration.host_given,
        local_agent=local_agent,
        locality=own.locality if caller.agent == own.name else agents.locality(caller.agent) or "",
    )
