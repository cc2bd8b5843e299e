"""The rules by which an instance gets its host and locality if its registration leaves them out. No I/O.

:func:`inherit` completes a registration, :func:`keep` makes a repeated one change nothing, and :func:`follow`
brings a stored instance up to date with the agents. See ``docs/reference/agents.md``.
"""

from collections.abc import Mapping
from typing import Protocol

from msgspec.structs import replace

from discovery.base.model import OWN_SERVICE, Instance, is_label


class Agents(Protocol):
    """The registered agents and Consul nodes."""

    def locality(self, name: str) -> str | None:
        """Return the locality of an agent or Consul node, which may be empty, or ``None`` if there is no such name."""

    def at(self, spec: Instance) -> str:
        """Return the name of the only live agent that has an address of the instance, or an empty string."""

    def is_alive(self, name: str) -> bool:
        """Return whether an agent is registered and has not failed."""


def is_inherited(spec: Instance) -> bool:
    """Return whether the instance has no locality of its own."""
    return spec.inherits_locality or not spec.locality


def inherit(spec: Instance, agents: Agents, *, host_given: bool, local_agent: str = "", locality: str = "") -> Instance:
    """Complete a registration.

    Args:
        host_given: the registration names its host, or states that it has none.
        local_agent: the agent that took the request, if the client runs on its host.
        locality: the locality of the agent that took the request, wherever the client runs.
    """
    inherits_host = not (host_given or spec.node)
    host = (local_agent or agents.at(spec)) if inherits_host else spec.host
    if spec.locality:
        return replace(spec, host=host, inherits_host=inherits_host)
    name = host or spec.node
    if name and name != local_agent:
        locality = agents.locality(name) or ""
    elif not (name or inherits_host):
        locality = ""
    return replace(spec, host=host, locality=locality, inherits_host=inherits_host, inherits_locality=True)


def is_elsewhere(spec: Instance, stored: Instance, agents: Agents, local_agent: str) -> bool:
    """Return whether a registration without a lease repeats an instance that is on another, live host.

    Its client then counts as remote, because a script can repeat it from any host. Checks move with their client.
    """
    if not stored.inherits_host or stored.host == local_agent or spec.addresses != stored.addresses:
        return False
    return not (spec.checks and spec.checks.local) and agents.is_alive(stored.host)


def by_address(spec: Instance, agents: Agents) -> Instance:
    """Complete an instance that a dynamic update writes. Its sender is often a DHCP server, so only addresses count."""
    if spec.node or (spec.has_position and not spec.inherits_host):
        return spec
    return inherit(without_inherited(spec, spec), agents, host_given=False)


def resubmit(spec: Instance, stored: Instance, agents: Agents) -> Instance | None:
    """Complete a registration that repeats a response, so that the inherited values in it stay inherited.

    Return ``None`` if it changes the host. :func:`inherit` then applies, to the result of :func:`without_inherited`.
    """
    if spec.host != stored.host:
        return None
    spec = without_inherited(spec, stored)
    if spec.locality or not is_inherited(stored):
        spec = inherit(spec, agents, host_given=True)
    else:
        spec = replace(spec, locality=stored.locality, inherits_locality=stored.inherits_locality)
    return replace(spec, inherits_host=stored.inherits_host)


def without_inherited(spec: Instance, stored: Instance) -> Instance:
    """Return a registration without the locality that it only repeats from a response."""
    return replace(spec, locality="") if is_inherited(stored) and spec.locality == stored.locality else spec


def keep(spec: Instance, stored: Instance, *, same_client: bool) -> Instance:
    """Return a registration with the host and locality that the stored instance inherited at the same addresses.

    A client that fails over to another agent has not moved. Only a new local client proves that the instance has.

    Args:
        same_client: the registration continues the stored instance's lease.
    """
    if not (spec.inherits_host and stored.inherits_host) or spec.addresses != stored.addresses:
        return spec
    if spec.host and (spec.host == stored.host or not (same_client and stored.host)):
        return spec
    is_known = stored.inherits_locality and bool(stored.host or stored.locality)
    locality = stored.locality if spec.inherits_locality and is_known else spec.locality
    return replace(spec, host=stored.host, locality=locality)


def follow(spec: Instance, agents: Agents) -> tuple[str, str] | None:
    """Return the host and locality that a stored instance should have, or ``None`` if it has them.

    An instance keeps its locality while its agent is not registered, as after a restore. A mirrored instance never
    moves, because its addresses and its host belong to another system.
    """
    if spec.is_mirrored:
        return None
    host = spec.host
    if not (host or spec.node) and (spec.inherits_host or not spec.has_position):
        host = _evident_host(spec) or agents.at(spec)
    name = host or spec.node
    locality = agents.locality(name) if name and is_inherited(spec) else None
    if locality is None:
        locality = spec.locality
    return None if host == spec.host and locality == spec.locality else (host, locality)


def _evident_host(spec: Instance) -> str:
    """Return the host of a node's own instance, or of one whose checks show that a local client registered it."""
    if spec.checks is not None:
        return spec.checks.node if spec.checks.local else ""
    return spec.id if (spec.namespace, spec.service) == OWN_SERVICE and spec.hostname == spec.id else ""


def relocated(spec: Instance, host: str, locality: str) -> Instance:
    """Return the instance with a result of :func:`follow`."""
    inherits_host = spec.inherits_host or host != spec.host
    return replace(
        spec, host=host, locality=locality, inherits_host=inherits_host, inherits_locality=is_inherited(spec)
    )


def from_consul(fields: Mapping[str, object]) -> str:
    """Convert a Consul ``Locality``. Consul allows any text, so ignore a region or zone that is not a DNS label."""
    region, zone = str(fields.get("Region", "")).lower(), str(fields.get("Zone", "")).lower()
    if not is_label(region):
        return ""
    return f"{region}/{zone}" if is_label(zone) else region


def to_consul(locality: str) -> dict[str, str]:
    """Convert a locality to a Consul ``Locality``, which is empty for none."""
    region, _, zone = locality.partition("/")
    return {"Region": region, "Zone": zone} if locality else {}
