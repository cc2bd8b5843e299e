"""Tell a client on another host that it has registered a loopback address.

The registration is accepted, because such an address can stand for a program that every host runs.
"""

from collections.abc import Iterable
from typing import Final

from discovery.api.request.context import Call
from discovery.base.reserved_keys.agents import is_loopback

NOTE: Final = "X-Registry-Note"


def notes(call: Call, addresses: Iterable[str]) -> tuple[str, ...]:
    """Return a note if a remote client registers a loopback address, unless the cluster itself is on loopback."""
    for address in addresses:
        if not is_loopback(address):
            continue
        is_on_this_host = call.caller.is_local or is_loopback(call.caller.agent_address)
        if not is_on_this_host:
            remedy = "register an address that other hosts reach"
            return (f"{address} is a loopback address, which leads each caller to its own host; {remedy}",)
    return ()


def headers(call: Call, addresses: Iterable[str]) -> dict[str, str]:
    """Return the note as a header, for a response that has no body."""
    found = notes(call, addresses)
    return {NOTE: found[0]} if found else {}
