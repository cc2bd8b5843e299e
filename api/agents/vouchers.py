"""Vouchers, with which an edge restores the entries of its clients without storing their tokens.

A voucher is ``NAME.CREATED.MAC``. It shows that an edge has held a secret of a token, and survives the rotation of
that token. It counts only in a correction from that edge, which also needs the edge's own token. Edges never get the
key of the MAC, so they cannot make a voucher for another token.
"""

import hmac
import time

import msgspec
from aiohttp import hdrs, web
from msgspec.structs import replace

from discovery.api.handlers import tokens
from discovery.api.request.context import UNCACHED_WRITE, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import requests
from discovery.base.access import acl, token_lifecycle
from discovery.base.access.token_lifecycle import voucher_subject
from discovery.base.credentials.tokens import new_key
from discovery.base.errors import Forbidden, Unauthorized
from discovery.base.model import Token
from discovery.base.reserved_keys.agents import FILE_CLIENT, Caller
from discovery.cluster.registry.token_index import INVALID_VOUCHER, token_of_voucher


class Issued(msgspec.Struct):
    """A voucher for the token of the request."""

    voucher: str


def _sign(token: Token, agent: str) -> str:
    subject = voucher_subject(token)
    return subject + hmac.new(token.voucher_key, f"{subject}{agent}".encode(), "sha256").hexdigest()


def require_edge_itself(call: Call) -> Caller:
    """Return the caller, unless it is not the edge in the path but one of its clients. Raises Forbidden."""
    name, caller = requests.label("name", call.parameters["name"]), call.caller
    if (caller.agent, caller.address, caller.place) != (name, FILE_CLIENT, "host"):
        require_agent(call, name)
        raise Forbidden(f"only the edge {name} itself may send this request")
    return caller


async def issue(call: Call) -> web.StreamResponse:
    """Give an edge a voucher for the token of one of its clients. Only that edge sends this."""
    agent = require_edge_itself(call).agent
    secret = call.app.tokens.verify(call.request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer "))
    token = None if secret is None else call.store.token(token_lifecycle.name_of(secret.name))
    if secret is None or token is None or token_lifecycle.is_expired(secret, time.time() * 1000):
        raise Unauthorized("a voucher needs a valid token of the cluster")
    if not token.voucher_key:
        token, _ = await tokens.change(call, token.name, _with_key)
        if voucher_subject(token) != voucher_subject(secret):
            raise Unauthorized("this token was revoked")
    return call.json_response(Issued(_sign(token, agent)), UNCACHED_WRITE)


def _with_key(token: Token, now_ms: int) -> Token:
    return replace(token, voucher_key=token.voucher_key or new_key())


async def redeem(call: Call, voucher: str, agent: str) -> acl.Access:
    """Return the permissions of a request together with those of a voucher's token. Raises Forbidden, Unavailable."""
    if call.access is acl.FULL:
        return call.access
    await call.registry.barrier()
    token = token_of_voucher(call.store, voucher)
    if not (token.voucher_key and hmac.compare_digest(_sign(token, agent).encode(), voucher.encode(errors="replace"))):
        raise Forbidden(INVALID_VOUCHER)
    return acl.Access((*call.access.rules, *filter(None, map(acl.parse_rule, token.rules))), token.name)
