"""Name the command that this host's resolver still needs, and carry it out for ``setup-resolver``."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.config.schema import Config
from discovery.base.system import dns_probe
from discovery.base.system.user_files import InvalidFile
from discovery.cli.common import output
from discovery.cli.common.progress import polls
from discovery.cli.setup import programs
from discovery.cli.setup.engine_setting import choose_servers
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import PUBLIC, Layout, delete, keep_copy, write, write_setting
from discovery.cli.setup.local import LocalDaemon
from discovery.cli.setup.resolver import decision, network_manager, networkd, survey
from discovery.cli.setup.resolver.decision import ALL_NAMES, COMMAND, Connection, Link, NetworkFile, Resolver, Setting
from discovery.cli.setup.resolver.survey import DROP_IN
from discovery.supervisor.sockets import dialable

WAIT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.1
_PURPOSE: Final = "To resolve the same names on the host itself"
_FAILURES: Final = (SetupError, InvalidFile, OSError)

Undo = list[Callable[[], object]]
"""The steps that take back what a command has done so far, in the order of the changes."""


def _servers_of(config: Config, servers: Sequence[str], *, may_replace: bool = False) -> Sequence[str]:
    """Return the name servers for the host of a daemon: those of its containers, or else the daemon on loopback."""
    if not servers:
        return [dialable(config.dns.listen[-1])]
    current = () if may_replace else survey.read_setting().servers
    return current if current[:1] == (servers[0],) else servers  # further ones may follow


def instructions(layout: Layout, config: Config, servers: Sequence[str]) -> str:
    """Return the command for this host, or a pointer to the manual if it would refuse. Return nothing once it ran."""
    try:
        resolver = survey.read()
        decision.check(resolver)
        wanted = Setting.of_zone(_servers_of(config, servers), config.zone)
    except _FAILURES:
        return f"{_PURPOSE}, see {decision.MANUAL}."
    if decision.is_complete(resolver, wanted):
        return ""
    command = layout.command(COMMAND, replace=decision.must_replace(resolver.setting, wanted))
    return f"{_PURPOSE}, run:\n  {command}"


def advice() -> Iterator[Condition]:
    """Yield a condition if this host has the setting, but sends outside names to the daemon too."""
    with contextlib.suppress(*_FAILURES):
        resolver = survey.read()
        if decision.sends_outside_names(resolver):
            what = f"sends outside names to the cluster too, because no link has the routing domain {ALL_NAMES}"
            yield Condition("host_resolver", what, f"repeat `{COMMAND}` as root on that host", "advice")


def apply_for(daemon: LocalDaemon, *, may_replace: bool) -> list[str]:
    """Call :func:`apply` with the name servers and the zone of this host's running daemon."""
    config = daemon.config
    servers = choose_servers(daemon) if config.containers.engines else []
    return apply(_servers_of(config, servers, may_replace=may_replace), config.zone, may_replace=may_replace)


def apply(servers: Sequence[str], zone: str, *, may_replace: bool) -> list[str]:
    """Send a zone to name servers, check that it works, and return what was done. After a failure, take it all back."""
    resolver = survey.read()
    decision.check(resolver)
    setting = decision.merged(resolver.setting, Setting.of_zone(servers, zone), may_replace=may_replace)
    is_needed = not decision.is_complete(resolver, setting) or decision.values_lost(resolver.setting, setting)
    lines = ["systemd-resolved already has the setting"]
    with _all_or_nothing() as undo:
        if is_needed:
            lines = _change(resolver, setting, undo)
        _wait(lambda: _resolves(zone), f"systemd-resolved gets no answer for {zone} from {' '.join(setting.servers)}")
    for link in decision.links_at_risk(survey.read()):
        risk = f"another program configures {link.name}, so it may lack the routing domain {ALL_NAMES} after a reboot"
        output.warn(f"{risk}; add the domain to that program's settings")
    return [*lines, f"checked that names in {zone} resolve on this host. To undo this, run `{COMMAND} --undo`"]


def _change(resolver: Resolver, setting: Setting, undo: Undo) -> list[str]:
    links = decision.links_to_claim(resolver)
    sources = [link.source for link in links]
    added = [source.uuid for source in sources if isinstance(source, Connection) and not source.claims_all]
    connections = tuple(dict.fromkeys([*setting.connections, *added]))
    heading = f"wrote {DROP_IN}"
    if decision.values_lost(resolver.setting, setting):
        backup = keep_copy(DROP_IN)
        undo.append(backup.unlink)
        heading += f", and kept the previous file as {backup}"

    # The record comes first, so that --undo finds the connections even after a kill. The name servers come last,
    # so that they never get an outside name.
    _write(DROP_IN, dataclasses.replace(resolver.setting, connections=connections).text(), undo)
    lines = [_claim(link, undo) for link in links]
    _wait(_are_links_claimed, f"systemd-resolved did not get the routing domain {ALL_NAMES}")
    undo.append(_restart)
    _write(DROP_IN, dataclasses.replace(setting, connections=connections).text(), undo)
    _restart()
    _wait(_are_links_claimed, f"systemd-resolved lost the routing domain {ALL_NAMES} in its restart")
    lines += [f"{heading}:", f"  DNS={' '.join(setting.servers)}", f"  Domains={' '.join(setting.domains)}"]
    return [*lines, "restarted systemd-resolved"]


