"""What integrations add to the DNS server.

The ``names.py`` of an integration defines any of these functions:

- ``find_in_consul_zone`` looks up a name for :mod:`discovery.dns.lookup.answer`.
- ``is_consul_nxdomain`` denies a name for :mod:`discovery.dns.server.fast_path`.
- ``zone_class`` and ``start_primary`` give :mod:`discovery.dns.worker` zone transfers, dynamic updates and NOTIFY.

Every process that resolves names loads all these modules, so they import optional features lazily. They list those in
``MODULES``, which the preflight check of an upgrade imports.
"""

from typing import cast

from discovery import mounts


def function[T](name: str, default: T) -> T:
    """Return an integration's function of this name, or else ``default``. Call this once, at import."""
    for module in mounts.load("names"):
        if hasattr(module, name):
            return cast(T, getattr(module, name))
    return default
