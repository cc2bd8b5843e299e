"""Read the labels that Compose and ``docker stack deploy`` put on their containers. No I/O."""

import contextlib
import re
from collections.abc import Iterable, Mapping
from typing import Final

from discovery.base.model import OWN_SERVICE, is_name
from discovery.base.naming import environments
from discovery.base.syntax import inputs

PROJECT: Final = "com.docker.compose.project"
STACK: Final = "com.docker.stack.namespace"
SWARM_SERVICE: Final = "com.docker.swarm.service.name"
_REPLICATED: Final = "discovery.replicated"
_PRIORITY: Final = "discovery.priority"
_SERVICE: Final = "com.docker.compose.service"
_NUMBER: Final = "com.docker.compose.container-number"
_ONE_OFF: Final = "com.docker.compose.oneoff"
_HOOK: Final = "com.docker.compose.hook"
_PODMAN_COMPOSE: Final = "io.podman.compose.project"
_PODMAN_RUN_NAME: Final = re.compile(r".+_tmp\d+")


def with_one_off_label(labels: Mapping[str, str], name: str, networks: Iterable[str]) -> Mapping[str, str]:
    """Return a container's labels, with that of ``compose run`` if it runs once for its project in another way."""
    if _PODMAN_COMPOSE in labels:  # it copies the labels of the first replica
        runs_once = _PODMAN_RUN_NAME.fullmatch(name) is not None
    elif PROJECT not in labels or _NUMBER in labels or SWARM_SERVICE in labels:
        runs_once = False
    else:
        # Before Compose 5.5.1, only its network tells a hook from any container of an image that Compose has built.
        is_on_own_network = any(network.rpartition("_")[0] == labels[PROJECT] for network in networks)
        has_own_service = any(label.startswith("discovery.service") for label in labels)
        runs_once = _HOOK in labels or (is_on_own_network and not has_own_service)
    return {**labels, _ONE_OFF: "True"} if runs_once else labels


def is_one_off(labels: Mapping[str, str]) -> bool:
    """Return whether ``compose run`` started the container. It has its service's labels but runs another command."""
    return labels.get(_ONE_OFF, "").lower() == "true"


def is_replicated(labels: Mapping[str, str]) -> bool:
    """Return whether a container's service may get calls on several hosts. Swarm places that of a stack itself."""
    with contextlib.suppress(inputs.InvalidValue):  # the parser of the labels reports it
        return STACK in labels or inputs.boolean(labels.get(_REPLICATED, "false").strip())
    return False


def is_standby(labels: Mapping[str, str]) -> bool:
    """Return whether a container is a copy that only a promotion may give its service's calls."""
    with contextlib.suppress(inputs.InvalidValue):  # the parser of the labels reports it
        return inputs.integer(labels.get(_PRIORITY, "0").strip()) > 0 and not is_replicated(labels)
    return False


def service_of(labels: Mapping[str, str]) -> tuple[str, str] | None:
    """Return the namespace and service name of a member of a Compose project or stack, or ``None``.

    An image that Compose built passes its project and service labels on to every container, but not a number.
    """
    if labels.get(STACK) and labels.get(SWARM_SERVICE):
        project, service = labels[STACK], labels[SWARM_SERVICE].removeprefix(f"{labels[STACK]}_")
    elif labels.get(PROJECT) and labels.get(_SERVICE) and (_NUMBER in labels or _ONE_OFF in labels):
        project, service = labels[PROJECT], labels[_SERVICE]
    else:
        return None
    namespace = dns_name(project)
    return f"{namespace}-project" if namespace == OWN_SERVICE[0] else namespace, dns_name(service)


def registered_as(labels: Mapping[str, str], environment: str) -> tuple[str, str] | None:
    """Like :func:`service_of`, with the namespace that the project has in an environment."""
    member = service_of(labels)
    return None if member is None else (environments.namespace_in(environment, member[0]), member[1])


def replica_of(labels: Mapping[str, str]) -> str:
    """Return a container's Compose project, service and number, or an empty string."""
    if _NUMBER not in labels or is_one_off(labels) or service_of(labels) is None:
        return ""
    return "/".join(labels.get(key, "") for key in (PROJECT, _SERVICE, _NUMBER))


def dns_name(text: str) -> str:
    """Convert any text to a valid namespace or service name. A valid name is returned unchanged.

    A name that is too long is shortened and ends in a digest, so that it stays distinct.
    """
    name = re.sub(r"[^a-z0-9_-]", "-", text.lower()).lstrip("-_").rstrip("-")
    return name if is_name(name) else environments.shortened(name, text)
