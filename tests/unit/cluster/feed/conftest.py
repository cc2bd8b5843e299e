"""The in-process cluster fixtures, which the feed, lease and registry tests share."""

from tests.unit.cluster.registry.fixtures import *  # noqa: F403
