"""The top-level group with only the commands that become a supervisor.

A supervisor keeps every imported module in memory while it runs, so it does not load :mod:`discovery.cli.root`.
"""

from __future__ import annotations

from typing import Final

from discovery.cli.common.command import CONTEXT_SETTINGS, Group
from discovery.cli.daemon import edge, serve

group: Final = Group(commands=[serve.serve, edge.edge], context_settings=CONTEXT_SETTINGS)
