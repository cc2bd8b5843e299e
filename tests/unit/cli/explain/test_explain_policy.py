"""``discovery explain`` under a selection policy: warnings, and the comparison with the host's resolver."""

from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import asdict

from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord
from discovery.api.schema.responses.selection import (
    PositionView,
    Selection,
    SelectionGroup,
    SelectionOutcome,
    SelectionStep,
)
from discovery.base.model import Policy
from discovery.base.traffic.selection import Position, profile, select
from discovery.base.traffic.selection_outcome import outcomes
from discovery.cli.explain import instances, policy, target
from discovery.cli.explain.diagnosis import diagnose
from discovery.cli.explain.facts import Facts, HostResolver, Lookup
from discovery.cli.services import explain_text
from harness.api import service_views

WEB = "web.default.svc.cluster.local"
CONTROL = Lookup("discovery.system.svc.cluster.local.", ("10.9.9.9",))
HERE = Position("n1", "eu/a")


def instance(number, *tags, **fields):
    fields = {"host": "h", "locality": "eu/a"} | fields
    return service_views.instance(f"i{number}", addresses=(f"10.0.0.{number}",), tags=tags, **fields)


def facts_of(members, name=WEB, position=HERE, **settings):
    """Return the facts that a server gives for these instances. The DNS answer has the first group."""
    parsed = target.parse(name, namespace="default", zone="cluster.local", namespaces=[], consul_zone="consul")
    service = service_views.service(instances=len(members), ready=len(members), **settings)
    facts = Facts(parsed, "cluster.local", service=service, instances=members)
    split = tuple((tag, share * 100) for tag, share in service.split.items())
    rules = Policy(tuple(service.prefer), use_priority=service.use_priority, split=split)
    matches = [each for each in members if each.status == "ready" and not instances.mismatch(facts, each)]
    candidates = [SimpleNamespace(asdict(each), agent=each.host, suspect="", view=each) for each in matches]
    decision, chosen = select(candidates, rules, position)
    groups = [
        SelectionGroup(group.tag or None, 0, None, group.size, [each.view for each in found])
        for group, found in zip(decision.groups, chosen, strict=True)
    ]
    steps = [SelectionStep(step.rule, step.detail) for step in decision.steps]
    facts.selection = Selection(PositionView(position.agent, position.locality), None, False, groups, steps, 1)
    results = outcomes(
        candidates, decision, Counter(profile(each, rules, position) for each in candidates), rules, position
    )
    facts.outcomes = {
        each.id: SelectionOutcome(each.id, *result) for each, result in zip(candidates, results, strict=True)
    }
    answers = [ResolvedRecord(WEB, "A", 5, each.addresses[0]) for each in chosen[0]]
    facts.responses = {"A": Resolved("NOERROR", answers, stale=False)}
    return facts


def codes(facts):
    return [finding.code for finding in diagnose(facts).findings]


@pytest.mark.parametrize(
    ("prefer", "locality", "fields", "expected"),
    [
        (["host", "zone", "region"], "eu/a", {}, []),
        (["zone"], "", {}, ["agent_locality"]),
        (["zone"], "eu", {}, ["agent_locality"]),
        (["region"], "eu", {"locality": "eu"}, []),
        (["zone"], "eu/a", {"locality": "eu"}, ["instance_locality"]),
        (["region"], "eu/a", {"locality": ""}, ["instance_locality"]),
        (["region"], "eu/a", {"locality": "", "status": "draining"}, ["draining"]),
        (["host"], "", {"locality": ""}, []),
        (["host"], "", {"host": ""}, ["instance_host"]),
    ],
)
def test_prefer_without_a_locality_or_host_is_a_warning(prefer, locality, fields, expected):
    facts = facts_of([instance(1), instance(2, **fields)], position=Position("n1", locality), prefer=prefer)
    assert codes(facts) == expected


def test_split_tag_without_ready_instances_is_a_warning():
    facts = facts_of([instance(1, "v1"), instance(2, "V2")], split={"v1": 90, "v2": 10, "v3": 0})
    (finding,) = diagnose(facts).findings
    assert (finding.severity, finding.code) == ("warning", "split_tag")
    assert "10% to the tag v2" in finding.message
    assert "Did you mean V2?" in finding.remedy


