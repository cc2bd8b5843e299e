"""Convert health checks between JSON and the data model. No I/O. :mod:`discovery.core.validation` checks values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from discovery import limits
from discovery.api.schema.codec import reject, seconds
from discovery.model import Check, Checks, Instance, Port


class CheckView(msgspec.Struct, gc=False):
    """A health check. Durations are in seconds. Only ``http`` has ``path``, and only ``grpc`` has ``service``."""

    type: str
    address: str
    port: int
    interval: float | int | None
    timeout: float | int | None
    success_threshold: int
    failure_threshold: int
    on_failure: str
    path: str | msgspec.UnsetType = msgspec.UNSET
    service: str | msgspec.UnsetType = msgspec.UNSET


def check_views(spec: Instance) -> tuple[CheckView, ...]:
    """Return the checks of an instance for a response."""
    return (
        tuple([_check_view(check, spec.addresses[check.place]) for check in spec.checks.items]) if spec.checks else ()
    )


def _check_view(check: Check, address: str) -> CheckView:
    return CheckView(
        check.type,
        address,
        check.port,
        seconds(check.interval_ms),
        seconds(check.timeout_ms),
        check.successes,
        check.failures,
        check.on_failure,
        check.path if check.type == "http" else msgspec.UNSET,
        check.service if check.type == "grpc" else msgspec.UNSET,
    )


def parse_checks(
    items: Sequence[Mapping[str, Any]], addresses: tuple[str, ...], ports: tuple[Port, ...], node: str
) -> Checks | None:
    """Return the checks of a registration with these addresses and ports. ``node`` is the node that received it.

    Raises:
        InvalidInput: a check has an address that is not the instance's, or no port.
    """
    if not items:
        return None
    return Checks(
        node, tuple([_check(f"checks[{position}]", item, addresses, ports) for position, item in enumerate(items)])
    )


def _check(field: str, fields: Mapping[str, Any], addresses: tuple[str, ...], ports: tuple[Port, ...]) -> Check:
    interval_ms = fields.get("interval", limits.CHECK_INTERVAL_MS_DEFAULT)
    return Check(
        type=fields["type"],
        port=_port(field, fields.get("port"), ports),
        place=_address_index(field, fields.get("address"), addresses),
        path=fields.get("path", "/" if fields["type"] == "http" else ""),
        service=fields.get("service", ""),
        interval_ms=interval_ms,
        timeout_ms=fields.get("timeout", min(interval_ms, limits.CHECK_TIMEOUT_MS_DEFAULT)),
        successes=fields.get("success_threshold", 1),
        failures=fields.get("failure_threshold", limits.CHECK_FAILURES_DEFAULT),
        on_failure=fields.get("on_failure", "not_ready"),
    )


def _address_index(field: str, address: str | None, addresses: tuple[str, ...]) -> int:
    if address is None:
        return 0
    if address not in addresses:
        reject(f"{field}.address", "must be one of the addresses of the instance", address)
    return addresses.index(address)


def _port(field: str, port: int | str | None, ports: tuple[Port, ...]) -> int:
    if isinstance(port, int):
        return port
    number = next(
        (candidate.port for candidate in ports if candidate.protocol == "tcp" and port in (None, candidate.name)), None
    )
    if number is None and port is None:
        reject(f"{field}.port", "is required: the instance has no TCP port")
    if number is None:
        reject(f"{field}.port", "must be a number, or the name of a TCP port of the instance", port)
    return number
