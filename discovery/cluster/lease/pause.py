"""Decide when the leader pauses lease expiry because clients reject its HTTPS certificate. No I/O.

A cluster's certificates tend to expire together. Its nodes then keep their quorum over open connections, while clients
that reconnect cannot send heartbeats, so missing heartbeats say nothing about the services.
"""

from typing import Final

PAUSE_S_MAX: Final = 24 * 3600.0
GRACE_S: Final = 15.0
"""The pause continues this long after the certificate is valid again, so that clients can reconnect."""


class CertificatePause:
    """The pause of one node. ``now`` is the Unix time, and ``monotonic`` is in seconds."""

    def __init__(self) -> None:
        self._invalid_since: float | None = None
        self._resume_at = float("-inf")

    def update(self, validity: tuple[float, float] | None, now: float, monotonic: float) -> bool:
        """Return whether leases must not expire.

        The limit counts from the certificate's expiry, if any, so a restart or an election does not extend it.

        Args:
            validity: the start and end of the certificate's validity; ``None`` if no certificate could be loaded.
        """
        if validity is not None and validity[0] <= now < validity[1]:
            self._invalid_since = None
            return monotonic < self._resume_at
        if self._invalid_since is None:
            self._invalid_since = monotonic
        expired_s = 0.0 if validity is None else now - validity[1]
        if max(expired_s, monotonic - self._invalid_since) >= PAUSE_S_MAX:
            self._resume_at = float("-inf")
            return False
        self._resume_at = monotonic + GRACE_S
        return True
