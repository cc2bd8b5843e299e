"""The plot on the performance page."""

import re
from xml.etree import ElementTree

from harness.bench.plot import PLOT, Comparison, read_comparisons, to_svg
from harness.bench.report import Range, Report
from harness.dev.tree import ROOT

FASTER = Comparison("list, 64 clients", "Consul 1.7.3", Range(2.0, 1.5, 40.0))
SLOWER = Comparison("watch <1 ms", "etcd", Range(0.5, 0.0, 0.75))
ONCE = Comparison("memory", "etcd, put", Range(0.2, 0.2, 0.2))


def test_comparisons_are_read_back_from_a_report() -> None:
    report = Report()
    report.headline({"a": "not", "b": "a", "c": "comparison: 1", "d": "1.00"})
    for name, peer, advantage in (FASTER, Comparison("never measured", "NSD", Range.of([])), SLOWER, ONCE):
        report.compare(name, peer, ("1 ms", "2 ms"), advantage, headline=True)
    assert read_comparisons(f"{report.headlines()}\n\n" * 2) == [FASTER, SLOWER, ONCE] * 2


def test_reciprocal_ratios_get_equal_bars_on_opposite_sides() -> None:
    svg = ElementTree.fromstring(to_svg([FASTER, SLOWER]))
    better, worse = (svg.find(f"*[@class='{name}']").attrib for name in ("better", "worse"))
    assert int(better["width"]) == int(worse["width"]) > 0
    assert int(worse["x"]) + int(worse["width"]) == int(better["x"])
    assert SLOWER.name in svg.itertext()


def test_plot_matches_the_performance_page() -> None:
    comparisons = read_comparisons((ROOT / "docs/performance.md").read_text())
    assert comparisons
    assert [row for row in comparisons if not re.search(r" \d+\.\d+", row.other)] == [], "a peer has no version"
    assert (ROOT / "docs" / PLOT).read_text() == to_svg(comparisons)
