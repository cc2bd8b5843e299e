"""The files beside Raft's that a node puts back if they are deleted, because nothing else would write them again."""

import threading
from pathlib import Path
from typing import Final

from discovery.base.config.schema import Config
from discovery.cluster.raft.storage.held_files import HeldFiles

_ALWAYS_NEEDED: Final = (
    "tls/cluster-secret",
    "tls/cluster-secret.replaces",
    "tls/former-ca.pem",
    "operator-token",
    "agent-id",
    "external-urls",
)
_OTHERS: Final = "tls/[!.]*"  # such as the journal of a rotation, which `join` may delete; no temporary files


def hold(config: Config) -> HeldFiles:
    """Return the files of a node. Those that it is configured to use count only inside its data directory."""
    tls, http = config.tls, config.http
    configured = (tls.ca, tls.ca_key, tls.cert, tls.key, http.cert, http.key, http.client_ca, config.raft.secret_file)
    directory = Path(config.data_dir).absolute()
    paths = [Path(file).absolute() for file in configured if file]
    inside = [str(path.relative_to(directory)) for path in paths if path.is_relative_to(directory)]
    return HeldFiles(Path(config.data_dir), [*_ALWAYS_NEEDED, *inside], [_OTHERS], threading.Lock())