def test_split_tag_that_the_name_excludes_is_no_warning():
    assert codes(facts_of([instance(1, "v1"), instance(2, "v2")], "v1._tag.web", split={"v1": 90, "v2": 10})) == []


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("10.0.0.1", ["resolver_ok"]),
        ("10.0.0.2", ["resolver_ok"]),  # the other group
        ("10.0.0.3", ["resolver_position"]),  # another zone
        ("10.0.0.4", ["resolver_differs"]),  # a standby
        ("192.0.2.9", ["resolver_differs"]),
    ],
)
def test_resolver_may_return_any_group(address, expected):
    members = [instance(1, "v1"), instance(2, "v2"), instance(3, "v1", locality="eu/b"), instance(4, "v1", priority=1)]
    facts = facts_of(members, prefer=["zone"], use_priority=True, split={"v1": 90, "v2": 10})
    facts.host = HostResolver(name=Lookup(WEB, (address,)), control=CONTROL)
    assert codes(facts) == expected
    assert ("but not with this host's resolver" in diagnose(facts).verdict) == (expected == ["resolver_differs"])


def test_short_name_may_return_another_group():
    facts = facts_of([instance(1, "v1"), instance(2, "v2")], "web", split={"v1": 90, "v2": 10})
    search = ("default.svc.cluster.local",)
    facts.host = HostResolver((), search, 1, Lookup(WEB, ("10.0.0.1",)), Lookup("web", ("10.0.0.2",)), CONTROL)
    assert codes(facts) == ["resolver_ok"]
    facts.host = HostResolver((), search, 1, Lookup(WEB, ("10.0.0.1",)), Lookup("web", ("192.0.2.9",)), CONTROL)
    assert codes(facts) == ["search_order", "resolver_ok"]


def test_resolver_that_does_not_forward_an_extra_zone_is_reported():
    facts = facts_of([instance(1)], use_priority=True)
    facts.target = target.Target("service", "db.corp.internal", zone="corp.internal")
    facts.host = HostResolver(name=Lookup("db.corp.internal", error="not known"), control=CONTROL)
    (finding,) = diagnose(facts).findings
    assert (finding.code, "Forward corp.internal" in finding.remedy) == ("resolver_zone", True)


def test_list_has_every_group_and_unselected_instances():
    members = [instance(number, "v1" if number < 50 else "v0" if number < 99 else "v2") for number in range(100)]
    listed = diagnose(facts_of(members, split={"v1": 90, "v2": 10})).selection.instances
    assert Counter(each.rule or each.tags[0] for each in listed) == {"v1": 10, "v2": 1, "split": 9}


def test_filter_that_the_route_cannot_express_gives_no_selection():
    facts = facts_of([instance(1, "eu"), instance(2, "EU"), instance(3)], "eu._tag.web", use_priority=True)
    assert policy.filters(facts) is None
    facts.selection, facts.outcomes = None, {}
    assert codes(facts) == ["policy"]


def test_instance_without_traffic_has_a_percent_without_decimals():
    facts = facts_of([instance(1), instance(2, host="n1")], prefer=["host"])
    facts.outcomes = msgspec.json.decode(msgspec.json.encode(facts.outcomes), type=dict[str, SelectionOutcome])
    assert [repr(each.percent) for each in policy.report(facts).instances] == ["100.0", "0"]


def test_tags_in_the_selection_are_escaped():
    rendered = explain_text.render(
        diagnose(facts_of([instance(1, "\x1b[31m\nx")], split={"\x1b[31m\nx": 50, "\x07": 50}))
    )
    assert r"yes, 100% as \x1b[31m\nx" in rendered
    assert all(line.isprintable() for line in rendered.split("\n"))


def test_max_addresses_is_noted_only_for_the_names_that_it_limits():
    members = [instance(1), instance(2)]
    assert "max_addresses" in codes(facts_of(members, max_addresses=1))
    assert "max_addresses" not in codes(facts_of(members, max_addresses=0))
    assert "max_addresses" not in codes(facts_of(members, f"i1.{WEB}", max_addresses=1))


def test_instance_that_registered_with_weight_0_is_told_if_a_name_still_has_it():
    idle = instance(1)
    other = instance(2)
    facts = facts_of([idle, other])
    idle.weight = 0
    other.weight = 1

    assert instances.report(facts, idle).reason == "has weight 0, but this name still has it"
    assert instances.report(facts, other).reason == ""
