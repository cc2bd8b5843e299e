"""Print the setting that this host's container engines still need, or apply it for ``setup-engine``."""

import contextlib
import json
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from discovery.base.system import atomic_file, user_files
from discovery.base.text import brief, printable
from discovery.cli.common import confirmation, output
from discovery.cli.setup import engine_survey, name_servers, programs, runners
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, keep_copy, rewrite, write_setting
from discovery.cli.setup.local import LocalDaemon
from discovery.cli.setup.name_servers import COMMAND, Docker, Engine
from discovery.containers.model import resolvers
from discovery.containers.model.releases import Feature

DOCKER_SOCKET: Final = Path("/run/docker.sock")
NAMES_SHOWN_MAX: Final = 10
_UNIX: Final = "unix://"


def choose_servers(daemon: LocalDaemon) -> list[str]:
    """Return the name servers for the containers of a running daemon: its host, or none if it serves them no DNS."""
    own = name_servers.own(daemon.config, daemon.address())
    return [own] if own else []


def has_usual_files(url: str) -> bool:
    """Return whether a URL is that of the system's engine. Any other has its settings in an unknown place."""
    socket = Path(url.removeprefix(_UNIX)).resolve()
    return url.startswith(_UNIX) and socket in (DOCKER_SOCKET, runners.PODMAN_SOCKET)


def _obstacle(engine: Engine, url: str) -> str:
    return engine.obstacle() if has_usual_files(url) else f"the files of {url} are in an unknown place"


