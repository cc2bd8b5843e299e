"""What the syncs add to a node: the cleanup after syncs that have died."""

from discovery.daemon.frontend.mounted import Role, Tasks
lazy from discovery.integrations.syncs.reaper import SyncReaper


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the tasks. An edge has none."""
    if role == "edge":
        return Tasks()
    return Tasks(loops=(("sync settings", SyncReaper),))
