"""The names and rules of the service mesh. No I/O."""

from __future__ import annotations

from typing import Final

PORT_PREFIX: Final = "mesh-"
"""A port with this prefix requires mutual TLS."""
METRICS_PORT: Final = "envoy-metrics"
"""The port on which a sidecar serves its metrics."""

FOLDER_VARIABLE: Final = "DISCOVERY_MESH_DIR"
IDENTITY_FILE: Final = "tls/identity.pem"
"""The certificate and the key of a service, relative to the folder of its sidecar."""
CA_FILE: Final = "tls/ca.pem"


def identity(namespace: str, service: str) -> str:
    """Return the SPIFFE ID of a service."""
    return f"spiffe://discovery/ns/{namespace}/sa/{service}"
