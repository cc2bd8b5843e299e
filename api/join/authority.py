"""The cluster's CA, as far as a node can share it with hosts that join and with services."""

import functools
import time
from collections.abc import Callable
from typing import Final, Protocol

from discovery.api.schema.responses.join import Certificates
from discovery.base.access import trust
from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.errors import Conflict, Unavailable
from discovery.base.system import user_files
from discovery.security import identity

OWN_CERTIFICATES: Final = (
    "Issue the host's certificate with your own CA, then add a node with `discovery members add`, or give an edge the "
    "CA certificate and a token (docs/deploy/own-ca.md)"
)
_digest: Final = functools.lru_cache(1)(trust.digest)


class Rotations(Protocol):
    """What rotations have made of a node's credentials; see ``node.certificates.Certificates``."""

    def former_authorities(self) -> str:
        """Return the certificates of the CAs that were dropped last."""

    def unfinished_command(self) -> str:
        """Return the command that finishes a rotation in progress, or an empty string."""

    def secret(self) -> bytes | None:
        """Return the cluster secret in use."""


class Authority:
    """The CA of a node that has its key. ``https_cert`` is the path of the node's HTTPS certificate.

    Attributes:
        clock: returns the Unix time for identities.
    """

    def __init__(self, renewer: Renewer, https_cert: str, rotations: Rotations) -> None:
        self._renewer, self._https_cert, self._rotations = renewer, https_cert, rotations
        self.lifetime_s: Final = renewer.request.lifetime_s
        self.clock: Callable[[], float] = time.time

    @property
    def digest(self) -> str:
        """The digest of the CAs that clients must trust; empty if another CA issued the HTTPS certificate."""
        report = self._renewer.report
        return _digest(report.trusted) if self._https_cert in report.managed else ""

    def refuse_during_rotation(self) -> None:
        """Raise Conflict while a rotation is in progress, because a new node would get half of the credentials."""
        if command := self._rotations.unfinished_command():
            raise Conflict(f"nodes cannot join during a rotation: finish it with `{command}`, then join again")

    def secret(self) -> str:
        """Return the cluster secret, or an empty string. Raises Conflict if it is not text."""
        secret = self._rotations.secret() or b""
        if not secret.isascii() or b"\r" in secret:
            raise Conflict("the cluster secret is not plain text: run `discovery secret rotate`, then join again")
        return secret.decode()

    def certificates(self) -> Certificates:
        """Return the public certificates.

        Raises:
            Unavailable: the files of this node are unusable.
            Conflict: another CA issued the HTTPS certificate.
        """
        report = self._renewer.report
        if self._https_cert in report.managed:
            chain = report.managed[self._https_cert].chain
            return Certificates(report.ca, chain, report.trusted, self._rotations.former_authorities())
        if report.error:
            raise Unavailable("this node cannot use its CA key or renew its certificate; see its log, or try another")
        raise Conflict(f"hosts cannot join: the cluster's CA did not issue the HTTPS certificate. {OWN_CERTIFICATES}")

    def issuer(self) -> identity.Issuer:
        """Return the public certificates for the identities of services. Raises Unavailable."""
        report = self._renewer.report
        if not report.ca:
            raise Unavailable("this node cannot use its CA key; see its log, or try another node")
        chain = next((managed.chain for managed in report.managed.values()), "")
        former = identity.read_former(self._rotations.former_authorities())
        trusted = [*trust.certificates(report.trusted), *(ca.pem for ca in former if self.clock() < ca.trusted_until)]
        distrusted = next((trust.digest(ca.pem)[:16] for ca in former if not ca.trusted_until), "")
        links = "".join(trust.certificates(chain)[1:])
        return identity.Issuer(report.ca, links, "".join(dict.fromkeys(trusted)), distrusted)

    def sign(self, issuer: identity.Issuer, csr: str, id: str, host: str, valid_s: float) -> tuple[str, float]:
        """Call :func:`discovery.security.identity.sign` with the CA key. Blocks. Raises InvalidInput, Unavailable."""
        try:
            return identity.sign(issuer, self.read_key(), csr, id, host, valid_s, self.clock())
        except Unavailable:
            self._renewer.request_check()  # the files may have been replaced since the last report
            raise

    def read_key(self) -> str:
        """Read the CA key, which is not kept in memory. Blocks. Raises Unavailable."""
        try:
            return user_files.read_pem(self._renewer.request.ca_key)
        except user_files.InvalidFile as error:
            raise Unavailable(f"this node's CA key {error.reason}; try another node") from error
