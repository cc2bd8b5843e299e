"""The work of a read follows its result, not the size of the registry. See docs/internals/benchmarks.md."""

import json
import os
import subprocess
import sys
from collections import Counter

from discovery.api.request.router import Router
from harness.bench import read_costs

EXTRA_LINES_MAX = 3 * read_costs.OTHERS  # less than one line for each added service or instance


def test_every_read_route_is_measured_or_has_a_reason():
    router = Router(read_costs.ROUTES)
    measured = {router.match(path.partition("?")[0])[0].name for path in read_costs.SMALL_READS}
    readable = {route.name for route in read_costs.ROUTES if "GET" in route.methods}
    assert readable - measured == read_costs.UNMEASURED.keys()


def test_small_reads_do_not_grow_with_other_instances():
    command = [sys.executable, "-P", "-m", read_costs.__name__]  # a node takes over the signals and may exit
    buffered = os.environ | {"PYTHONUNBUFFERED": ""}  # otherwise an interrupted write loses the rest
    counts = json.loads(subprocess.run(command, env=buffered, stdout=subprocess.PIPE, check=True, timeout=220).stdout)
    report = []
    for path in read_costs.SMALL_READS:
        small, large = map(Counter, counts[path])
        assert small, path
        if large.total() > small.total() + EXTRA_LINES_MAX:
            report.append(f"{path}: {small.total()} -> {large.total()} lines")
            report += [f"    {small[name]} -> {large[name]}  {name}" for name, _ in (large - small).most_common(3)]
    assert not report, "\n".join(report)
