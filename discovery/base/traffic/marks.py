"""Marks, which make an instance *suspect*: its host acknowledges no packet, or its port fails. No I/O.

A mark is only an input of :mod:`discovery.base.traffic.selection`. It is not part of what a client registers, so code
that compares a stored instance with a registration must compare its :func:`unmarked` form.
"""

from collections.abc import Container, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base.model import OWN_SERVICE, Instance, PortFinding, Service, Suspicion
from discovery.base.traffic.reach import CLUSTER_ADDRESS

REASONS: Final[Mapping[Suspicion, str]] = {
    "host": "its host does not respond",
    "port": "its port has closed",
    "port_unconfirmed": "its port was closed when its agent last reported",
    "probe": "the last probe of its check failed",
    "queue": "its port has stopped accepting connections",
}


def host_of(spec: Instance) -> str:
    """Return the agent whose marks apply to an instance, or an empty string.

    A Consul node alone does not count, because a client on another host can register there.
    """
    if not (spec.host or spec.node) or spec.is_mirrored:
        return ""
    if spec.host:
        return spec.host
    return spec.node if spec.local or spec.inherits_address else ""


def unmarked(spec: Instance) -> Instance:
    """Return an instance without marks."""
    return replace(spec, marks=(), doubt=None) if spec.marks else spec


def with_marks_of(spec: Instance, other: Instance) -> Instance:
    """Return an instance with the marks of another."""
    return replace(spec, marks=other.marks, doubt=other.doubt)


def with_host_mark(spec: Instance, *, is_set: bool) -> Instance:
    """Return an instance with or without the mark of a silent host. It is the same object if nothing changes."""
    if ("host" in spec.marks) == is_set:
        return spec
    return replace(spec, marks=("host", *spec.marks) if is_set else spec.marks[1:])


def port_finding(spec: Instance) -> PortFinding | None:
    """Return what an instance's host has reported against its port."""
    if "port" not in spec.marks:
        return None
    return spec.doubt or "port"


def with_port_finding(spec: Instance, finding: PortFinding | None) -> Instance:
    """Return an instance with a finding about its port, or with none. It is the same object if nothing changes."""
    if port_finding(spec) == finding:
        return spec
    others = tuple(mark for mark in spec.marks if mark != "port")
    if finding is None:
        return replace(spec, marks=others, doubt=None)
    return replace(spec, marks=(*others, "port"), doubt=None if finding == "port" else finding)


def without_agent(spec: Instance) -> Instance:
    """Return an instance whose agent has failed, and so cannot report that the port works again.

    A process that was dead probably still is, so its mark stays as a doubt. One that was only slow may have recovered.
    """
    if port_finding(spec) in ("port", "port_unconfirmed"):
        return with_port_finding(spec, "port_unconfirmed")
    return with_port_finding(spec, None)


def believed(spec: Instance, agent: str, *, is_stale: bool) -> Instance:
    """Return an instance with the marks that an agent acts on.

    An agent knows that its own host runs. A stale one would not learn that the mark of another host has ended.
    """
    if agent and host_of(spec) == agent:
        return with_host_mark(spec, is_set=False)
    return unmarked(spec) if is_stale else spec


def behind_tunnel(spec: Instance, silent_peers: Container[str]) -> Instance:
    """Return an instance for a caller whose tunnel does not reach some hosts. Their containers are suspect for it."""
    is_cut_off = host_of(spec) in silent_peers and CLUSTER_ADDRESS in dict(spec.meta)
    return with_host_mark(spec, is_set=True) if is_cut_off else spec


def after_registration(spec: Instance, stored: Instance, *, is_rewrite: bool) -> Instance:
    """Return a registered instance with the marks that it keeps. A new registration keeps none.

    Args:
        is_rewrite: the server has derived it from the stored instance, for example for the result of a Consul check.
    """
    if is_rewrite and _endpoint(spec) == _endpoint(stored):
        return with_marks_of(spec, stored)
    if spec == unmarked(stored):  # a registrar that repeats itself says nothing about the port
        return with_host_mark(stored, is_set=False)
    return spec


def _endpoint(spec: Instance) -> object:
    return host_of(spec), spec.addresses, spec.ports


def min_healthy_ppm(service: tuple[str, str], settings: Service | None, defaults: Service | None) -> int:
    """Return the ``min_healthy`` in the settings of a service, or else that of the cluster, or 0."""
    if settings is not None and settings.min_healthy_ppm is not None:
        return settings.min_healthy_ppm
    if defaults is None or service == OWN_SERVICE:
        return 0
    return defaults.min_healthy_ppm or 0
