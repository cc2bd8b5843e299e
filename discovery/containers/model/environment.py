"""Extract Registrator's ``SERVICE_*`` variables from a container's environment, and discard the rest. No I/O.

An environment holds secrets, and other programs use the ``SERVICE_`` prefix too (``SERVICE_ACCOUNT_KEY``). A value is
therefore kept only if the tracker can use it and it does not look like a secret.
"""

import re
from typing import Final

from discovery.base.model import CheckType

VARIABLE: Final = re.compile(r"SERVICE_(?:([0-9]{1,5})_)?([A-Za-z0-9_.-]{1,128})")
"""The name of a Registrator variable or label. The groups are the port, if any, and the setting."""

CHECK_PREFIX: Final = "check_"
CHECK_TYPES: Final[tuple[CheckType, ...]] = ("http", "https", "tcp", "grpc")  # in Registrator's order of preference
_CHECK_OPTIONS: Final = (
    "interval",
    "timeout",
    "http_method",
    "https_method",
    "grpc_use_tls",
    "tls_skip_verify",
    "initial_status",
    "deregister_after",
)
FIELDS: Final = frozenset(
    {"name", "id", "tags", "ignore", *(CHECK_PREFIX + key for key in CHECK_TYPES + _CHECK_OPTIONS)}
)
"""The settings that the tracker uses for anything but metadata."""
_SECRET_NAME: Final = re.compile(r"auth|base64|cert|cookie|cred|dsn|jwt|key|pass|private|pw|salt|secret|sign|token")
_SECRET_VALUE: Final = re.compile(r"[^\s/@]:[^\s@]*@|-----BEGIN|(?:pass|pwd|secret|token|key)\w*\"?\s*[=:]", re.I)
_VALUE_CHARS_MAX: Final = 131_072  # Linux starts no program with a longer variable
_SCANNED_CHARS_MAX: Final = 1_024  # the longest valid metadata value


def service_variables(environment: object) -> dict[str, str | None]:
    """Return the ``SERVICE_*`` variables of an inspection's ``Env`` list. A discarded value is ``None``."""
    variables: dict[str, str | None] = {}
    for entry in environment if isinstance(environment, list) else ():
        name, _, value = entry.partition("=") if isinstance(entry, str) else ("", "", "")
        if match := VARIABLE.fullmatch(name):
            variables[name] = value if _is_safe_to_keep(match[2].lower(), value) else None
    return variables


def _is_safe_to_keep(setting: str, value: str) -> bool:
    if setting in FIELDS or not value:  # an empty value unsets a setting
        return len(value) <= _VALUE_CHARS_MAX
    if setting.startswith(CHECK_PREFIX) or len(value) > _SCANNED_CHARS_MAX:
        return False
    return not (_SECRET_NAME.search(setting) or _SECRET_VALUE.search(value))
