"""The container tracker's settings, from the options of ``discovery track`` or from a daemon. No I/O."""

from typing import Final

import msgspec

lazy from discovery.base.config.schema import Containers

PRIVILEGED: Final = (
    "engines", "listen", "network", "compose", "registrator", "registrator_internal", "registrator_strict", "overlay",
    "overlay_public", "private_projects", "environment",
)  # fmt: skip
"""The settings that choose what the container process connects to and listens on, and which containers it opens."""


class TrackerSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The container tracker's settings. They are passed as JSON across versions, so field names must not change.

    Args:
        engines: the engine URLs, such as ``unix:///var/run/docker.sock`` or ``tcp://proxy:2375``.
        host: the name that identifies this host in registrations.
        host_address: the address registered for host networking and published ports.
        network: the preferred container network.
        namespace: the default for containers without a namespace label.
        ttl_s: the default for containers without a TTL label; ``None`` uses the registry's default.
        listen: ``HOST:PORT`` for ``/metrics``, ``/healthz`` and ``/events``; empty disables the listener.
        compose: whether Compose services are registered without labels.
        registrator: whether Registrator's variables and labels are read.
        registrator_internal: the same, with exposed ports and container addresses instead of published ones.
        registrator_strict: like ``registrator``, and no service is registered without its check.
        overlay: the range of the overlay; empty without one.
        agent: the name of the daemon, for the overlay.
        dns_listen: the DNS addresses of the daemon, which containers should use.
        overlay_public, private_projects, environment: the daemon's options of these names.
    """

    engines: tuple[str, ...]
    host: str
    host_address: str = ""
    network: str = ""
    namespace: str = "default"
    ttl_s: float | None = None
    listen: str = ""
    compose: bool = False
    registrator: bool = False
    registrator_internal: bool = False
    registrator_strict: bool = False
    overlay: str = ""
    agent: str = ""
    overlay_public: bool = False
    dns_listen: tuple[str, ...] = ()
    private_projects: bool = False
    environment: str = ""

    def with_options(self, options: Containers) -> TrackerSettings:
        """Return these settings with the :data:`PRIVILEGED` ones of a configuration."""
        return msgspec.structs.replace(self, **{name: getattr(options, name) for name in PRIVILEGED})


class ChildSettings(msgspec.Struct, frozen=True):
    """What a supervisor tells its tracker. The rest comes from the daemon's main process, at ``report_socket``."""

    report_socket: str
    log_format: str = "text"
    log_level: str = "info"
