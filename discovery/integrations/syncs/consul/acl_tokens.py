"""Read the ACL tokens of a Consul cluster, with their secrets and their translated rules."""

import functools
import re
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple
from urllib.parse import quote

import msgspec

from discovery.base import limits
from discovery.base.credentials.tokens import IMPORTED_SECRET
from discovery.integrations.syncs.consul import acl_rules
from discovery.integrations.syncs.consul.acl_rules import Grant, Translation
from discovery.integrations.syncs.consul.client import ConsulClient

ANONYMOUS: Final = "00000000-0000-0000-0000-000000000002"
_HIDDEN: Final = "<hidden>"
_NAME_WORDS: Final = re.compile(r"[a-z0-9]+")
_ACCESSOR_CHARS: Final = 8


class _Link(msgspec.Struct):
    """A reference to a policy or role."""

    id: str = msgspec.field(name="ID")


class _Variables(msgspec.Struct):
    """The variables of a templated policy. Unlike Consul's other fields, they are in lower case."""

    name: str = ""


class _Identity(msgspec.Struct, rename="pascal"):
    """A service identity, node identity or templated policy."""

    service_name: str = ""
    template_name: str = ""
    template_variables: _Variables | None = None
    datacenter: str = ""
    datacenters: list[str] | None = None


class _Role(msgspec.Struct, rename="pascal"):
    """The sources of a role's or token's rules."""

    policies: list[_Link] | None = None
    service_identities: list[_Identity] | None = None
    node_identities: list[_Identity] | None = None
    templated_policies: list[_Identity] | None = None


class _Token(_Role, rename="pascal"):
    """A token. ``rules`` are those of a legacy token."""

    accessor_id: str = msgspec.field(default="", name="AccessorID")
    secret_id: str = msgspec.field(default="", name="SecretID")
    description: str = ""
    roles: list[_Link] | None = None
    rules: str = ""
    expiration_time: datetime | None = None


class _Policy(msgspec.Struct, rename="pascal"):
    """A policy, and the datacenters that it is limited to."""

    name: str
    rules: str = ""
    datacenters: list[str] | None = None


class ConsulToken(NamedTuple):
    """A token to import.

    Args:
        name: its name here, which follows from its description and accessor ID.
        problem: why it cannot be imported, or an empty string.
    """

    accessor: str
    name: str
    secret: str
    expires: datetime | None
    translation: Translation
    problem: str = ""


_tokens_decoder: Final = msgspec.json.Decoder(list[_Token])
_token_decoder: Final = msgspec.json.Decoder(_Token)
_role_decoder: Final = msgspec.json.Decoder(_Role)
_policy_decoder: Final = msgspec.json.Decoder(_Policy)
_names_decoder: Final = msgspec.json.Decoder(list[str])


class TokenReader:
    """The ACLs of one datacenter. Reading secrets needs ``acl = "write"``. Each method may raise RequestFailed."""

    def __init__(self, consul: ConsulClient) -> None:
        self._consul = consul
        self._policy = functools.cache(self._read_policy)
        self._role = functools.cache(self._read_role)

    def accessors(self) -> list[str]:
        """Return the accessor IDs of all tokens except the anonymous one."""
        tokens = self._consul.get("/v1/acl/tokens").decode(_tokens_decoder)
        return sorted(token.accessor_id for token in tokens if token.accessor_id not in ("", ANONYMOUS))

    def read(self, accessor: str) -> ConsulToken:
        """Return one token."""
        token = self._consul.get(f"/v1/acl/token/{quote(accessor, safe='')}").decode(_token_decoder)
        translation, problem = Translation((), ()), ""
        try:
            roles = [self._role(link.id) for link in token.roles or ()]
            notes: list[str] = []
            result = acl_rules.translate([grant for role in (token, *roles) for grant in self._grants(role, notes)])
            translation = Translation(result.rules, (*result.notes, *notes))
        except ValueError as error:
            problem = str(error)
        if token.rules:
            problem = "it is a legacy token; upgrade it with `consul acl token update -upgrade-legacy`"
        if token.secret_id == _HIDDEN:
            problem = 'Consul hides its secret; use a token with acl = "write"'
        elif not IMPORTED_SECRET.fullmatch(token.secret_id):
            problem = "its secret is too short or has unsupported characters; give its clients a new token"
        return ConsulToken(accessor, _name(token), token.secret_id, token.expiration_time, translation, problem)

    @functools.cached_property
    def _datacenter(self) -> str:
        return self._consul.request("GET", "/v1/catalog/datacenters").decode(_names_decoder)[0]  # the nearest is first

    def _applies(self, datacenters: list[str] | None) -> bool:
        return not datacenters or self._datacenter in datacenters

    def _grants(self, role: _Role, notes: list[str]) -> Iterator[Grant]:
        """Yield the rules of a role or token, and add to ``notes`` what is left out."""
        for link in role.policies or ():
            yield from self._policy(link.id)
        for identity in (
            *(role.service_identities or ()),
            *(role.node_identities or ()),
            *(role.templated_policies or ()),
        ):
            if not self._applies([identity.datacenter] if identity.datacenter else identity.datacenters):
                continue
            if identity.template_name == "builtin/service" and identity.template_variables:
                yield from acl_rules.service_identity(identity.template_variables.name)
            elif identity.service_name:
                yield from acl_rules.service_identity(identity.service_name)
            elif identity.template_name in ("", "builtin/node", "builtin/dns"):
                yield from acl_rules.node_identity()
            else:
                notes.append(f"the templated policy {identity.template_name} is left out, because it is unknown here")

    def _read_policy(self, id: str) -> list[Grant]:
        policy = self._consul.get(f"/v1/acl/policy/{quote(id, safe='')}").decode(_policy_decoder)
        try:
            return acl_rules.parse(policy.rules) if self._applies(policy.datacenters) else []
        except ValueError as error:
            raise ValueError(f"cannot parse its policy {policy.name}: {error}") from None

    def _read_role(self, id: str) -> _Role:
        return self._consul.get(f"/v1/acl/role/{quote(id, safe='')}").decode(_role_decoder)


def _name(token: _Token) -> str:
    suffix = "".join(_NAME_WORDS.findall(token.accessor_id.lower()))[-_ACCESSOR_CHARS:]
    stem = "-".join(["consul", *_NAME_WORDS.findall(token.description.lower())])
    return f"{stem[: limits.LABEL_CHARS_MAX - _ACCESSOR_CHARS - 1].rstrip('-')}-{suffix}"
