"""``discovery run``: run a command and keep it registered while it runs."""

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from discovery import mounts
from discovery.base.model import Instance, Port
from discovery.base.system.sd_notify import Notifier
from discovery.base.traffic import meta_keys
from discovery.base.validation import address_rules, field_errors, instance_rules, number_rules
from discovery.cli.common import options, targets
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.cli.services import agent_checks, defaults, instance, run_check, run_lease_file, run_manager
from discovery.cli.services.defaults import RegisteringClient
from discovery.cli.services.run_process import TERMINATION_SIGNALS, Child, StartError
from discovery.cli.services.run_sidecar import Sidecar, StartSidecar
from discovery.client.own_ports import OwnPorts
from discovery.client.registration import KeepAlive, Registration
from discovery.client.registration_state import DEREGISTER_TIMEOUT_S
from discovery.client.servers import to_list
from discovery.client.service_names import Service
from discovery.client.takeover import Start

POLL_S: Final = 0.02  # used only while a signal is deferred
RELOAD_AFTER_S: Final = 2.0  # a sidecar's signal would end a command that has not yet installed its handler
WAIT_S_MAX: Final = 3600.0
PLACEHOLDER_ADDRESS: Final = "192.0.2.1"  # stands for the default address during validation
NEVER: Final = float("inf")
_PARTS: Final = mounts.load("run")


def _sidecar_options[F: Callable[..., Any]](function: F) -> F:
    decorators = [option for part in _PARTS for option in part.OPTIONS]
    for option in reversed(decorators):  # decorators apply from the bottom up
        function = option(function)
    return function


