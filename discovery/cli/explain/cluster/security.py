"""Rules about certificates, tokens and their rotations. No I/O."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from operator import itemgetter
from typing import Final, Literal

from discovery.api.schema.responses.tokens import TokenView
from discovery.base.access import host_tokens, token_lifecycle
from discovery.base.conditions import RENEW_REMEDY
from discovery.base.credentials import rotation_plan
from discovery.base.text import counted
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding, NodeReport

CERTIFICATE_S_SOON: Final = 30 * 24 * 3600.0
CERTIFICATE_S_URGENT: Final = 7 * 24 * 3600.0
CERTIFICATE_USES: Final = {"peers": "Raft", "clients": "HTTPS"}
TOKEN_URGENT_S: Final = 24 * 3600.0
TOKEN_EARLY_S_MAX: Final = 3600.0
OVERLAP_URGENT_S: Final = 15 * 60.0
TOKENS_SHOWN_MAX: Final = 10


def check_access(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the nodes that this client may not read, unless its token is meant for only one."""
    for node in facts.reachable:
        if node.error_status and node.id not in facts.unchecked_nodes:
            what = f"denied access (HTTP {node.error_status}), so its certificates, disk and DNS were not checked"
            yield Finding("advice", node.id, what, cluster_token_remedy(facts))


def cluster_token_remedy(facts: ClusterFacts) -> str:
    """Return how to check all nodes."""
    if facts.pod is None:
        return "pass --token-file with a cluster token that may read; operator-token works only on its own node"
    command = f"{facts.pod.kubectl_exec} -- discovery status --token-file /dev/stdin <operator.token"
    return f"to check all nodes, run `{command}` (docs/deploy/kubernetes.md, Connect as the operator)"


