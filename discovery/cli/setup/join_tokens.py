"""Create join tokens, and find one in the text that a user pasted."""

from __future__ import annotations

import json
import re
import secrets
import time
from http import HTTPStatus
from typing import Final

from discovery.cli.common import output
from discovery.client.http import API, Client
from discovery.core import join_token
from discovery.core.join_token import JoinToken, Role

DEFAULT_TTL_S: Final = 24 * 3600.0
_COMMAND_WORDS: Final = re.compile(r"^\W*(?:sudo\s+)?discovery\s+join\s|(?<!\S)--(?:edge|systemd)(?!\S)")


def create(node: Client, role: Role, ttl_s: float) -> JoinToken:
    """Create a join token that names the current voters, live ones first. Raises Unreachable; exits if refused."""
    members = output.require_success(node.get(f"{API}cluster")).json()["members"]
    ca = output.require_success(node.get(f"{API}join/ca")).json()["ca"]
    voters = [member for member in members if member["role"] != "learner" and member["http"]]
    servers = tuple(member["http"] for member in sorted(voters, key=lambda member: not member["alive"]))
    body = {"name": f"join-{role}-{secrets.token_hex(4)}", "allow": [join_token.RULES[role]], "ttl": ttl_s}
    expires = int(time.time() + ttl_s)
    not_applied = frozenset({HTTPStatus.SERVICE_UNAVAILABLE})
    response = node.send("POST", f"{API}tokens", json.dumps(body).encode(), failover_on=not_applied)
    secret = output.require_success(response).json()["token"]
    return JoinToken(role, servers, join_token.fingerprint(ca), secret, expires)


def command(token: JoinToken, systemd: bool = False) -> str:
    """Return the command that joins a host with a token."""
    flags = ["--edge"] * (token.role == "edge") + ["--systemd"] * systemd
    return " ".join(["discovery join", join_token.encode(token), *flags])


def parse(text: str) -> JoinToken:
    """Decode a join token, or the whole :func:`command` around one. Raises InvalidInput."""
    return join_token.decode(_COMMAND_WORDS.sub("", text))
