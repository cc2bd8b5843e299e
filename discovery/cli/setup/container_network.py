"""Private projects and environments: what they need of a cluster, and what they change on a host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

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


def confirm(daemon: LocalDaemon, current: Containers, changed: Containers, is_confirmed: bool) -> None:
    """List what a change of the settings does to the running containers. If it does anything, ask the user."""
    before = Sources.of(current)
    after = Sources.of(changed)
    if before == after:
        return
    containers = []
    for url in changed.engines:
        try:
            containers += engine_survey.running(url, reads_variables=before.registrator)
        except ConnectionError as error:
            raise SetupError(
                str(error), "nothing has changed. Start the engine, then run this command again"
            ) from error
    cluster = msgspec.convert(daemon.read("overlay"), OverlayHosts)
    if lines := adoption.effects(containers, before, after, cluster.openings):
        preflight.confirm(lines, "change the container network", is_confirmed)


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
            "to give it one, run `discovery overlay add --environment NAME`"
        )
    if not daemon.read("settings").get("service_addresses"):
        lines.append(_ADDRESSES_OFF)
    return lines
