"""The HTTP API: registration, heartbeats, lookups, keys and cluster operations (``docs/reference/api.md``)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from discovery.api.app import ApiSettings as Settings
    from discovery.api.app import make_app, serve

__all__ = ["Settings", "make_app", "serve"]


def __getattr__(name: str) -> Any:
    """Import the server on first use, so that commands can use the parsers of this package without it."""
    if name in __all__:
        from discovery.api import app

        return app.ApiSettings if name == "Settings" else getattr(app, name)
    raise AttributeError(name)
