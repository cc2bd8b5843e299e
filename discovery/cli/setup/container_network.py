"""The options ``--container-network`` and ``--environment``: what they need of a cluster, and what they change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.access import acl, host_tokens
from discovery.cli.common import output
from discovery.cli.setup import adoption, engine_survey, preflight
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.local import LocalDaemon
from discovery.client.http import path
from discovery.client.problem import format_problem
from discovery.config.schema import Containers
from discovery.containers.model.selection import Sources
from discovery.naming import environments
from discovery.reserved_keys.overlay_blocks import OverlayHosts

_ADDRESSES_OFF: Final = (
    "Service addresses are off. To turn them on, run `discovery settings --service-addresses` on a node."
)


@dataclass(frozen=True)
class NetworkOptions:
    """The command line.

    Args:
        environment: ``None`` keeps that of the host, and an empty string clears it.
        is_confirmed: do not ask before running containers lose access or names.
    """

    is_on: bool = True
    environment: str | None = None
    is_confirmed: bool = False

    def environment_after(self, current: Containers) -> str:
        """Return the environment of a host once these options are applied."""
        if not self.is_on:
            return ""
        return current.environment if self.environment is None else self.environment


def check_rules(rules: Sequence[str], environment: str, previous: str = "") -> None:
    """Raise SetupError if an edge's token has rules for containers, but none that fits the host's environment.

    Args:
        previous: the environment that the host leaves.
    """
    patterns = [rule.removeprefix(acl.CONTAINERS_PREFIX) for rule in host_tokens.container_rules(rules)]
    if not patterns or any(_fits(pattern, environment, previous) for pattern in patterns):
        return
    namespaces = ",".join(pattern.split(environments.SEPARATOR, 1)[-1] for pattern in patterns)
    command = f"discovery tokens join --edge --containers --namespace '{namespaces}'"
    needed = f"this host would leave the environment {previous}"
    if environment:
        command += f" --environment {environment}"
        needed = f"the namespaces of {environment} start with {environments.namespace_in(environment, '')}"
    addition = "" if environment else " with --no-environment"
    message = f"the token of this edge allows containers only in {', '.join(patterns)}, but {needed}"
    raise SetupError(message, f"run `{command}` on a node, and the printed command here{addition}")


def _fits(pattern: str, environment: str, previous: str) -> bool:
    if not environment:
        return not previous or not pattern.startswith(environments.namespace_in(previous, ""))
    prefix = environments.namespace_in(environment, "")
    covers_all = pattern.endswith("*") and prefix.startswith(pattern.removesuffix("*"))
    return covers_all or pattern.startswith(prefix)


def confirm(daemon: LocalDaemon, current: Containers, wanted: NetworkOptions, engines: Sequence[str]) -> None:
    """List what the options do to the running containers of some engines. If they do anything, ask the user."""
    changed = replace(current, private_projects=wanted.is_on, environment=wanted.environment_after(current))
    if changed == current:
        return
    before = Sources.of(current)
    containers = []
    for url in engines:
        try:
            containers += engine_survey.running(url, reads_variables=before.registrator)
        except ConnectionError as error:
            raise SetupError(
                str(error), "nothing has changed. Start the engine, then run this command again"
            ) from error
    cluster = msgspec.convert(daemon.read("overlay"), OverlayHosts)
    plain_hosts = [
        host.name for host in cluster.hosts if not host.has_private_projects and host.name != daemon.config.id
    ]
    if lines := adoption.effects(containers, before, Sources.of(changed), cluster.openings, plain_hosts):
        preflight.confirm(lines, "change the container network", wanted.is_confirmed)


def finish(daemon: LocalDaemon) -> None:
    """Turn on service addresses if this host is the first to adopt the container network.

    After that, the setting is the operator's. An edge may not change it, so :func:`summary` has the command.
    """
    marker = daemon.layout.adoption_marker
    if not marker.exists():
        return
    if not daemon.is_edge and not _other_environments(daemon):
        with daemon.client() as client:
            response = client.write("PUT", path("settings"), {"service_addresses": True})
        if not response.ok:
            raise SetupError(f"cannot turn on service addresses: {format_problem(response)}", "run this command again")
    marker.unlink()


def _other_environments(daemon: LocalDaemon) -> set[str]:
    """Return those of the other hosts with the container network. An empty one stands for hosts without any."""
    networks = (agent.get("network") or {} for agent in daemon.agents() if agent["name"] != daemon.config.id)
    return {network.get("environment", "") for network in networks if network.get("has_private_projects")}


def summary(daemon: LocalDaemon) -> list[str]:
    """Return the lines that describe the container network of a host that has it."""
    lines = ["Compose projects are private: others reach only their labeled ports and those published beyond loopback."]
    others = _other_environments(daemon)
    if environment := daemon.config.containers.environment:
        lines.append(f"This host is in the environment {environment}, and reaches no container outside it.")
    elif others and "" not in others:
        output.warn(
            f"this host has no environment, so it reaches no container of {' or '.join(sorted(others))}; "
            "to give it one, run `discovery overlay add --container-network --environment NAME`"
        )
    if not daemon.read("settings").get("service_addresses"):
        lines.append(_ADDRESSES_OFF)
    return lines
