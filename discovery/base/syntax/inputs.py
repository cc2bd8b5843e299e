"""The grammar of values that users type: in flags, variables, files, labels and both APIs. No I/O.

Each parser takes text, or the value that TOML or JSON decoding produced. It ignores letter case and surrounding
whitespace, and raises :class:`InvalidValue` with the violated rule. The caller adds the name of the option or field.
This module imports only the standard library, because the client library uses it.
"""

import ipaddress
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

BOM: Final = "\ufeff"
PROTOCOLS: Final = ("tcp", "udp", "sctp")
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
DURATION_RULE: Final = "must be a duration such as 10s, 1m30s, 500ms or 30d"
LISTEN_RULE: Final = "must be an IP address or localhost, with or without a port, such as 127.0.0.1:8500 or [::1]:8500"
PORT_RULE: Final = "must be a port number, 1..65535"

_OCTET: Final = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
IPV4: Final = re.compile(rf"{_OCTET}(?:\.{_OCTET}){{3}}")
"""An IPv4 address in canonical form. Matching it is much faster than parsing it with :mod:`ipaddress`."""

_NUMBER: Final = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)"
_UNIT_MS: Final[Mapping[str, float]] = {
    "ns": 1e-6, "us": 1e-3, "\u00b5s": 1e-3, "\u03bcs": 1e-3, "ms": 1, "s": 1e3, "m": 6e4, "h": 3.6e6, "d": 8.64e7,
}  # fmt: skip
_PART: Final = re.compile(rf"({_NUMBER}) ?({'|'.join(_UNIT_MS)}) ?")
_PARTS: Final = re.compile(rf"(?:{_PART.pattern})+")
_PLAIN: Final = re.compile(_NUMBER)
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,20}")
_DURATION_CHARS_MAX: Final = 64
_DURATION_MS_MAX: Final = 2**63 / 1e6  # Go's limit, about 292 years
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "f", "0", "no", "off"), False),
}
_HOST_NAME: Final = re.compile(r"[a-z0-9_]([a-z0-9_.-]{0,252})")


class InvalidValue(ValueError):
    """A value is invalid or ambiguous. The message is the violated rule, such as ``must be true or false``."""


def duration_ms(value: object, bare_unit: str | None = "s") -> int:
    """Parse a duration into milliseconds: Go's syntax (``1m30s``, ``1.5h``), plus ``d`` for days.

    Only zero rounds to 0, because callers give zero a meaning of its own.

    Args:
        bare_unit: the unit of a number without one, or ``None`` to require a unit for all but ``0``.
    """
    if isinstance(value, str):
        milliseconds = _text_ms(value.strip(), bare_unit)
    elif isinstance(value, bool) or not isinstance(value, int | float):
        raise InvalidValue(DURATION_RULE)
    else:
        milliseconds = _bare_ms(value, bare_unit)
    if not milliseconds < _DURATION_MS_MAX:
        raise InvalidValue("must be a duration of less than 292 years")
    return round(milliseconds) or int(milliseconds > 0)


@lru_cache(256)  # registrations repeat a few TTLs; only valid, short texts are cached
def _text_ms(text: str, bare_unit: str | None) -> float:
    if len(text) > _DURATION_CHARS_MAX:
        raise InvalidValue(DURATION_RULE)
    lower = text.lower().removeprefix("+")
    if _PLAIN.fullmatch(lower):
        return _bare_ms(float(lower), bare_unit)
    if not _PARTS.fullmatch(lower):
        raise InvalidValue(DURATION_RULE)
    if text.endswith("M") and text[:-1].strip().isdecimal():
        raise InvalidValue("is ambiguous: M may mean minutes or months; write m for minutes or d for days")
    return sum(float(number) * _UNIT_MS[unit] for number, unit in _PART.findall(lower))


def _bare_ms(number: float, unit: str | None) -> float:
    if not number >= 0:
        raise InvalidValue("must be a duration that is not negative")
    if unit is None and number:
        raise InvalidValue("must have a unit, such as 10s or 500ms")
    return min(number, 2**80) * _UNIT_MS[unit or "s"]


def duration_s(value: object) -> float:
    """Parse a duration into seconds. A number without a unit is seconds."""
    return duration_ms(value) / 1000


def whole_seconds(value: object) -> int:
    """Parse a duration that cannot have a fraction of a second, such as a DNS TTL."""
    seconds, rest_ms = divmod(duration_ms(value), 1000)
    if rest_ms:
        raise InvalidValue("must be a whole number of seconds")
    return seconds


def integer(value: object) -> int:
    """Parse a decimal integer."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and _INTEGER.fullmatch(value.strip()):
        return int(value)
    raise InvalidValue("must be an integer")


def boolean(value: object) -> bool:
    """Parse ``true``, ``yes``, ``on`` or ``1``, or their opposites."""
    result = _BOOLEANS.get(str(value).strip().lower()) if isinstance(value, str | int) else None
    if result is None:
        raise InvalidValue("must be true or false")
    return result


def choice(value: object, choices: Sequence[str], aliases: Mapping[str, str] | None = None) -> str:
    """Return the one of ``choices`` that ``value`` spells. A hyphen and an underscore are the same."""
    if isinstance(value, str):
        if value in choices:
            return value
        word = _fold(value)
        word = _fold((aliases or {}).get(word, word))
        for candidate in choices:
            if _fold(candidate) == word:
                return candidate
    raise InvalidValue(f"must be one of {', '.join(choices)}")


def _fold(word: str) -> str:
    return word.strip().lower().replace("-", "_")


def log_level(value: object) -> str:
    """Return one of :data:`LOG_LEVELS`. ``warn`` and ``err`` are Consul's spellings."""
    return choice(value, LOG_LEVELS, {"warn": "warning", "err": "error"})


