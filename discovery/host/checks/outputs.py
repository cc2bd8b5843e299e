"""Describe the results of probes in the wording of each API. No I/O.

The same observation always gives the same text, so that a steady check causes no writes.
"""

from http import HTTPStatus
from typing import Final

from discovery.base.model import Check
from discovery.base.syntax import inputs
from discovery.cluster.catalog.checks import urls
from discovery.cluster.catalog.checks.redaction import public_url
from discovery.cluster.catalog.checks.results import OUTPUT_CHARS_MAX, Outcome, ProbeResult

TARGET_CHARS_MAX: Final = 200
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}


def native(check: Check, host: str, result: ProbeResult) -> Outcome:
    """Describe a result for the events of an instance. A pass needs no text."""
    if result.status == "passing":
        return Outcome("passing")
    reason = result.error or f"status {result.http_status}"
    if result.status == "critical" and 300 <= result.http_status < 400:
        reason += " (redirects are not followed)"
    return Outcome(result.status, _shorten(f"{native_name(check, host)}: {reason}", OUTPUT_CHARS_MAX))


def native_name(check: Check, host: str) -> str:
    """Return the type and target of a native check. Each of its outputs starts with this name and a colon."""
    if check.alias is not None:
        return f"alias {'/'.join(check.alias)}".removesuffix("/")
    target = inputs.join_host_port(host, check.port) + public_url(check.path)
    return f"{check.type} {_shorten(target, TARGET_CHARS_MAX)}"


def consul(check: Check, host: str, result: ProbeResult) -> Outcome:
    """Describe a result for the ``Output`` of a Consul check."""
    address = inputs.join_host_port(host, check.port)
    if check.type == "tcp":
        target, reason = f"TCP connect {address}", "Success"
    elif check.type == "grpc":
        target, reason = f"gRPC check {address}/{check.service}".removesuffix("/"), "success"
    else:
        target = f"HTTP {check.method or 'GET'} {public_url(urls.url_of(check, host))}"
        reason = f"{result.http_status} {_PHRASES.get(result.http_status, '')}".rstrip()
    text = f"{_shorten(target, TARGET_CHARS_MAX)}: {result.error or reason}"
    return Outcome(result.status, _shorten(text, OUTPUT_CHARS_MAX))


def _shorten(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - 1] + "…"
