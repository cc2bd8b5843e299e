"""A client for the daemon that runs on a data directory of this host."""

from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from discovery.base.credentials import LOCAL_TOKEN_FILE, client_tls
from discovery.base.system import host
from discovery.client.http import Client
from discovery.supervisor.upgrade_status import Daemon

TIMEOUT_S: Final = 10.0


def local_client(daemon: Daemon, data_dir: Path) -> Client:
    """Return a client with the token of the current node process."""
    url = daemon.http
    token_file = data_dir / LOCAL_TOKEN_FILE
    token = token_file.read_text("ascii").strip() if token_file.exists() else ""
    # The daemon holds this port of this host, and its certificate need not cover the listen address.
    skips_verification = host.has_address(urlsplit(url).hostname or "") and not daemon.requires_client_cert
    if skips_verification:
        return Client([url], token, TIMEOUT_S, tls_context=client_tls.unverified_context)
    return Client([url], token, TIMEOUT_S)
