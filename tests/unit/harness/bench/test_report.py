"""Tables and goals of benchmark reports."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from harness.bench.report import Range, Report, insert_results


def test_goal_is_met_up_to_its_limit() -> None:
    report = Report()
    assert report.check_goal("even", Range(1.1, 1.0, 1.4), 1.1)
    assert not report.check_goal("above", Range(1.11, 1.0, 1.2), 1.1)
    assert not report.check_goal("never measured", Range.of([]), 1.1)
    assert not report.check_goal("invalid run", Range(0.5, 0.5, 0.5), 1.1, invalid="only 288 a second")
    assert report.check_goal("enough", Range(1.5, 1.4, 1.6), 1.5, at_least=True)
    assert not report.check_goal("too little", Range(1.4, 1.4, 1.6), 1.5, at_least=True)
    lines = report.text().splitlines()
    assert lines[0] == "| measurement | goal | result | range | met |"
    assert [line.split(" | ")[-1] for line in lines[2:]] == [
        "yes |",
        "**no** |",
        "**no** |",
        "invalid: only 288 a second |",
        "yes |",
        "**no** |",
    ]


def test_range_has_median_minimum_and_maximum() -> None:
    assert Range.of([3.0, 1.0, 2.0]) == (2.0, 1.0, 3.0)
    assert math.isnan(Range.of([]).median)


def test_tables_keep_their_order_and_empty_ones_are_omitted() -> None:
    report = Report()
    report.table("Second", "a", "b")
    report.table("Empty", "a")
    report.note("Where.")
    report.row("Second", "1", "2")
    assert report.text() == "Where.\n\n**Second**\n\n| a | b |\n| --- | --- |\n| 1 | 2 |\n"


def test_goals_can_be_omitted() -> None:
    report = Report()
    report.note("Where.")
    report.check_goal("even", Range(1.1, 1.0, 1.4), 1.1)
    assert report.text(goals=False) == "Where.\n"


def test_results_replace_only_those_of_the_same_benchmark() -> None:
    begin, end = "<!-- dns results begin -->", "<!-- dns results end -->"
    other = "<!-- http results begin -->\nother\n<!-- http results end -->"
    updated = insert_results(f"{other}\n\n{begin}\nold\n{end}\n\nRest\n", "dns", "new\n")
    assert updated == f"{other}\n\n{begin}\n\nnew\n\n{end}\n\nRest\n"
    assert insert_results(updated, "dns", "new") == updated
    with pytest.raises(ValueError, match="needs the markers"):
        insert_results(other, "dns", "new")


@pytest.mark.parametrize("benchmark", ["consul", "http", "slow disk", "xds", "dns", "scale", "agents"])
def test_performance_page_has_markers_for(benchmark: str) -> None:
    page = (Path(__file__).parents[4] / "docs/performance.md").read_text()
    assert "new results" in insert_results(page, benchmark, "new results")
