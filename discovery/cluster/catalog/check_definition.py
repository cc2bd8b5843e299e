"""Parse, validate and display the definitions of Consul checks. No I/O.

A *stored* definition (``CheckRecord.definition``) has the folded field names of the registration, and times as Go
durations. It is parsed again whenever it is loaded, so a record that was written by other means gets the same
validation. Nothing in the store is ever executed: the command of a script check stays with the agent that read it
from a file (:mod:`discovery.host.checks.scripts`).
"""

import base64
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.access.acl import Access
from discovery.base.errors import Forbidden
from discovery.base.model import Check, KeyRecord
from discovery.base.reserved_keys.agents import Caller, stored_settings
from discovery.base.reserved_keys.catalog_records import ACTIVE_KINDS, CheckRecord, Status, key_of
from discovery.base.validation import address_rules, health_rules
from discovery.cluster.catalog.checks import urls
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.checks.redaction import (
    HIDDEN,
    has_hidden_values,
    public_definition,
    public_monitor,
    public_output,
)
from discovery.cluster.catalog.checks.results import ConsulCheck, Script
from discovery.cluster.catalog.fields import ConsulError, bool_field, duration_ms, fold, reject, string_field

SCRIPT_OUTPUT: Final = (
    "This check is never run: scripts cannot be registered over HTTP. "
    "Define it in a file in --services-dir, or use an HTTP, TCP, gRPC or TTL check."
)
COMMAND_IN_FILE: Final = [HIDDEN]
"""The ``Args`` with which an agent registers a script check from its files."""
TIMEOUT_MS_DEFAULT: Final = 10_000
SCRIPT_TIMEOUT_MS_DEFAULT: Final = 30_000
SCRIPT_TIMEOUT_MS_MAX: Final = 600_000
DEREGISTER_AFTER_MS_MIN: Final = 60_000
"""As in Consul. An active check starts critical, and its service needs time to start."""
_TOO_MANY_REQUESTS: Final = 429
_IGNORED_HEADERS: Final = ("connection", "content-length", "transfer-encoding")  # the probe sets these itself
_THRESHOLD_MAX: Final = 2**31 - 1

_SCRIPT_FIELDS: Final = ("args", "script", "scriptargs")
_UNSUPPORTED: Final = ("UDP", "H2PING", "DockerContainerID", "OSService")
_THRESHOLDS: Final = ("SuccessBeforePassing", "FailuresBeforeWarning", "FailuresBeforeCritical")
_TLS: Final = ("TLSServerName", "TLSSkipVerify")
_OPTIONS: Final = {
    "http": ("HTTP", "Method", "Header", "Body", "DisableRedirects", *_TLS, *_THRESHOLDS),
    "tcp": ("TCP", "TCPUseTLS", *_TLS, *_THRESHOLDS),
    "grpc": ("GRPC", "GRPCUseTLS", *_TLS, *_THRESHOLDS),
    "alias": ("AliasNode", "AliasService"),
}
"""The fields that are stored for each active kind, besides its times."""
_DURATIONS: Final = ("Interval", "Timeout", "DeregisterCriticalServiceAfter", "TTL")
_MONITOR_TEXTS: Final = (
    "HTTP", "Method", "TLSServerName", "TCP", "UDP", "GRPC", "H2PING", "OSService", "AliasNode", "AliasService",
    "DockerContainerID", "Shell", "SessionName",
)  # fmt: skip
_MONITOR_FLAGS: Final = ("TLSSkipVerify", "DisableRedirects", "TCPUseTLS", "GRPCUseTLS", "H2PingUseTLS")
_MONITOR: Final = "monitor"
"""The field of a stored definition that holds the ``Definition`` of a catalog check, in Consul's spelling."""


