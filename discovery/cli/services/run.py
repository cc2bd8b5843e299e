"""``discovery run``: a command that is registered while it runs."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from discovery.cli.common import options
from discovery.cli.services import instance, run_check
from discovery.cli.services.run_process import TERMINATION_SIGNALS, Child, StartError
from discovery.client.http import Client
from discovery.client.registration import LEAVE_TIMEOUT_S, KeepAlive, Registration
from discovery.core import validation
from discovery.model import Instance, Port

DEREGISTER_TIMEOUT_S: Final = 3 * LEAVE_TIMEOUT_S  # no server answers: the signal must not wait for ever
POLL_S: Final = 0.02  # while leaving only
WAIT_S_MAX: Final = 3600.0
NEVER: Final = float("inf")


def check_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """The options ``--check-…``."""
    for option in reversed(
        (
            click.option("--check-http", "http_checks", multiple=True, metavar="URL",
                         help="Ready only while a GET of it gives 2xx: http://HOST:PORT/PATH, or PORT/PATH and /PATH "
                              "at the first --address; PORT may be a name (repeat: all must pass)"),
            click.option("--check-tcp", "tcp_checks", multiple=True, metavar="PORT",
                         help="Ready only while PORT, a name of one or HOST:PORT takes a connection (repeat)"),
            click.option("--check-interval", "interval_s", type=options.Duration(), default=5, show_default=True,
                         metavar="S", help="Between checks; until the first success 0.25 s at most"),
            click.option("--check-timeout", "timeout_s", type=options.Duration(), default=2, show_default=True,
                         metavar="S", help="For the answer to a check"),
            click.option("--check-rise", "rise", type=click.IntRange(1, 100), default=1, show_default=True,
                         metavar="N", help="Successes in a row that make it ready"),
            click.option("--check-fall", "fall", type=click.IntRange(1, 100), default=3, show_default=True,
                         metavar="N", help="Failures in a row that end that"),
        )
    ):  # fmt: skip
        command = option(command)
    return command


@click.command(
    epilog="""\b
Examples:
  discovery run web --address 10.0.0.7 --port http=8080 -- python3 -m http.server 8080
  discovery run web --address 10.0.0.7 --port http=8080 --ttl 5 --drain 10 --grace 20 \\
      --server http://10.0.0.1:8500 --server http://10.0.0.2:8500 -- /usr/bin/web-server
  discovery run web -a 10.0.0.7 -p http=8080 --check-http http/healthz -- /usr/bin/web-server

\b
Start      CMD starts at once, also when no server answers yet.
Ready      With a check it is registered as not_ready, which DNS does not answer, until
           the check passes, and again while it fails. A failing check never ends CMD.
Kept       A heartbeat every third of the TTL, to the servers in turn; whatever happened
           to them or to the registration, it comes back by itself.
End        SIGTERM, SIGINT, SIGQUIT: out of DNS, --drain, deregistered, then the signal
           to CMD, --grace, then SIGKILL to CMD and all that it started. A second signal
           hastens. All other signals are passed on as they are, job control is the shell's.
