"""``discovery drill``: the command line for the failover drills in :mod:`discovery.cli.drill`."""

import asyncio
import contextlib
import dataclasses
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from discovery.base import limits
from discovery.base.system import user_files
from discovery.base.text import printable
from discovery.cli.common import confirmation, options, output
from discovery.cli.common.command import CONNECTION_SECTION, Command, as_usage_error
from discovery.client.http import DEFAULT_SERVER
lazy from discovery.cli.drill import provider
lazy from discovery.cli.drill.cluster import ClusterError
lazy from discovery.cli.drill.context import SHORT, Scale
lazy from discovery.cli.drill.plan import FaultPlan, InvalidPlan, parse
lazy from discovery.cli.drill.report.evaluation import TOLERANCE, Limits
lazy from discovery.cli.drill.report.html import to_html
lazy from discovery.cli.drill.report.model import DrillReport, to_json
lazy from discovery.cli.drill.report.text import blind_spots, risk_lines, summary
lazy from discovery.cli.drill.runner import ChosenScenarios, DrillOptions, run_drill

SCENARIO_NAMES: Final = (
    "leader-kill", "leader-pause", "partition", "node-kill", "heartbeat-stop", "mass-expiry", "read-storm",
    "rolling-restart", "edge-partition", "quorum-loss", "host-loss", "container-death", "all",
)  # fmt: skip
EXIT_CODES: Final = {"passed": 0, "failed": 1, "inconclusive": 3}
STDOUT: Final = Path("-")
MASS_MAX: Final = 20_000  # instances that expire at once in mass-expiry
READERS_MAX: Final = 800  # a node accepts 1,024 connections per address, and the other drill clients need some
ABORT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def _provide(context: click.Context, _: click.Parameter, port: int | None) -> None:
    if port is None or context.resilient_parsing:
        return
    try:
        asyncio.run(provider.serve(port))
    except OSError as error:
        output.fail(f"cannot listen on port {port}: {error.strerror}; choose another port")
    context.exit()


@click.command(
    cls=Command,
    epilog="""\b
The three nodes of `discovery dev` are found and controlled automatically:
  discovery drill all --html drill.html

\b
For any other cluster, list the commands in a plan file; {id} stands for the node id:
  [commands]
  kill  = "ssh {id} sudo systemctl kill -s KILL discovery"
  start = "ssh {id} sudo systemctl start discovery"
  discovery drill leader-kill node-kill --config drill.toml

The drill writes only keys under drill/, instances in the namespace drill and services default/drill-*, and
removes them afterwards. It fails if an injected fault has no visible effect. On Ctrl-C, SIGTERM or
SIGHUP it restores the nodes and reports what it has measured so far.

Exit codes: 0 all scenarios passed; 1 a scenario failed, the cluster was not healthy, or the drill was interrupted;
2 usage error; 3 inconclusive, because the drill itself was overloaded.""",
    option_sections={
        "Load": ("--short", "--rounds", "--mass", "--readers"),
        "Pass criteria": ("--strict", "--write-gap", "--dns-gap", "--lateness"),
        "Reports": ("--json", "--html"),
        **CONNECTION_SECTION,
    },
)
@click.argument("scenarios", nargs=-1, required=True, type=click.Choice(SCENARIO_NAMES), metavar="SCENARIO…")
@options.file("--config", "plan", help="Plan file with the commands that kill and start nodes")
@options.yes
@click.option(
    "--json",
    "json_file",
    type=options.UserPath(path_type=Path),
    is_flag=False,
    flag_value="-",
    metavar="[FILE]",
    help="Write the report as JSON; without FILE or with -, to stdout",
)
@options.file("--html", "html_file", help="Write the report as HTML")
@click.option("--short", is_flag=True, help="Use short waits and light load")
@options.number("--rounds", bounds=(1, 100), help="Number of times to kill or freeze a node  [default: 1]")
@options.number("--mass", bounds=(1, MASS_MAX), help="Instances that expire at once in mass-expiry  [default: 1000]")
@options.number("--readers", bounds=(2, READERS_MAX), help="Clients in read-storm  [default: 400]")
@options.duration("--write-gap", "write_gap_s", help="Longest acceptable pause in writes")
@options.duration("--dns-gap", "dns_gap_s", help="Longest acceptable pause in DNS responses")
@options.duration("--lateness", "lateness_s", help="Longest acceptable eviction delay after the TTL")
@click.option(
    "--strict", is_flag=True, help="Fail if a measurement exceeds its goal; by default it may be ten times the goal"
)
@click.option(
    "--provide",
    type=click.IntRange(1, 65_535),
    metavar="PORT",
    is_eager=True,
    expose_value=False,
    callback=_provide,
    help="Be the provider of another host's drill: serve the first line of stdin over HTTP until stdin closes",
)
@options.servers
def drill(scenarios: Sequence[str], **flags: Any) -> None:
    """Inject failures and report their effect on clients.

    \b
    Scenarios:
      leader-kill      Kill the leader
      leader-pause     Freeze the leader
      partition        Cut the leader off from its peers
      node-kill        Kill a follower
      heartbeat-stop   Stop the heartbeats of a few instances
      mass-expiry      Stop the heartbeats of many instances at once
      read-storm       Flood the native and Consul APIs with reads
      rolling-restart  Restart all nodes, one at a time
      edge-partition   Cut the edge on this host off from the nodes
      quorum-loss      Stop a majority of the nodes during calls
      host-loss        Silence the host of a provider during calls
      container-death  Kill the container of a provider during calls
      all              Run every possible scenario; with --config, not the last three
    """  # noqa: D301 -- \b is click's marker for preformatted text
    files = [file for file in (flags["json_file"], flags["html_file"]) if file]
    if files.count(STDOUT) > 1:
        raise click.UsageError("--json and --html cannot both write to stdout: give one of them a file")
    for file in files:
        if not file.absolute().parent.is_dir():
            raise click.UsageError(f"{file}: the directory does not exist")
    with as_usage_error(InvalidPlan), output.failing_on(ClusterError, prefix="cannot run the drill: "):
        report = _run(_build_options(scenarios, flags), flags["yes"])
    _write_reports(report, flags["json_file"], flags["html_file"])
    click.echo(summary(report), err=STDOUT in files)
    sys.exit(EXIT_CODES[report.verdict])


