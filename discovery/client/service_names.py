"""The names of services as users write them: ``SERVICE``, ``NAMESPACE/SERVICE`` or ``SERVICE.NAMESPACE``. No I/O."""

from typing import NamedTuple

from discovery.client import protocol


class Service(NamedTuple):
    """The namespace and name of a service."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def path(self, *segments: str) -> str:
        """Return the API path of the service, followed by any further segments."""
        return protocol.path("namespaces", self.namespace, "services", self.name, *segments)


def is_qualified(text: str) -> bool:
    """Return whether an argument names its namespace."""
    return "/" in text or "." in text


def parse(text: str, namespace: str) -> tuple[Service, str | None]:
    """Return the service that a text names, and the ID in ``NAMESPACE/SERVICE/ID``. Raises ValueError."""
    parts = text.strip().split("/")
    if len(parts) == 1:
        labels = parts[0].removesuffix(".").split(".")
        if len(labels) == 1 and "." in parts[0]:
            raise ValueError(f"{text!r} has no namespace after the dot; is a shell variable unset?")
        if len(labels) > 2 and labels[2].lower() != "svc":
            raise ValueError(f"{text!r} is not a service: use SERVICE or NAMESPACE/SERVICE")
        parts = [labels[1] if len(labels) > 1 else namespace, labels[0]]
    if len(parts) > 3 or not all(parts):
        raise ValueError(f"{text!r} must be SERVICE, NAMESPACE/SERVICE or NAMESPACE/SERVICE/ID")
    namespace, name = parts[:2]
    id = parts[2] if len(parts) == 3 else None
    return Service(namespace.lower(), name.lower()), id
