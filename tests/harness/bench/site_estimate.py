"""Work out what many sites that mirror each other need, from the costs that ``bench_sync.py`` measures. No I/O."""

from typing import Final, NamedTuple

from discovery.base import limits
from harness.bench.report import Report

SITES: Final = 20
OWN: Final = 100_000  # instances of each site
OTHERS: Final = SITES - 1
CHANGE_INTERVAL_S: Final = 3600  # of each instance
_MIB: Final = 1024 * 1024
_LIMITS: Final = f"Calculated: how much of {SITES} sites of {OWN:,} instances each site can mirror"
_NEEDS: Final = "Calculated: what the mirrors add to each site, if every instance changes once an hour"


class Usage(NamedTuple):
    """A cost, by the process that has it. ``link`` is in bytes."""

    source: float
    node: float
    worker: float
    sync: float
    link: float


class Costs(NamedTuple):
    """The measured costs of one sync.

    Args:
        memory: bytes per mirrored instance.
        sync_base: the bytes of a sync without instances.
        first: CPU seconds per instance of the first sync.
        change: CPU seconds per change.
        idle: CPU seconds per second without changes, with ``idle_count`` mirrored instances.
        catalog_bytes: the bytes that a mirrored instance counts against ``CATALOG_BYTES_MAX``.
    """

    memory: Usage
    sync_base: float
    first: Usage
    change: Usage
    idle: Usage
    idle_count: int
    catalog_bytes: float
    per_service: int


def capacities(costs: Costs) -> dict[str, int]:
    """Return the number of instances that a cluster can hold under each limit. Its own count like mirrored ones."""
    return {
        f"`INSTANCES_MAX` ({limits.INSTANCES_MAX:,})": limits.INSTANCES_MAX,
        f"`CATALOG_BYTES_MAX` ({limits.CATALOG_BYTES_MAX // _MIB} MiB) at {costs.catalog_bytes:.0f} bytes": int(
            limits.CATALOG_BYTES_MAX / costs.catalog_bytes
        ),
        f"`SERVICES_MAX` ({limits.SERVICES_MAX:,}) at {costs.per_service} instances": (
            limits.SERVICES_MAX * costs.per_service
        ),
    }


def mirrored_per_site(costs: Costs) -> dict[str, int]:
    """Return how many instances of each other site fit, by limit. A token may use half of what the others leave."""
    capacity = min(capacities(costs).values())
    totals = {name: total - OWN for name, total in capacities(costs).items()} | {
        "Quota, with one token for all syncs": (capacity - OWN) // 2,
        "Quota, with one token for each sync": (capacity - OWN) * OTHERS // (OTHERS + 1),
        "Quota of the site's own instances, if they all have one token": capacity - 2 * OWN,
    }
    return {name: max(0, min(OWN, total // OTHERS)) for name, total in totals.items()}


def add_estimate(report: Report, costs: Costs) -> None:
    """Add the tables of the calculation."""
    fitting = mirrored_per_site(costs)
    report.table(_LIMITS, "limit", "instances of each other site", "share of that site")
    for name, count in fitting.items():
        report.row(_LIMITS, name, f"{count:,}", f"{count / OWN:.0%}")
    largest = min(count for name, count in fitting.items() if "all syncs" not in name)
    columns = {"a tenth of each site": OWN // 10, f"the most that fits ({largest / OWN:.0%})": largest}
    if largest < OWN:
        columns["everything (does not fit)"] = OWN
    report.table(_NEEDS, "", *columns)
    needs = [_needs(costs, count) for count in columns.values()]
    for name in needs[0]:
        report.row(_NEEDS, name, *(column[name] for column in needs))


def _needs(costs: Costs, per_site: int) -> dict[str, str]:
    total = OTHERS * per_site
    rate = total / CHANGE_INTERVAL_S
    idle_syncs = OTHERS * max(1.0, per_site / costs.idle_count)  # a smaller sync is assumed to be no cheaper
    load = Usage(*(rate * change + idle_syncs * idle for change, idle in zip(costs.change, costs.idle, strict=True)))
    return {
        "mirrored instances": f"{total:,}",
        "memory of each node process": f"{total * costs.memory.node / _MIB:,.0f} MiB",
        "memory of each DNS worker": f"{total * costs.memory.worker / _MIB:,.0f} MiB",
        f"memory of the {OTHERS} syncs": f"{(OTHERS * costs.sync_base + total * costs.memory.sync) / _MIB:,.0f} MiB",
        "changes per second": f"{rate:,.0f}",
        "cores of a node process, to store them": f"{load.node:.2f}",
        "cores of each DNS worker": f"{load.worker:.2f}",
        f"cores of the {OTHERS} syncs": f"{load.sync:.2f}",
        "traffic from all other sites": f"{load.link * 8 / 1e6:,.1f} Mbit/s",
        "first sync of all sites: transfer": f"{total * costs.first.link / _MIB:,.0f} MiB",
        "first sync of all sites: CPU of a node process": f"{total * costs.first.node:,.0f} s",
        "cores that the nodes need together, to serve the other sites": f"{load.source:.2f}",
    }
