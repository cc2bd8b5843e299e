"""Print the setting that this host's container engines still need, or apply it for ``setup-engine``."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.cli.common import output
from discovery.cli.setup import engine_survey, name_servers, preflight, programs, runners
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, keep_copy, rewrite, write_setting
from discovery.cli.setup.local import LocalDaemon
from discovery.cli.setup.name_servers import COMMAND, Docker, Engine
from discovery.containers.model.releases import Feature
from discovery.system import atomic_file, user_files
from discovery.text import brief, printable

DOCKER_SOCKET: Final = Path("/run/docker.sock")
NAMES_SHOWN_MAX: Final = 10
_UNIX: Final = "unix://"


@dataclass(frozen=True)
class NameServers:
    """The name servers for this host's containers.

    Args:
        best: this host, and another node if one can stand in for it. It is empty if this host serves them no DNS.
        nodes: the addresses of the other nodes.
    """

    best: Sequence[str] = ()
    nodes: Sequence[str] = ()

    def keeping(self, current: object) -> Sequence[str]:
        """Return an engine's present name servers if they work, so that a new node does not cost a restart."""
        if not self.best or not isinstance(current, list) or current[:1] != [self.best[0]]:
            return self.best
        is_of_cluster = all(server in self.nodes or server in self.best for server in current[1:])
        return current if is_of_cluster else self.best


def choose_servers(daemon: LocalDaemon) -> NameServers:
    """Return the name servers for the containers of a running daemon."""
    config = daemon.config
    own = name_servers.own(config, daemon.address())
    if not own:
        return NameServers()
    others = [member for member in daemon.members() if member["id"] != config.id and member["http"]]
    if daemon.external_urls():  # this host reaches no node's DNS port
        others = []
    nodes = {member["id"]: urlsplit(member["http"]).hostname for member in others}
    second = name_servers.find_second(config.id, nodes)
    return NameServers([own, second] if second else [own], list(nodes.values()))


def has_usual_files(url: str) -> bool:
    """Return whether a URL is that of the system's engine. Any other has its settings in an unknown place."""
    socket = Path(url.removeprefix(_UNIX)).resolve()
    return url.startswith(_UNIX) and socket in (DOCKER_SOCKET, runners.PODMAN_SOCKET)


def changes(engine: Engine, current: Mapping[str, Any], servers: Sequence[str], zone: str) -> dict[str, Any]:
    """Return the keys that need another value. ``None`` removes one. A list may go on with the operator's own items."""
    needed: dict[str, Any] = {}
    for key, wanted in engine.keys(servers, zone).items():
        value = current.get(key)
        if isinstance(value, list) and key != engine.servers_key:
            value = value[: len(wanted)]
        if value != wanted:
            needed[key] = wanted
    has_long_timeout = current.get(engine.options_key) == name_servers.OPTIONS_FOR_ONE_SERVER
    if engine.servers_key in needed and len(servers) > 1 and has_long_timeout:  # it would delay the second server
        needed[engine.options_key] = None
    return needed


def instructions(daemon: LocalDaemon, servers: NameServers, *, must_replace: bool = False) -> list[str]:
    """Return a paragraph for each configured engine that lacks its setting. Warn about those that do not respond."""
    config = daemon.config
    paragraphs = []
    for url in config.containers.engines if servers.best or config.containers.overlay else ():
        try:
            engine = name_servers.engine_of(engine_survey.identify(url), config)
        except engine_survey.NoEngine as error:
            output.warn(f"{error}; to see its setting, start it and repeat `init` or `join` with --containers")
            continue
        command = ""
        if has_usual_files(url):
            command = daemon.layout.command(COMMAND, replace=must_replace)
            with contextlib.suppress(user_files.InvalidFile):  # the command says what is wrong with the file
                current = engine.current()
                kept = servers.keeping(current.get(engine.servers_key))
                if engine.has_setting and not changes(engine, current, kept, config.zone):
                    paragraphs.append(_offer_second_server(daemon.layout, kept, servers))
                    continue
        paragraphs.append(engine.setting(servers.best, config.zone, command))
    return list(filter(None, dict.fromkeys(paragraphs)))


