"""Tables and goals of benchmark reports."""

import math
import re
import subprocess
from pathlib import Path

import pytest

from harness.bench.plot import PLOT, read_comparisons
from harness.bench.report import NOT_MEASURED, Range, Report, insert_results, set_run
from harness.bench.runner import describe_commit, publishing
from harness.dev.tree import ROOT

PAGE = ROOT / "docs/performance.md"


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


def test_comparison_without_a_ratio_is_published_but_not_plotted():
    report = Report()
    report.compare("removal", "etcd", ("30 ms", "270 ms"), None, headline=True)
    assert "| removal | 30 ms | etcd: 270 ms |" in report.headlines()
    assert read_comparisons(report.headlines()) == []


def test_comparison_is_a_headline_if_chosen_or_if_discovery_is_worse() -> None:
    report = Report(["consul 1.7.3", "CoreDNS 1.8.4", "etcd 3.4.23"])
    report.compare("chosen", "Consul", ("2/s", "1/s"), Range.of([2.0]), headline=True)
    report.compare("better", "Consul", ("3/s", "1/s"), Range.of([3.0]))
    report.compare("worse", "CoreDNS + etcd, cached", ("1/s", "2/s"), Range.of([0.5]))
    assert report.headlines().splitlines()[2:] == [
        "| chosen | 2/s | Consul 1.7.3: 1/s | 2.00 |",
        "| worse | 1/s | CoreDNS 1.8.4 + etcd 3.4.23, cached: 2/s | 0.50 |",
    ]
    assert "| better | 3/s |" in report.text()


def test_page_gets_only_the_strongest_peer_of_a_measurement() -> None:
    report = Report()
    for peer, ratio in (("BIND", 1.5), ("NSD", 0.7), ("Knot", 0.9)):
        report.compare("query", peer, ("4 µs", "3 µs"), Range.of([ratio]), headline=True)
    assert report.headlines().splitlines()[2:] == ["| query | 4 µs | NSD: 3 µs | 0.70 |"]
    assert "Knot: 3 µs" in report.text()


def test_results_of_another_build_or_machine_leave_the_page() -> None:
    empty = "All figures are for one.\n\n<!-- dns results begin --><!-- dns results end -->"
    page = insert_results(empty, "dns", "4 µs")
    assert set_run(page, "one") == page
    assert set_run(page, "another") == insert_results(empty.replace("one", "another"), "dns", NOT_MEASURED)


def test_performance_page_is_complete_and_from_a_commit() -> None:
    assert NOT_MEASURED not in PAGE.read_text(), "run make bench PAGE=docs/performance.md"
    assert "-dirty" not in PAGE.read_text()


def test_page_gets_the_headlines_and_the_terminal_the_full_tables(tmp_path: Path, capsys) -> None:
    page, report = tmp_path / "performance.md", Report(["etcd 3.4.23"])
    page.write_text(PAGE.read_text())
    with publishing("http", report, page):
        report.table("Raw table", "a")
        report.row("Raw table", "raw figure")
        report.check_goal("a goal", Range.of([1.0]), 1.1)
        report.compare("new row", "etcd", ("1/s", "2/s"), Range(0.5, 0.4, 0.6))
    printed, published = capsys.readouterr().out, page.read_text()
    assert [(text in printed, text in published) for text in ("raw figure", "a goal")] == [(True, False)] * 2
    assert "| new row | 1/s | etcd 3.4.23: 2/s |" in published
    assert "new row" in (tmp_path / PLOT).read_text()


def test_page_without_markers_is_refused_before_the_measurement(tmp_path: Path) -> None:
    (page := tmp_path / "performance.md").touch()
    with pytest.raises(ValueError, match="needs the markers"), publishing("dns", Report(), page):
        pytest.fail("the benchmark ran")


def test_only_a_change_of_the_program_changes_the_commit(tmp_path: Path, require_tool) -> None:
    page, code = tmp_path / "docs/performance.md", tmp_path / "discovery/code.py"
    for path in (page, code):
        path.parent.mkdir()
        path.touch()
    git = [require_tool("git", "git"), "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "test"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True)
    commit = describe_commit(code.parent)
    page.write_text("results")
    assert describe_commit(code.parent) == commit
    subprocess.run([*git, "commit", "-qam", "results"], cwd=tmp_path, check=True)
    assert describe_commit(code.parent) == commit
    code.write_text("edited")
    assert describe_commit(code.parent) == f"{commit}-dirty"


def test_results_replace_only_those_of_the_same_benchmark() -> None:
    begin, end = "<!-- dns results begin -->", "<!-- dns results end -->"
    other = "<!-- http results begin -->\nother\n<!-- http results end -->"
    updated = insert_results(f"{other}\n\n{begin}\nold\n{end}\n\nRest\n", "dns", "new\n")
    assert updated == f"{other}\n\n{begin}\n\nnew\n\n{end}\n\nRest\n"
    assert insert_results(updated, "dns", "new") == updated
    with pytest.raises(ValueError, match="needs the markers"):
        insert_results(other, "dns", "new")


def test_performance_page_has_the_markers_of_every_benchmark() -> None:
    scripts = (ROOT / "tests/bench").glob("bench_*.py")
    benchmarks = [name for script in scripts for name in re.findall(r'publishing\("([^"]+)"', script.read_text())]
    assert sorted(re.findall(r"<!-- (.+) results begin -->", PAGE.read_text())) == sorted(benchmarks)
    assert all("new results" in insert_results(PAGE.read_text(), name, "new results") for name in benchmarks)