@click.command(
    cls=Command,
    epilog=f"""\b
Examples:
  discovery run web --port http=8080 -- python3 -m http.server 8080
  discovery run web --address 10.0.0.7 --port http=8080 --ttl 5 --drain 10 --grace 20 \\
      --server http://10.0.0.1:8500 --server http://10.0.0.2:8500 -- /usr/bin/web-server
  discovery run web -a 10.0.0.7 -p http=8080 --check-http http/healthz -- /usr/bin/web-server
{"".join(part.EXAMPLES for part in _PARTS)}
CMD starts even if no server is reachable. A heartbeat is sent every third of the TTL, and a lost
registration is restored automatically. A live process with the same ID keeps it until CMD listens and is ready.

With checks, the instance is not_ready, and so absent from DNS, unless all checks pass. A failing check never stops CMD.

{"".join(part.PARAGRAPHS for part in _PARTS)}\
On SIGTERM, SIGINT or SIGQUIT, the instance is removed from DNS and, after --drain, deregistered. CMD then receives the
signal. After --grace, CMD and its descendants are killed. A second signal skips the drain. Other signals are forwarded
unchanged, except those for job control. Orphaned processes are reaped, so this command can be PID 1 of a container.

The exit code is that of CMD, 128+N if signal N terminated it, or 126 or 127 if it could not be started.""",
    option_sections={
        **instance.INSTANCE_SECTION,
        "Readiness checks": (
            "--check-http",
            "--check-tcp",
            "--check-interval",
            "--check-timeout",
            "--check-rise",
            "--check-fall",
        ),
        **{heading: flags for part in _PARTS for heading, flags in part.SECTIONS.items()},
        "Lease and shutdown": ("--ttl", "--drain", "--grace"),
        **CONNECTION_SECTION,
    },
)
@options.service_argument("service")
@instance.registration_options
@options.duration("--ttl", help="Lease TTL  [default: 15]")
@options.duration(
    "--drain",
    "drain_s",
    default=0,
    help="Delay between removal from DNS and signaling CMD, so that cached answers can expire",
)
@options.duration(
    "--grace", "grace_s", help="Time for CMD to exit after the signal before it is killed  [default: no limit]"
)
@_sidecar_options
@click.option(
    "--check-http",
    multiple=True,
    metavar="URL",
    help="Require a 2xx response to a GET request (repeatable). Give a URL, or PORT/PATH or /PATH "
    "on the instance's address; PORT may be a port name",
)
@agent_checks.tcp_option
@options.duration(
    "--check-interval",
    "interval_s",
    default=5,
    help="Time between checks; at most 0.25 s until the instance is first ready",
)
@options.duration("--check-timeout", "timeout_s", default=2, help="Timeout of each check")
@options.number(
    "--check-rise", "rise", bounds=(1, 100), default=1, help="Consecutive successes that make the instance ready"
)
@options.number(
    "--check-fall", "fall", bounds=(1, 100), default=3, help="Consecutive failures that make the instance not ready"
)
@options.servers_with_token_file
@click.argument("command", nargs=-1, required=True, metavar="-- CMD [ARG…]", type=click.UNPROCESSED)
def run(
    service: str,
    command: Sequence[str],
    namespace: str,
    instance_id: str | None,
    ttl: float | None,
    drain_s: float,
    grace_s: float | None,
    check_http: Sequence[str],
    check_tcp: Sequence[str],
    interval_s: float,
    timeout_s: float,
    rise: int,
    fall: int,
    servers: Sequence[str],
    token_file: Path | None,
    **fields: Any,
) -> None:
    """Run a command and keep it registered while it runs.

    CMD is registered as an instance of SERVICE.
    """
    start_sidecar = _take_sidecar_options(fields)
    target, instance_id = targets.instance_or_service(service, instance_id, namespace)
    name = instance_id or defaults.default_id(fields["ports"])
    validate = partial(_validate_instance, target, name, ttl, fields)
    validate()
    client = RegisteringClient(to_list(servers, learns=True), options.credentials(_log), token_file=token_file)
    sidecar: Sidecar | None = None
    checked = {**fields, "addresses": []} if start_sidecar else fields
    path = target.path("instances", name)

    def checked_address(port: int) -> str:
        return sidecar.command_host(port) if sidecar else client.find_address(path)

    checks = _parse_checks(check_http, check_tcp, checked, checked_address)
    for warning in run_manager.stop_warnings(drain_s + (grace_s or 0)):
        _log(f"warning: {warning}")
    notifier = Notifier()
    own_ports = _own_ports(fields)  # before a sidecar puts its ports in their place

    if start_sidecar:
        sidecar = start_sidecar(target, name, fields, validate, client, _log)
        checks.insert(0, sidecar)
    child = _start_command(command, sidecar, notifier)
    lease_file = run_lease_file.LeaseFile()
    click.get_current_context().call_on_close(lease_file.release)
    body = _body(fields, is_checked=bool(checks))
    registration = Registration(lambda: client, path, body, ttl, _log, on_lease=lease_file.hold)
    registration.start = Start(own_ports, time.monotonic, run_lease_file.was_killed)
    keep_alive = KeepAlive(registration, drain_s)

    def set_ready(is_ready: bool) -> None:
        keep_alive.set_ready(is_ready)
        if is_ready and (check_http or check_tcp):  # for a command that does not notify systemd itself
            notifier.send("READY=1")

    if checks:
        keep_alive.set_ready(False)
        readiness = run_check.Readiness(rise, fall)
        run_check.Checker(checks, max(interval_s, 0.05), timeout_s, readiness, set_ready, _log).start()
    keep_alive.start()
    leave_s = DEREGISTER_TIMEOUT_S + drain_s + (0 if sidecar is None else sidecar.drain_s_max)
    shutdown = Shutdown(leave_s, NEVER if grace_s is None else grace_s)
    sys.exit(_supervise(child, keep_alive, shutdown, sidecar))


def _take_sidecar_options(values: dict[str, Any]) -> StartSidecar | None:
    """Remove the options of the integrations from ``values``, and return the start of the sidecar that they ask for."""
    starts: list[StartSidecar | None] = [part.take_options(values) for part in _PARTS]
    return next(filter(None, starts), None)


