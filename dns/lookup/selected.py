"""Builds the records of a name whose instances are chosen by tags or by a selection policy. No I/O."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from discovery.dns.lookup import svcb
from discovery.dns.lookup.records import LookupResult, port_records
from discovery.dns.protocol import codes
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import ADDRESS_TYPES
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.plan import AnswerPlan, Group
from discovery.dns.zone.selector import Pool, Ports
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings

_RECORD_HEAD_BYTES: Final = 10  # a pointer, type, class, TTL


class Planned(msgspec.Struct):
    """The plan that an RRset came from, and a function that builds each of its answers."""

    plan: AnswerPlan[Any]
    build: Callable[[Group[Any], list[Any]], tuple[RRSet, list[RRSet]]]

    def answer(self, group: Group[Any], items: list[Any]) -> tuple[RRSet, list[RRSet]]:
        """Return the RRset and the additional section for some items of a group."""
        rrset, additional = self.build(group, items)
        rrset.planned, rrset.planned_bytes = self, self.plan.answer_bytes
        return rrset, additional


def service(settings: DnsSettings, roster: ServiceRoster, pool: Pool, rtype: int) -> LookupResult:
    """Look up the name of a service, or that name with tags."""
    if rtype == codes.SRV and (plan := pool.instances(rtype, "any")) is not None:
        return _from_plan(settings, roster, plan, rtype, None)
    if rtype in svcb.TYPES and pool.addresses(codes.CNAME) is None:
        key = svcb.HTTPS_PORT if rtype == codes.HTTPS else None
        plan = pool.instances(rtype, key or "named")
        return LookupResult(roster=roster) if plan is None else _from_plan(settings, roster, plan, rtype, key)
    return addresses(settings, roster, pool, rtype)


def port(
    settings: DnsSettings, roster: ServiceRoster, pool: Pool, rtype: int, key: tuple[bytes, bytes]
) -> LookupResult:
    """Look up the name of a port that an instance in ``pool`` has."""
    plan = pool.instances(rtype, key) if rtype in (codes.SRV, codes.SVCB) else None
    return LookupResult(roster=roster) if plan is None else _from_plan(settings, roster, plan, rtype, key)


def addresses(
    settings: DnsSettings, roster: ServiceRoster, pool: Pool, rtype: int, ports: Ports = None
) -> LookupResult:
    """Return A or AAAA records, or NODATA for any other type. If only host names are selected, return a CNAME."""
    ttl_cap = roster.ttl_cap(settings)
    if (names := pool.addresses(codes.CNAME, ports)) is not None:
        cname = names.pick().select()[0]
        return LookupResult(
            cname=cname, cname_ttl=names.ttl_below(ttl_cap), instances=lambda: _next_instances(pool, ports)
        )
    plan = pool.addresses(rtype, ports) if rtype in ADDRESS_TYPES else None
    if plan is None:
        return LookupResult(roster=roster)
    ttl = plan.ttl_below(ttl_cap)

    def build(group: Group[bytes], data: list[bytes]) -> tuple[RRSet, list[RRSet]]:
        return RRSet(rtype, ttl, data, by_priority=group.select_by_priority if group.can_rank else None), []

    return next_answer(roster, plan, build)


def _next_instances(pool: Pool, ports: Ports) -> list[PublishedInstance]:
    plan = pool.instances(codes.SRV, ports)
    return [] if plan is None else plan.pick().select()


def _from_plan(
    settings: DnsSettings,
    roster: ServiceRoster,
    plan: AnswerPlan[PublishedInstance],
    rtype: int,
    key: tuple[bytes, bytes] | None,
) -> LookupResult:
    """Return the SRV, SVCB or HTTPS records for the port ``key``, or for all ports."""
    ttl_cap = roster.ttl_cap(settings)
    ttl = plan.ttl_below(ttl_cap)
    encode = roster.srv_data if rtype == codes.SRV else svcb.svcb_data

    def build(group: Group[PublishedInstance], instances: Sequence[PublishedInstance]) -> tuple[RRSet, list[RRSet]]:
        data, additional = port_records(roster, instances, key, ttl_cap, settings.max_answers, encode)
        return RRSet(rtype, ttl, data), additional

    return next_answer(roster, plan, build)


def next_answer[T](
    roster: ServiceRoster, plan: AnswerPlan[T], build: Callable[[Group[T], list[T]], tuple[RRSet, list[RRSet]]]
) -> LookupResult:
    """Return the plan's next answer. ``build`` returns the answer and the additional section for some items."""
    if len(plan.groups) > 1 and not plan.answer_bytes:
        answers = [build(group, group.rotation(0))[0].data for group in plan.groups]
        plan.answer_bytes = max([len(data) * _RECORD_HEAD_BYTES + sum(map(len, data)) for data in answers])
    group = plan.pick()
    rrset, additional = Planned(plan, build).answer(group, group.select())
    return LookupResult(rrset=rrset, additional=additional, roster=roster)
