"""Refuse edges that are older than the previous release. They would misread the state, and show secrets of checks."""

from discovery.api.schema import codec
from discovery.base import feature_levels
from discovery.base.errors import Conflict
from discovery.cluster.feed.edge_frames import LEVEL_HEADER


def require_floor(announced: str) -> None:
    """Raise Conflict if the feature level in an edge's request is below the floor."""
    if codec.decimal(LEVEL_HEADER, announced) < feature_levels.FLOOR:
        raise Conflict(feature_levels.refusal("this edge"))
