"""``discovery edge``: run a read-only replica outside the Raft cluster, with the ``serve`` options that apply to it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import click

from discovery.cli.common import options
from discovery.cli.common.command import Command
from discovery.cli.daemon.serve import CONFIG_OPTION, OPTION_SECTIONS, load_at_start, to_click_option
from discovery.config.schema import EDGE, OPTIONS
from discovery.errors import ConfigError
from discovery.system import log

EPILOG: Final = """\b
Serve DNS and the API on a host that is not a cluster member:
  discovery edge --dns 127.0.0.1:53 --follow http://10.0.0.1:8500 \\
      --follow http://10.0.0.2:8500 --follow http://10.0.0.3:8500

The edge follows one node at a time and switches to another if that node fails. While no node is reachable, it serves
its last known state, marked as stale, even after a restart. It forwards writes to a node with the
client's token, and registers as the Consul agent of its host.

It is configured like `discovery serve`; in the file, set `follow` in the section [edge]. It prints
`ready id=… http=… dns=…` when DNS is available. SIGTERM shuts it down gracefully."""

NODE_ONLY_KEYS: Final = (
    "peers", "restore", "backup.", "raft.", "tls.", "dns.update_keys",
)  # fmt: skip


def _edge(config: Path | None, **flags: Any) -> None:
    """Run a host agent that does not join Raft."""
    from discovery.supervisor import start  # imported late to keep --help and completion quick
    from discovery.supervisor.config_reader import Sources

    try:
        edge_config = load_at_start(config, flags)
        if not edge_config.edge.follow:
            raise ConfigError(
                "--follow (key edge.follow): is required; set it to a node's URL, such as http://10.0.0.1:8500"
            )
    except ConfigError as error:
        click.echo(log.for_stderr(f"discovery edge: {error.detail}"), err=True)
        sys.exit(2)
    sys.exit(start.serve(edge_config, Sources(None if config is None else bytes(config), flags)))


edge = options.ca_file(
    Command(
        "edge",
        callback=_edge,
        help=_edge.__doc__,
        epilog=EPILOG,
        params=[
            CONFIG_OPTION,
            *(to_click_option(option) for option in OPTIONS if not option.key.startswith(NODE_ONLY_KEYS)),
        ],
        option_sections={**OPTION_SECTIONS, EDGE: [*OPTION_SECTIONS[EDGE], "--ca-file"]},
    )
)