def _own_ports(fields: dict[str, Any]) -> OwnPorts:
    ports = [port["port"] for port in fields["ports"] if port["protocol"] == "tcp"]
    addresses = [entry["address"] if isinstance(entry, dict) else entry for entry in fields["addresses"]]
    return OwnPorts(ports, map(address_rules.canonical_host, addresses))


def _body(fields: dict[str, Any], *, is_checked: bool) -> dict[str, object]:
    """Return the body of the registration. The mark of a checked instance keeps operators from making it ready."""
    if is_checked:
        fields = {**fields, "meta": [*fields["meta"], (meta_keys.CHECKED_BY, "run")]}
    return instance.registration_body(**fields)


def _start_command(command: Sequence[str], sidecar: Sidecar | None, notifier: Notifier) -> Child:
    """Start CMD, or exit with the code that a shell would use."""
    relay = run_manager.NotifyRelay(notifier) if os.environ.get("NOTIFY_SOCKET") else None
    try:
        child = Child(command) if sidecar is None else Child(command, sidecar.on_reaped)
    except StartError as error:
        _log(str(error))
        sys.exit(error.code)
    if child.subreaper_error:
        _log(child.subreaper_error)
    if relay is not None:
        relay.start()
    return child


def _parse_checks(
    http: Sequence[str], tcp: Sequence[str], fields: dict[str, Any], default_address: Callable[[int], str]
) -> list[run_check.Check]:
    """Parse the ``--check-*`` options. ``default_address`` gets a port. Raises :class:`click.UsageError`."""
    first = next(iter(fields["addresses"]), "")
    ports = fields["ports"]
    address = address_rules.canonical_host(first["address"] if isinstance(first, dict) else first)
    checks = [run_check.parse("http", text, address, ports) for text in http]
    checks += [run_check.parse("tcp", text, address, ports) for text in tcp]
    if checks and fields["status"] is not None:
        raise click.UsageError("--status cannot be combined with a check, because the check sets the status")
    return [
        check if check.host else run_check.DefaultAddressCheck(check, partial(default_address, check.port))
        for check in checks
    ]


def _validate_instance(service: Service, name: str, ttl: float | None, fields: dict[str, Any]) -> None:
    """Reject an instance that every server would reject, before CMD starts. Raises :class:`click.UsageError`."""
    addresses = [
        (entry["address"], entry["network"].lower()) if isinstance(entry, dict) else (entry, None)
        for entry in fields["addresses"] or (PLACEHOLDER_ADDRESS,)
    ]
    networks = tuple(network for _, network in addresses)
    spec = Instance(
        service.namespace,
        service.name,
        name,
        tuple(address_rules.canonical_host(address) for address, _ in addresses),
        tuple(Port(port.get("name", "").lower() or None, port["port"], port["protocol"]) for port in fields["ports"]),
        networks=networks if any(networks) else (),
        host=(fields["host"] or "").lower(),
        locality=(fields["locality"] or "").lower(),
    )
    errors = instance_rules.instance(spec) + ([] if ttl is None else number_rules.ttl(round(ttl * 1000)))
    if errors:
        raise click.UsageError(field_errors.summary(errors))


