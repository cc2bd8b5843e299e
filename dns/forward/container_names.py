"""Respond to the names that containers use for services: those of their project, and short ones.

:mod:`.project_names` and :mod:`.short_names` decide what a name means. These responses are never cached, because they
depend on the client.
"""

import random
from collections.abc import Callable, Collection, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.syntax.inputs import IPV4
from discovery.dns.forward import project_names, short_names
from discovery.dns.lookup.answer import not_ready
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import HEADER_BYTES, Query
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.deferred import Send
from discovery.dns.server.responder import Responder, WaitingQuery
from discovery.dns.zone.instance import address_rdata
from discovery.dns.zone.zone import Zone

_CONTAINER_TTL_S: Final = 1
_NAME_AT: Final = HEADER_BYTES - 2  # relative to the end of the ID


class ContainerNameHandler:
    """The container names of one worker.

    Args:
        zone: returns the worker's zone, or ``None`` before the first sync.
        target: returns the outside name to which a response leads, as that of an external service does, or ``None``.
        forward: completes such a response.

    Attributes:
        search_domains: those of the host, which its containers have too.
    """

    def __init__(
        self,
        responder: Responder,
        zone: Callable[[], Zone | None],
        clock: Callable[[], float],
        target: Callable[[Query, Response], Labels | None],
        forward: Callable[[Query, bytes, Response, Labels, str, Send], bytes],
    ) -> None:
        self._responder = responder
        self._zone = zone
        self._clock = clock
        self._target = target
        self._forward = forward
        self.search_domains: Collection[Labels] = ()
        self._hosts_version = 0
        self._newcomers = project_names.Newcomers()
        responder.lacks_rules = lambda hosts, client: self._newcomers.lacks_rules(hosts, client, clock())

    def follow_projects(self) -> bool:
        """Catch up with the hosts, and return whether a project may have taken a name."""
        zone = self._zone()
        if zone is None or not zone.hosts.private_environments or zone.hosts.version == self._hosts_version:
            return False
        self._hosts_version = zone.hosts.version
        self._newcomers.forget_identified(zone.hosts)
        return True

    def is_short_name(self, body: bytes) -> bool:
        """Return whether the name of a query without its ID is completed."""
        zone = self._zone()
        if zone is None or not zone.hosts.have_containers:
            return False
        labels, _ = name.read(body, _NAME_AT)
        return short_names.complete(zone, labels) is not None

    def may_be_of_project(self, labels: Labels) -> bool:
        """Return whether the meaning of a name depends on the client's project."""
        zone = self._zone()
        if labels[1:] in self.search_domains:
            labels = labels[:1]
        return zone is not None and project_names.may_be_of_project(zone.hosts, labels)

    def answer_project_name(self, query: Query, packet: bytes, host: str, send: Send) -> bytes | None:
        """Respond to a name that a private project decides, or else return ``None``."""
        zone = self._zone()
        if zone is None or not zone.hosts.private_environments or self._responder.catalog is None:
            return None
        if self._newcomers.must_wait(zone.hosts, query.labels, host, self._clock()) and self._responder.may_wait:
            return self._hold(query, packet, host, send)
        meaning = project_names.meaning(zone, query.labels, query.rtype, host)
        is_searched = query.labels[1:] in self.search_domains
        if meaning is None and is_searched and project_names.is_withheld(zone, query.labels[0], host):
            meaning = project_names.Meaning()
        if meaning is None:
            return None
        if self._responder.is_expired:
            return self._responder.encode(query, not_ready())
        if meaning.is_early:
            return b""
        if self._responder.may_wait and self._newcomers.lacks_rules(zone.hosts, host, self._clock()):
            return self._hold(query, packet, host, send)
        if meaning.labels is not None:
            reply = self._answer_as(meaning.labels, query, packet, host, send)
            if reply is not None:
                return reply
        if meaning.addresses:
            return self._responder.encode(query, _with_addresses(zone, query, meaning.addresses))
        if meaning.rcode is None:
            return None
        # Docker 20.10 asks the next name server after a denial that is not authoritative.
        is_denial = meaning.rcode == codes.NXDOMAIN
        return self._responder.encode(query, Response(rcode=meaning.rcode, authoritative=is_denial))

    def _hold(self, query: Query, packet: bytes, host: str, send: Send) -> bytes:
        self._responder.general_queries -= 1  # it is counted when it is repeated
        self._responder.waiting_queries.append(WaitingQuery(packet, host, send, query.idle_s))
        return b""

    def answer_short_name(
        self, query: Query, packet: bytes, host: str, send: Send, *, is_unknown_outside: bool
    ) -> bytes | None:
        """Respond as to the full name, or return ``None`` if the name is left to the upstreams."""
        has_search_domain = short_names.has_search_domain(query.labels)
        if query.rtype in short_names.DELEGATION_TYPES and not has_search_domain:
            return None
        zone = self._zone()
        labels = None if zone is None else short_names.complete(zone, query.labels)
        lacks_copy = self._responder.catalog is None or self._responder.is_expired
        if lacks_copy and (self._responder.settings.subnets_host or has_search_domain):
            if labels is None and not is_unknown_outside:
                return None
            # A denial would be wrong, and a resolver repeats its query after a failure.
            return self._responder.encode(query, not_ready())
        if zone is None or labels is None:
            return None
        caller = zone.hosts.of_caller(host)
        if caller is None and not has_search_domain:
            return None
        reply = self._answer_as(labels, query, packet, host, send, short_names.denial(zone.hosts, query.labels, host))
        if reply is not None or not short_names.is_reserved(zone, query.labels, labels):
            return reply
        # Docker 20.10 asks its next name server after any denial that is not authoritative.
        return self._responder.encode(query, Response(rcode=codes.NXDOMAIN, authoritative=caller is zone.hosts.own))

    def _answer_as(
        self, labels: Labels, query: Query, packet: bytes, host: str, send: Send, denial: int | None = None
    ) -> bytes | None:
        """Respond as to a full name, or with the RCODE ``denial``. Return ``None`` if that name does not exist."""
        completed = replace(query, labels=labels)  # its question, which owns the records, keeps the short name
        response = self._responder.resolve_locally(completed)
        if response.is_provisional and self._responder.may_wait:
            return self._hold(query, packet, host, send)
        if response.rcode == codes.NXDOMAIN:
            return None
        if denial is not None:
            return self._responder.encode(query, Response(rcode=denial, authoritative=False, ede=codes.EDE_BLOCKED))
        target = self._target(completed, response)
        if target is None:
            return self._responder.encode(completed, response)
        return self._forward(completed, packet, response, target, host, send)


def _with_addresses(zone: Zone, query: Query, addresses: Sequence[str]) -> Response:
    """Return the response for a name that has only these addresses. Most callers take the first."""
    usable = [address for address in addresses if IPV4.fullmatch(address)] if query.rtype == codes.A else []
    chosen = random.sample(usable, min(len(usable), zone.origin.settings.max_answers))
    records = RRSet(codes.A, _CONTAINER_TTL_S, list(map(address_rdata, chosen)))
    return Response(answer=[records] if chosen else [])
