"""What a report says about real services and about the drill's own overload."""

import json
from dataclasses import replace

import msgspec
import pytest

from discovery.api.schema.responses.watch import WatchLine
from discovery.cli.drill.report.evaluation import Limits, Observations, evaluate
from discovery.cli.drill.report.html import to_html
from discovery.cli.drill.report.impact import Absence, AtRisk, Impact, InstanceHistory, Outage, Resource
from discovery.cli.drill.report.model import DrillReport, Result, to_json
from discovery.cli.drill.report.observations import Reply, Span
from discovery.cli.drill.report.text import summary
from harness.api.filled import filled

WEB = Resource("n1", "default/web/a")


def put(revision, **fields):
    instance = {"status": "ready", "host": "n1"} | fields
    key = {"namespace": "default", "service": "web", "id": "a"}
    return key | {"kind": "put", "resource": "instance", "revision": revision, "instance": instance}


def expire(revision):
    return put(revision) | {"kind": "delete", "reason": "expired"}


def impact_of(*changes):
    """Observe one change per second from 0, and return the impact at 10 s."""
    history = InstanceHistory()
    for now, change in enumerate(changes):
        history.observe(msgspec.convert(filled(WatchLine, change), WatchLine), now)
    return history.impact(Span(0, 10), [], 10)


def report(result, **fields):
    return DrillReport("1", "2026-01-02T03:04:05", 1, {}, "zone", "commands", 1, 1, [result], **fields)


def test_absence_lasts_until_the_instance_is_ready_again():
    impact = impact_of(put(1), expire(2), put(3, status="not_ready"), put(4))
    assert impact.left_dns == [Absence(WEB, "expired", 2, True)]


def test_late_reports_of_another_node_are_ignored():
    assert len(impact_of(put(1), expire(2), put(3), expire(2), put(3)).left_dns) == 1


def test_suspect_instance_that_expires_has_both_periods():
    impact = impact_of(put(1), put(2, suspect="host"), put(3, suspect="host"), expire(4))
    assert impact.suspected == [Absence(WEB, "suspect", 2, True)]
    assert impact.left_dns == [Absence(WEB, "expired", 7, False)]


def test_service_is_unreachable_from_the_mark_of_its_only_instance_until_it_returns():
    impact = impact_of(put(1), put(2, suspect="host"), expire(3), put(4), expire(5))
    assert impact.unreachable_services == [Outage("default/web", 6, False), Outage("default/web", 2, True)]


def test_service_is_reachable_while_any_instance_is():
    other = {"id": "b"}
    assert not impact_of(put(1), put(2) | other, expire(3)).unreachable_services
    impact = impact_of(put(1), put(2) | other, expire(3), put(4, suspect="host") | other, put(5))
    assert impact.unreachable_services == [Outage("default/web", 1, True)]


def test_service_that_was_unreachable_before_the_drill_is_not_named():
    assert not impact_of(put(1, suspect="port"), expire(2)).unreachable_services


def test_every_format_names_an_unreachable_service():
    affected = report(Result("host-loss", "", "", impact=Impact(unreachable_services=[Outage("shop/db", 7, True)])))
    for text in (summary(affected), to_html(affected)):
        assert "shop/db had no reachable instance for 7.0 s" in text
        assert "services that had no reachable instance: shop/db;" in text
    assert '"unreachable_services":[{"service":"shop/db",' in "".join(to_json(affected).split())


def test_write_pause_of_quorum_loss_says_that_it_leaves_out_the_loss():
    measures = evaluate("quorum-loss", Observations(Span(0, 1)), Limits())
    lost = report(Result("quorum-loss", "", "", measures))
    assert "write pause 1.00 s after the quorum returned" in summary(lost)
    assert "1.00 s after the quorum returned" in to_html(lost)
    assert "Longest pause in writes after the quorum returned" in to_json(lost)


def test_instance_that_was_not_in_dns_cannot_leave_it():
    assert not impact_of(put(1, status="draining"), expire(2))


def test_published_unready_instance_stays_in_dns():
    settings = put(1) | {"resource": "service", "id": "", "settings": {"publish_not_ready": True}}
    assert not impact_of(settings, put(2), put(3, status="not_ready"))


def test_every_format_names_the_impact_as_text():
    impact = Impact([Absence(WEB, "expired", 14, True)], [], [Resource("n2", "<i>\x1b[2J")])
    affected = report(Result("node-kill", "", "", impact=impact))
    text, page = summary(affected), to_html(affected)
    assert text.count("PASSED") == text.count("PASSED WITH IMPACT") == 2
    assert "default/web/a on n1 left DNS for 14.0 s" in text
    assert "\x1b" not in text
    assert "default/web/a on n1 left DNS for 14.0 s" in page
    assert "the session &lt;i&gt;" in page
    assert "The cluster passed" not in page
    assert json.loads(to_json(affected))["real_services_affected"] is True


def test_blind_drill_does_not_claim_that_nothing_was_affected():
    blind = report(Result("node-kill", "", ""), at_risk=AtRisk(unknown=["no permission"]))
    assert "Warning: no permission\nPASSED, IMPACT UNKNOWN" in summary(blind)
    assert json.loads(to_json(blind))["real_services_affected"] is None


def answer(*addresses):
    return {"n1": {"live.drill": [Reply(0.5, 0.5, 0, frozenset(addresses))]}}


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, "inconclusive"),
        ({"stall_s": 0.1}, "failed"),
        ({"stall_s": 0.1, "writes_sent": 10, "writes_planned": 100}, "inconclusive"),
        ({"lost": ["n1: key"]}, "failed"),
        ({"replies": answer()}, "inconclusive"),
        ({"replies": answer(), "evicted": []}, "failed"),
        ({"replies": answer("10.0.0.2")}, "failed"),
        ({"evicted": []}, "passed"),
    ],
)
def test_overload_excuses_only_what_a_slow_client_can_cause(changes, verdict):
    seen = Observations(Span(0, 1), expected={"live.drill": frozenset({"10.0.0.1"})}, evicted=["live/a"], stall_s=1.3)
    measures = evaluate("mass-expiry", replace(seen, **changes), Limits())
    assert report(Result("mass-expiry", "", "", measures)).verdict == verdict
