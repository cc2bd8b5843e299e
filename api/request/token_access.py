"""The permissions of a token, including the limits that apply to the token of an edge."""

import shlex
from collections.abc import Callable, Iterable
from typing import Final

from discovery.api.request.context import Call
from discovery.base.access import acl, host_tokens, stored_rules, token_lifecycle
from discovery.base.access.acl import EVERYTHING, Access, AccessTarget, Permission
from discovery.base.access.stored_rules import AGENT_RULE
from discovery.base.errors import Forbidden
from discovery.base.model import Instance, Token
from discovery.base.reserved_keys import edge_keys
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.traffic.reach import CONTAINER_ID


class TokenAccess(Access):
    """The permissions of a token: its own rules plus those of anonymous requests. ``token`` is the secret in use."""

    __slots__ = ("anonymous", "token")

    def __init__(self, token: Token, anonymous: Access, texts: Iterable[str]) -> None:
        rules = filter(None, map(acl.parse_rule, texts))
        super().__init__((*anonymous.rules, *rules), token_lifecycle.name_of(token.name))
        self.token: Final = token
        self.anonymous: Final = anonymous


class EdgeAccess(TokenAccess):
    """The permissions of an edge's token. While keys are kept off edges, only a rule for keys lets it read them.

    Attributes:
        is_bound: a join created the token, so it speaks for one edge and cannot write the service ``system/agents``.
        reads_keys: the keys that a request reads, if this object belongs to that request alone.
    """

    __slots__ = ("_container_rules", "_for_keys", "_hides_keys", "is_bound", "reads_keys")

    def __init__(self, token: Token, anonymous: Access, hides_keys: Callable[[], bool]) -> None:
        self.is_bound: Final = host_tokens.is_of_edge(token.name) and host_tokens.is_host_token(token.name, token.rules)
        own = [text for text in stored_rules.to_show(token.rules) if not (self.is_bound and text == AGENT_RULE)]
        keys_of_copy = [stored_rules.ALL_KEYS] if stored_rules.READ in own else []  # :meth:`allows` narrows them
        super().__init__(token, anonymous, [*own, *keys_of_copy])
        self.reads_keys: tuple[AccessTarget, ...] = ()
        self._hides_keys: Final = hides_keys
        texts = host_tokens.container_rules(token.rules) if self.is_bound else ()
        self._container_rules: Final = tuple(filter(None, map(acl.parse_rule, texts)))
        self._for_keys: Final = TokenAccess(token, anonymous, own)

    def allows(self, permission: Permission, target: AccessTarget = EVERYTHING) -> bool:
        """Return whether the edge has the permission on all of ``target``."""
        if target.key is not None and edge_keys.is_of_users(target.key, target.prefix) and self._hides_keys():
            return self._for_keys.allows(permission, target)
        return super().allows(permission, target)

    def remedy(self, permission: Permission, target: AccessTarget) -> str:
        """Return how to get a permission. Nobody should add a rule for keys to the token of an edge."""
        if target.key is None:
            return super().remedy(permission, target)
        rule = shlex.quote(target.rule(permission))
        return (
            f"it is an edge's own token. Run `discovery tokens create NAME --allow {rule}` on a node, "
            "and use that token here (CLI: --token-file)"
        )

    def registers_containers(self, namespace: str) -> bool:
        """Return whether a rule for containers covers the namespace. None covers the cluster's own."""
        is_covered = any(rule.covers_any_in(namespace, rule.level) for rule in self._container_rules)
        return is_covered and namespace != PERMISSION_TARGET.namespace

    def owns(self, instance: Instance) -> bool:
        """Return whether an instance is a container of this edge's host, in a namespace that its rules cover."""
        is_container = CONTAINER_ID in dict(instance.meta) and not (instance.node or instance.is_mirrored)
        is_on_host = host_tokens.of_edge(instance.host) == self.name
        return is_container and is_on_host and self.registers_containers(instance.namespace)

    def allows_any(self, permission: Permission) -> bool:
        """Return whether the edge has the permission on anything. It may always register an agent."""
        return permission == "register" or super().allows_any(permission)


def access_of(token: Token, anonymous: Access, hides_keys: Callable[[], bool]) -> TokenAccess:
    """Return the permissions of a secret. ``hides_keys`` returns whether keys are kept off edges."""
    is_of_edge = AGENT_RULE in token.rules and {"register", "operate"}.isdisjoint(token.rules)
    if is_of_edge:
        return EdgeAccess(token, anonymous, hides_keys)
    return TokenAccess(token, anonymous, stored_rules.to_show(token.rules))


def speaks_for(access: Access, agent: str | None) -> bool:
    """Return whether a client may act as an edge, or with ``None`` as any one edge."""
    if (
        isinstance(access, EdgeAccess)
        and access.is_bound
        and (agent is None or host_tokens.of_edge(agent) == access.name)
    ):
        return True
    return access.allows("register", PERMISSION_TARGET)


def require_follower(access: Access) -> None:
    """Check that a client may read the feed. Raises Forbidden.

    An edge that is no agent follows with the earlier meaning of ``read``, from its token or from ``http.anonymous``.
    It runs no checks, and gets no secrets.
    """
    if isinstance(access, TokenAccess) and stored_rules.added_by_upgrade(access.token.rules):
        return
    without_token = access.anonymous if isinstance(access, TokenAccess) else access
    if without_token is not acl.ANONYMOUS["read"]:
        require_edge(access)


def require_edge(access: Access) -> None:
    """Check that a client has all the permissions of an edge's token. Raises Forbidden."""
    may_have_keys = isinstance(access, EdgeAccess) or access.allows("read", acl.ALL_KEYS)
    if not (access.allows("read") and speaks_for(access, None) and may_have_keys):
        raise Forbidden(
            "only an edge may read this: run `discovery join` on its host, or pass it a token from "
            f"`discovery tokens create edges --allow read --allow {AGENT_RULE}`. Other programs can use /api/v1/watch"
        )


def require_agent(call: Call, agent: str) -> None:
    """Check that the client may act as an edge. Raises Unauthorized, Forbidden."""
    if speaks_for(call.access, agent):
        return
    if speaks_for(call.access, None):
        raise Forbidden(
            f"the token {call.access.name} speaks only for the edge that joined with it, not for {agent}: "
            "run `discovery join` on that host, or create a shared token with `discovery tokens create`"
        )
    call.require("register", PERMISSION_TARGET)
