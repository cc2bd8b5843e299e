"""The group of all commands.

Exit codes: 0 fine, 1 failed, 2 usage or configuration. Commands are told apart from mistakes by click, which exits
with 2; what a server refuses is shown by :mod:`discovery.cli.common.output` and exits with 1.
"""

from __future__ import annotations

import click

from discovery import __version__
from discovery.cli import attend
from discovery.cli.admin import certs, cluster, completion, drill, recover, snapshot, status, tokens
from discovery.cli.daemon import agent, check_config, edge, health, serve, sync, upgrade
from discovery.cli.services import catalog, instance, kv, run, watch

EPILOG = """\b
Try it:
  discovery serve                                         a single node on loopback
  discovery run web --address 127.0.0.1 --port http=8080 -- python3 -m http.server 8080
  discovery instances web
  dig @127.0.0.1 -p 8600 web.default.svc.cluster.local +short

\b
Client commands ask http://127.0.0.1:8500 unless --server or DISCOVERY_SERVER names
others (several: tried in turn). --json prints the server's answer for programs.
Exit codes: 0 fine, 1 failed, 2 usage or configuration."""


@click.group(epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, prog_name="discovery", message="%(prog)s %(version)s")
def group() -> None:
    """Find services by name: register over HTTP with a lease, look up by DNS."""


for command in (
    serve.serve,
    edge.edge,
    check_config.check_config,
    run.run,
    agent.agent,
    instance.register,
    instance.deregister,
    instance.heartbeat,
    catalog.services,
    catalog.instances,
    catalog.resolve,
    catalog.events,
    watch.watch,
    kv.kv,
    cluster.members,
    cluster.leader,
    status.status,
    tokens.tokens,
    drill.drill,
    snapshot.snapshot,
    recover.recover,
    upgrade.upgrade,
    health.health,
    certs.certs,
    attend.attend,
    attend.hook,
    sync.sync,
    completion.completion,
    completion.manual,
):
    group.add_command(command)
