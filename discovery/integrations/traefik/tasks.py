"""What Traefik adds to a node: the leader stores the meaning of names, and each node reports closed routers."""

from discovery.daemon.frontend.mounted import Role, Tasks
lazy from discovery.integrations.traefik.findings import RouteMonitor
lazy from discovery.integrations.traefik.keeper import RouteKeeper


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the tasks. An edge has none."""
    if role == "edge":
        return Tasks()
    return Tasks(loops=(("traefik routes", RouteKeeper),), monitors=(RouteMonitor,))
