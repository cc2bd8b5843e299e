"""Sites, and the namespaces that hold their mirrored instances. No I/O.

A *site* is a cluster, named by its datacenter. ``discovery sync cluster`` copies the namespace ``shop`` of the site
``east`` to the *mirror namespace* ``shop@east``. No client gets those instances unless it names the site, queries the
cluster set, or uses a service whose policy has ``failover``. A mirror namespace is never mirrored again.

The client library imports this module, so it uses only the standard library.
"""

import re
from typing import Final

SEPARATOR: Final = "@"
ANY: Final = "*"
"""Stands for all other sites in a failover list."""
CLUSTERSET_ZONE: Final = "clusterset.local"
NAME: Final = re.compile(r"[a-z0-9_-]{1,63}")
"""The name of a site: its datacenter in lower case."""


def mirror_namespace(namespace: str, site: str) -> str:
    """Return the namespace that holds a site's instances of ``namespace``."""
    return f"{namespace}{SEPARATOR}{site}"


def split(namespace: str) -> tuple[str, str]:
    """Return the name that a namespace has at its own site, and that site. The site is empty for a local namespace."""
    name, _, site = namespace.partition(SEPARATOR)
    return name, site


def is_mirror(namespace: str) -> bool:
    """Return whether a namespace holds the instances of another site."""
    return SEPARATOR in namespace