def _claim(link: Link, undo: Undo) -> str:
    """Give a link ``~.``, now and after a reboot."""
    source = link.source
    done = f"kept outside names with the name servers of {link.name}, by the routing domain {ALL_NAMES}"
    if isinstance(source, Connection):
        undo.append(lambda: network_manager.save(source.uuid, claims_all=source.claims_all))
        network_manager.save(source.uuid, claims_all=True)
        undo.append(lambda: network_manager.apply(link.name, claims_all=False))
        network_manager.apply(link.name, claims_all=True)
        return f"{done} in its NetworkManager connection"

    assert isinstance(source, NetworkFile)
    file = networkd.drop_in(source.name)
    if file.exists() and file not in networkd.drop_ins():
        raise SetupError(f"{file} has other settings, so it needs another name")
    _write(file, networkd.DROP_IN_TEXT, undo)
    undo.append(lambda: networkd.set_domains(link.name, link.domains))
    networkd.set_domains(link.name, [*link.domains, ALL_NAMES])
    return f"{done} in {file}"


def remove() -> list[str]:
    """Take the setting back, and return what was done. This needs no daemon, and can be repeated after a failure."""
    resolver = survey.read()
    drop_ins = networkd.drop_ins()
    if not DROP_IN.exists() and not drop_ins:
        return ["this host does not have the setting, so nothing has changed"]
    lines = []
    if resolver.setting.other_lines:
        lines.append(f"kept a copy of {DROP_IN} as {keep_copy(DROP_IN)}")
    released = decision.links_to_release(resolver)

    # The reverse order of `_change`, for the same reasons.
    if DROP_IN.exists():
        write(DROP_IN, Setting(connections=resolver.setting.connections).text(), PUBLIC)
    if resolver.is_running:
        _restart()
    for link in released:
        _release(link)
        lines.append(f"removed the routing domain {ALL_NAMES} from {link.name}")
    for uuid in resolver.setting.connections:
        network_manager.save(uuid, claims_all=False)
    for file in filter(Path.exists, [*drop_ins, DROP_IN]):
        delete(file)
        lines.append(f"removed {file}")

    kept = [link.name for link in resolver.links if link.claims_all and link not in released]
    lines += [f"{name} keeps the routing domain {ALL_NAMES}, which this command did not add" for name in kept]
    if resolver.is_running:
        _wait(lambda: _is_undone(resolver, released), "systemd-resolved did not get the links' previous settings")
    return [*lines, "this host no longer resolves the cluster's names"]


def _release(link: Link) -> None:
    if isinstance(link.source, Connection):
        network_manager.apply(link.name, claims_all=False)
    elif link.claims_all:
        networkd.set_domains(link.name, [domain for domain in link.domains if domain != ALL_NAMES])


@contextlib.contextmanager
def _all_or_nothing() -> Iterator[Undo]:
    """Take back the changes of a block that fails or is interrupted."""
    undo: Undo = []
    try:
        yield undo
    except (*_FAILURES, KeyboardInterrupt) as error:
        cause = str(error) or "interrupted"
        try:
            for step in reversed(undo):
                step()
        except _FAILURES as second:
            message = f"{cause}. The previous settings are not all back: {second}"
            raise SetupError(message, f"fix the cause, then run `{COMMAND} --undo`") from error
        hint = "the previous settings are in place. `discovery status` and `journalctl -u systemd-resolved` may show"
        raise SetupError(cause, f"{hint} the cause; fix it, then run this command again") from error


def _write(file: Path, text: str, undo: Undo) -> None:
    previous = file.read_text("utf-8", "surrogateescape") if file.exists() else None
    write_setting(file, text)
    undo.append(lambda: delete(file) if previous is None else write(file, previous, PUBLIC))


def _restart() -> None:
    programs.systemctl("reset-failed", survey.UNIT)  # the unit allows only five starts in ten seconds
    programs.systemctl("restart", survey.UNIT)


def _are_links_claimed() -> bool:
    links = decision.usual_links(survey.read())
    return bool(links) and all(link.claims_all for link in links)


def _is_undone(before: Resolver, released: Sequence[Link]) -> bool:
    """Return whether the links' managers, which work in the background, have informed systemd-resolved."""
    links = survey.read().links
    working = {link.name for link in links if link.has_servers}
    claiming = {link.name for link in links if link.claims_all}
    have_servers = all(link.name in working for link in before.links if link.has_servers)
    return have_servers and not any(link.name in claiming for link in released)


def _resolves(zone: str) -> bool:
    """Return whether systemd-resolved has an answer for a name that exists whatever is registered."""
    try:
        return bool(dns_probe.ask((decision.STUB, decision.DNS_PORT), f"dns-version.{zone}", "TXT", "IN"))
    except OSError:
        return False


def _wait(condition: Callable[[], bool], problem: str) -> None:
    if not any(condition() for _ in polls(WAIT_S, POLL_INTERVAL_S)):
        raise SetupError(f"{problem} within {WAIT_S:g} s")
