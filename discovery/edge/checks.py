"""Assemble the check runner of an edge."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from discovery.api.agents import check_results
from discovery.catalog.active_checks import StoredChecks
from discovery.checks.allowlist import Allowlist
from discovery.checks.runner import Backend, Runner, State
from discovery.config.schema import Config
from discovery.system import shared_range


def create(
    replica: State,
    config: Config,
    address: Callable[[], str],
    post: Callable[[str, bytes], Awaitable[object]],
    fatal: Callable[[str, BaseException], object],
) -> Runner:
    """Return a runner that sends its results to a node.

    Args:
        address: returns the agent's advertised address.
        post: sends a JSON body to a path of a node, with the edge's own token. Raises RegistryError.
    """
    path = f"/api/v1/agents/{replica.node_id}/checks"
    backend = Backend(
        address,
        StoredChecks(),
        lambda report: post(path, msgspec.json.encode(report)),
        results_max=check_results.RESULTS_MAX,
        renewals_max=check_results.RENEWALS_MAX,
        runs_scripts=config.checks.scripts,
    )
    return Runner(replica, backend, Allowlist(config.checks.allow, is_in_shared_range=shared_range.has_host), fatal)
