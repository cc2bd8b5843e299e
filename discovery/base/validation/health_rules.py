"""The rules for active health checks."""

import re
from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.feature_levels import LEVEL, POLICIES
from discovery.base.model import Check, Checks
from discovery.base.validation.address_rules import host_rule
from discovery.base.validation.field_errors import check_count, check_range, field_error
from discovery.base.validation.name_rules import label, names
from discovery.base.validation.number_rules import PORT_MAX

PATH_RULE: Final = (
    f"must begin with / and be 1..{limits.CHECK_PATH_CHARS_MAX} visible ASCII characters without #, others as %XX"
)
GRPC_SERVICE_RULE: Final = f"must be at most {limits.CHECK_SERVICE_CHARS_MAX} characters of A-Z a-z 0-9 . _ / -"

_PATH = re.compile(rf"/[!\"$-~]{{0,{limits.CHECK_PATH_CHARS_MAX - 1}}}")
_GRPC_SERVICE = re.compile(rf"[A-Za-z0-9._/-]{{0,{limits.CHECK_SERVICE_CHARS_MAX}}}")
_HTTP_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,255}")  # RFC 9110 section 5.6.2
_HEADER_VALUE = re.compile(r"[\t -~]*")
_FRAMING_HEADERS = frozenset({"connection", "content-length", "transfer-encoding"})


def checks(checks: Checks, level: int = LEVEL) -> list[FieldError]:
    """Validate an instance's checks, except for their address indexes."""
    errors = label(checks.node, "checks.node") + check_count("checks", checks.items, limits.CHECKS_PER_INSTANCE_MAX)
    if not checks.items:
        errors.append(field_error("checks", "must name at least one check, or not be there"))
    if not errors:
        errors.extend(
            error for position, item in enumerate(checks.items) for error in check(f"checks[{position}]", item, level)
        )
    return errors


def check(field: str, check: Check, level: int = LEVEL) -> list[FieldError]:
    """Validate one check, except for its address index. ``field`` is its name in errors."""
    errors = [] if check.type == "alias" else check_range(f"{field}.port", check.port, 1, PORT_MAX)
    protocol = "http" if check.type == "https" else check.type
    for name, kind, value in (("path", "http", check.path), ("service", "grpc", check.service)):
        if value and protocol != kind:
            errors.append(field_error(f"{field}.{name}", f"is only for type {kind}"))
    if check.is_extended:
        errors += _check_options(field, check, level) + _check_request(field, check)
    if protocol == "http" and not _PATH.fullmatch(check.path):
        shown = None if "?" in check.path else check.path  # a query string may be secret
        errors.append(field_error(f"{field}.path", PATH_RULE, shown))
    if not _GRPC_SERVICE.fullmatch(check.service):
        errors.append(field_error(f"{field}.service", GRPC_SERVICE_RULE, check.service))
    for name, milliseconds, minimum, maximum in (
        ("interval", check.interval_ms, limits.CHECK_INTERVAL_MS_MIN, limits.CHECK_INTERVAL_MS_MAX),
        ("timeout", check.timeout_ms, limits.CHECK_TIMEOUT_MS_MIN, min(check.interval_ms, limits.CHECK_TIMEOUT_MS_MAX)),
    ):
        if not minimum <= milliseconds <= maximum:
            rule = f"must be {minimum / 1000:g} s to {maximum / 1000:g} s"
            errors.append(field_error(f"{field}.{name}", rule, milliseconds / 1000))
    errors += check_range(f"{field}.success_threshold", check.successes, 1, limits.CHECK_THRESHOLD_MAX)
    return errors + check_range(f"{field}.failure_threshold", check.failures, 1, limits.CHECK_THRESHOLD_MAX)


def _check_options(field: str, check: Check, level: int) -> list[FieldError]:
    """Validate the fields of feature level 8, except for the content of an HTTP request."""
    is_alias, is_http = check.type == "alias", check.type in ("http", "https")
    uses_tls = check.type == "https" or check.tls
    errors = [
        field_error(f"{field}.{name}", rule)
        for names, allowed, rule in (
            (("method", "headers", "body", "warning_statuses"), is_http, "is only for types http and https"),
            (("tls",), check.type == "grpc", "is only for type grpc"),
            (("tls_server_name", "tls_skip_verify"), uses_tls, "is only for type https, and for type grpc with tls"),
            (("port", "target"), not is_alias, "is not for type alias"),
            (("alias",), is_alias, "is only for type alias"),
        )
        for name in names
        if not allowed and getattr(check, name)
    ]
    for name, text in (("target", check.target), ("tls_server_name", check.tls_server_name)):
        if text and (rule := host_rule(text)):
            errors.append(field_error(f"{field}.{name}", rule, text))
    if check.alias is not None:
        namespace, service, instance_id = check.alias
        alias_errors = names(namespace, service, instance_id or None, min(level, POLICIES))  # not a mirror namespace
        errors += [field_error(f"{field}.alias.{error.field}", error.rule, error.value) for error in alias_errors]
    elif is_alias:
        errors.append(field_error(f"{field}.alias", "must be given for type alias"))
    return errors


def _check_request(field: str, check: Check) -> list[FieldError]:
    """Validate the request of an HTTP check. Header values and the body may be secret, so errors omit them."""
    statuses = check.warning_statuses
    errors = check_count(f"{field}.warning_statuses", statuses, limits.CHECK_WARNING_STATUSES_MAX)
    if not all(100 <= status <= 599 for status in statuses):
        errors.append(field_error(f"{field}.warning_statuses", "must be HTTP statuses 100..599"))
    if check.method and not _HTTP_TOKEN.fullmatch(check.method):
        errors.append(field_error(f"{field}.method", "must be an HTTP method such as GET or POST", check.method))
    if len(check.body.encode("utf-8", "surrogatepass")) > limits.CHECK_BODY_BYTES_MAX:
        errors.append(field_error(f"{field}.body", f"must be at most {limits.CHECK_BODY_BYTES_MAX} bytes"))
    field += ".headers"
    if too_many := check_count(field, check.headers, limits.CHECK_HEADERS_MAX):
        return errors + too_many
    if sum(len(name) + len(value) for name, value in check.headers) > limits.CHECK_HEADERS_CHARS_MAX:
        errors.append(field_error(field, f"must be at most {limits.CHECK_HEADERS_CHARS_MAX} characters in total"))
    for name, value in check.headers:
        if not _HTTP_TOKEN.fullmatch(name):
            errors.append(field_error(field, "must have names without spaces, colons or control characters"))
        elif name.lower() in _FRAMING_HEADERS:
            errors.append(field_error(field, "must not include Connection, Content-Length or Transfer-Encoding", name))
        elif not _HEADER_VALUE.fullmatch(value):
            errors.append(field_error(field, "must have values of printable ASCII characters", name))
    return errors
