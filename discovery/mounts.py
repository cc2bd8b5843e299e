"""The list of integrations. To remove one, delete its folder in ``integrations/`` and its line here.

An integration has a module for each process that it extends, so that a process loads only the parts that it runs.
"""

import importlib
from types import ModuleType
from typing import Final, Literal

type Part = Literal["routes", "names", "tasks", "commands", "run", "oci_hook"]
"""``routes`` extends the HTTP API, ``names`` a DNS worker, ``tasks`` a node or an edge, and ``commands`` the CLI.

``run`` adds a sidecar to ``discovery run``, and ``oci_hook`` is ``discovery oci-hook``, which starts without the CLI.
"""

INTEGRATIONS: Final[dict[str, tuple[Part, ...]]] = {
    "consul": ("routes", "names"),
    "eureka": ("routes",),
    "envoy": ("routes", "tasks", "commands", "run"),
    "traefik": ("routes", "tasks", "commands"),
    "syncs": ("routes", "tasks", "commands"),
    "login": ("routes", "tasks", "commands"),
    "dns_primary": ("names", "tasks"),
    "hooks": ("commands", "oci_hook"),
}


def load(part: Part) -> list[ModuleType]:
    """Import this part of every integration that has it. A daemon calls this only while it starts."""
    names = [name for name, parts in INTEGRATIONS.items() if part in parts]
    return [importlib.import_module(f"discovery.integrations.{name}.{part}") for name in names]
