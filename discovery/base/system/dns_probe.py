"""Check from a client's side that name servers answer. ``status``, ``explain`` and the drill share this check.

The query is ``id.server CH TXT`` (RFC 4892). It needs no zone, and shows if another server has taken the address.
"""

import contextlib
import selectors
import socket
import time
from collections.abc import Iterable, Sequence
from typing import Final

lazy import dnslib  # an idle container process needs no DNS library

from discovery.base.system import netlink, process
from discovery.base.traffic.name_servers import Agent, NameServer, of_agents

ATTEMPTS: Final = 6  # within the timeout, so that packet loss is not taken for a failure
ASK_TIMEOUT_S: Final = 1.0
_RESPONSE_BYTES_MAX: Final = 512


def name_servers(agents: Iterable[Agent]) -> list[NameServer]:
    """Return the name servers that this host can address, given the list of ``GET /api/v1/agents``."""
    own: set[str] = set()
    with contextlib.suppress(OSError):  # without netlink, the other hosts can still be checked
        own = {address.ip for address in netlink.addresses()}
    return list(of_agents(agents, own))


def ask(server: tuple[str, int], name: str, rtype: str, rclass: str) -> list[str]:
    """Return the data of the records in a server's answer. Raises OSError."""
    family = socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(ASK_TIMEOUT_S)
        sock.connect(server)
        sock.send(dnslib.DNSRecord.question(name, rtype, rclass).pack())
        response = sock.recv(_RESPONSE_BYTES_MAX)
    try:
        return [str(record.rdata).strip('"') for record in dnslib.DNSRecord.parse(response).rr]
    except dnslib.DNSError:
        return []


def failures(servers: Sequence[NameServer], timeout_s: float) -> dict[NameServer, str]:
    """Query all servers at once over UDP. Return the reason for each one that does not answer as its host."""
    # Each has its own socket. In a shared one, the packets for unreachable neighbors would fill the send buffer.
    batch = process.raise_file_limit() // 2
    reasons: dict[NameServer, str] = {}
    for first in range(0, len(servers), batch):
        reasons |= _query_all(servers[first : first + batch], timeout_s)
    return {server: reason for server, reason in reasons.items() if reason}


def _query_all(servers: Sequence[NameServer], timeout_s: float) -> dict[NameServer, str]:
    query = dnslib.DNSRecord.question("id.server", "TXT", "CH").pack()
    reasons = dict.fromkeys(servers, f"no response within {timeout_s:g} s")
    pending: dict[NameServer, socket.socket] = {}
    with contextlib.ExitStack() as sockets, selectors.DefaultSelector() as selector:
        for server in reasons:
            family = socket.AF_INET6 if ":" in server.ip else socket.AF_INET
            try:
                sock = sockets.enter_context(socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
                sock.connect((server.ip, server.port))
            except OSError as error:
                reasons[server] = error.strerror or str(error)
                continue
            selector.register(sock, selectors.EVENT_READ, server)
            pending[server] = sock

        for _ in range(ATTEMPTS):
            for sock in pending.values():
                with contextlib.suppress(OSError):  # the query counts as lost
                    sock.send(query)
            retry_at = time.monotonic() + timeout_s / ATTEMPTS
            while pending:
                ready = selector.select(retry_at - time.monotonic())
                if not ready:
                    break
                for key, _events in ready:
                    selector.unregister(key.fileobj)
                    server = key.data
                    reasons[server] = _read_failure(pending.pop(server), server.host)
    return reasons


def _read_failure(sock: socket.socket, host: str) -> str:
    """Read a response. Return what is wrong with it, or an empty string."""
    try:
        response = dnslib.DNSRecord.parse(sock.recv(_RESPONSE_BYTES_MAX))
    except OSError as error:
        return error.strerror or str(error)
    except dnslib.DNSError:
        return "the response is malformed"
    if response.header.tc:  # the rate limit has removed the answer
        return ""
    if response.header.rcode:
        return f"the response is {dnslib.RCODE.get(response.header.rcode)}"
    names = [str(record.rdata).strip('"') for record in response.rr]
    return "" if names == [host] else "another server responds"
