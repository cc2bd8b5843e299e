"""What login adds to a node: the conditions about rules that protect nothing."""

from discovery.daemon.frontend.mounted import Role, Tasks
lazy from discovery.integrations.login.empty_rules import EmptyRules


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the tasks. An edge has none."""
    if role == "edge":
        return Tasks()
    return Tasks(monitors=(EmptyRules,))
