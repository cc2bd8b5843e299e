"""The xDS server of an edge. It is imported only if ``xds.listen`` is set, because HTTP/2 and protobuf cost memory."""

from discovery.api import auth
from discovery.base.access import acl
from discovery.base.access.acl import Access
from discovery.base.config.schema import Config
from discovery.base.model import Token
from discovery.base.traffic.selection import Position
from discovery.daemon.edge.replica import Replica
from discovery.integrations.envoy.xds.server import Server
from discovery.integrations.envoy.xds.stream import Stream


class EdgeServer(Server):
    """An xDS server that serves the last known state during an outage, as the edge's DNS does.

    A node that loses the leader sends its clients to another node. An edge itself tries all nodes, and its clients
    usually have no other server.
    """

    def stale_error(self, stream: Stream) -> None:
        """Keep all streams, however old the state is."""


class _InheritingAuthorizer(auth.EdgeAuthorizer):
    """An authorizer that admits every stream while the cluster lets everybody read."""

    async def authenticate(self, text: str) -> Access:
        """Return the permissions of a token. Raises Unauthorized, Unavailable."""
        return await super().authenticate(text) if self.checks_reads else acl.FULL


def create(replica: Replica, config: Config, local_token: Token | None, position: Position) -> Server:
    """Return a server with the access rules of the edge's HTTP API."""
    authorizer = (
        _InheritingAuthorizer(replica, local_token)
        if config.http.anonymous == acl.INHERIT
        else auth.make_authorizer(replica, config.http.anonymous, local_token)
    )
    return EdgeServer(replica, config.zone, authorizer, position=position)
