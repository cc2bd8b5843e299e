"""Register and hold instances on the servers of earlier releases, and say what those cannot do."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.client.http import API, Client, Response, Unreachable
from discovery.model import HoldKind
from discovery.system.host import route_source
from discovery.traffic.holds import STATUS_OF

NO_EFFECT: Final = "the server did not tell which services are left without a ready instance; that needs 0.11.0"
NO_WEIGHTS: Final = "this command needs 0.10.0 or later on all servers"
BRIEF_MAINTENANCE: Final = (
    "this maintenance ends when an instance restarts, because not all servers run 0.10.0 or later"
)


def can_hold_by_status(instance: Mapping[str, Any], kind: HoldKind, resume: str | None, *, by_host: bool) -> bool:
    """Return whether a hold may start or end below feature level 14, where it replaces the instance's only status."""
    current = instance["status"]
    would_end_another = current != STATUS_OF[kind] and (resume or current == "maintenance")
    has_reporter = instance["lease"] or instance.get("checks") or instance.get("node")
    would_become_ready = by_host and current == "not_ready" and not has_reporter  # at the end of the hold
    return not (would_end_another or would_become_ready)


def demanded_address(client: Client, response: Response) -> str | None:
    """Return the address to register with if the server demands one, as release 0.1.0 does.

    It is the one that reaches the server. For a server on loopback, the one that it advertises is preferred.
    """
    if not _demands_address(response):
        return None
    address = _source_for(response.server)
    if address is None or not ipaddress.ip_address(address).is_loopback:
        return address
    with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):
        with Client([response.server], client.token, client.timeout_s) as node:
            cluster = node.get(f"{API}cluster").json()
        members = {member["id"]: member for member in cluster["members"]}
        # An edge is not a member. Its host's address is the one that reaches the leader.
        member = members.get(cluster["node"]) or members[cluster["leader"]]
        return _source_for(f"//{member['raft']}") or address
    return address


def _demands_address(response: Response) -> bool:
    if response.status != HTTPStatus.BAD_REQUEST:
        return False
    try:
        return any(error["field"] == "address" and "required" in error["rule"] for error in response.json()["errors"])
    except (ValueError, LookupError, TypeError):
        return False


def _source_for(url: str) -> str | None:
    return route_source(urlsplit(url).hostname or "", 9, prefer_ipv4=True)
