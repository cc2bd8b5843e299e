"""A service's own limit on the records of its A and AAAA answers."""

from collections import Counter

import pytest
from msgspec.structs import replace

from discovery.base.model import Policy, Port, Service
from discovery.base.service_settings import changed
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import ZONE, Registry, instance, query_packet, responder
from harness.fakes.dns_selection import answer_shares

WEB = f"web.default.svc.{ZONE}"
ALIAS = f"www.{ZONE}"
ONE = Policy(max_addresses=1)


def web(number, **fields):
    spec = instance("web", f"i{number}", f"10.0.0.{number}", f"fd00::{number}", tags=("v1",))
    return replace(spec, ports=(Port(name="http", port=80),), **fields)


def serve(policy, specs, **settings):
    registry = Registry().put(Service("default", "web", policy=policy, aliases=(ALIAS,)), *specs)
    return responder(registry, DnsSettings(consul_zone="consul", **settings))


def shares(server, name=WEB, rtype="A", queries=400):
    return answer_shares(server.handle_datagram, query_packet(name, rtype, edns=1232), queries)


def lengths(answers):
    return set(map(len, answers))


@pytest.mark.parametrize("rtype", ["A", "AAAA"])
@pytest.mark.parametrize(
    "name",
    [WEB, ALIAS, f"v1._tag.{WEB}", "web.service.consul", "v1.web.service.consul", "web.service.http.port.consul"],
)
def test_addresses_take_turns_but_srv_has_all_instances(name, rtype):
    server = serve(ONE, map(web, range(1, 5)))
    over_tcp = answer_shares(server.handle_message, query_packet(name, rtype), 40)

    for answers in (shares(server, name, rtype), over_tcp):
        assert lengths(answers) == {1}
        assert list(answers.values()) == pytest.approx([25] * 4, abs=1)
    assert lengths(shares(server, name, "SRV", 4)) == {4}


@pytest.mark.parametrize("size", [2, 9, 32, 33, 120])
@pytest.mark.parametrize("limit", [1, 3])
def test_each_instance_is_in_equally_many_answers(size, limit):
    server = serve(Policy(max_addresses=limit), map(web, range(1, size + 1)))
    totals = Counter()
    for answer, share in shares(server, queries=80 * size).items():
        totals.update(dict.fromkeys(answer, share))

    assert list(totals.values()) == pytest.approx([100 * min(limit, size) / size] * size, rel=0.15)


@pytest.mark.parametrize(
    ("rules", "fields", "expected"),
    [
        ({"use_weight": True}, {"weight": 7}, [10, 10, 10, 70]),
        ({"use_weight": True}, {"weight": 0}, [33, 33, 33, 0]),
        ({"split": (("v1", 9000), ("v2", 1000))}, {"tags": ("v2",)}, [30, 30, 30, 10]),
        ({}, {"priority": 1}, [33, 33, 33, 0]),
        ({}, {"marks": ("port",), "host": "h"}, [33, 33, 33, 0]),
    ],
)
def test_other_rules_decide_which_address_remains(rules, fields, expected):
    specs = [*(web(number, weight=1) for number in (1, 2, 3)), web(4, **fields)]
    answers = shares(serve(replace(ONE, **rules), specs), queries=2400)

    assert [answers.get(spec.addresses[:1], 0) for spec in specs] == pytest.approx(expected, abs=1)


def test_changed_limit_applies_at_once_up_to_max_answers():
    server = serve(ONE, map(web, range(1, 5)), max_answers=3)
    for limit, expected in ((1, 1), (2, 2), (4, 3), (0, 3)):
        server.catalog.set_service("default", "web", changed(Service("default", "web"), max_addresses=limit))
        assert lengths(shares(server)) == {expected}
