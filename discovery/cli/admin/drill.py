"""``discovery drill``: rehearse failures on a running cluster. What it does stands in :mod:`discovery.drill`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from discovery.cli.common import options, output
from discovery.client.http import DEFAULT_SERVER

if TYPE_CHECKING:
    from discovery.drill.plan import Plan
    from discovery.drill.report.model import Report
    from discovery.drill.runner import DrillOptions, Selection

SCENARIO_NAMES: Final = (
    "leader-kill", "leader-pause", "partition", "node-kill", "heartbeat-stop", "mass-expiry", "read-storm",
    "rolling-restart", "all",
)  # fmt: skip
MASS_MAX: Final = 20_000
READERS_MAX: Final = 800  # a node accepts 1,024 connections per address, and the other drill clients need some
ABORT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


@click.command(
    epilog="""\b
On the three nodes of `make run`, nodes are found and killed by themselves:
  discovery drill all --html drill.html

\b
On any other cluster, a file says how (docs/drill.md), with {id} for the node:
  [commands]
  kill  = "ssh {id} sudo systemctl kill -s KILL discovery"
  start = "ssh {id} sudo systemctl start discovery"
  discovery drill leader-kill node-kill --config drill.toml --server http://10.0.0.1:8500

\b
It writes only keys below drill/, instances in the namespace drill and, for read-storm, one
service default/drill-storm-*, and removes them. A fault that is not observed fails the drill.
Ctrl-C, SIGTERM and a terminal that goes away end it in order: nodes are brought back, the
report holds what was measured.
Exit codes: 0 all passed; 1 one failed, the cluster was not fit, or called off; 2 usage.""",
)
@click.argument("scenarios", nargs=-1, required=True, type=click.Choice(SCENARIO_NAMES), metavar="SCENARIO…")
@click.option("--config", "plan", type=click.Path(path_type=Path), metavar="FILE", help="How to kill and start nodes")
@click.option("--yes", is_flag=True, help="Do not ask before anything is killed")
@click.option("--json", "json_file", type=click.Path(path_type=Path), metavar="FILE", help="Write the report as JSON")
@click.option("--html", "html_file", type=click.Path(path_type=Path), metavar="FILE", help="Write the report as a page")
@click.option("--short", is_flag=True, help="Short waits, little load: all in about a minute")
@click.option("--rounds", type=click.IntRange(1, 100), default=1, metavar="N", help="Kill or freeze so often  [1]")
@click.option("--mass", type=click.IntRange(1, MASS_MAX), metavar="N", help="Instances that die at once  [1000]")
@click.option("--readers", type=click.IntRange(2, READERS_MAX), metavar="N", help="Clients in the read storm  [400]")
@click.option("--write-gap", "write_gap_s", type=options.Duration(), metavar="S", help="Longest pause in writes")
@click.option("--dns-gap", "dns_gap_s", type=options.Duration(), metavar="S", help="Longest pause in DNS")
@click.option("--lateness", "lateness_s", type=options.Duration(), metavar="S", help="Latest eviction after the TTL")
@click.option("--strict", is_flag=True, help="Judge by the goals themselves, not by ten times the goals")
@options.servers
def drill(scenarios: Sequence[str], **given: Any) -> None:
    """Rehearse failures on a running cluster, and report what its users would have noticed.

    \b
    leader-kill      kill the leader          heartbeat-stop   some services die
    leader-pause     freeze the leader        mass-expiry      many die at once
    node-kill        kill a follower          rolling-restart  restart all, in turn
    partition        cut the leader off       read-storm       flood both HTTP APIs
    all              all that is possible
    """  # noqa: D301 -- \b is click's
    from discovery.drill.cluster import ClusterError
    from discovery.drill.plan import InvalidPlan  # not at the head: the client commands start without all this
    from discovery.drill.report.text import summary

    files = [file for file in (given["json_file"], given["html_file"]) if file]
    for file in files:
        if not file.absolute().parent.is_dir():
            raise click.UsageError(f"{file}: there is no such folder")
    try:
        report = _run(_build_options(scenarios, given), given["yes"])
    except InvalidPlan as problem:
        raise click.UsageError(str(problem)) from problem
    except ClusterError as problem:
        output.fail(f"no drill on this cluster: {problem}")
    _write_reports(report, given["json_file"], given["html_file"])
    click.echo(summary(report))
    sys.exit(0 if report.ok else 1)


def _build_options(scenarios: Sequence[str], given: dict[str, Any]) -> DrillOptions:
    from discovery.drill.context import SHORT, Scale
    from discovery.drill.report.evaluation import TOLERANCE, Limits
    from discovery.drill.runner import DrillOptions

    scale = dataclasses.replace(SHORT if given["short"] else Scale(), rounds=given["rounds"])
    if given["mass"]:
        scale = dataclasses.replace(scale, mass=given["mass"])
    if given["readers"]:
        scale = dataclasses.replace(scale, readers=given["readers"])
    limits = Limits(
        given["write_gap_s"], given["dns_gap_s"], given["lateness_s"], 1.0 if given["strict"] else TOLERANCE
    )
    plan = None if given["plan"] is None else _load_plan(given["plan"])
    return DrillOptions(scenarios, given["servers"] or [DEFAULT_SERVER], given["token"], plan, limits, scale)


def _load_plan(file: Path) -> Plan:
    from discovery.drill.plan import InvalidPlan, parse

    try:
        return parse(file.read_text("utf-8"))
    except (OSError, InvalidPlan, UnicodeDecodeError) as problem:
        raise click.UsageError(f"{file}: {problem}") from problem


def _run(order: DrillOptions, yes: bool) -> Report:
    """Play it; from when it may break something, signals that would end it call it off in order."""
    from discovery.drill.runner import run_drill

    async def main() -> Report:
        stop, loop = asyncio.Event(), asyncio.get_running_loop()

        def call_off() -> None:
            again = stop.is_set()
            stop.set()
            _print_progress("still bringing the nodes back" if again else "called off: bringing the nodes back")

        def leave(chosen: Selection) -> None:
            _confirm(chosen, yes)
            for number in ABORT_SIGNALS:
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup: it is to go on
                    loop.add_signal_handler(number, call_off)

        return await run_drill(order, leave, _print_progress, stop)

    try:
        return asyncio.run(main())
    except KeyboardInterrupt:
        output.fail("called off before anything was done")


def _print_progress(line: str) -> None:
    """A line of progress. That its reader or the terminal has gone must stop nothing: nodes may be down."""
    with contextlib.suppress(OSError):
        click.echo(line, err=True)


def _confirm(chosen: Selection, yes: bool) -> None:
    """Say what will be done, and ask when something will be broken."""
    nodes = ", ".join(f"{place.node} ({place.url})" for place in chosen.target.nodes.values())
    click.echo(f"The cluster of {nodes} is healthy.", err=True)
    for result in chosen.skipped:
        click.echo(f"Not rehearsed: {result.name}: {result.skipped}", err=True)
    if yes or not (chosen.injects_faults or chosen.floods):
        return
    if chosen.injects_faults:
        assert chosen.injector is not None
        names = ", ".join(scenario.name for scenario in chosen.scenarios if scenario.actions)
        click.echo(
            f"Its nodes will be killed, frozen or restarted ({names}) by {chosen.injector.description}.", err=True
        )
    if chosen.floods:
        click.echo("Its nodes will be flooded with reads, which delays the reads of other clients.", err=True)
    if not sys.stdin.isatty():
        raise click.UsageError("nobody can be asked whether to go on: say --yes")
    click.confirm("Go on?", abort=True, err=True)


def _write_reports(report: Report, json_file: Path | None, html_file: Path | None) -> None:
    from discovery.drill.report.html import to_html
    from discovery.drill.report.model import to_json

    for file, render in ((json_file, to_json), (html_file, to_html)):
        if file is not None:
            try:
                file.write_text(render(report), "utf-8")
            except OSError as problem:
                output.fail(f"{file}: {problem.strerror}")
            _print_progress(f"written: {file}")
