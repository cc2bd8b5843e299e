"""``discovery drill`` for busy machines: ``--short`` gets longer TTLs and less load, and durations get wide limits."""

import runpy
import sys
from dataclasses import replace
from typing import Final

from discovery.cli.drill import context
from discovery.cli.drill.report.evaluation import Limits
from harness.cluster.requirements import PROGRAM

LIMIT_S: Final = 30.0
WIDE_LIMITS: Final = Limits(LIMIT_S, LIMIT_S, LIMIT_S)
WIDE_LIMIT_FLAGS: Final = tuple(f"--{name}={LIMIT_S:g}s" for name in ("write-gap", "dns-gap", "lateness"))
LIGHT: Final = replace(
    context.SHORT,
    ttl_s=6.0,
    expiring_ttl_s=4.0,
    pause_s=7.0,
    mass=50,
    confirm_s=30.0,
    readers=4,
    storm_instances=200,
    writes_per_second=25.0,
    queries_per_second=25.0,
)


def drill_command(*, light: bool) -> list[str]:
    """Return the command line of the light drill or of the real one, without scenarios."""
    if light:
        return [sys.executable, "-P", "-m", "harness.cluster.light_drill", "drill", *WIDE_LIMIT_FLAGS]
    return [str(PROGRAM), "drill"]


if __name__ == "__main__":
    vars(context)["SHORT"] = LIGHT
    runpy.run_module("discovery", run_name="__main__")
