"""Convert health checks between JSON and the data model. No I/O. :mod:`discovery.base.validation` checks values."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from discovery.api.schema.codec import ascii_lower, parse, reject, reject_all, seconds, text
from discovery.api.schema.responses.instances import CheckView
from discovery.api.schema.types import (
    DURATION,
    FLAG,
    NAME_SCHEMA,
    TEXT,
    Body,
    Field,
    Kind,
    choice,
    integer_range,
    list_of,
    map_of,
    number_or_text,
)
from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import CHECK_TYPES, ON_FAILURE, Check, Checks, Instance, Port, is_host_name
from discovery.base.reserved_keys.agents import Caller
from discovery.base.syntax import inputs
from discovery.base.validation import address_rules, number_rules
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.cluster.catalog.checks.redaction import HIDDEN, public_url

_HTTP_TYPES: Final = ("http", "https")
_HOST: Final = Kind(lambda field, value: address_rules.canonical_host(text(field, value)), {"type": "string"})
_LABEL: Final = Kind(lambda field, value: ascii_lower(text(field, value)), NAME_SCHEMA)
_THRESHOLD: Final = integer_range(1, limits.CHECK_THRESHOLD_MAX)
_ALIAS: Final = Body(
    {
        "namespace": Field(_LABEL, required=True),
        "service": Field(_LABEL, required=True),
        "id": Field(TEXT, "The instance to follow (default: any instance of the service)"),
    }
)
CHECK: Final = Body(
    {
        "type": Field(choice(*CHECK_TYPES), required=True),
        "address": Field(_HOST, "One of the instance's addresses (default: the first)"),
        "target": Field(_HOST, "An IP address or host name to probe instead of an address of the instance"),
        "port": Field(
            number_or_text(integer_range(1, number_rules.PORT_MAX), _LABEL),
            "A port number or the name of one of the instance's ports (default: its first TCP port)",
        ),
        "path": Field(
            TEXT,
            "For http and https: the request path (default /). Only 2xx passes; redirects fail. "
            "Responses hide its query string",
        ),
        "method": Field(TEXT, "For http and https: the request method (default GET)"),
        "headers": Field(
            map_of(TEXT, limits.CHECK_HEADERS_MAX), "For http and https: request headers. Responses hide their values"
        ),
        "body": Field(TEXT, "For http and https: the request body. Responses hide it"),
        "warning_statuses": Field(
            list_of(integer_range(100, 599), limits.CHECK_WARNING_STATUSES_MAX),
            "For http and https: statuses, such as 429, that keep the instance ready with a warning",
        ),
        "service": Field(TEXT, "For grpc: the grpc.health.v1 service name (default: the entire server)"),
        "tls": Field(FLAG, "For grpc: whether to use TLS (default false)"),
        "tls_server_name": Field(_HOST, "With TLS: the name to send and to verify (default: the probed host)"),
        "tls_skip_verify": Field(FLAG, "With TLS: accept any certificate (default false)"),
        "alias": Field(_ALIAS.kind, "For alias: the service or instance whose health the check follows"),
        "interval": Field(DURATION, "Time between probes, 1 s to 1 h (default 10 s)"),
        "timeout": Field(DURATION, "Probe timeout, at most the interval and 60 s (default 2 s)"),
        "success_threshold": Field(_THRESHOLD, "Consecutive passes after which the check passes (default 1)"),
        "failure_threshold": Field(_THRESHOLD, "Consecutive failures after which the check fails (default 3)"),
        "on_failure": Field(choice(*ON_FAILURE), "The action when the check fails (default not_ready)"),
    }
)


def check_views(spec: Instance) -> tuple[CheckView, ...]:
    """Return the checks of an instance for a response. Query strings, header values and bodies are hidden."""
    return (
        tuple([_check_view(check, spec.addresses[check.place]) for check in spec.checks.items]) if spec.checks else ()
    )


def _check_view(check: Check, address: str) -> CheckView:
    return CheckView(
        type=check.type,
        address=UNSET if check.alias or check.target else address,
        port=check.port or UNSET,
        interval=seconds(check.interval_ms),
        timeout=seconds(check.timeout_ms),
        success_threshold=check.successes,
        failure_threshold=check.failures,
        on_failure=check.on_failure,
        path=public_url(check.path) if check.type in _HTTP_TYPES else UNSET,
        service=check.service if check.type == "grpc" else UNSET,
        target=check.target or UNSET,
        method=check.method or UNSET,
        headers={name: HIDDEN for name, _ in check.headers} or UNSET,
        body=HIDDEN if check.body else UNSET,
        warning_statuses=check.warning_statuses or UNSET,
        tls=check.tls or UNSET,
        tls_server_name=check.tls_server_name or UNSET,
        tls_skip_verify=check.tls_skip_verify or UNSET,
        alias={name: part for name, part in zip(_ALIAS.fields, check.alias or (), strict=False) if part} or UNSET,
    )


def admit(spec: Instance, caller: Caller, allowlist: Allowlist, *, own_agent: str) -> Instance:
    """Validate the check targets of a valid instance, and record the privileges of a local client if they are needed.

    Checks that need none keep their agent when the client registers elsewhere.

    Args:
        allowlist, own_agent: the allowlist and the name of this node.

    Raises:
        InvalidInput: if the client may not check one of the targets.
    """
    if spec.checks is None:
        return spec
    targets = {
        f"checks[{position}].{'target' if check.target else 'address'}": check.target or spec.addresses[check.place]
        for position, check in enumerate(spec.checks.items)
        if check.type != "alias"
    }
    reject_all(
        FieldError(field, rule, host)
        for field, host in targets.items()
        if (rule := allowlist.registration_violation(host, caller, own_agent))
    )
    usual = Privileges(loopback=allowlist.loopback_only)
    needs_privileges = any(
        caller.agent != own_agent or is_host_name(host) or allowlist.violation(host, usual) for host in targets.values()
    )
    if not needs_privileges:
        return spec
    return replace(spec, checks=replace(spec.checks, loopback=caller.place == "host", local=caller.is_local))


def parse_checks(
    items: Sequence[Mapping[str, Any]], addresses: tuple[str, ...], ports: tuple[Port, ...], node: str
) -> Checks | None:
    """Return the checks of a registration with these addresses and ports. ``node`` is the agent that received it.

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
    is_alias, alias = fields["type"] == "alias", fields.get("alias")
    if "address" in fields and (is_alias or "target" in fields):
        reject(f"{field}.address", "must not be combined with target or with type alias")
    headers, body = fields.get("headers", {}), fields.get("body", "")
    return Check(
        type=fields["type"],
        port=0 if is_alias and "port" not in fields else _port(field, fields.get("port"), ports),
        place=_address_index(field, fields.get("address"), addresses),
        path=fields.get("path", "/" if fields["type"] in _HTTP_TYPES else ""),
        service=fields.get("service", ""),
        interval_ms=interval_ms,
        timeout_ms=fields.get("timeout", min(interval_ms, limits.CHECK_TIMEOUT_MS_DEFAULT)),
        successes=fields.get("success_threshold", 1),
        failures=fields.get("failure_threshold", limits.CHECK_FAILURES_DEFAULT),
        on_failure=fields.get("on_failure", "not_ready"),
        method=fields.get("method", ""),
        headers=tuple(sorted(headers.items())),
        body=body,
        tls=fields.get("tls", False),
        tls_server_name=fields.get("tls_server_name", ""),
        tls_skip_verify=fields.get("tls_skip_verify", False),
        target=fields.get("target", ""),
        alias=None if alias is None else (alias["namespace"], alias["service"], alias.get("id", "")),
        warning_statuses=tuple(sorted(set(fields.get("warning_statuses", ())))),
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
    if port is not None and port.isdecimal():  # no port name consists of digits
        return parse(f"{field}.port", inputs.port, port)
    number = next(
        (candidate.port for candidate in ports if candidate.protocol == "tcp" and port in (None, candidate.name)), None
    )
    if number is None and port is None:
        reject(f"{field}.port", "is required: the instance has no TCP port")
    if number is None:
        reject(f"{field}.port", "must be a number, or the name of a TCP port of the instance", port)
    return number