def check_certificates(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the certificates that expire soon."""
    for node in facts.reachable:
        for expires, uses in _expiries(node):
            remaining_s = expires - node.now
            if remaining_s < CERTIFICATE_S_SOON:
                what = f"has a certificate that {_expiry_text(remaining_s)} ({' and '.join(sorted(uses))})"
                yield Finding(_urgency(remaining_s, CERTIFICATE_S_URGENT), node.id, what, RENEW_REMEDY)


def _expiries(node: NodeReport) -> list[tuple[float, list[str]]]:
    """Group a node's certificates by expiry time, because Raft and HTTPS often use the same one."""
    uses: dict[float, list[str]] = {}
    for labels, expires in node.metrics.get("discovery_tls_certificate_expiry_timestamp_seconds", ()):
        if expires > 0:
            uses.setdefault(expires, []).append(CERTIFICATE_USES.get(labels.get("shown_to", ""), "TLS"))
    return sorted(uses.items())


def _expiry_text(remaining_s: float) -> str:
    if remaining_s <= 0:
        return "has expired"
    days = int(remaining_s / 86_400)
    return f"expires in {counted(days, 'day') if days else 'less than a day'}"


def check_rotations(facts: ClusterFacts) -> Iterator[Finding]:
    """Report unfinished rotations of the CA or the cluster secret."""
    for credential, name in rotation_plan.NAMES.items():
        samples = (sample for node in facts.reachable for sample in node.metrics.get("discovery_rotation_phase", ()))
        if phase := max((value for labels, value in samples if labels.get("credential") == credential), default=0):
            what = f"is rotating its {name} (phase {phase:.0f} of 3), and nodes cannot join until that ends"
            yield Finding(
                "advice", "", what, f"if no command is running, finish with `{rotation_plan.COMMANDS[credential]}`"
            )


def check_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    """Yield the findings about tokens and old secrets that are about to expire.

    Each node's list of tokens is read, because a node knows only which secrets its own clients use. Only operators may
    list tokens, so for others the metrics supply the number.
    """
    nodes = sorted(facts.reachable, key=lambda node: -node.revision)
    expiring = int(max((count for node in nodes for count in node.values("tokens_expiring")), default=0))
    lists = [node.tokens for node in nodes if node.tokens]
    now = max((node.now for node in nodes), default=0.0)
    tokens = lists[0] if lists else ()
    due = [(token.name, token.expires) for token in tokens if token.state == "expiring" and token.expires]
    due.sort(key=itemgetter(1))
    for name, expires in due[:TOKENS_SHOWN_MAX]:
        left_s = _left_s(expires, now)
        remedy = f"run `discovery tokens rotate {name}`, or `discovery tokens extend {name} --ttl TIME`"
        yield Finding(
            _urgency(left_s, TOKEN_URGENT_S), "", f"has a token, {name}, that expires in {_time_left(left_s)}", remedy
        )
    if (unnamed := len(due[TOKENS_SHOWN_MAX:]) if lists else expiring) > 0:
        count = f"{unnamed}{' more' if lists else ''}"
        what = f"has {count} token that expires soon" if unnamed == 1 else f"has {count} tokens that expire soon"
        yield Finding(
            "advice", "", what, "run `discovery tokens list` as an operator, then `discovery tokens rotate` or `extend`"
        )
    yield from _old_secrets(lists, now)


def _old_secrets(lists: Sequence[Sequence[TokenView]], now: float) -> Iterator[Finding]:
    secrets = [(token.name, old) for tokens in lists for token in tokens for old in token.old_secrets]
    unfinished = {name for name, old in secrets if old.expires is None}
    for name in sorted(unfinished)[:TOKENS_SHOWN_MAX]:
        what = f"has a token, {name}, whose rotation was not finished, so its old secret does not expire"
        yield Finding("advice", "", what, f"run `discovery tokens rotate {name}` again")
    finished = ((name, old) for name, old in secrets if name not in unfinished)
    used = sorted((old.expires, name) for name, old in finished if old.expires and old.last_used)
    first_ends = {name: expires for expires, name in reversed(used)}
    for name in sorted(first_ends, key=first_ends.__getitem__)[:TOKENS_SHOWN_MAX]:
        left_s = _left_s(first_ends[name], now)
        what = f"has clients that still use an old secret of the token {name}, which expires in {_time_left(left_s)}"
        remedy = f"give them the new one, or allow more time with `discovery tokens extend {name} --overlap TIME`"
        yield Finding(_urgency(left_s, OVERLAP_URGENT_S), "", what, remedy)


def _urgency(left_s: float, urgent_s: float) -> Literal["problem", "advice"]:
    return "problem" if left_s <= urgent_s else "advice"


def _left_s(timestamp: str, now: float) -> float:
    return datetime.fromisoformat(timestamp).timestamp() - now


def _time_left(seconds: float) -> str:
    for unit, length_s in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{round(seconds / length_s)} {unit}"
    return "less than 2 minutes"


def check_token_dates(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the tokens that a wrong clock has dated."""
    now = max((node.now for node in facts.nodes), default=0.0)
    if names := [token.name for token in facts.tokens if _is_dated_ahead(token, now)]:
        what = f"has {counted(len(names), 'token')} dated in the future, which may last too long: {', '.join(names)}"
        yield Finding("advice", "", what, "a clock was or is wrong; run `discovery tokens revoke NAME` for each")


def _is_dated_ahead(token: TokenView, now: float) -> bool:
    if token.created is None or token.expires is None:
        return False
    return token.expires > token.created and _left_s(token.created, now) > TOKEN_EARLY_S_MAX


def check_key_readers(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the tokens that read every key only because ``read`` used to. Those of a login are their issuer's."""
    names = [token.name for token in facts.tokens if token.should_narrow and token.state != "expired"]
    if names := [name for name in names if not token_lifecycle.login_issuer(name)]:
        count = counted(len(names), "token")
        what = f"has {count} that kept the right to read every key in an upgrade: {', '.join(names)}"
        remedy = (
            "run `discovery tokens change NAME` with the rules in `discovery tokens list`, but without read:key:*. "
            "If its program reads keys, add --allow 'read:key:PREFIX*'; for an edge, add --allow register:system/agents"
        )
        yield Finding("advice", "", what, remedy)


def check_host_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the tokens that outlive their hosts."""
    tokens = {token.name: token.allow for token in facts.tokens if not token.expires}
    edges = [agent.name for agent in facts.agents if agent.role == "edge"]
    if names := host_tokens.orphans(tokens, [member.id for member in facts.members], edges):
        what = f"has {counted(len(names), 'valid token')} of hosts that are gone: {', '.join(names)}"
        yield Finding("advice", "", what, "run `discovery tokens revoke NAME` for each that is no longer in use")
