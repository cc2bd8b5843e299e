"""Look at a container engine from a command: its release, and what its running containers have in ``resolv.conf``.

The tracker's modules are imported late, because they load aiohttp.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from discovery.base.config.schema import Config
from discovery.base.system import user_files
from discovery.cli.setup.errors import SetupError
from discovery.containers.model import resolvers
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.model.releases import Release
lazy from discovery.containers.network.kernel import routing
lazy from discovery.containers.network.model import engine_place
lazy from discovery.containers.tracker.engine import Engine, EngineUnavailable
lazy from discovery.containers.tracker.resolver_watcher import own_addresses

RESOLV_CONF_BYTES_MAX: Final = 64 * 1024  # the container can write that file
STOPPED_MAX: Final = 50  # containers to inspect; an engine can have thousands, and Docker lists the newest first
_UNIX: Final = "unix://"


class NoEngine(SetupError):
    """An engine does not respond."""


class Survey(NamedTuple):
    """An engine, those of its running containers that may call services, and some stopped ones."""

    release: Release
    containers: list[Container]
    stopped: list[Container]


def identify(url: str, *, may_start: bool = False) -> Release:
    """Return the release of the engine at a URL. Raises NoEngine."""
    return _ask(url, lambda engine: engine.identify(), may_start=may_start)


def survey(url: str) -> Survey:
    """Return the release and the containers of the engine at a URL. Raises NoEngine."""

    async def collect(engine: Engine) -> Survey:
        release = await engine.identify()
        callers = list(filter(resolvers.needs_names, await _inspect_running(engine)))
        inactive = [entry.id for entry in await engine.list_containers() if not entry.active]
        stopped = [await engine.inspect(id) for id in inactive[:STOPPED_MAX]]
        return Survey(release, callers, list(filter(None, stopped)))

    return _ask(url, collect)


def running(url: str, *, reads_variables: bool = False) -> list[Container]:
    """Return the running containers of the engine at a URL, as the tracker sees them. Raises NoEngine."""
    return _ask(url, _inspect_running, reads_variables=reads_variables)


def networks(url: str) -> dict[str, EngineNetwork]:
    """Return the networks of the engine at a URL, by name. There are none if a socket proxy refuses the request."""
    try:
        return _ask(url, lambda engine: engine.list_networks())
    except NoEngine:
        return {}


def place(url: str) -> engine_place.Place:
    """Return whether the engine at a URL runs as root on this host. One that does not respond is in doubt."""
    try:
        owner = os.stat(url.removeprefix(_UNIX)).st_uid if url.startswith(_UNIX) else None
    except OSError:
        return engine_place.ELSEWHERE
    state = routing.observe()
    by_url = engine_place.judge(url, owner, (), state, is_podman=False)
    if not by_url.doubt:
        return by_url

    async def ask(engine: Engine) -> engine_place.Place:
        await engine.version()
        listed = (await engine.list_networks()).values()
        return engine_place.judge(url, owner, listed, state, is_podman=engine.release.product == "Podman")

    try:
        return _ask(url, ask)
    except NoEngine:
        return by_url


def is_on_this_host(url: str) -> bool:
    """Return whether an engine's files and processes are here. That includes a rootless one."""
    return url.startswith(_UNIX) or place(url).is_local


async def _inspect_running(engine: Engine) -> list[Container]:
    listed = await engine.list_containers()
    inspected = [await engine.inspect(entry.id) for entry in listed if entry.active]
    return [each for each in inspected if each is not None and each.alive]


def _ask[Result](
    url: str,
    question: Callable[[Engine], Awaitable[Result]],
    *,
    may_start: bool = False,
    reads_variables: bool = False,
) -> Result:
    async def ask() -> Result:
        async with Engine(url, may_start=may_start, variables=reads_variables) as engine:
            return await question(engine)

    try:
        return asyncio.run(ask())
    except EngineUnavailable as error:
        hint = "nothing has changed. Start the engine or correct its URL, then run this command again"
        raise NoEngine(f"cannot reach the container engine at {url}: {error}", hint) from error


def resolver_flaws(found: Survey, config: Config, address: str) -> list[tuple[str, resolvers.Flaw]]:
    """Return the name and the flaw of each container whose flaw the tracker does not see.

    The tracker examines no stopped container, and the daemon's user may not read a container's ``resolv.conf``.
    """
    own = own_addresses(config.dns.listen, address)
    flaws: list[tuple[str, resolvers.Flaw]] = []
    flaws += [(each.name, "port") for each in found.stopped if resolvers.wants_dns_port(each, own)]
    for container in found.containers:
        is_reported_by_tracker = resolvers.flaw_of_options(container, found.release, own) is not None
        if is_reported_by_tracker or resolvers.keeps_network_resolver(container, found.release):
            continue
        text = _read_resolv_conf(container)
        if text is not None and (flaw := resolvers.flaw(container, text, own)):
            flaws.append((container.name, flaw))
    return flaws


def _read_resolv_conf(container: Container) -> str | None:
    if not os.path.isfile(container.resolv_conf_path):  # a pipe would block
        return None
    try:
        return user_files.read_text(container.resolv_conf_path, max_bytes=RESOLV_CONF_BYTES_MAX, errors="replace")
    except user_files.InvalidFile:
        return None
