"""What a primary adds to a node: it applies the dynamic updates."""

from discovery.daemon.frontend.mounted import Role, Tasks
lazy from discovery.integrations.dns_primary.node_updates import UpdateHandler


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the tasks. An edge has none."""
    if role == "edge":
        return Tasks()
    return Tasks(updates=UpdateHandler)
