"""Marks, which make an instance *suspect*: its host acknowledges no packet, or its port has closed. No I/O.

A mark is only an input of :mod:`discovery.traffic.selection`. It is not part of what a client registers, so code that
compares a stored instance with a registration must compare its :func:`unmarked` form.
"""

from __future__ import annotations

from msgspec.structs import replace

from discovery.model import Instance, Mark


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
    return replace(spec, marks=tuple(sorted({*spec.marks} ^ {mark})))
