"""When a node renews a certificate, and the report of the process that does it. No I/O; times are Unix times."""

from typing import Final

import msgspec

CLOCK_STEP_S: Final = 3600.0
"""A certificate may last this much longer than the configured lifetime before it is replaced."""


class Request(msgspec.Struct, frozen=True):
    """The input of :mod:`discovery.security.renew`: paths of PEM files, and the lifetime of new certificates.

    ``hosts`` has the host name or IP address that a certificate must be valid for, by path.
    """

    ca: str
    ca_key: str
    certificates: tuple[str, ...]
    lifetime_s: float
    hosts: dict[str, str] = {}


class Managed(msgspec.Struct, frozen=True):
    """A certificate file that the cluster's CA issued.

    Args:
        chain: the certificates in the file, as PEM.
        renew_at: when it is due; ``None`` if it already lasts as long as the CA.
        renewed: whether it was just replaced.
    """

    chain: str
    renew_at: float | None
    renewed: bool = False


class RenewalOutcome(msgspec.Struct, frozen=True):
    """The output of :mod:`discovery.security.renew`.

    Args:
        ca: the CA certificate that the key belongs to, as PEM; empty if the key is unusable.
        managed: by path. Certificates of other CAs are left out.
        error: why a renewal failed or would fail; empty if none did.
        trusted: all certificates in the CA file, as PEM.
    """

    ca: str = ""
    ca_expires: float = 0.0
    managed: dict[str, Managed] = {}
    error: str = ""
    trusted: str = ""


def renewal_time(begins: float, expires: float, ca_expires: float, lifetime_s: float, now: float) -> float | None:
    """Return when a certificate is due, or ``None`` if renewing could not extend it.

    It is due when half of the lifetime is left. It is due at once if it is not valid yet or lasts too long, as happens
    after the clock was set back or the lifetime was shortened.
    """
    if now < begins or expires - now > lifetime_s + CLOCK_STEP_S:
        return now
    return None if expires >= ca_expires else expires - lifetime_s / 2
