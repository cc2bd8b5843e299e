"""Find this host's container engines, and make the container process follow them."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.config.addresses import parse_ip
from discovery.base.config.loader import load
from discovery.base.config.schema import Config
from discovery.base.config.upstreams import DNS_PORT
from discovery.base.errors import ConfigError
from discovery.base.syntax.inputs import join_host_port
from discovery.base.system import host
from discovery.cli.common import output
from discovery.cli.setup import engine_setting, engine_survey, name_servers, preflight, programs, runners
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.join_tokens import CONTAINERS_HINT
from discovery.cli.setup.layout import Layout
from discovery.cli.setup.local import LocalDaemon, set_options
from discovery.containers.model import resolvers
from discovery.daemon.frontend.container_link import ABSENT_OVERLAY, SILENT_OVERLAY, STARTING

PODMAN_ALIVE_FILE: Final = Path("/run/libpod/alive")  # the first command after a boot creates it
RETRY_WAIT_S: Final = 10.0
LOOKUPS_MAX: Final = 5
LIST_TIMEOUT_S: Final = 5.0
_REPEAT_SETUP: Final = "repeat its `init` or `join` command with --container-network"
_UNTRACKED: Final = Condition(
    "tracker",
    "runs containers with the label discovery.service, but does not register them",
    _REPEAT_SETUP,
    "advice",
)
_NO_NAME_SERVER: Final = Condition(
    "container_dns",
    "has the container network, but serves no DNS on port 53, so its containers cannot resolve names through it",
    _REPEAT_SETUP,
    "advice",
)
_UNIX: Final = "unix://"


def _usual_sockets() -> list[Path]:
    """Return the sockets of this host's engines that exist, including those of the user's rootless engines."""
    paths = [engine_setting.DOCKER_SOCKET, runners.PODMAN_SOCKET]
    if os.geteuid() != 0 and (runtime := os.environ.get("XDG_RUNTIME_DIR")):
        paths += [Path(runtime, path.relative_to("/run")) for path in paths]
    return list(dict.fromkeys(path.resolve() for path in paths if os.path.exists(path)))


def hint(config: Config) -> str:
    """Return how to register the containers of a host that has an engine and does not track it, or an empty string."""
    if config.containers.engines or not (_usual_sockets() or shutil.which("podman")):
        return ""
    how = CONTAINERS_HINT if config.edge.follow else "repeat this command with --container-network"
    return f"This host has a container engine. To register its containers, {how}."


def find(urls: Sequence[str], systemd: bool) -> list[str]:
    """Return the engines' URLs for the values of the option, where an empty one stands for all that respond.

    With ``systemd``, this enables Podman's socket. Podman has no daemon that would listen otherwise.
    """
    podman = f"{_UNIX}{runners.PODMAN_SOCKET}"
    given = [url for url in urls if url]
    usual = [f"{_UNIX}{path}" for path in _usual_sockets()] if "" in urls else []
    if systemd and not (given or usual) and shutil.which("podman"):
        usual = [podman]
    if systemd and podman in (*given, *usual):
        programs.systemctl("enable", "--now", "podman.socket")

    engines = []
    failures = []
    for url in dict.fromkeys((*given, *usual)):
        try:
            engine_survey.identify(url, may_start=True)  # during a boot, Docker may still wait for its turn
            engines.append(url)
        except engine_survey.NoEngine as error:
            if url in given:
                raise
            failures.append(str(error))
    if not engines:
        remedy = "start Docker or `podman system service --time=0`, pass --containers=URL, or omit --containers"
        raise SetupError(failures[0] if failures else "found no socket of Docker or Podman on this host", remedy)
    for failure in failures:
        output.warn(f"{failure}; its containers are not registered")
    return engines


def require_engines(engines: Sequence[str], is_edge: bool) -> None:
    """Raise SetupError if a host has none."""
    if not engines:
        raise SetupError("this host does not register containers", CONTAINERS_HINT if is_edge else _REPEAT_SETUP)


def sockets_of(engines: Sequence[str]) -> list[Path]:
    """Return the sockets of the local engines, as far as they exist now."""
    paths = (Path(url.removeprefix(_UNIX)) for url in engines if url.startswith(_UNIX))
    return [path for path in paths if os.path.exists(path)]


def share_sockets(layout: Layout, runner: runners.Runner, engines: Sequence[str] = ()) -> None:
    """Give engines, by default the configured ones, to the unit that follows them. A detached process has them."""
    settings = load(layout.config, {}, {}).containers
    sockets = sockets_of(engines or settings.engines)
    if isinstance(runner, runners.Systemd) and runners.share_with_unit(sockets, has_network=bool(settings.overlay)):
        layout.restart_marker.touch()  # a process keeps the groups of its start


def configure(layout: Layout, engines: Sequence[str], address: str, runner: runners.Runner) -> None:
    """Add engines to the configuration, and share their sockets.

    Args:
        address: the address of this host, at which its containers then reach DNS.
    """
    config = load(layout.config, {}, {})
    known = {os.path.realpath(url.removeprefix(_UNIX)) for url in config.containers.engines}
    added = [url for url in engines if os.path.realpath(url.removeprefix(_UNIX)) not in known]
    values: dict[str, str | list[str]] = {}
    if added:
        values["containers.engines"] = [*config.containers.engines, *added]
    if not name_servers.own(config, address) and _can_serve_dns(address):
        values["dns.listen"] = [*config.dns.listen, join_host_port(address, DNS_PORT)]
        if config.edge.follow:  # `discovery set-address` then moves the listener too
            values["agent.address"] = address
    serves_dns = name_servers.own(config, address) or "dns.listen" in values
    if serves_dns and not config.dns.forward and host.RESOLVER_FILE.exists():
        values["dns.forward"] = [str(host.RESOLVER_FILE)]
    share_sockets(layout, runner, engines)
    set_options(layout, values)


def _can_serve_dns(address: str) -> bool:
    """Return whether the daemon could serve containers on port 53 of an address. Warn if it could not."""
    try:
        if (ip := parse_ip(address)) is None or ip.is_loopback:
            raise SetupError(f"they cannot reach {address}", "give it another address with `discovery set-address`")
        preflight.check_free(address, DNS_PORT)
    except SetupError as error:
        remedy = f"{error.hint}, then repeat this command"
        output.warn(f"containers cannot use this host as their name server: {error}; {remedy}")
        return False
    return True


def has_tracker_started(daemon: LocalDaemon) -> bool:
    """Return whether the daemon's tracker has listed the containers, or has failed to."""
    raised = daemon.conditions()
    return raised is not None and not any(each in raised for each in (STARTING, ABSENT_OVERLAY, SILENT_OVERLAY))


