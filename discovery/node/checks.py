"""Assemble the check runner of a node."""

from __future__ import annotations

from collections.abc import Callable

from discovery.api.agents import check_results
from discovery.catalog.active_checks import StoredChecks
from discovery.checks.allowlist import Allowlist
from discovery.checks.runner import Backend, Runner
from discovery.config.addresses import is_loopback
from discovery.config.schema import Config
from discovery.registry.service import Registry
from discovery.system import shared_range


def create(
    registry: Registry, config: Config, address: Callable[[], str], fatal: Callable[[str, BaseException], object]
) -> Runner:
    """Return a runner that writes its results through Raft. ``address`` returns the agent's advertised address."""
    backend = Backend(
        address,
        StoredChecks(),
        lambda report: check_results.apply(registry, report, registry.node_id),
        cluster=registry,
        runs_scripts=config.checks.scripts,
    )
    loopback_only = all(map(is_loopback, (*config.http.listen, config.raft.listen)))
    allowlist = Allowlist(config.checks.allow, loopback=loopback_only, is_in_shared_range=shared_range.has_host)
    return Runner(registry, backend, allowlist, fatal)
