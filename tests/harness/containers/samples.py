"""Sample container inspections for tests."""

from typing import Any

from discovery.containers.model.container import Container, parse_inspection

ID = "0123456789abcdef" * 4


def inspection(**changes: Any) -> dict[str, Any]:
    """Return the inspection of a running container of the service ``web``. ``changes`` replace top-level keys."""
    return {
        "Id": ID,
        "Name": "/web-1",
        "State": {"Status": "running", "Running": True, "Pid": 4711, "StartedAt": "2026-11-24T12:00:00Z"},
        "Config": {"Labels": {"discovery.service": "web", "discovery.port.http": "8080"}, "Hostname": ID[:12]},
        "HostConfig": {"NetworkMode": "default"},
        "NetworkSettings": {"Networks": {"bridge": {"IPAddress": "172.17.0.2", "GlobalIPv6Address": ""}}, "Ports": {}},
        **changes,
    }


def container(labels: dict[str, str] | None = None, **changes: Any) -> Container:
    """Return :func:`inspection` parsed, as if it came from an engine at ``/run/d.sock``."""
    if labels is not None:
        changes["Config"] = {"Labels": {"discovery.service": "web", **labels}, "Hostname": ID[:12]}
    return parse_inspection("/run/d.sock", inspection(**changes))
