"""The feature level that an edge announces."""

from aiohttp import web

from discovery.api.schema import codec
from discovery.base import feature_levels
from discovery.base.errors import Conflict
from discovery.cluster.feed.edge_frames import LEVEL_HEADER


def require_floor(announced: str) -> None:
    """Raise Conflict if the feature level in an edge's request is below the floor. It would misread the state."""
    if codec.decimal(LEVEL_HEADER, announced) < feature_levels.FLOOR:
        raise Conflict(feature_levels.refusal("this edge"))


def expects_secrets(request: web.BaseRequest) -> bool:
    """Return whether an edge needs the secrets of its checks in the feed, because it cannot ask for them."""
    return codec.decimal(LEVEL_HEADER, request.headers.get(LEVEL_HEADER, "0")) < feature_levels.OWN_SECRETS
