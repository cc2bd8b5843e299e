"""Create join tokens and login tokens, and find one in the text that a user pasted."""

import json
import os
import re
import secrets
import time
from collections.abc import Sequence
from datetime import datetime
from http import HTTPStatus
from typing import Final

import click
import msgspec

from discovery.base.access import acl, join_token
from discovery.base.access.join_token import JoinToken, Role
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.retry import server_list
from discovery.base.system import user_files
from discovery.cli.common import decoding, output
from discovery.client.http import API, Client
lazy from discovery.api.schema.responses.cluster import Cluster
lazy from discovery.api.schema.responses.join import Certificates
lazy from discovery.api.schema.responses.tokens import NewToken

NETWORK_FLAG: Final = "--container-network"
DEFAULT_TTL_S: Final = 24 * 3600.0
CONTAINERS_HINT: Final = "run `discovery tokens join --edge --containers` on a node, and the printed command here"
_COMMAND_WORDS: Final = re.compile(
    r"^\W*(?:sudo\s+)?discovery\s+(?:join|login)\s"
    r"|(?<!\S)--(?:no-)?(?:edge|systemd|container\S*|overlay\S*|environment=\S*)(?!\S)"
)


def invitation(node: Client) -> JoinToken:
    """Return a login token without a secret. Raises Unreachable, or exits.

    It names the external URL and the voters, live ones first.
    """
    members = decoding.read(node, f"{API}cluster", Cluster).members
    ca = decoding.read(node, f"{API}join/ca", Certificates).ca
    voters = [member for member in members if member.role != "learner" and member.http]
    servers = tuple(member.http for member in sorted(voters, key=lambda member: not member.alive))
    external = next(iter(server_list.external_urls(server_list.entries(voters))), "")
    if external:
        servers = (external, *servers)
    return JoinToken(join_token.LOGIN, servers, join_token.fingerprint(ca), "", external=external)


def limitation(token: JoinToken) -> str:
    """Return why a token does not work outside Kubernetes, with the remedy; or an empty string."""
    if not token.is_for_kubernetes:
        return ""
    if token.role == "node":
        return (
            "the nodes run in Kubernetes, so a host cannot join as another node. To add nodes, raise the chart's value "
            "`nodes`. To add a host, run `discovery tokens join --edge` in a node's pod"
        )
    if token.external:
        return ""
    return (
        f"this {token.noun} works only inside Kubernetes. For a host outside it, set the chart's values "
        f"`service.type` and `externalURL` (docs/deploy/kubernetes.md), and then run `{token.source}` again"
    )


def login_command(cluster: JoinToken, secret: str, expires: str | None) -> str:
    """Return the command that logs in with a cluster token.

    Args:
        cluster: an :func:`invitation`. Get it before the token is created, so that a failure does not lose the secret.
        expires: the token's expiry in RFC 3339 form, or ``None``.
    """
    expires_s = int(datetime.fromisoformat(expires).timestamp()) if expires else 0
    return f"discovery login {join_token.encode(msgspec.structs.replace(cluster, secret=secret, expires=expires_s))}"


def create(node: Client, role: Role, ttl_s: float, label: str = "", containers: Sequence[str] = ()) -> JoinToken:
    """Create a join token. It replaces the role's token with the same label. Raises Unreachable; exits if refused.

    Args:
        containers: the namespaces in which the host may register its containers. A node may do so in all.
    """
    cluster = invitation(node)
    name = f"join-{role}-{label or secrets.token_hex(4)}"
    if label:
        node.write("DELETE", f"{API}tokens/{name}")
    rules = [f"{acl.CONTAINERS_PREFIX}{namespace}" for namespace in containers if role == "edge"]
    body = {"name": name, "allow": [join_token.RULES[role], *rules], "ttl": ttl_s}
    expires = int(time.time() + ttl_s)
    not_applied = frozenset({HTTPStatus.SERVICE_UNAVAILABLE})
    response = node.send("POST", f"{API}tokens", json.dumps(body).encode(), failover_on=not_applied)
    secret = decoding.decode(output.require_success(response), NewToken).token
    token = msgspec.structs.replace(cluster, role=role, secret=secret, expires=expires, containers=bool(containers))
    if role == "node":  # a node must reach the members themselves
        members = tuple(server for server in token.servers if server != token.external)
        return msgspec.structs.replace(token, servers=members, external="")
    return token


def uses_systemd(node: Client) -> bool:
    """Return whether a server runs as a unit, so that new hosts should too. Raises Unreachable, or exits."""
    return decoding.read(node, f"{API}cluster", Cluster).systemd


def environments(node: Client) -> list[str]:
    """Return those of the hosts with the container network, where "" is none. Raises Unreachable, or exits."""
    hosts = decoding.read(node, f"{API}overlay", overlay_blocks.OverlayHosts).hosts
    return sorted({host.environment for host in hosts})


def overlay_flags(node: Client, environment: str | None = None) -> list[str]:
    """Return the options that give a new host the container network of the others. Raises Unreachable, or exits."""
    overlay = decoding.read(node, f"{API}overlay", overlay_blocks.OverlayHosts)
    if not overlay.hosts:
        return []
    flags = [NETWORK_FLAG]
    if overlay.range != overlay_blocks.DEFAULT_RANGE:
        flags.append(f"--overlay={overlay.range}")
    if environment:
        flags.append(f"--environment={environment}")
    return flags


def command(token: JoinToken, systemd: bool = False, overlay: Sequence[str] = ()) -> str:
    """Return the command that joins a host with a token. ``overlay`` has the :func:`overlay_flags`."""
    flags = []
    if token.role == "edge":
        flags.append("--edge")
    if systemd:
        flags.append("--systemd")
    if token.containers and NETWORK_FLAG not in overlay:
        flags.append("--containers")
    return " ".join(["discovery join", join_token.encode(token), *flags, *overlay])


def parse(text: str) -> JoinToken:
    """Decode a join token, or the whole :func:`command` around one. Raises InvalidInput."""
    return join_token.decode(_COMMAND_WORDS.sub("", text))


def read(argument: str | None, file: str | None, variable: str, *, is_login: bool = False) -> JoinToken:
    """Return the token in a command's argument, in a file, on stdin or in a variable. Exits with 2 if it is invalid."""
    if argument is not None and file is not None:
        raise click.UsageError("pass either TOKEN or --token-file, not both")
    file = "-" if argument == "-" else file
    kind = join_token.LOGIN if is_login else "node"
    noun = "login token" if is_login else "join token"
    source = f"`{join_token.SOURCES[kind]}` on a node prints one"
    try:
        text = argument or os.environ.get(variable, "")
        if file:
            text = user_files.read_credential(file, stdin=True)
        if not text.strip():
            raise click.UsageError(f"a {noun} is required; {source}")
        if is_login and "discovery-login-" not in "".join(text.split()):
            output.fail(f"this is not a login token, which starts with discovery-login-; {source}", code=2)
        token = parse(text)
    except user_files.InvalidFile as error:
        output.fail(str(error), code=2)
    except InvalidInput as error:
        output.fail(error.detail, code=2)
    if token.noun != noun:
        command = "login" if token.role == join_token.LOGIN else "join"
        output.fail(f"this is not a {noun}; {source}", code=2, hint=f"use this one with `discovery {command}`")
    return token