class Shutdown:
    """The shutdown sequence: which signal CMD receives, and when. No I/O; all times come from one monotonic clock.

    The first termination signal is deferred until the instance is deregistered or that times out. A second signal is
    forwarded immediately. The grace period starts when CMD first receives a signal.

    Args:
        deregister_timeout_s: the longest time to defer a signal.
        grace_s: the time until CMD is killed, or infinity.
    """

    def __init__(self, deregister_timeout_s: float, grace_s: float) -> None:
        self._deregister_timeout_s = deregister_timeout_s
        self._grace_s = grace_s
        self._deferred_signal: int | None = None
        self.is_requested = False
        self._is_signaled = False  # CMD has received a termination signal
        self._forward_at = NEVER
        self.kill_at = NEVER

    def on_signal(self, number: int, delivered: bool, now: float) -> tuple[bool, bool]:
        """Handle a termination signal. Return whether to forward it now, and whether to skip the drain.

        ``delivered`` means that CMD has already received the signal from the terminal.
        """
        first = not self.is_requested
        self.is_requested = True
        if first and not delivered:
            self._deferred_signal = number
            self._forward_at = now + self._deregister_timeout_s
            return False, False
        self._start_grace(now)
        return not delivered, True

    def release(self, deregistered: bool, now: float) -> int | None:
        """Return the deferred signal once it is due."""
        if self._deferred_signal is None or not (deregistered or now >= self._forward_at):
            return None
        number = self._deferred_signal
        self._deferred_signal = None
        self._start_grace(now)
        return number

    def _start_grace(self, now: float) -> None:
        self._is_signaled = True
        self.kill_at = min(self.kill_at, now + self._grace_s)

    @property
    def is_deferring(self) -> bool:
        """Whether CMD should not have received any termination signal yet, although one has arrived."""
        return self.is_requested and not self._is_signaled

    def is_crash(self, exit_code: int) -> bool:
        """Return whether CMD failed before it was told to stop.

        systemd sends its signal to all processes of a unit, so CMD may also die of the one that is being deferred.
        """
        stopped = 128 + self._deferred_signal if self._deferred_signal else 0
        return not self._is_signaled and exit_code not in (0, stopped)

    def timeout_s(self, now: float) -> float:
        """Return the seconds until the next deadline."""
        if self._deferred_signal is not None:
            return POLL_S
        return max(0.0, min(WAIT_S_MAX, self.kill_at - now))


def _supervise(child: Child, keep_alive: KeepAlive, shutdown: Shutdown, sidecar: Sidecar | None) -> int:
    """Handle signals until CMD exits, then deregister. Return the exit code."""
    reloads_from = time.monotonic() + RELOAD_AFTER_S
    while child.exit_code is None:
        timeout_s = NEVER if sidecar is None else sidecar.tend()
        if sidecar is not None and sidecar.reload_signal and not shutdown.is_requested:
            if (early_s := reloads_from - time.monotonic()) > 0:
                timeout_s = min(timeout_s, early_s)
            elif sidecar.take_renewal():
                child.send(sidecar.reload_signal)
        event = child.wait(min(timeout_s, shutdown.timeout_s(time.monotonic())))
        now = time.monotonic()
        if event is not None:
            _handle_signal(child, keep_alive, shutdown, *event)
        has_left = keep_alive.finished.is_set() and (sidecar is None or sidecar.drain())
        if (number := shutdown.release(has_left, now)) is not None:
            child.send(number)
        if now >= shutdown.kill_at and child.exit_code is None:
            _log("the command did not exit within --grace and was killed")
            child.kill_all()
    if shutdown.is_deferring and not shutdown.is_crash(child.exit_code):
        _log(
            "warning: the command exited before the instance had drained; send the stop signal only to "
            f"`discovery run` (under systemd, {run_manager.KILL_MODE_REMEDY})"
        )
    failure = f"exit status {child.exit_code}" if shutdown.is_crash(child.exit_code) else ""
    keep_alive.leave(skip_drain=True, failure=failure)
    if sidecar is not None:
        sidecar.drain()
    keep_alive.finished.wait(DEREGISTER_TIMEOUT_S)
    return child.exit_code


def _handle_signal(child: Child, keep_alive: KeepAlive, shutdown: Shutdown, number: int, delivered: bool) -> None:
    """Forward a signal now, defer it, or drop it if CMD has already received it."""
    forward = not delivered
    if number in TERMINATION_SIGNALS:
        forward, skip_drain = shutdown.on_signal(number, delivered, time.monotonic())
        keep_alive.leave(skip_drain=skip_drain)
    if forward:
        child.send(number)


def _log(text: str) -> None:
    with suppress(OSError):  # the command may outlive the terminal
        click.echo(f"discovery run: {text}", err=True)
