from __future__ import annotations

import math

import pytest

from harness.bench import report as reports
from harness.bench.report import Range, Report


def test_a_promise_holds_up_to_its_goal() -> None:
    report = Report()
    assert report.check_goal("even", Range(1.1, 1.0, 1.4), 1.1)
    assert not report.check_goal("above", Range(1.11, 1.0, 1.2), 1.1)
    assert not report.check_goal("never measured", Range.of([]), 1.1)
    assert not report.check_goal("of no worth", Range(0.5, 0.5, 0.5), 1.1, invalid="only 288 a second")
    assert report.check_goal("enough", Range(1.5, 1.4, 1.6), 1.5, at_least=True)
    assert not report.check_goal("too little", Range(1.4, 1.4, 1.6), 1.5, at_least=True)
    lines = report.text().splitlines()
    assert lines[0] == "| promise | goal | figure | range | holds |"
    assert [line.split(" | ")[-1] for line in lines[2:]] == [
        "yes |",
        "**no** |",
        "**no** |",
        "not judged: only 288 a second |",
        "yes |",
        "**no** |",
    ]


def test_a_range_is_the_median_with_the_least_and_the_most() -> None:
    assert Range.of([3.0, 1.0, 2.0]) == (2.0, 1.0, 3.0)
    assert math.isnan(Range.of([]).median)


def test_tables_come_as_they_were_begun_and_not_without_rows() -> None:
    report = Report()
    report.table("Second", "a", "b")
    report.table("Empty", "a")
    report.note("Where.")
    report.row("Second", "1", "2")
    assert report.text() == "Where.\n\n**Second**\n\n| a | b |\n| --- | --- |\n| 1 | 2 |\n"


def test_figures_take_the_place_of_those_before() -> None:
    page = f"# Page\n\n{reports.BEGIN}\nold\n{reports.END}\n\nRest\n"
    once = reports.insert_results(page, "new\n")
    assert once == f"# Page\n\n{reports.BEGIN}\n\nnew\n\n{reports.END}\n\nRest\n"
    assert reports.insert_results(once, "new") == once
    with pytest.raises(ValueError, match="no place"):
        reports.insert_results("# Page", "new")
