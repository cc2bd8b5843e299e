"""A service-discovery daemon: leases over HTTP, a Raft-replicated registry, authoritative DNS."""

import os
import sys
import warnings

__version__ = "0.13.0"


def _warn_if_installed_twice() -> None:
    """Warn if the server's and the client's distributions have both installed this package.

    This lists one directory, because importing ``importlib.metadata`` would take far longer.
    """
    try:
        entries = os.listdir(os.path.dirname(__path__[0]))
    except OSError:  # a zip file, or a directory that may only be searched
        return
    records = (os.path.splitext(entry)[0].partition("-") for entry in entries if entry.endswith(".dist-info"))
    versions = {name: version for name, _, version in records}
    if "discovery" in versions and "discovery_registry_client" in versions:
        server, client = versions["discovery"], versions["discovery_registry_client"]
        warnings.warn(
            f"discovery {server} and discovery-registry-client {client} are both installed, and overwrite each other's "
            f"files. Remove both with `{sys.executable} -m pip uninstall --yes discovery discovery-registry-client`, "
            "and then install one of them again from its wheel or source. The package discovery includes the client.",
            RuntimeWarning,
            stacklevel=2,
        )


_warn_if_installed_twice()