class Definition(msgspec.Struct, frozen=True):
    """The parts of a check record that follow from the definition.

    Args:
        stored: the value of ``CheckRecord.definition``.
        status, output: if ``status`` is set, these replace what the client gave.
    """

    kind: str
    ttl_ms: int = 0
    deregister_after_ms: int = 0
    stored: dict[str, Any] = {}
    status: Status | None = None
    output: str = ""


# Registration


def is_blank(fields: Mapping[str, Any]) -> bool:
    """Return whether a check has only zero values. Clients that send every field mean "no check" by that."""
    return all(not value or (value in ("0", "0s") and name in map(fold, _DURATIONS)) for name, value in fields.items())


def parse(fields: Mapping[str, Any], *, catalog: bool = False) -> Definition:
    """Parse the folded body of a check. No agent runs a check of the ``catalog``. Raises :class:`ConsulError`."""
    for name in _UNSUPPORTED:
        if fields.get(fold(name)):
            reject(f"Check type {name} is not supported: use an HTTP, TCP, gRPC, alias or TTL check")
    if catalog and fields.get("type") == "session":
        reject("Check type session is not supported: its status would not follow the session; use a TTL check")
    ttl_ms, after_ms = _duration(fields, "TTL"), _duration(fields, "DeregisterCriticalServiceAfter")
    times = {
        fold(name): f"{_duration(fields, name)}ms"
        for name in ("Interval", "Timeout")
        if fields.get(fold(name)) not in (None, "")
    }
    kind = _active_kind(fields)
    is_script = any(fields.get(name) for name in _SCRIPT_FIELDS)
    if kind and not is_script:
        if catalog:
            reject("Invalid check: no agent runs a catalog check; use /v1/agent/check/register, or set Definition")
        return _parse_active(kind, fields, times, after_ms)
    stored = {**{name: fields[name] for name in ("ttl", *_SCRIPT_FIELDS) if name in fields}, **times}
    if ttl_ms:
        ttl_ms = min(max(ttl_ms, limits.LEASE_TTL_MS_MIN), limits.CONSUL_CHECK_TTL_MS_MAX)
        return Definition("ttl", ttl_ms, after_ms, stored)
    if is_script and not catalog and fields.get("args") == COMMAND_IN_FILE:  # admit() verifies the claim
        return Definition("script", 0, after_ms and max(after_ms, DEREGISTER_AFTER_MS_MIN), stored)
    if is_script:
        return Definition("script", 0, after_ms, stored, "critical", SCRIPT_OUTPUT)
    if not catalog:
        reject("Invalid check: TTL must be > 0 for TTL checks; other checks need HTTP, TCP, GRPC or AliasService")
    monitor = _monitor_definition(fields.get("definition"))
    kind = _active_kind({fold(name): value for name, value in monitor.items()})
    return Definition(kind, 0, after_ms, {**stored, _MONITOR: monitor} if monitor else stored)


def script(fields: Mapping[str, Any]) -> Script | None:
    """Parse the command in the folded body of a check from a file, if it has one. Raises :class:`ConsulError`."""
    if fields.get("script"):
        reject('Invalid check: script is not supported: use args, such as ["/bin/sh", "-c", "COMMAND"]')
    args = fields.get("args") or fields.get("scriptargs")
    if not args:
        return None
    if not (isinstance(args, list) and all(isinstance(arg, str) and "\0" not in arg for arg in args) and args[0]):
        reject("Invalid args: must be a list of strings that starts with a program")
    if _active_kind(fields) or _duration(fields, "TTL"):
        reject("Invalid check: args cannot be combined with ttl, http, tcp, grpc or an alias")
    if not _duration(fields, "Interval"):
        reject("Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks")
    return Script(tuple(args), _to_check("script", fields), _threshold(fields, "FailuresBeforeWarning"))


def _active_kind(fields: Mapping[str, Any]) -> str:
    """Return the kind of an active check, or an empty string. Among several, Consul's order of precedence decides."""
    kind = next((name for name in ("http", "tcp", "grpc") if fields.get(name)), "")
    return kind or ("alias" if fields.get("aliasnode") or fields.get("aliasservice") else "")


