"""The replicated state machine. It turns commands into results, changes and lease effects. No I/O."""

from discovery.cluster.store.snapshot.writer import Snapshot
from discovery.cluster.store.store import Outcome, Store, Totals

__all__ = ["Outcome", "Snapshot", "Store", "Totals"]