Exit code  That of CMD; 128+n when signal n ended it; 126, 127: it cannot be started.
PID 1      As the first process of a container it collects orphans; elsewhere too."""
)
@click.argument("service")
@instance.registration_options
@click.option("--ttl", type=options.Duration(), metavar="S", help="Lease; a heartbeat is sent every third of it  [15]")
@click.option(
    "--drain",
    "drain_s",
    type=options.Duration(),
    default=0,
    metavar="S",
    help="Pause between leaving DNS and passing SIGTERM on, for clients with old answers  [0]",
)
@click.option(
    "--grace",
    "grace_s",
    type=options.Duration(),
    metavar="S",
    help="Time for CMD to end after that, then SIGKILL  [as long as it takes]",
)
@check_options
@options.servers_with_token_file
@click.argument("command", nargs=-1, required=True, metavar="-- CMD [ARG…]", type=click.UNPROCESSED)
def run(
    service: str, command: Sequence[str], namespace: str, instance_id: str | None, ttl: float | None, drain_s: float,
    grace_s: float | None, http_checks: Sequence[str], tcp_checks: Sequence[str], interval_s: float, timeout_s: float,
    rise: int, fall: int, servers: Sequence[str], token_file: Path | None, **given: Any,
) -> None:  # fmt: skip
    """Run CMD, registered as an instance of SERVICE while it runs."""
    name = instance_id or instance.default_id(given["ports"])
    _validate_instance(service, namespace, name, ttl, given)
    asked = _parse_checks(http_checks, tcp_checks, given)
    try:
        child = Child(command)
    except StartError as problem:
        _log(str(problem))
        sys.exit(problem.code)
    if child.subreaper_error:
        _log(child.subreaper_error)
    path = instance.instance_path(namespace, service, name)
    registration = Registration(
        Client(servers, token_file=token_file), path, instance.registration_body(**given), ttl, _log
    )
    keeper = KeepAlive(registration, drain_s)
    if asked:
        keeper.set_ready(False)
        run_check.Checker(
            asked, max(interval_s, 0.05), timeout_s, run_check.Readiness(rise, fall), keeper.set_ready, _log
        ).start()
    keeper.start()
    ending = Shutdown(DEREGISTER_TIMEOUT_S + drain_s, NEVER if grace_s is None else grace_s)
    sys.exit(_supervise(child, keeper, ending))


def _parse_checks(http: Sequence[str], tcp: Sequence[str], given: dict[str, Any]) -> list[run_check.Check]:
    """The checks that the options ask for. Raises :class:`click.UsageError`."""
    address, ports = validation.canonical_address(given["addresses"][0]), given["ports"]
    try:
        found: list[run_check.Check] = [run_check.parse_http(text, address, ports) for text in http]
        found += [run_check.parse_tcp(text, address, ports) for text in tcp]
    except run_check.InvalidCheck as problem:
        raise click.UsageError(str(problem)) from problem
    if found and given["status"] is not None:
        raise click.UsageError("--status and a check exclude each other: the check decides whether it is ready")
    return found


def _validate_instance(service: str, namespace: str, name: str, ttl: float | None, given: dict[str, Any]) -> None:
    """Refuse before CMD starts what every server would refuse. Raises :class:`click.UsageError`."""
    places = [(one["address"], one["network"].lower()) if isinstance(one, dict) else (one, None)
              for one in given["addresses"]]  # fmt: skip
    networks = tuple(network for _, network in places)
    spec = Instance(
        namespace.lower(),
        service.lower(),
        name,
        tuple(validation.canonical_address(address) for address, _ in places),
        tuple(Port(port.get("name", "").lower() or None, port["port"], port["protocol"]) for port in given["ports"]),
        networks=networks if any(networks) else (),
    )
    faults = validation.instance(spec) + ([] if ttl is None else validation.ttl(round(ttl * 1000)))
    if faults:
        raise click.UsageError(validation.summary(faults))


class Shutdown:
    """How a command ends that is asked to: which signal it gets, and when. Pure; times are of one monotonic clock.

    A signal that ends CMD is held back until the instance has left, or could not in time; a second one is not. From the
    first that CMD has got on, its grace runs.

    Args:
        leaving_s_max: longest time for leaving.
        grace_s: until CMD is killed, or infinity.
    """

    def __init__(self, deregister_timeout_s: float, grace_s: float) -> None:
        self._deregister_timeout_s = deregister_timeout_s
        self._grace_s = grace_s
        self._deferred_signal: int | None = None
        self._requested = False
        self._forward_at = NEVER
        self.kill_at = NEVER

    def on_signal(self, number: int, delivered: bool, now: float) -> tuple[bool, bool]:
        """A signal that ends CMD has come. Returns whether to pass it on at once, and whether to leave in a hurry."""
        first, self._requested = not self._requested, True
        if first and not delivered:
            self._deferred_signal, self._forward_at = number, now + self._deregister_timeout_s
            return False, False
        self.kill_at = min(self.kill_at, now + self._grace_s)
        return not delivered, True

    def release(self, deregistered: bool, now: float) -> int | None:
        """The signal that was held back, once it is time for it."""
        if self._deferred_signal is None or not (deregistered or now >= self._forward_at):
            return None
        number, self._deferred_signal = self._deferred_signal, None
        self.kill_at = min(self.kill_at, now + self._grace_s)
        return number

    def timeout_s(self, now: float) -> float:
        """Seconds until there is something to look at, if no signal comes before."""
        if self._deferred_signal is not None:
            return POLL_S
        return max(0.0, min(WAIT_S_MAX, self.kill_at - now))


def _supervise(child: Child, keeper: KeepAlive, ending: Shutdown) -> int:
    """Wait for CMD and for signals. Returns the exit code."""
    while child.exit_code is None:
        event = child.wait(ending.timeout_s(time.monotonic()))
        now = time.monotonic()
        if event is not None:
            _handle_signal(child, keeper, ending, *event)
        if (number := ending.release(keeper.finished.is_set(), now)) is not None:
            child.send(number)
        if now >= ending.kill_at and child.exit_code is None:
            _log("the command did not end within --grace: killed")
            child.kill_all()
    keeper.leave(skip_drain=True)
    keeper.finished.wait(DEREGISTER_TIMEOUT_S)
    return child.exit_code


def _handle_signal(child: Child, keeper: KeepAlive, ending: Shutdown, number: int, had_it: bool) -> None:
    """Pass a signal on, now or later, or not when CMD has had it already."""
    pass_on = not had_it
    if number in TERMINATION_SIGNALS:
        pass_on, hurry = ending.on_signal(number, had_it, time.monotonic())
        keeper.leave(skip_drain=hurry)
    if pass_on:
        child.send(number)


def _log(text: str) -> None:
    with suppress(OSError):  # the terminal may be gone, and the command go on
        click.echo(f"discovery run: {text}", err=True)
