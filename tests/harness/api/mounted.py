"""Let a test of all interfaces cover those of the integrations that are mounted, so that any of them can be removed."""

from discovery import mounts


def is_mounted(integration: str) -> bool:
    return integration in mounts.INTEGRATIONS


def if_mounted[Case](integration: str, *cases: Case) -> tuple[Case, ...]:
    """Return the cases of a parametrized test that need an integration, or none without it."""
    return cases if is_mounted(integration) else ()