def _items(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _domains(engine: Engine, current: Mapping[str, Any], zone: str) -> tuple[list[str], list[str]]:
    """Return the outside search domains that containers keep, and those that they lose."""
    chosen = _items(current.get(engine.search_key))
    if chosen == ["."]:  # the operator wants none
        return [], []
    kept, lost = name_servers.outside_domains(chosen, zone)
    if kept or lost:  # the engine's list already replaces the host's
        return kept, lost
    return name_servers.outside_domains(name_servers.host_resolver().search, zone)


def _changes(
    engine: Engine, current: Mapping[str, Any], servers: Sequence[str], zone: str
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the keys that need another value, and all that would get one with ``--replace``.

    A setting that works costs no restart, although it lacks a domain of the host or has a second name server.
    """
    domains, _ = _domains(engine, current, zone)
    best = engine.keys(servers, zone, domains)
    if servers:
        options = map(str, _items(current.get(engine.options_key)))
        own_options = [option for option in options if not option.startswith(("timeout:", "attempts:"))]
        best[engine.options_key] = [*name_servers.OPTIONS, *own_options]

    lacking = set()
    for key, least in engine.keys(servers, zone).items():
        value = current.get(key)
        if isinstance(value, list):
            value = value[: len(least)]
        if value != least:
            lacking.add(key)
    if len(_items(current.get(engine.servers_key))) > 1:
        if lacking.isdisjoint({engine.servers_key, engine.search_key}):
            lacking.discard(engine.options_key)  # a long timeout would delay the second server
        else:
            lacking.add(engine.servers_key)
    differing = {key: value for key, value in best.items() if current.get(key) != value}
    return {key: value for key, value in differing.items() if key in lacking}, differing


def _losses(engine: Engine, url: str, current: Mapping[str, Any], needed: Mapping[str, Any], zone: str) -> list[str]:
    """Return what stops working in containers because of the keys ``needed``, each with its remedy."""
    lines = []
    if engine.servers_key in needed:
        networks = engine_survey.networks(url).items()
        kinds = {name: resolvers.unreachable_kind(network, engine.release) for name, network in networks}
        if names := [f"{name} ({kind})" for name, kind in sorted(kinds.items()) if kind]:
            lines.append(
                f"Containers on these networks may not reach this host, and would then resolve no outside name: "
                f"{brief(names, NAMES_SHOWN_MAX)}.\nTo avoid that, {resolvers.OWN_SERVER_REMEDY}."
            )
    _, lost = _domains(engine, current, zone)
    if engine.search_key in needed and lost:
        lines.append(
            f"Containers lose the search domains {printable(brief(lost))}, which are invalid or make the list too "
            "long.\nUse full names there."
        )
    ndots = name_servers.host_resolver().ndots
    if engine.options_key in needed and not current.get(engine.options_key) and ndots > 1:
        lines.append(
            f"Containers lose this host's option ndots:{ndots}, with which services would hide a project's own names."
            "\nTo keep it in a container, pass --dns-option, or `dns_opt:` in Compose."
        )
    return lines


def _by_hand(engine: Engine, servers: Sequence[str], zone: str) -> str:
    domains, _ = _domains(engine, {}, zone)
    return engine.setting(servers, zone, domains)


def instructions(daemon: LocalDaemon, servers: Sequence[str], *, must_replace: bool = False) -> list[str]:
    """Return a paragraph for each configured engine that lacks its setting. Warn about those that do not respond."""
    config = daemon.config
    paragraphs = []
    for url in config.containers.engines if servers or config.containers.overlay else ():
        try:
            engine = name_servers.engine_of(engine_survey.identify(url), config)
        except engine_survey.NoEngine as error:
            output.warn(f"{error}; to see its setting, start it and repeat `init` or `join` with --containers")
            continue
        if _obstacle(engine, url):
            paragraphs.append(_by_hand(engine, servers, config.zone))
            continue
        current: Mapping[str, Any] = {}
        with contextlib.suppress(user_files.InvalidFile):  # the command says what is wrong with the file
            current = engine.current()
        needed, differing = _changes(engine, current, servers, config.zone)
        if needed:
            domains, _ = _domains(engine, current, config.zone)
            command = daemon.layout.command(COMMAND, replace=must_replace)
            paragraphs.append(engine.setting(servers, config.zone, domains, command))
        else:
            paragraphs.append(_offer(daemon.layout, engine, differing))
    return list(filter(None, dict.fromkeys(paragraphs)))


def _offer(layout: Layout, engine: Engine, keys: Collection[str]) -> str:
    """Return how to get the changes that can wait, or an empty string."""
    purposes = {engine.servers_key: "only this host as name server", engine.search_key: "this host's search domains"}
    purpose = " and ".join(text for key, text in purposes.items() if key in keys)
    if not purpose:
        return ""
    return f"To give {engine.name}'s containers {purpose}, run `{layout.command(COMMAND, replace=True)}`."


def apply(daemon: LocalDaemon, *, may_replace: bool, is_confirmed: bool) -> Iterator[str]:
    """Give each engine of a running daemon its setting, and yield what was done.

    Args:
        may_replace: replace the values that differ.
        is_confirmed: do not ask before containers lose something, or Docker restarts with running ones.
    """
    config = daemon.config
    servers = choose_servers(daemon)
    if not servers:
        output.warn("this host serves no DNS on port 53; repeat `init` or `join` with --containers to see why")
    obstacles = []
    for url in config.containers.engines:
        try:
            engine = name_servers.engine_of(engine_survey.identify(url), config)
        except engine_survey.NoEngine as error:
            obstacles.append(f"{error}; start it, then run this command again")
            continue
        keys = engine.keys(servers, config.zone)
        if not keys:
            continue
        if obstacle := _obstacle(engine, url):
            lines = [f"cannot configure {engine.name}, because {obstacle}", _by_hand(engine, servers, config.zone)]
            obstacles += [*lines, *_losses(engine, url, {}, keys, config.zone)]
            continue

        current = engine.current()
        needed, differing = _changes(engine, current, servers, config.zone)
        if may_replace:
            needed = differing
        else:
            _refuse_to_replace(engine, current, needed)
        if needed:
            yield _change(engine, url, needed, _losses(engine, url, current, needed, config.zone), is_confirmed)
        else:
            yield _describe_unchanged(engine)
        if offer := _offer(daemon.layout, engine, differing.keys() - needed.keys()):
            yield offer
    if obstacles:  # last, so that one engine does not keep another from its setting
        raise SetupError("\n".join(obstacles))


def _refuse_to_replace(engine: Engine, current: Mapping[str, Any], needed: Mapping[str, Any]) -> None:
    lines = [
        printable(
            f"  {key} in {engine.file_of(key)} is {json.dumps(current[key], default=str)}, not {json.dumps(value)}"
        )
        for key, value in needed.items()
        if current.get(key)
    ]
    if lines:
        hint = (
            "nothing has changed. To replace them, add --replace, which keeps a backup. Containers then resolve "
            "outside names through the servers in dns.forward, which are this host's by default"
        )
        raise SetupError("\n".join([f"{engine.name} already has other values:", *lines]), hint)


def _describe_unchanged(engine: Engine) -> str:
    if isinstance(engine, Docker) and engine.has_newer_file():
        output.warn(f"{engine.file} has changed since Docker started; to apply it, restart Docker")
    return f"{engine.name} already has the setting"


def _change(engine: Engine, url: str, needed: Mapping[str, Any], losses: Sequence[str], is_confirmed: bool) -> str:
    """Write the keys, and make the engine read them. If that fails, put its file back."""
    is_docker = isinstance(engine, Docker)
    must_restart = is_docker and programs.succeeds("systemctl", "is-active", "docker.service")
    stops = _restart_effects(url) if must_restart and not is_confirmed else []
    if losses or stops:
        confirmation.ask([*losses, *stops], "restart Docker" if stops else f"configure {engine.name}", is_confirmed)

    file = Path(os.path.realpath(engine.file))
    backup = _write(file, engine.edited(needed))
    lines = [f"changed {engine.file}" + (f", and kept the previous file as {backup}:" if backup else ":")]
    lines += [f"  {key}: {json.dumps(value)}" for key, value in needed.items()]
    if must_restart:
        _restart_docker(engine, file, backup)
        lines.append("restarted Docker. Containers without a restart policy stay stopped until you start them")
    elif is_docker:
        lines.append("systemd does not run Docker under its usual name, so restart it yourself")
    else:
        # Podman's API reads its files once, and the tracker keeps it running. Containers outlast its restart.
        programs.succeeds("systemctl", "try-restart", "podman.service")
        lines.append("new containers have the setting. Create the existing ones again")
    return "\n".join(lines)


def _restart_effects(url: str) -> list[str]:
    names = sorted(container.name for container in engine_survey.running(url))
    if not names:
        return []
    return [
        f"Docker must restart, which stops its running containers: {brief(names, NAMES_SHOWN_MAX)}",
        "Only those with a restart policy start again. With live-restore, all keep running with their old setting.",
    ]


def _write(file: Path, text: str) -> Path | None:
    """Replace or create a file, and return the copy of the previous one."""
    if not file.exists():
        write_setting(file, text)
        return None
    backup = keep_copy(file)
    rewrite(file, text)
    return backup


def _restore(file: Path, backup: Path | None) -> None:
    if backup is None:
        file.unlink()
    else:
        atomic_file.publish(backup, file)


def _restart_docker(engine: Engine, file: Path, backup: Path | None) -> None:
    # An earlier mistake in the file would otherwise show only once the containers have stopped.
    if engine.release.supports(Feature.VALIDATES_FILE) and programs.succeeds("dockerd", "--version"):
        try:
            programs.run("dockerd", "--validate", f"--config-file={file}")
        except SetupError as error:
            _restore(file, backup)
            hint = "nothing has changed. Correct the file, then run this command again"
            raise SetupError(f"Docker would not start with {engine.file}: {error}", hint) from error
    if _start_docker_again():
        return
    _restore(file, backup)
    outcome = "Docker runs again" if _start_docker_again() else "Docker does not start with that either"
    message = f"Docker did not start with the new {engine.file}. The previous state of the file is back, and {outcome}"
    raise SetupError(message, "`journalctl -u docker` shows the cause; fix it, then run this command again")


def _start_docker_again() -> bool:
    programs.succeeds("systemctl", "reset-failed", "docker.service", "docker.socket")  # they allow 3 starts a minute
    return programs.succeeds("systemctl", "restart", "docker.service", timeout_s=None)  # it waits for its containers
