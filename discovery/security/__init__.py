"""Certificates, TLS contexts, API tokens and TSIG key files."""

from typing import Final

LOCAL_TOKEN_FILE: Final = "operator-token"  # noqa: S105 -- a name in the data directory
