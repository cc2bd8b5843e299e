"""Read the cluster secret, which may be text or random bytes."""

import codecs
import os
from pathlib import Path
from typing import Final

from discovery.base.credentials.rotation_plan import identify
from discovery.base.system import user_files

BYTES_MIN: Final = 16  # a shorter secret could be brute-forced from one recorded handshake
_TEXT_BYTES: Final = bytes(range(0x20, 0x7F)) + b"\t\r\n"


def read(path: str) -> bytes:
    """Return the secret in a file. Raises :class:`~discovery.base.system.user_files.InvalidFile`."""
    data = user_files.read_bytes(path)
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and _is_text(data[2:].replace(b"\0", b"")):
        raise user_files.InvalidFile(path, "is encoded as UTF-16 or UTF-32; save it as UTF-8")
    secret = _parse(data)
    if len(secret) < BYTES_MIN:
        raise user_files.InvalidFile(path, f"must contain at least {BYTES_MIN} bytes")
    return secret


def stored_paths(data_dir: str) -> tuple[Path, Path]:
    """Return the file of a secret that the node generated or received, and that of the ID of the one it replaces."""
    return Path(data_dir, "tls", "cluster-secret"), Path(data_dir, "tls", "cluster-secret.replaces")


def in_use(configured_file: str, data_dir: str) -> bytes | None:
    """Return a node's secret, or ``None`` if it has none. Raises InvalidFile.

    A rotation stores the secret in the data directory, because the configured file may be read-only. That secret counts
    until the configured file changes.
    """
    configured = read(configured_file) if configured_file else None
    stored, marker = stored_paths(data_dir)
    is_replaced = configured is None or (
        os.path.exists(marker) and user_files.read_text(marker).strip() == identify(configured)
    )
    return read(str(stored)) if is_replaced and os.path.exists(stored) else configured


def _parse(data: bytes) -> bytes:
    """Drop surrounding whitespace. Text also loses its byte order mark and CRLF, unless it starts with a bare LF.

    These rules must never change: nodes that read other bytes from the same file would split their cluster.
    """
    if data.startswith(b"\n"):
        return data.strip()
    data = data.removeprefix(codecs.BOM_UTF8).strip()
    return data.replace(b"\r\n", b"\n") if _is_text(data) else data


def _is_text(data: bytes) -> bool:
    return not data.translate(None, _TEXT_BYTES)