def _parse_active(kind: str, fields: Mapping[str, Any], times: dict[str, str], after_ms: int) -> Definition:
    if kind != "alias" and not _duration(fields, "Interval"):
        reject("Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks")
    if _duration(fields, "TTL"):
        conflict = "an alias" if kind == "alias" else "Interval"
        reject(f"Invalid check: {conflict} and TTL cannot both be specified")
    stored = {name: fields[name] for name in map(fold, _OPTIONS[kind]) if fields.get(name)} | times
    if has_hidden_values(_to_check(kind, stored)):
        reject(f"Invalid check: send the real query string, header values and body instead of {HIDDEN}")
    if kind == "http" and "@" in stored["http"]:
        stored = _without_userinfo(stored)
        _to_check(kind, stored)
    return Definition(kind, 0, after_ms and max(after_ms, DEREGISTER_AFTER_MS_MIN), stored)


def _without_userinfo(stored: dict[str, Any]) -> dict[str, Any]:
    """Move the credentials of a valid URL to an ``Authorization`` header, where they stay secret."""
    parts = urlsplit(stored["http"])
    userinfo, at, host = parts.netloc.rpartition("@")
    if not at:
        return stored
    header = dict(stored.get("header", {}))
    if "authorization" not in map(str.lower, header):
        credentials = unquote_to_bytes(userinfo if ":" in userinfo else f"{userinfo}:")
        header["Authorization"] = [f"Basic {base64.b64encode(credentials).decode()}"]
    return {**stored, "http": parts._replace(netloc=host).geturl(), "header": header}


def _monitor_definition(fields: object) -> dict[str, Any]:
    """Parse the ``Definition`` that a catalog client stores for an external monitor. Secrets are not stored."""
    if not fields:
        return {}
    if not isinstance(fields, Mapping):
        reject("Request decode failed: Definition must be an object")
    values: dict[str, Any] = {name: _go_duration(_duration(fields, name)) for name in _DURATIONS}
    values |= {name: string_field(fields, name) for name in _MONITOR_TEXTS}
    values |= {name: bool_field(fields, name) for name in _MONITOR_FLAGS}
    values["Header"] = {name: [HIDDEN] for name, _ in _headers(fields)}
    values["Body"] = string_field(fields, "Body") and HIDDEN
    scheme, slashes, rest = values["HTTP"].partition("//")
    if "@" in (netloc := rest.partition("/")[0]):
        values["HTTP"] = f"{scheme}{slashes}{rest[netloc.rindex('@') + 1 :]}"
    return public_monitor({name: value for name, value in values.items() if value})


def admit(check: CheckRecord, caller: Caller, allowlist: Allowlist, *, own_agent: str) -> CheckRecord:
    """Assign an active check to the agent that its client called, and mark a check that comes from a file.

    Args:
        allowlist, own_agent: the allowlist and the name of this node.

    Raises:
        ConsulError: if the client may not check this target.
    """
    check = replace(check, file_agent=caller.file_agent)
    if check.kind == "script":
        if caller.from_file and check.definition.get("args") == COMMAND_IN_FILE:
            return replace(check, agent=caller.agent, locality=caller.place)
        return replace(check, status="critical", output=SCRIPT_OUTPUT)
    if check.kind not in ACTIVE_KINDS or _MONITOR in check.definition:
        return check
    host = _to_check(check.kind, check.definition).target
    if host and (rule := allowlist.registration_violation(host, caller, own_agent)):
        reject(f"Invalid check: {host} {rule}")
    return replace(check, agent=caller.agent, locality=caller.place)


# Execution


