"""The URLs of container engines, shared by the configuration and ``discovery agent``. No I/O."""

from __future__ import annotations

from discovery.syntax import inputs


def is_engine_url(url: str) -> bool:
    """Return whether a URL is ``unix:///PATH`` or ``tcp://HOST:PORT``."""
    scheme, _, rest = url.partition("://")
    if scheme == "unix":
        return rest.startswith("/") and rest != "/"
    try:
        return scheme == "tcp" and all(inputs.host_port(rest)) and rest == rest.strip()
    except inputs.InvalidValue:
        return False
