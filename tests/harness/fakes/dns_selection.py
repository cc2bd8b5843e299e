"""Observes which instances DNS selects, by counting the responses to many queries."""

from collections import Counter
from collections.abc import Callable, Sequence

import dnslib

from discovery.base.model import Instance, Service
from discovery.base.traffic.selection import Position
from discovery.dns.protocol import name
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import ZONE, Registry, query_packet, responder

Answer = tuple[str, ...]
"""The data of the records in an answer section, in order."""


def answer_shares(send: Callable[[bytes], bytes | None], packet: bytes, queries: int) -> dict[Answer, float]:
    """Send a query many times, and return the percentage of the responses that had each answer."""
    shares: dict[Answer, float] = {}
    for reply, count in Counter([send(packet) for _ in range(queries)]).items():
        answer = tuple(str(record.rdata) for record in dnslib.DNSRecord.parse(reply).rr)
        shares[answer] = shares.get(answer, 0) + 100 * count / queries
    return shares


def selected_groups(
    service: Service,
    specs: Sequence[Instance],
    position: Position,
    tags: Sequence[str] = (),
    port: str | None = None,
    queries: int = 1000,
) -> dict[frozenset[str], float]:
    """Return the instance IDs of each group that a worker serves, and the group's percentage of the answers.

    Groups with the same instances count as one, and a group with less than ``200 / queries`` percent can be missed. A
    name without records has no group.

    Args:
        specs: at most 12 instances of the service. Each needs its own IPv4 address and its own label.
        port: the name of a TCP port to query with SRV. Without it, the query is for A.
    """
    server = responder(Registry().put(service, *specs), DnsSettings(node=position.agent, locality=position.locality))
    labels = [f"_{port}", "_tcp"] if port else []
    labels += [*tags, "_tag"] if tags else []
    domain = f"{service.name}.{service.namespace}.svc.{ZONE}"
    packet = query_packet(".".join([*labels, domain]), "SRV" if port else "A", edns=1232)
    ids = {key: spec.id for spec in specs for key in (*spec.addresses, f"{name.hostname(spec)}.{domain}.")}
    groups: dict[frozenset[str], float] = {}
    for answer, share in answer_shares(server.handle_datagram, packet, queries).items():
        if group := frozenset(ids[data.split()[-1]] for data in answer):
            groups[group] = groups.get(group, 0) + share
    return groups