def runnable(record: CheckRecord) -> ConsulCheck | None:
    """Convert a stored check for the check engine; ``None`` if no agent runs it or its definition is invalid."""
    is_script = record.kind == "script" and record.file_agent == record.agent and record.locality == "host"
    if not (record.agent and (is_script or record.kind in ACTIVE_KINDS)):
        return None
    fields = record.definition
    try:
        return ConsulCheck(
            key=key_of(record),
            service=record.label,
            check=_to_check(record.kind, fields),
            agent=record.agent,
            locality=record.locality,
            fails_with_agent=record.locality != "remote" and record.node == record.agent,
            failures_before_warning=_threshold(fields, "FailuresBeforeWarning"),
            redirects=not fields.get("disableredirects"),
            status=record.status,
            output=record.output,
            revision=record.modify,
            script_id=record.id if is_script else "",
        )
    except ConsulError:
        return None


def alias_of(record: CheckRecord) -> tuple[str, str]:
    """Return the node and the service ID that a runnable alias check follows. An empty ID means the node itself."""
    return record.definition.get("aliasnode") or record.node, record.definition.get("aliasservice") or ""


def _to_check(kind: str, fields: Mapping[str, Any]) -> Check:
    """Convert and validate a stored definition. Raises :class:`ConsulError`."""
    if kind == "alias":
        for name in _OPTIONS[kind]:
            if len(string_field(fields, name)) > limits.CONSUL_NAME_CHARS_MAX:
                reject(f"Invalid {name}: must be at most {limits.CONSUL_NAME_CHARS_MAX} characters")
        return Check("alias", 0, interval_ms=limits.CHECK_INTERVAL_MS_MIN, failures=1)
    if kind == "script":  # the native API has no such type; one without a target connects to nothing
        return _with_schedule(Check("alias", 0), fields, SCRIPT_TIMEOUT_MS_DEFAULT, SCRIPT_TIMEOUT_MS_MAX)
    name = _OPTIONS[kind][0]
    try:
        check = _http(fields) if kind == "http" else _connection(name, fields)
    except ValueError as error:
        reject(f"Invalid check: cannot use the address in {name}: {error}")
    if check.type == "https" or check.tls or kind == "http":  # a redirect can lead to HTTPS
        server_name = address_rules.canonical_host(string_field(fields, "TLSServerName"))
        check = replace(check, tls_server_name=server_name, tls_skip_verify=bool_field(fields, "TLSSkipVerify"))
    # The native API has TLS options only for these two types, and narrower limits for times and thresholds.
    if errors := health_rules.check(name, replace(check, type="https" if kind == "http" else "grpc")):
        reject(f"Invalid check: {errors[0].field.rpartition('.')[2]} {errors[0].rule}")
    return _with_schedule(check, fields, TIMEOUT_MS_DEFAULT, limits.CHECK_TIMEOUT_MS_MAX)


def _with_schedule(check: Check, fields: Mapping[str, Any], timeout_ms_default: int, timeout_ms_max: int) -> Check:
    """Return ``check`` with the times and thresholds of a definition."""
    failures = _threshold(fields, "FailuresBeforeCritical")
    if _threshold(fields, "FailuresBeforeWarning") > failures:
        reject("Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical")
    timeout_ms = _duration(fields, "Timeout") or timeout_ms_default
    return replace(
        check,
        interval_ms=max(_duration(fields, "Interval"), limits.CHECK_INTERVAL_MS_MIN),
        timeout_ms=min(max(timeout_ms, limits.CHECK_TIMEOUT_MS_MIN), timeout_ms_max),
        successes=max(1, _threshold(fields, "SuccessBeforePassing")),
        failures=max(1, failures),
    )


def _http(fields: Mapping[str, Any]) -> Check:
    bool_field(fields, "DisableRedirects")
    headers = tuple(header for header in _headers(fields) if header[0].lower() not in _IGNORED_HEADERS)
    check = Check(
        "http",
        0,
        method=string_field(fields, "Method"),
        headers=headers,
        body=string_field(fields, "Body"),
        warning_statuses=(_TOO_MANY_REQUESTS,),
    )
    return urls.with_url(check, string_field(fields, "HTTP"))


