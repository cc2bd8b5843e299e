"""The cluster's CA, as far as a node can share it with hosts that join."""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.errors import Conflict, Unavailable
from discovery.security.renewer import Renewer
from discovery.system import user_files

OWN_CERTIFICATES: Final = (
    "Issue the host's certificate with your own CA, then add a node with `discovery members add`, or give an edge the "
    "CA certificate and a token (docs/security.md)"
)


class Certificates(msgspec.Struct):
    """The cluster's CA certificate and this node's HTTPS certificate chain, both PEM."""

    ca: str
    chain: str


class Authority:
    """The CA of a node that has its key. ``https_cert`` is the path of the node's HTTPS certificate."""

    def __init__(self, renewer: Renewer, https_cert: str) -> None:
        self._renewer, self._https_cert = renewer, https_cert
        self.lifetime_s: Final = renewer.request.lifetime_s

    def certificates(self) -> Certificates:
        """Return the public certificates.

        Raises:
            Unavailable: the files of this node are unusable.
            Conflict: another CA issued the HTTPS certificate.
        """
        report = self._renewer.report
        if self._https_cert in report.managed:
            return Certificates(report.ca, report.managed[self._https_cert].chain)
        if report.error:
            raise Unavailable("this node cannot use its CA key or renew its certificate; see its log, or try another")
        raise Conflict(f"hosts cannot join: the cluster's CA did not issue the HTTPS certificate. {OWN_CERTIFICATES}")

    def read_key(self) -> str:
        """Read the CA key, which is not kept in memory. Blocks. Raises Unavailable."""
        try:
            return user_files.read_pem(self._renewer.request.ca_key)
        except user_files.InvalidFile as error:
            raise Unavailable(f"this node's CA key {error.reason}; try another node") from error
