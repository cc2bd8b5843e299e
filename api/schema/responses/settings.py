"""The response type for the cluster's settings."""

from discovery.base.reserved_keys.agents import ClusterSettings


class SettingsView(ClusterSettings, frozen=True):
    """The settings as a command reads them. Unlike stored ones, they can have the values of a newer server."""

    consul_ids: str = "cluster"  # type: ignore[assignment]
    check_targets: str = "any"  # type: ignore[assignment]