def _build_options(scenarios: Sequence[str], flags: dict[str, Any]) -> DrillOptions:
    load = {name: flags[name] for name in ("rounds", "mass", "readers") if flags[name]}
    scale = dataclasses.replace(SHORT if flags["short"] else Scale(), **load)
    limits = Limits(
        flags["write_gap_s"], flags["dns_gap_s"], flags["lateness_s"], 1.0 if flags["strict"] else TOLERANCE
    )
    plan = None if flags["plan"] is None else _load_plan(flags["plan"])
    return DrillOptions(scenarios, flags["servers"] or [DEFAULT_SERVER], flags["token"], plan, limits, scale)


def _load_plan(file: Path) -> FaultPlan:
    with as_usage_error(user_files.InvalidFile), as_usage_error(InvalidPlan, prefix=f"{file}: "):
        return parse(user_files.read_text(file, max_bytes=limits.TOML_FILE_BYTES_MAX))


def _run(drill_options: DrillOptions, yes: bool) -> DrillReport:
    """Run the drill. Once it is confirmed, termination signals interrupt it gracefully, so that nodes are restored."""

    async def main() -> DrillReport:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()

        def interrupt() -> None:
            repeated = stop.is_set()
            stop.set()
            _print_progress("still restoring the nodes" if repeated else "interrupted: restoring the nodes")

        def confirm(selection: ChosenScenarios) -> None:
            _confirm(selection, yes)
            for number in ABORT_SIGNALS:
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # keep running under nohup
                    loop.add_signal_handler(number, interrupt)

        return await run_drill(drill_options, confirm, _print_progress, stop)

    try:
        return asyncio.run(main())
    except KeyboardInterrupt:
        output.fail("interrupted before the drill started")


def _print_progress(line: str) -> None:
    """Print a progress line. A closed stderr must not stop the drill, because nodes may still be down."""
    with contextlib.suppress(OSError):
        click.echo(printable(line), err=True)


def _confirm(selection: ChosenScenarios, yes: bool) -> None:
    """Describe the drill, and ask for confirmation if it will disturb the cluster."""
    nodes = ", ".join(f"{node.node} ({node.url})" for node in selection.target.nodes.values())
    click.echo(f"The cluster of {nodes} is healthy.", err=True)
    for result in selection.skipped:
        click.echo(f"Skipping {result.name}: {result.skipped}", err=True)

    with_faults = ", ".join(scenario.name for scenario in selection.scenarios if scenario.actions)
    cuts_edge = any(scenario.cuts_edge for scenario in selection.scenarios)
    floods = any(scenario.floods for scenario in selection.scenarios)
    if not (with_faults or cuts_edge or floods or selection.warnings):
        return

    effects = [*risk_lines(selection.at_risk), *blind_spots(selection.at_risk, selection.target.unqueried_edges)]
    if with_faults:
        assert selection.injector is not None
        means = selection.injector.description
        effects.append(f"Its nodes will be killed, frozen or restarted ({with_faults}) using {means}.")
    if cuts_edge:
        effects.append("The edge on this host will be cut off: its services will leave DNS and lose their locks.")
    if floods:
        effects.append("Its nodes will be flooded with reads, which delays the reads of other clients.")
    confirmation.ask([*effects, *selection.warnings], "run the drill", yes, refusal_code=2)


def _write_reports(report: DrillReport, json_file: Path | None, html_file: Path | None) -> None:
    for file, render in ((json_file, to_json), (html_file, to_html)):
        if file == STDOUT:
            click.echo(render(report))
        elif file is not None:
            try:
                file.write_text(render(report), "utf-8")
            except OSError as error:
                output.fail(f"{file}: {error.strerror}")
            _print_progress(f"wrote {file}")
