"""A restore into a cluster whose hosts have blocks of the overlay."""

import pytest

from discovery.base.command import Failure, Meta, Put, Stage, StartHistory, Written, encode
from discovery.base.feature_levels import ROUTES
from discovery.base.reserved_keys import overlay_blocks
from discovery.cluster.store.snapshot import backup


@pytest.mark.parametrize(("level", "outcome"), [(ROUTES - 1, Failure), (ROUTES, Written)])
def test_blocks_do_not_make_a_cluster_occupied(new_log, level, outcome):
    saved, fresh = new_log(), new_log()
    saved(StartHistory("h1"))
    fresh(StartHistory("h2"))
    fresh(Put(overlay_blocks.KEY, b"{}"))
    head = backup.header(saved.store.snapshot(), version="1", node="n1", zone="cluster.local", time_ms=1)
    frames = b"".join(backup.Reader().push(b"".join(backup.write(saved.store.snapshot(), head))))

    applied = fresh.store.apply(encode(Stage(5, 0, frames)), Meta(99, 1, fresh.time_ms, level))

    assert isinstance(applied.result, outcome)
