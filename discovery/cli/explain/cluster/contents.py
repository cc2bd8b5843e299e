"""Rules about what the registry holds: its syncs, quotas, eviction brakes and disputed IDs. No I/O."""

from collections.abc import Iterator
from typing import Final

from discovery.base.reserved_keys import sync_keys, sync_tokens
from discovery.base.text import counted
from discovery.cli.explain import rivals
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding

QUOTA_PERCENT_ADVICE: Final = 80
QUOTA_PERCENT_PROBLEM: Final = 95


def check_syncs(facts: ClusterFacts) -> Iterator[Finding]:
    """Report failing syncs as advice, because the cluster itself works."""
    for sync in facts.syncs:
        if sync.stale or sync.reason:
            what = f"has a failing sync, {sync.sync}: {sync.reason or 'it does not reach its source'}"
            yield Finding("advice", "", what, "run `discovery sync status`")
        elif not sync.connected:
            what = f"has a sync, {sync.sync}, that is starting, has stopped or cannot connect"
            remedy = "start it. If it runs, its log names the cause, such as a missing route or a revoked token"
            yield Finding("advice", "", what, remedy)


def check_sync_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the Kubernetes syncs that have stopped. Once their leases have ended, only their tokens remain."""
    listed = {sync.sync for sync in facts.syncs}
    kinds = {name.partition("/")[0] for name in listed}
    for token in facts.tokens:
        if token.name == sync_tokens.CHART_NAME and kinds.isdisjoint((sync_keys.KUBERNETES, sync_keys.EXPORT)):
            what = "has a token for the Helm chart's sync, which is not running or cannot connect"
            yield Finding("advice", "", what, "read the log of its pods; to remove it, upgrade with sync.enabled=false")
        is_for_export = token.name != sync_tokens.CHART_NAME and sync_tokens.EXPORT_RULE in token.allow
        if is_for_export and sync_keys.EXPORT not in kinds:
            what = "has a token for an export to Kubernetes, which is not running, so pods keep their last endpoints"
            remedy = f"start it, or read its log; if it was removed, run `discovery tokens revoke {token.name}`"
            yield Finding("advice", "", what, remedy)
        for cluster in sync_tokens.clusters(token.allow):
            importer = f"{sync_keys.KUBERNETES}/{cluster}"
            exporter = f"{sync_keys.EXPORT}/{cluster}"
            if listed.isdisjoint((importer, exporter)):
                what = f"has a token for the sync {importer}, which is not running or cannot connect"
                remedy = f"read the log of its pods; if it was removed, run `discovery tokens revoke {token.name}`"
                yield Finding("advice", "", what, remedy)


def check_quotas(facts: ClusterFacts) -> Iterator[Finding]:
    """Report each quota once, from the node with the newest state."""
    nodes = [node for node in facts.reachable if node.quotas]
    newest = max(nodes, key=lambda node: node.revision, default=None)
    for quota in newest.quotas if newest else ():
        resource = quota.resource
        action = (
            "reduce the rate of writes" if resource.startswith("idempotency") else "remove what is no longer needed"
        )
        remedy = f"{action}; writes that exceed the quota fail (docs/reference/limits.md#quotas)"
        used = quota.used
        limit = quota.limit
        if (percent := 100 * used // limit) >= QUOTA_PERCENT_ADVICE:
            what = f"uses {percent}% of its {resource} quota ({used:,} of {limit:,})"
            yield Finding("problem" if percent >= QUOTA_PERCENT_PROBLEM else "advice", "", what, remedy)
        used = quota.token_used
        limit = quota.token_limit
        if 100 * used >= QUOTA_PERCENT_ADVICE * max(1, limit):
            token = quota.token or "name visible to operators only"
            what = f"has a token ({token}) that uses {used:,} of its share of {limit:,} {resource}"
            yield Finding("advice", "", what, remedy)


def check_rivals(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the instance IDs that two live processes use, as advice, because the cluster itself works."""
    found = facts.outages.rivals if facts.outages else []
    for rival in found[: rivals.LISTED_MAX]:
        name = f"{rival.namespace}/{rival.service}/{rival.id}"
        yield Finding("advice", "", f"has two live processes for {name}: {rivals.describe(rival)}", rivals.REMEDY)
    if len(found) > rivals.LISTED_MAX:
        what = f"has {counted(len(found) - rivals.LISTED_MAX, 'further ID')} with two live processes"
        yield Finding("advice", "", what, "see `outages.rivals` in `discovery status --json`")


def check_brakes(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the leases that eviction brakes hold back."""
    if braked := facts.cluster.braked:
        what = f"is holding back {counted(braked, 'expired lease')} because of eviction brakes (min_healthy)"
        yield Finding(
            "advice",
            "",
            what,
            "run `discovery services` (column HELD BACK), and check whether those instances are down",
        )
