"""Whether this host is in 100.64.0.0/10, so that the default lists of private networks should include that range."""

import functools
import time
from ipaddress import ip_address
from typing import Final

from discovery.base.naming.private_names import SHARED_RANGE
from discovery.base.system import netlink

_CACHE_S: Final = 5


def has_host() -> bool:
    """Return whether an interface has an address in the range. That can change, because a VPN may start late."""
    return _read(int(time.monotonic()) // _CACHE_S)


@functools.lru_cache(1)
def _read(period: int) -> bool:
    try:
        return any(ip_address(address.ip) in SHARED_RANGE for address in netlink.addresses())
    except OSError:
        return False