def one_or_many(value: object) -> list[Any]:
    """Return a list as it is, ``None`` as an empty list, and any other value as a list of one."""
    if isinstance(value, list | tuple):
        return list(value)
    return [] if value is None else [value]


def comma_list(text: str) -> list[str]:
    """Split text at commas, and drop whitespace and empty items."""
    return [item for part in text.split(",") if (item := part.strip())]


def port(value: object, minimum: int = 1) -> int:
    """Parse a port number."""
    try:
        number = integer(value)
    except InvalidValue:
        raise InvalidValue(PORT_RULE) from None
    if not minimum <= number <= 65535:
        raise InvalidValue(PORT_RULE)
    return number


def port_spec(value: object) -> tuple[str | None, int, str]:
    """Parse ``[NAME=]PORT[/PROTOCOL]`` into the name or ``None``, the port and the protocol."""
    if not isinstance(value, str):
        return None, port(value), "tcp"
    name, equals, rest = value.rpartition("=")
    number, slash, protocol = rest.partition("/")
    if ":" in number:
        raise InvalidValue("is ambiguous: give one port, as PORT, PORT/PROTOCOL or NAME=PORT")
    if equals and not name.strip():
        raise InvalidValue("must have a name before =, such as http=8080")
    try:
        protocol = choice(protocol, PROTOCOLS) if slash else "tcp"
    except InvalidValue:
        raise InvalidValue(f"must have one of the protocols {', '.join(PROTOCOLS)} after /") from None
    return name.strip().lower() or None, port(number), protocol


def host_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Split ``HOST``, ``HOST:PORT``, ``[IPv6]:PORT`` or a bare IPv6 address. The host of ``:PORT`` is empty.

    The port may be 0. Without ``default_port``, it is required.
    """
    host, number = text.strip(), None
    if "://" in host:
        raise InvalidValue("must be an address and a port, not a URL")
    if host.count(":") == 1 or (host.startswith("[") and "]:" in host):
        host, _, digits = host.rpartition(":")
        number = port(digits, minimum=0)
    elif host.isdecimal():
        raise InvalidValue(f"is ambiguous: give a host too, such as 127.0.0.1:{host[:5]}")
    elif re.search(r":[0-9]{2,5}\Z", host) and is_ip(host.rpartition(":")[0]):
        raise InvalidValue("is ambiguous: put an IPv6 address in brackets, as [ADDRESS] or [ADDRESS]:PORT")
    if ":" in host:
        host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
        if not is_ip(host):
            raise InvalidValue("must be HOST:PORT, with an IPv6 address in brackets")
    elif (host or number is None) and not _HOST_NAME.fullmatch(host := host.lower()):
        raise InvalidValue("must be HOST or HOST:PORT")
    number = default_port if number is None else number
    if number is None:
        raise InvalidValue("must have a port, as HOST:PORT")
    return host, number


def is_ip(text: str) -> bool:
    """Return whether text is an IPv4 or IPv6 literal."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def join_host_port(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host_port(text: str) -> tuple[str, int]:
    """Undo :func:`join_host_port`. Unlike :func:`host_port`, accept no other spelling, and leave the host as it is."""
    host, _, digits = text.rpartition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    is_port = digits.isascii() and digits.isdecimal() and len(digits) <= 5 and int(digits) <= 65535
    if not host or not is_port or has_brackets != (":" in host):
        raise InvalidValue("must be HOST:PORT, with an IPv6 address in brackets")
    return host[1:-1] if has_brackets else host, int(digits)


def listen_address(text: str, default_port: int | None = None) -> str:
    """Return a listen address as ``IP:PORT``. ``localhost`` is 127.0.0.1, and ``:PORT`` is every IPv4 address.

    No name is resolved, so the result alone decides whether a listener is exposed to other hosts.
    """
    host, number = host_port(text, default_port)
    host = {"": "0.0.0.0", "localhost": "127.0.0.1"}.get(host, host)  # noqa: S104 -- the meaning of ":PORT"
    if not is_ip(host):
        raise InvalidValue(LISTEN_RULE)
    return join_host_port(host, number)


def server_url(text: str, default_port: int = 8500, default_scheme: str = "http") -> str:
    """Return the base URL of a server, without a trailing slash.

    ``HOST`` and ``HOST:PORT`` get the default scheme and port. A URL without a port keeps the port of its scheme.
    """
    scheme, separator, rest = text.strip().rpartition("://")
    authority, slash, path = rest.partition("/")
    scheme = scheme.lower() if separator else default_scheme
    if scheme not in ("http", "https"):
        raise InvalidValue("must be HOST, HOST:PORT, or a URL that starts with http:// or https://")
    host, number = host_port(authority, -1 if separator else default_port)
    if number == 0:
        raise InvalidValue(PORT_RULE)
    authority = join_host_port(host or "127.0.0.1", number).removesuffix(":-1")
    return f"{scheme}://{authority}{slash}{path}".rstrip("/")


def name(text: str) -> str:
    """Return a DNS name or label in lower case, without a trailing dot. It is not validated."""
    return text.strip().lower().removesuffix(".")


def is_too_deep(value: object, depth_max: int) -> bool:
    """Return whether the lists and dictionaries of a decoded value nest deeper than ``depth_max``."""
    level: list[Any] = [[value]]
    for _ in range(depth_max + 1):
        members = (parent.values() if type(parent) is dict else parent for parent in level)
        level = [item for items in members for item in items if type(item) in (list, dict)]
        if not level:
            return False
    return True
