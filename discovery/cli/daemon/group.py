"""The top-level group for a command that becomes a supervisor.

A supervisor keeps every imported module in memory while it runs, so it does not load :mod:`discovery.cli.root`.
"""

from __future__ import annotations

import importlib

from discovery.cli.common.command import CONTEXT_SETTINGS, Group


def group_of(name: str) -> Group:
    """Return a group that has only the command ``name``, which the module of that name defines."""
    module = importlib.import_module(f"discovery.cli.daemon.{name}")
    return Group(commands=[getattr(module, name)], context_settings=CONTEXT_SETTINGS)
