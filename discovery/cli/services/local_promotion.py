"""``discovery service promote --local``: serve this host's copy of a service while the cluster has no leader.

No API can do that, because a token proves nothing without the cluster. Root leaves a request in the directory of the
container process, and restarts that.
"""

from pathlib import Path
from typing import Final

from discovery.api.schema.responses.settings import SettingsView
from discovery.base.model import REPLICATED
from discovery.base.naming.environments import namespace_in
from discovery.base.system.state_file import StateFile
from discovery.cli.common import confirmation
from discovery.cli.setup import commands, overlay_runner, preflight, runners, steps
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.local import LocalDaemon
from discovery.client.service_names import Service
from discovery.containers import lock
from discovery.containers.model import host_names, overlay_files
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.overlay_files import InstalledNetwork

WAIT_S_MAX: Final = 60.0


def promote(target: Service, host: str, config_dir: Path | None, is_confirmed: bool) -> str:
    """Make this host serve its copy, and return the host's name. Exit with 1 if that fails or is not confirmed."""
    layout = commands.layout_of(config_dir, WAIT_S_MAX)
    with commands.reporting_errors():
        preflight.require_root("the active host without the cluster")
        daemon = steps.local_daemon(layout, WAIT_S_MAX)
        directory = overlay_runner.directory_of(daemon.layout)
        _check_host(daemon, target, host)
        roles = StateFile(directory / overlay_files.ROLES, HostRoles()).value
        _check_service(daemon, target, roles)
        if _key(target) not in roles.served_alone:
            confirmation.ask(_warning(target, roles), f"serve {_name(target)} on {roles.host}", is_confirmed)
            _request(daemon, directory, _key(target))
    return daemon.config.id


def _key(target: Service) -> str:
    return f"{target.namespace}/{target.name}"


def _name(target: Service) -> str:
    return f"{target.name}.{target.namespace}"


def _check_host(daemon: LocalDaemon, target: Service, host: str) -> None:
    own = daemon.config.id
    if host not in ("", own):
        raise SetupError(f"--local promotes only the copy on this host, which is {own}", f"run the command on {host}")
    if not daemon.config.containers.overlay:
        hint = "bring the cluster back, or call the instance at its address"
        raise SetupError(f"--local needs the container network, which {own} does not have", hint)
    if not (runners.running_pid(daemon.layout) and lock.holder(overlay_runner.directory_of(daemon.layout))):
        hint = f"run {overlay_runner.how_to_start(daemon.layout, daemon.runner)}, and then this command again"
        raise SetupError(f"the daemon or the container process of {own} is not running", hint)
    if daemon.read("settings?consistency=strong", SettingsView) is not None:
        hint = f"run `discovery service promote {_name(target)} --host {own}`"
        raise SetupError("the cluster has a leader, so it decides which host is active", hint)


def _check_service(daemon: LocalDaemon, target: Service, roles: HostRoles) -> None:
    settings = daemon.config.containers
    projects = StateFile(daemon.layout.data_dir / host_names.PROJECTS_FILE, host_names.HostProjects()).value
    services = host_names.HostNames(projects.by_engine).services(settings.engines)
    copies = {
        f"{namespace_in(settings.environment, each.namespace)}/{each.name}" for each in services if each.is_in_project
    }
    if _key(target) not in copies or not roles.cluster.is_shared(target.namespace):
        hint = "write the name as SERVICE.PROJECT, and start its container first; `discovery project list` shows them"
        raise SetupError(f"{daemon.config.id} has no container of {_name(target)} in a shared project", hint)
    if roles.cluster.active_hosts.get(_key(target)) == REPLICATED:
        raise SetupError(f"{_name(target)} is replicated, so its copy on {daemon.config.id} gets calls already")
    if not roles.cluster.has_disputes:
        hint = "bring back enough nodes for a leader, or see docs/recovery.md"
        raise SetupError("--local needs the feature level 17, and this host has not seen the cluster reach it", hint)


def _warning(target: Service, roles: HostRoles) -> list[str]:
    last = roles.cluster.active_hosts.get(_key(target), "none")
    return [
        f"The copy of {_name(target)} on {roles.host} will take the calls of this host's containers.",
        f"The last active host that {roles.host} knows of is {last}, but another may have been promoted since.",
        "Nothing stops the other copies. If one takes writes too, you cannot merge their data, so make sure that they "
        "are down, and that this copy has the latest data.",
        f"If the returning cluster names another host than {roles.host}, no copy gets calls until you promote one.",
    ]


def _request(daemon: LocalDaemon, directory: Path, key: str) -> None:
    request = StateFile(directory / overlay_files.TAKEOVER, "")
    report = StateFile(directory / overlay_files.REPORT, InstalledNetwork())

    def is_served() -> bool:
        return report.refresh() and key in report.value.taken

    try:
        request.save(key)
        overlay_runner.upgrade(daemon.layout.data_dir)
        if not daemon.wait(is_served):
            hint = f"see `discovery status` and {overlay_files.LOG_HINT}. The promotion may still take effect"
            raise SetupError(f"the container process has not confirmed the promotion within {WAIT_S_MAX:g} s", hint)
    finally:
        request.path.unlink(missing_ok=True)  # a later start must not act on it
