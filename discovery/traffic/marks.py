"""Marks, which make an instance *suspect*: its host acknowledges no packet, or its port has closed. No I/O.

A mark is only an input of :mod:`discovery.traffic.selection`. It is not part of what a client registers, so code that
compares a stored instance with a registration must compare its :func:`unmarked` form.
"""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from discovery.model import OWN_SERVICE, Instance, Mark, Service
from discovery.traffic.reach import CLUSTER_ADDRESS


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
    return replace(spec, marks=()) if spec.marks else spec


def with_mark(spec: Instance, mark: Mark, *, is_set: bool) -> Instance:
    """Return an instance with or without one mark. It is the same object if nothing changes."""
    if (mark in spec.marks) == is_set:
        return spec
    marks = {*spec.marks, mark} if is_set else {*spec.marks} - {mark}
    return replace(spec, marks=tuple(sorted(marks)))


def believed(spec: Instance, agent: str, *, is_stale: bool) -> Instance:
    """Return an instance with the marks that an agent acts on.

    An agent knows that its own host runs. A stale one would not learn that the mark of another host has ended.
    """
    if agent and host_of(spec) == agent:
        return with_mark(spec, "host", is_set=False)
    return unmarked(spec) if is_stale else spec


def behind_tunnel(spec: Instance, silent_peers: Container[str]) -> Instance:
    """Return an instance for a caller whose tunnel does not reach some hosts. Their containers are suspect for it."""
    is_cut_off = host_of(spec) in silent_peers and CLUSTER_ADDRESS in dict(spec.meta)
    return with_mark(spec, "host", is_set=True) if is_cut_off else spec


def after_registration(spec: Instance, stored: Instance, *, is_rewrite: bool) -> Instance:
    """Return a registered instance with the marks that it keeps. A new registration keeps none.

    Args:
        is_rewrite: the server has derived it from the stored instance, for example for the result of a Consul check.
    """
    if is_rewrite and _endpoint(spec) == _endpoint(stored):
        return replace(spec, marks=stored.marks)
    if spec == unmarked(stored):  # a registrar that repeats itself says nothing about the port
        return with_mark(stored, "host", is_set=False)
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
