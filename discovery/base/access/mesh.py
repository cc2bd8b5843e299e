"""The names and rules of the service mesh. No I/O."""

import re
from collections.abc import Collection, Mapping
from typing import Final

from discovery.base.model import InstanceRecord, is_name

PORT_PREFIX: Final = "mesh-"
"""A port with this prefix requires mutual TLS."""
METRICS_PORT: Final = "envoy-metrics"
"""The port on which a sidecar serves its metrics."""
UNNAMED_META: Final = ("mesh-protocol", "tcp")
"""The metadata of an instance whose port ``mesh-http`` leads to an unnamed port, which may have any protocol."""

FOLDER_VARIABLE: Final = "DISCOVERY_MESH_DIR"
IDENTITY_FILE: Final = "tls/identity.pem"
"""The certificate and the key of a service, relative to the folder of its sidecar."""
CHAIN_FILE: Final = "tls/cert.pem"
"""The same without the key, which Java would take for an invalid certificate."""
CA_FILE: Final = "tls/ca.pem"

ANY: Final = "*"
"""In ``allow_from``, ``NAMESPACE/*`` stands for every service of a namespace."""
SYSTEM_RULE: Final = "must not involve the namespace system, whose services have no identity"
_IDENTITY: Final = re.compile(r"spiffe://discovery/ns/([^/]+)/sa/([^/]+)")
_DNS_NAME: Final = re.compile(r"([^./]+)\.([^./]+)(?:\.svc(?:\.[^/]*)?|\.)?")


def identity(namespace: str, service: str) -> str:
    """Return the SPIFFE ID of a service."""
    return f"spiffe://discovery/ns/{namespace}/sa/{service}"


def qualify(text: str, namespace: str) -> str:
    """Convert a caller as users write it to the form of ``allow_from``. Check the result with :func:`caller_rule`.

    A bare name is in ``namespace``. The DNS name and the SPIFFE ID of a service stand for that service.
    """
    text = text.strip().lower() if text.isascii() else text
    if match := _IDENTITY.fullmatch(text):
        return f"{match[1]}/{match[2]}"
    if match := _DNS_NAME.fullmatch(text):
        return f"{match[2]}/{match[1]}"
    return text if "/" in text or text == ANY else f"{namespace}/{text}"  # a bare * could be meant as everyone


def caller_rule(entry: str) -> str | None:
    """Return the rule that an entry of ``allow_from`` violates, if any."""
    namespace, _, service = entry.partition("/")
    if is_name(namespace) and (service == ANY or is_name(service)):
        return SYSTEM_RULE if namespace == "system" else None
    if "," in entry:
        return "must be one caller: give several as a list"
    if namespace == ANY:
        return "must not stand for all namespaces: name each namespace, as in default/*"
    if ANY in entry:
        return "may have * only as the whole service name, as in default/*"
    if "@" in entry:
        return "must not be a service of another site, which has another CA"
    return "must be SERVICE, NAMESPACE/SERVICE or NAMESPACE/*"


def without_sidecar(instances: Mapping[str, InstanceRecord]) -> list[str]:
    """Return the sorted IDs of the instances without a mesh port. Nothing enforces ``allow_from`` for them."""
    return sorted(
        id
        for id, record in instances.items()
        if not any((port.name or "").startswith(PORT_PREFIX) for port in record.spec.ports)
    )


def admitting_entry(allow_from: Collection[str], caller: str) -> str | None:
    """Return the entry that admits ``caller`` (``NAMESPACE/SERVICE``), or ``None`` if the list refuses it."""
    return next((entry for entry in (caller, f"{caller.partition('/')[0]}/{ANY}") if entry in allow_from), None)
