"""Checks of an instance between JSON and the state. Pure; the rules of the values are ``validate``'s."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from discovery import limits
from discovery.api.schema.codec import reject, seconds
from discovery.model import Check, Checks, Instance, Port


class CheckView(msgspec.Struct, gc=False):
    """A check; ``path`` and ``service`` are left out where its type has none. Durations in seconds."""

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
    """The checks of an instance as it is shown."""
    return tuple([_check_view(one, spec.addresses[one.place]) for one in spec.checks.items]) if spec.checks else ()


def _check_view(one: Check, address: str) -> CheckView:
    return CheckView(
        one.type,
        address,
        one.port,
        seconds(one.interval_ms),
        seconds(one.timeout_ms),
        one.successes,
        one.failures,
        one.on_failure,
        one.path if one.type == "http" else msgspec.UNSET,
        one.service if one.type == "grpc" else msgspec.UNSET,
    )


def parse_checks(
    given: Sequence[Mapping[str, Any]], addresses: tuple[str, ...], ports: tuple[Port, ...], node: str
) -> Checks | None:
    """What a registration says of checks, for an instance with these addresses and ports; ``node`` takes it.

    Raises:
        InvalidInput: an address that is not the instance's, or no port.
    """
    if not given:
        return None
    return Checks(node, tuple([_check(f"checks[{at}]", one, addresses, ports) for at, one in enumerate(given)]))


def _check(field: str, given: Mapping[str, Any], addresses: tuple[str, ...], ports: tuple[Port, ...]) -> Check:
    interval_ms = given.get("interval", limits.CHECK_INTERVAL_MS_DEFAULT)
    return Check(
        type=given["type"],
        port=_port(field, given.get("port"), ports),
        place=_address_index(field, given.get("address"), addresses),
        path=given.get("path", "/" if given["type"] == "http" else ""),
        service=given.get("service", ""),
        interval_ms=interval_ms,
        timeout_ms=given.get("timeout", min(interval_ms, limits.CHECK_TIMEOUT_MS_DEFAULT)),
        successes=given.get("success_threshold", 1),
        failures=given.get("failure_threshold", limits.CHECK_FAILURES_DEFAULT),
        on_failure=given.get("on_failure", "not_ready"),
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
    found = next((one.port for one in ports if one.protocol == "tcp" and port in (None, one.name)), None)
    if found is None and port is None:
        reject(f"{field}.port", "is required: the instance has no TCP port")
    if found is None:
        reject(f"{field}.port", "must be a number, or the name of a TCP port of the instance", port)
    return found
