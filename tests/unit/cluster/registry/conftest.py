"""The in-process cluster fixtures, which the feed, lease and registry tests share."""

from tests.unit.registry.fixtures import *  # noqa: F403
