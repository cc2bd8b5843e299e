"""Warn about configurations that nodes of earlier releases read differently."""

from __future__ import annotations

from discovery.config import cluster_secret
from discovery.system import user_files


def secret_warning(path: str) -> str:
    """Return a warning if release 0.1.0 reads another cluster secret from a file. Raises InvalidFile."""
    if cluster_secret.read(path) == user_files.read_bytes(path).strip():
        return ""
    return (
        f"{path} has a byte order mark or CRLF between its lines, which version 0.1.0 takes as part of the secret; "
        "to stay connected to peers that do, insert an empty line (LF) at the start of the file on every node"
    )