def _connection(name: str, fields: Mapping[str, Any]) -> Check:
    """Convert ``TCP`` (``HOST:PORT``) or ``GRPC`` (``HOST:PORT`` or ``HOST:PORT/SERVICE``). Raises ValueError."""
    address, slash, service = string_field(fields, name).partition("/")
    host, colon, port = address.rpartition(":")
    if not (colon and port.isascii() and port.isdigit() and len(port) <= 5) or (slash and name == "TCP"):
        raise ValueError("it must be HOST:PORT")
    return Check(
        "tcp" if name == "TCP" else "grpc",
        int(port),
        service=service,
        target=urls.canonical_host(host.removeprefix("[").removesuffix("]")),
        tls=bool_field(fields, f"{name}UseTLS"),
    )


def _headers(fields: Mapping[str, Any]) -> list[tuple[str, str]]:
    header = fields.get("header") or {}
    if isinstance(header, Mapping):
        lists = {name: [values] if isinstance(values, str) else values or [] for name, values in header.items()}
        if all(isinstance(values, list) and all(isinstance(v, str) for v in values) for values in lists.values()):
            return [(name, value) for name, values in lists.items() for value in values]
    reject("Request decode failed: Header must map names to lists of strings")


def _duration(fields: Mapping[str, Any], name: str) -> int:
    value = fields.get(fold(name))
    return 0 if value is None or value == "" else duration_ms(name, value)


def _threshold(fields: Mapping[str, Any], name: str) -> int:
    value = fields.get(fold(name)) or 0
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= _THRESHOLD_MAX:
        reject(f"Invalid {name}: must be a non-negative integer")
    return value


# Display


def shown(check: CheckRecord) -> dict[str, Any]:
    """Return the ``Definition`` of a check in a response. As in Consul, it is empty for a check that an agent runs."""
    monitor = check.definition.get(_MONITOR)
    if isinstance(monitor, dict):
        return public_monitor(monitor)
    return {} if check.kind in ACTIVE_KINDS else public_definition(check.definition)


def shown_output(check: CheckRecord) -> str:
    """Return the ``Output`` of a check in a response."""
    return public_output(check.output) if check.kind == "http" else check.output


def timing(check: CheckRecord) -> dict[str, str]:
    """Return the fields ``Interval`` and ``Timeout`` of a check in a response. They are empty if it has none."""
    try:
        return {name: _go_duration(_duration(check.definition, name)) for name in ("Interval", "Timeout")}
    except ConsulError:
        return {"Interval": "", "Timeout": ""}


def _go_duration(milliseconds: int) -> str:
    """Format a duration as Go does, but 0 as an empty string."""
    if milliseconds < 1000:
        return f"{milliseconds}ms" if milliseconds else ""
    minutes, rest = divmod(milliseconds, 60_000)
    hours, minutes = divmod(minutes, 60)
    return (f"{hours}h" if hours else "") + (f"{minutes}m" if hours or minutes else "") + f"{rest / 1000:g}s"


# The cluster setting ``check_targets``, which limits the checks of both APIs


def targets_are_limited(get: Callable[[str], KeyRecord | None], access: Access) -> bool:
    """Return whether a client's checks may probe only the addresses of their instance or node. ``get`` reads a key."""
    return not access.allows("operate") and stored_settings(get).check_targets == "instance"


def require_own_targets(targets: Iterable[str], addresses: Collection[str]) -> None:
    """Raise Forbidden unless each target is empty or one of the addresses. A host name is compared unresolved."""
    for target in targets:
        if target and target not in addresses:
            raise Forbidden(
                f"a check must not probe {target}, because the setting check_targets limits it to the addresses of "
                f"what it checks: {', '.join(addresses) or 'it has none'}. Use one of those, or an operator's token"
            )
