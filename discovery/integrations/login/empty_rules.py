"""Find the stored access rules that protect nothing, for ``discovery status``.

The API refuses such rules. They can still come from an earlier release or a backup, and an instance without a sidecar
can register after ``allow_from`` was set.
"""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.access import mesh, stored_rules
from discovery.base.conditions import Condition
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.base.reserved_keys.issuer_rules import EVERYONE, protects_nothing, with_condition
from discovery.base.text import brief
from discovery.cluster.registry.service import Registry
from discovery.integrations.login import issuers

_NAMES_MAX: Final = 3


class EmptyRules:
    """The conditions of a node's copy of the rules."""

    def __init__(self, registry: Registry) -> None:
        self._registry: Final = registry
        self._bare: dict[tuple[str, str, str, int], str] = {}  # by history, namespace, service and its index

    def conditions(self) -> Iterator[Condition]:
        """Yield at most one condition of each kind, so that they do not displace the host's own."""
        stored = issuers.find_all(self._registry.store)
        yield from filter(None, (login_condition(stored), keys_condition(stored)))
        if unprotected := self._unprotected():
            yield Condition(
                "allow_from",
                f"has instances without a sidecar, which allow_from does not protect: {brief(unprotected, _NAMES_MAX)}",
                "restart them with `discovery run --mesh`, or deregister them. "
                "For a service outside the mesh, run `discovery service set SERVICE --unset allow-from`",
            )

    def _unprotected(self) -> list[str]:
        """Describe each service that has callers and instances without a sidecar. Only changed ones are read again."""
        store = self._registry.store
        known = self._bare
        self._bare = {}
        for namespace, service in sorted(store.services_with_callers):
            key = (store.history, namespace, service, store.index_of_service(namespace, service))
            if key in known:
                self._bare[key] = known[key]
            else:
                self._bare[key] = brief(mesh.without_sidecar(store.instances(namespace, service)), _NAMES_MAX)
        return [f"{namespace}/{service} ({ids})" for (_, namespace, service, _), ids in self._bare.items() if ids]


def login_condition(stored: Sequence[Issuer]) -> Condition | None:
    """Return the condition of the issuers whose rules protect nothing, with the remedy for the first."""
    faulty = [issuer for issuer in stored if any(map(protects_nothing, issuer.allow))]
    if not faulty:
        return None
    names = brief((issuer.name for issuer in faulty), _NAMES_MAX)
    what = f"has login rules that test no claim besides iss and aud (issuer {names}), so this version ignores them"
    return Condition("login_rule", what, _remedy(faulty[0]))


def keys_condition(stored: Sequence[Issuer]) -> Condition | None:
    """Return the condition of the issuers that grant every key only because ``read`` used to."""
    names = [issuer.name for issuer in stored if stored_rules.added_by_upgrade(issuer.allow)]
    if not names:
        return None
    what = f"has login rules that kept the right to read every key in an upgrade (issuer {brief(names, _NAMES_MAX)})"
    remedy = (
        "repeat `discovery issuers add` with the settings in `discovery issuers list`, but with read:* in place of "
        "read and read:key:*. If the workloads read keys, add a rule with read:key:PREFIX*"
    )
    return Condition("login_keys", what, remedy, "advice")


def _remedy(issuer: Issuer) -> str:
    """Return the command that adds a condition. It repeats all settings, because it replaces them."""
    start = ["discovery", "issuers", "add", issuer.name]
    words = [*start, "--issuer", issuer.issuer, "--audience", issuer.audience, "--ttl", f"{issuer.ttl_ms / 1000:g}s"]
    words += ["--keys-url", issuer.keys_url] if issuer.keys_url else ["--keys", "FILE"]
    for rule in stored_rules.to_show(issuer.allow):
        words += ["--allow", with_condition(rule, "CLAIM=VALUE") if protects_nothing(rule) else rule]

    condition = f"For CLAIM=VALUE, write whom to admit, or {EVERYONE} for everyone at a private issuer"
    remedy = f"run `{shlex.join(words)}`. {condition}"
    if len(remedy) <= limits.CONDITION_CHARS_MAX:
        return remedy
    return (
        f"repeat `{shlex.join(start)}` with the settings in `discovery issuers list`, and add 'if CLAIM=VALUE' to each "
        f"of those rules. {condition}"
    )
