"""Temporary alias of :mod:`discovery.raft.core.engine`."""

import sys

from discovery.raft.core import engine

sys.modules[__name__] = engine
