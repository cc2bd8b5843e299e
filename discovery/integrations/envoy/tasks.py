"""What Envoy adds to a node or an edge: the xDS server, which is loaded only if it is enabled."""

from discovery.base.errors import ConfigError
from discovery.daemon.frontend.mounted import Role, Tasks
lazy from discovery.integrations.envoy.edge import create as create_for_edge
lazy from discovery.integrations.envoy.node import create as create_for_node


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the xDS server, if it is enabled. Raises ConfigError."""
    if not has_xds:
        return Tasks()
    try:
        if role == "edge":
            return Tasks(xds=create_for_edge)
        return Tasks(xds=create_for_node)
    except Exception as error:  # a protobuf version that does not fit raises other types than ImportError
        raise ConfigError(f"cannot load the xDS server ({error}); install the package protobuf") from error
