"""Building a report from observations, and rendering it as text, JSON and HTML."""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from html.parser import HTMLParser
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.cli.drill.report.evaluation import Measure, Observations
from discovery.cli.drill.report.html import to_html
from discovery.cli.drill.report.impact import Absence, AtRisk, Impact, Resource
from discovery.cli.drill.report.model import DrillReport, Result, Timeline, build_timeline, to_json
from discovery.cli.drill.report.observations import NO_ANSWER, SERVFAIL, LeaderTerm, Mark, Reply, Span, WriteAttempt
from discovery.cli.drill.report.plot import badge_rows, to_svg, x
from discovery.cli.drill.report.text import summary, verdict

NAME = "live0.drill.svc.cluster.local"
BAD = Measure("lost_writes", "Acknowledged writes lost", 2, "", 0, 0, "n1: k1, n1: k2")
GOOD = Measure("write_gap", "Longest pause in writes", 0.31, "s", 0.4, 4.0, "99 of 100 writes acknowledged")
VOID = {"area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"}


def observations() -> Observations:
    """Return ten seconds from t=100: the leader n1 is killed after 2 s, and n2 gives a wrong answer after 5 s."""
    attempts = [WriteAttempt("k", b"", 99, 100 + n / 10, 0 if 20 <= n < 23 else 200) for n in range(100)]
    replies = {
        "n1": {NAME: [reply(100 + n / 10) if n < 20 else reply(100 + n / 10, NO_ANSWER) for n in range(100)]},
        "n2": {NAME: [reply(100 + n / 10, 3 if n == 50 else 0) for n in range(100)]},
        "n3": {NAME: [reply(109, SERVFAIL)]},
    }
    expected = {NAME: frozenset({"10.9.0.1"})}
    return Observations(Span(100, 110), attempts, replies, expected, {"n1": [Span(102, 110)]})


def reply(answered: float, rcode: int = 0) -> Reply:
    return Reply(answered, answered, rcode, frozenset() if rcode else frozenset({"10.9.0.1"}))


def sample_timeline() -> Timeline:
    marks = [
        Mark(102, "kill the leader n1"),
        Mark(102.2, "n2 is the leader (term 2)", is_action=False),
        Mark(99, "before"),
    ]
    return build_timeline(
        observations(), marks, [LeaderTerm(50, "n1", 1), LeaderTerm(102.1, None, 1), LeaderTerm(102.2, "n2", 2)]
    )


def report(*results: Result) -> DrillReport:
    nodes = {"n1": "http://10.0.0.1:8500", "n2": "http://10.0.0.2:8500"}
    return DrillReport("1.0", "2026-01-02T03:04:05+00:00", 75.0, nodes, "cluster.local", "commands", 100, 200, results)


def passed(name: str = "leader-kill", **more: object) -> Result:
    return Result(name, "Leader crash", "It was killed.", [GOOD], sample_timeline(), **more)  # type: ignore[arg-type]


FAILED = replace(passed("node-kill"), measures=[GOOD, BAD])
SKIPPED = Result("partition", "Cut off", "It was cut off.", skipped="no command")


def test_timeline_is_relative_and_limited_to_its_span() -> None:
    timeline = sample_timeline()
    assert timeline.seconds == 10
    assert sum(timeline.acknowledged) == 97
    assert sum(timeline.failed) == 3
    assert [(mark.at, mark.text) for mark in timeline.marks] == [
        (2, "kill the leader n1"),
        (pytest.approx(2.2), "n2 is the leader (term 2)"),
    ]
    assert [(round(term.since, 1), term.leader) for term in timeline.leader_terms] == [
        (0, "n1"),
        (2.1, None),
        (2.2, "n2"),
    ]
    assert timeline.down == {"n1": [Span(2, 10)]}


def test_dns_timeline_has_one_letter_per_bucket() -> None:
    timeline = sample_timeline()
    assert set(timeline.dns["n1"][:19]) <= {"r", " "}
    assert set(timeline.dns["n1"][21:99]) <= {"-", " "}
    assert timeline.dns["n2"].count("w") == 1
    assert timeline.dns["n3"].strip() == "s"
    assert len({len(letters) for letters in timeline.dns.values()} | {len(timeline.acknowledged)}) == 1


@pytest.mark.parametrize(
    ("results", "ok"),
    [
        ([passed()], True),
        ([passed(), SKIPPED], True),
        ([passed(), FAILED], False),
        ([SKIPPED], False),
        ([], False),
        ([passed(failure="the command failed")], False),
    ],
)
def test_report_passes_if_a_scenario_ran_and_none_failed(results: list[Result], ok: bool) -> None:
    assert report(*results).ok is ok


def test_summary_lists_failed_measures_with_limits() -> None:
    lines = summary(report(passed(), FAILED, SKIPPED)).splitlines()
    assert lines[0] == "PASSED   leader-kill  write pause 0.31 s"
    assert lines[1].startswith("FAILED   node-kill")
    assert lines[2] == "         Acknowledged writes lost: 2, limit 0 (n1: k1, n1: k2)"
    assert lines[3] == "skipped  partition    no command"
    assert lines[-1].startswith("FAILED: 1 of 2 scenarios passed; 2 of 100 acknowledged writes lost")
    assert verdict(report(SKIPPED)) == "No scenario ran."


def test_summary_strips_control_characters() -> None:
    assert "\x1b" not in summary(report(passed(failure="\x1b[2J"), replace(SKIPPED, skipped="a\x1bb")))


