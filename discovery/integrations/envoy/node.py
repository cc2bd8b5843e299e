"""The xDS server of a node. It is imported only if ``xds.listen`` is set, because HTTP/2 and protobuf cost memory."""

from discovery.api import auth
from discovery.base.config.schema import Config
from discovery.base.model import Token
from discovery.base.traffic.selection import Position
from discovery.cluster.registry.service import Registry
from discovery.integrations.envoy.xds.server import Server


def create(registry: Registry, config: Config, local_token: Token | None, position: Position) -> Server:
    """Return a server with the access rules of the node's HTTP API."""
    authorizer = auth.make_authorizer(registry, config.http.anonymous, local_token)
    return Server(registry, config.zone, authorizer, position=position)
