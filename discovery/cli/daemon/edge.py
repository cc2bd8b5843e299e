"""``discovery edge``: run a host's agent outside the Raft cluster, with the ``serve`` options that apply to it."""

from pathlib import Path
from typing import Any, Final

import click

from discovery.base.config.schema import EDGE, OPTIONS
from discovery.cli.common import options
from discovery.cli.common.command import Command
from discovery.cli.daemon.serve import CONFIG_OPTION, OPTION_SECTIONS, run_daemon, to_click_option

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


@click.command(
    cls=Command,
    epilog=EPILOG,
    params=[CONFIG_OPTION, *(to_click_option(each) for each in OPTIONS if not each.key.startswith(NODE_ONLY_KEYS))],
    option_sections={**OPTION_SECTIONS, EDGE: [*OPTION_SECTIONS[EDGE], "--ca-file"]},
)
@options.ca_file
def edge(config: Path | None, **flags: Any) -> None:
    """Run a host agent that does not join Raft."""
    run_daemon("edge", config, flags)