def _offer_second_server(layout: Layout, kept: Sequence[str], servers: NameServers) -> str:
    if len(kept) >= len(servers.best):
        return ""
    command = layout.command(COMMAND, replace=True)
    return f"To add {servers.best[1]} as the containers' second name server, run `{command}`."


def apply(daemon: LocalDaemon, *, may_replace: bool, is_confirmed: bool) -> Iterator[str]:
    """Give each engine of a running daemon its setting, and yield what was done.

    Args:
        may_replace: replace the values that differ.
        is_confirmed: do not ask before Docker restarts with running containers.
    """
    config = daemon.config
    servers = choose_servers(daemon)
    if not servers.best:
        output.warn("this host serves no DNS on port 53; repeat `init` or `join` with --containers to see why")
    obstacles = []
    for url in config.containers.engines:
        try:
            engine = name_servers.engine_of(engine_survey.identify(url), config)
        except engine_survey.NoEngine as error:
            obstacles.append(f"{error}; start it, then run this command again")
            continue
        by_hand = engine.setting(servers.best, config.zone)
        obstacle = engine.obstacle() if has_usual_files(url) else f"the files of {url} are in an unknown place"
        if not by_hand:
            continue
        if obstacle:
            obstacles.append(f"cannot configure {engine.name}, because {obstacle}\n{by_hand}")
            continue

        current = engine.current()
        kept = servers.best if may_replace else servers.keeping(current.get(engine.servers_key))
        needed = changes(engine, current, kept, config.zone)
        if not may_replace:
            _refuse_to_replace(engine, current, needed)
        yield _change(engine, url, needed, is_confirmed) if needed else _describe_unchanged(engine)
        if offer := _offer_second_server(daemon.layout, kept, servers):
            yield offer
    if obstacles:  # last, so that one engine does not keep another from its setting
        raise SetupError("\n".join(obstacles))


def _refuse_to_replace(engine: Engine, current: Mapping[str, Any], needed: Mapping[str, Any]) -> None:
    lines = [
        printable(
            f"  {key} in {engine.file_of(key)} is {json.dumps(current[key], default=str)}, not {json.dumps(value)}"
        )
        for key, value in needed.items()
        if current.get(key) and value is not None
    ]
    if lines:
        hint = (
            "nothing has changed. To replace them, add --replace, which keeps a backup. Containers then resolve "
            "outside names through the servers in dns.forward, which are this host's by default"
        )
        raise SetupError("\n".join([f"{engine.name} already has other values:", *lines]), hint)


def _describe_unchanged(engine: Engine) -> str:
    if isinstance(engine, Docker) and engine.has_newer_file():
        output.warn(f"{engine.file} has changed since Docker started; to apply it, run `systemctl restart docker`")
    return f"{engine.name} already has the setting"


def _change(engine: Engine, url: str, needed: Mapping[str, Any], is_confirmed: bool) -> str:
    """Write the keys, and make the engine read them. If that fails, put its file back."""
    is_docker = isinstance(engine, Docker)
    must_restart = is_docker and programs.succeeds("systemctl", "is-active", "docker.service")
    if must_restart and not is_confirmed:
        _confirm_restart(url)

    file = Path(os.path.realpath(engine.file))
    backup = _write(file, engine.edited(needed))
    lines = [f"changed {engine.file}" + (f", and kept the previous file as {backup}:" if backup else ":")]
    lines += [f"  {key}: {'removed' if value is None else json.dumps(value)}" for key, value in needed.items()]
    if must_restart:
        _restart_docker(engine, file, backup)
        lines.append("restarted Docker. Containers without a restart policy stay stopped until you start them")
    elif is_docker:
        lines.append("Docker does not run as docker.service, so restart it yourself")
    else:
        # Podman's API reads its files once, and the tracker keeps it running. Containers outlast its restart.
        programs.succeeds("systemctl", "try-restart", "podman.service")
        lines.append("new containers have the setting. Create the existing ones again")
    return "\n".join(lines)


def _confirm_restart(url: str) -> None:
    names = sorted(container.name for container in engine_survey.running(url))
    if not names:
        return
    lines = [
        f"Docker must restart, which stops its running containers: {brief(names, NAMES_SHOWN_MAX)}",
        "Only those with a restart policy start again. With live-restore, all keep running with their old setting.",
    ]
    preflight.confirm(lines, "restart Docker")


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