def wait_for_tracker(daemon: LocalDaemon) -> None:
    """Wait until the daemon's tracker has listed the containers. Raises SetupError if it cannot."""
    daemon.wait(lambda: has_tracker_started(daemon))
    for condition in daemon.conditions() or ():
        if condition.name in ("engine", "tracker"):
            raise SetupError(f"{daemon.config.id} is running, but it {condition.what}", condition.remedy)


def warn_of_conditions(daemon: LocalDaemon) -> None:
    """Warn about the conditions that outlast a setup. Call this after its last step, which may end some of them."""
    daemon.wait(lambda: has_tracker_started(daemon))
    # The daemon clears a problem at its next attempt, such as the first one with a new permission.
    daemon.wait(lambda: all(each.kind != "problem" for each in daemon.conditions() or ()), RETRY_WAIT_S)
    for condition in daemon.conditions() or ():
        output.warn(f"{daemon.config.id} {condition.what}; {condition.remedy}")


def summary(daemon: LocalDaemon) -> str:
    """Return what the user must know about the tracked engines."""
    containers = daemon.config.containers
    which = "Containers with the label discovery.service=NAME"
    if containers.private_projects:
        which = "Compose services, and containers with the label discovery.service=NAME,"
    who = "only discovery-overlay.service" if runners.OVERLAY_ENGINE_DROP_IN.exists() else "the daemon now"
    return (
        f"{which} are registered from {', '.join(containers.engines)}.\n"
        f"Access to an engine's socket equals root access, and {who} has it."
    )


def advice(
    layout: Layout, addresses: Mapping[str, str], is_registered: Callable[[str], bool]
) -> Iterator[tuple[str, Condition]]:
    """Yield this host's name with each reason why its containers cannot resolve names, or have none.

    A command must look for these, because the daemon's user may not read the containers' files.

    Args:
        addresses: those of a cluster's agents, by name. A host of another cluster gets no advice.
        is_registered: returns whether the container with a short ID has an instance.
    """
    try:
        config = load(layout.config, {}, {})
    except ConfigError:
        return
    if config.id not in addresses:
        return
    if not config.containers.engines and os.geteuid() == 0:
        labeled = _labeled_containers()
        # Hooks or a separate tracker may register them.
        if labeled and not any(map(is_registered, labeled[:LOOKUPS_MAX])):
            yield config.id, _UNTRACKED

    for condition in _advice_about_engines(config, addresses[config.id]):
        yield config.id, condition


def _advice_about_engines(config: Config, address: str) -> Iterator[Condition]:
    server = name_servers.own(config, address)
    if config.containers.overlay and not server:
        yield _NO_NAME_SERVER
    flaws: list[tuple[str, resolvers.Flaw]] = []
    for url in config.containers.engines:
        if not engine_survey.is_on_this_host(url):  # the files of a remote engine are on its own host
            continue
        try:
            found = engine_survey.survey(url)
        except engine_survey.NoEngine:
            continue  # the tracker reports that
        if engine_setting.has_usual_files(url):
            yield from name_servers.advice(name_servers.engine_of(found.release, config), server, found.containers)
        if server:
            flaws += engine_survey.resolver_flaws(found, config, address)
    yield from resolvers.conditions(flaws)


def _labeled_containers() -> list[str]:
    """Return the short IDs of this host's labeled containers. Without ``--containers``, Podman may have no socket."""
    commands = []
    if PODMAN_ALIVE_FILE.exists():  # otherwise no container runs, and the command would create Podman's storage
        commands.append(["podman"])
    if name_servers.DOCKER_PID_FILE.exists():  # a request would start a stopped Docker through its socket unit
        commands.append(["docker", "--host", f"{_UNIX}{engine_setting.DOCKER_SOCKET}"])
    ids: list[str] = []
    for command in commands:
        arguments = [*command, "ps", "--quiet", "--filter", "label=discovery.service"]
        with contextlib.suppress(SetupError):
            ids += programs.run(*arguments, timeout_s=LIST_TIMEOUT_S).split()
    return ids