def test_interrupted_drill_fails_in_every_format() -> None:
    interrupted = replace(report(passed()), interrupted=True)
    assert not interrupted.ok
    assert verdict(interrupted).startswith("INTERRUPTED: 1 of 1 scenarios passed; 0 of 100 acknowledged writes lost")
    assert verdict(replace(report(), interrupted=True)) == "Interrupted before any scenario ran."
    assert "Interrupted: 1 of 1 scenarios passed</h1>" in to_html(interrupted)
    document = json.loads(to_json(interrupted))
    assert (document["verdict"], document["called_off"]) == ("failed", True)


def test_json_includes_verdicts_and_timeline() -> None:
    document = json.loads(to_json(report(passed(), FAILED, SKIPPED)))
    assert document["verdict"] == "failed"
    assert [result["verdict"] for result in document["results"]] == ["passed", "failed", "skipped"]
    assert [measure["ok"] for measure in document["results"][1]["measures"]] == [True, False]
    assert document["results"][0]["timeline"]["marks"][0] == {"at": 2.0, "text": "kill the leader n1", "act": True}


class Outline(HTMLParser):
    """An HTML parser that checks that elements are closed, and records any that could load or run something."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: list[str] = []
        self.active: list[str] = []
        self.words: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        if tag not in VOID:
            self.open.append(tag)
        loads = [name for name, value in attributes if name in ("src", "srcset") or name.startswith("on")]
        loads += [name for name, value in attributes if name.endswith("href") and not (value or "").startswith("#")]
        if tag in ("script", "iframe", "object", "link", "base", "form", "img") or loads:
            self.active.append(f"{tag} {loads}")

    def handle_startendtag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.words.append(data)


def test_html_is_self_contained_and_has_no_active_content() -> None:
    text = to_html(report(passed(), FAILED, SKIPPED))
    outline = Outline(text)
    assert outline.open == []
    assert outline.active == []
    assert "url(" not in text
    assert "@import" not in text
    assert "default-src 'none'" in text
    assert "prefers-color-scheme: dark" in text


def test_html_has_section_per_scenario_and_plot_per_executed_one() -> None:
    text = to_html(report(passed(), FAILED, SKIPPED))
    assert re.findall(r'<section id="([a-z-]+)"', text) == ["leader-kill", "node-kill", "partition"]
    assert text.count('role="img"') == 2
    words = " ".join(Outline(text).words)
    for phrase in (
        "passed 1 of 2 scenarios",
        "Skipped: no command",
        "kill the leader n1",
        "75 seconds",
    ):
        assert phrase in words


EVIL = ["<script>alert(1)</script>", '"><b onclick="x">', "'&amp;<", "]]>-->", "</style><script>"]
texts = (st.sampled_from(EVIL) | st.text(max_size=20)).map(lambda text: f"t{text}")


@given(texts, texts, texts, texts)
def test_html_escapes_external_text(a: str, b: str, c: str, d: str) -> None:
    evil = Measure(a, b, 1, "s", 1, 0, c)
    timeline = replace(
        sample_timeline(), marks=[Mark(1, d)], leader_terms=[LeaderTerm(0, a, 1)], dns={b: "r"}, down={b: [Span(0, 5)]}
    )
    result = Result(a, b, c, [evil], timeline, failure=d)
    text = to_html(replace(report(result, replace(SKIPPED, skipped=c)), nodes={a: b}, zone=c, injector=d, version=a))
    plain = to_html(replace(report(Result("x", "x", "x", [evil], timeline, failure="x"), SKIPPED), nodes={"x": "x"}))
    outline = Outline(text)
    assert outline.open == []
    assert outline.active == []
    assert sorted(outline.tags) == sorted(Outline(plain).tags)


def report_with_real_services_named(text):
    resource = Resource(host=text, name=text)
    absence = Absence(resource, reason=text, seconds=1.0, returned=False)
    impact = Impact(left_dns=[absence], suspected=[absence], ended_sessions=[resource])
    result = replace(passed(), impact=impact)
    return replace(report(result), at_risk=AtRisk(unknown=[text]), edges=[text], unqueried_edges=[text])


@pytest.mark.parametrize("name", EVIL)
def test_html_shows_names_of_real_services_and_edges_as_text(name):
    outline = Outline(to_html(report_with_real_services_named(name)))
    plain = Outline(to_html(report_with_real_services_named("harmless")))
    assert outline.tags == plain.tags
    assert "".join(outline.words) == "".join(plain.words).replace("harmless", name)


def test_summary_shows_names_of_real_services_and_edges_as_text():
    text = summary(report_with_real_services_named("web\x1b[2J\nforged"))
    assert "web" in text
    assert "\x1b" not in text
    assert "\nforged" not in text


marks = st.lists(st.floats(0, 10), max_size=30).map(sorted)


@given(marks)
def test_mark_badges_never_overlap(moments: Sequence[float]) -> None:
    timeline = replace(sample_timeline(), marks=[Mark(moment, "m") for moment in moments])
    rows = badge_rows(timeline)
    for row in set(rows):
        positions = [x(timeline, moment) for moment, at in zip(moments, rows, strict=True) if at == row]
        assert all(later - earlier >= 18 for earlier, later in pairwise(positions))


def test_zero_length_timeline_can_be_plotted() -> None:
    assert to_svg(build_timeline(Observations(Span(5, 5)), [], []), "nothing").startswith("<svg")


def test_html_heading_handles_singular_and_plural() -> None:
    assert "The cluster passed the scenario</h1>" in to_html(report(passed()))
    assert "The cluster passed all 2 scenarios</h1>" in to_html(report(passed(), passed("node-kill")))
