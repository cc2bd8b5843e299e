"""Versions, errors and results of the CNI protocol (CNI specification 0.3.0 to 1.1.0). No I/O.

This module imports only the standard library, so that the plugin can pass a result on even if the rest fails to load.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from discovery.base import limits

PROGRAM: Final = "discovery-cni"
VERSIONS: Final = ("0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
FIRST_VERSIONS: Final = {"ADD": "0.3.0", "DEL": "0.3.0", "CHECK": "0.4.0", "STATUS": "1.1.0", "GC": "1.1.0"}
"""The first supported version that has each command. VERSION is independent of the version."""
# The first text of version 1.1.0 named the second key, and some runtimes send only that one.
_ATTACHMENT_KEYS: Final = ("cni.dev/valid-attachments", "cni.dev/attachments")

# Error codes from the CNI specification. Codes from 100 on are plugin-specific.
ERR_INCOMPATIBLE_VERSION: Final = 1
ERR_INVALID_ENVIRONMENT: Final = 4
ERR_IO_FAILURE: Final = 5
ERR_DECODING_FAILURE: Final = 6
ERR_INVALID_CONFIG: Final = 7
ERR_TRY_AGAIN_LATER: Final = 11
ERR_NOT_AVAILABLE: Final = 50
ERR_PLUGIN: Final = 100


class CniError(Exception):
    """An error to return to the runtime (CNI specification, section 5, "Error")."""

    def __init__(self, code: int, text: str, details: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.details = details

    def to_json(self, version: str) -> dict[str, Any]:
        """Return the error object of the CNI protocol."""
        result: dict[str, Any] = {"cniVersion": version, "code": self.code, "msg": str(self)}
        return result | ({"details": self.details} if self.details else {})


def decode_config(data: bytes) -> dict[str, Any]:
    """Decode the plugin's input. Raises :class:`CniError`."""
    if len(data) > limits.CNI_CONFIG_BYTES_MAX:
        raise CniError(
            ERR_DECODING_FAILURE, f"the network configuration is larger than {limits.CNI_CONFIG_BYTES_MAX} bytes"
        )
    try:
        config = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise CniError(ERR_DECODING_FAILURE, f"the network configuration is not valid JSON: {error}") from error
    if not isinstance(config, dict):
        raise CniError(ERR_DECODING_FAILURE, "the network configuration is not a JSON object")
    return config


def reply_version(config: Mapping[str, Any]) -> str:
    """Return the ``cniVersion`` of a reply: that of the request, or the newest if the request has none."""
    version = config.get("cniVersion")
    return version if isinstance(version, str) and version else VERSIONS[-1]


def check_version(config: Mapping[str, Any], command: str) -> None:
    """Raise :class:`CniError` unless the configuration's ``cniVersion`` is supported and has the command."""
    version, supported = config.get("cniVersion"), VERSIONS[VERSIONS.index(FIRST_VERSIONS[command]) :]
    if version not in supported:
        raise CniError(
            ERR_INCOMPATIBLE_VERSION,
            f"cniVersion {version!r} is not supported for {command}",
            f"supported: {', '.join(supported)}",
        )


def add_result(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of ADD: ``prevResult`` in the format of the configuration's version. Never raises.

    The formats differ in one field: before 1.0.0, each entry of ``ips`` states its IP version. A result or request of
    an unknown version is not converted. Without ``prevResult``, the result is empty.
    """
    version, previous = reply_version(config), config.get("prevResult")
    if not isinstance(previous, dict):
        return {"cniVersion": version}
    previous_version = previous.get("cniVersion") or None
    if previous_version == version or config.get("cniVersion") not in VERSIONS:
        return previous
    if previous_version not in (None, *VERSIONS):
        return previous
    result = previous | {"cniVersion": version}
    if isinstance(previous.get("ips"), list):
        result["ips"] = [_convert_ip(ip, version) for ip in previous["ips"]]
    return result


def _convert_ip(ip: Any, version: str) -> Any:
    if not isinstance(ip, dict) or not isinstance(ip.get("address"), str):
        return ip
    if version.startswith("0."):
        return ip | {"version": "6" if ":" in ip["address"] else "4"}
    return {key: value for key, value in ip.items() if key != "version"}


def valid_attachments(config: Mapping[str, Any]) -> list[tuple[str, str]] | None:
    """Return the container id and interface name of each attachment that GC must keep, or ``None`` if unknown.

    ``null`` is an empty list, because that is how Go encodes one.

    Raises:
        CniError: the list is malformed.
    """
    key = next((key for key in _ATTACHMENT_KEYS if key in config), None)
    if key is None:
        return None
    entries = [] if config[key] is None else config[key]
    if not isinstance(entries, list) or not all(map(_is_attachment, entries)):
        raise CniError(
            ERR_INVALID_CONFIG, f'{key} must be [{{"containerID": ID, "ifname": NAME}}]; nothing was removed'
        )
    return [(entry["containerID"], entry["ifname"]) for entry in entries]


def _is_attachment(entry: Any) -> bool:
    return isinstance(entry, dict) and all(
        isinstance(entry.get(key), str) and entry[key] for key in ("containerID", "ifname")
    )
