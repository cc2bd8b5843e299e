"""``discovery edge``: the options of ``discovery serve`` that an edge has, and whom it follows."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, Final

import click

from discovery.cli.common import options
from discovery.cli.daemon.serve import CONFIG_OPTION, to_click_option
from discovery.config.schema import OPTIONS
from discovery.errors import ConfigError

EPILOG = """\b
DNS and reads on a host that is no member, from three nodes:
  discovery edge --follow http://10.0.0.1:8500 --follow http://10.0.0.2:8500 \\
      --follow http://10.0.0.3:8500 --dns 127.0.0.1:53

\b
It follows one node and goes to another when that fails. While none can be reached it
answers on from what it knows, marked stale; started then, from what it saved. Writes are
sent on to a node (307). Configuration as of `discovery serve`; [edge] follow = [...] in
the file. Prints `ready id=… http=… dns=…` once DNS answers. SIGTERM ends it."""

NODE_ONLY_KEYS: Final = (
    "peers",
    "restore",
    "backup.",
    "containers.",
    "checks.",
    "xds.",
    "raft.",
    "tls.",
    "dns.update_keys",
)


def _edge(config: Path | None, **flags: Any) -> None:
    """Run an edge: DNS server and reads of the HTTP API, fed by the nodes of a cluster."""
    from discovery.config.loader import load
    from discovery.supervisor import main  # not at the head: the client commands start without it

    try:
        loaded = load(config, os.environ, flags)
        if not loaded.edge.follow:
            raise ConfigError("--follow (key edge.follow): is required: a node, such as http://10.0.0.1:8500")
    except ConfigError as problem:
        click.echo(f"discovery edge: {problem.detail}", err=True)
        sys.exit(2)
    sys.exit(main.serve(loaded, lambda: load(config, os.environ, flags)))


edge = options.ca_file(
    click.Command(
        "edge",
        callback=_edge,
        help=_edge.__doc__,
        epilog=EPILOG,
        params=[
            CONFIG_OPTION,
            *(to_click_option(option) for option in OPTIONS if not option.key.startswith(NODE_ONLY_KEYS)),
        ],
    )
)
