"""Time what a user waits for, with 100 and with 100,000 instances: commands, the UI's pages, a backup and a restore.

It needs root, for a network namespace. Run by ``make bench``; it takes about four minutes.

    bench_waits.py                              print the tables
    bench_waits.py 'discovery status' UI        measure only the rows with these prefixes
    bench_waits.py --page docs/performance.md   also put the headline rows on that page
"""

import datetime
import itertools
import os
import resource
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from harness.bench import untidy_registry
from harness.bench.dns_load import on_cpu_s
from harness.bench.report import Report
from harness.bench.runner import Options, parse_options, progress, publishing
from harness.cluster.hosts import run
from harness.cluster.installations import Deployment, Host
from harness.dev.tree import ROOT
from harness.waiting import eventually

COUNTS = SMALL, LARGE = 100, 100_000
ROUNDS = 3
TIMEOUT_S = 600
NODE, EDGE = "node", "edge"
BACKUP, RESTORE = "discovery snapshot save", "discovery snapshot restore"
TABLE = "Median wait, and in parentheses the CPU time of the command and all daemons"

# In each group, a later command undoes an earlier one. The fields are those of `Subjects`.
COMMANDS = (
    ("status",),
    ("members",),
    ("whoami",),
    ("namespaces",),
    ("services",),
    ("instances",),
    ("instances web",),
    ("instances {largest}",),
    ("instances wbe",),
    ("instances --host {host} --status ready",),
    ("instances --address {address}",),
    ("instances --tag canary",),
    ("instances --status critical",),
    ("resolve _http._tcp.web SRV",),
    ("events web --since 10m",),
    ("calls",),
    ("explain web",),
    ("explain {largest}",),
    ("explain wbe",),
    ("register web --id new --address 192.0.2.1 --port http=8080", "deregister web new"),
    ("drain web web-0", "undrain web --all"),
    ("drain --host {host}", "undrain --host {host}"),
    ("maintenance on --address {address}", "maintenance off --address {address}"),
    ("service split web v1=90 v2=10", "service show web"),
    ("service set web --min-healthy 0.5",),
    ("kv put app/color blue", "kv list app/", "kv delete app/ --prefix --yes"),
    ("kv export config/",),
)
WORDS = ("billing-db", "host-12", "canary")  # a new search in each round, because a server caches its matches
FAILING = {"explain wbe"}  # a misspelled name

# The requests of api/ui/*.js. A tab sends those of `_LOAD` once, and then those of each page that it shows.
_OVERVIEW = "instances?from={recently}&overview="
_SERVICES = f"{_OVERVIEW}services&limit=200"
_INSTANCES = f"{_OVERVIEW}instances&limit=200"
_EVENTS = "events?limit=500&marks=true"


def _service_page(query: str) -> tuple[str, ...]:
    return (
        _SERVICES,
        f"{_SERVICES}&{query}",
        f"{_INSTANCES}&{query}",
        f"{_EVENTS}&{query}",
        f"calls?{query}",
        "projects",
    )


_LOAD = ("/ui", "watch?state=false", "cluster", _SERVICES, _INSTANCES, _EVENTS, "outages", "syncs", "namespaces")
PAGES = {
    "first load": _LOAD,
    "reload": _LOAD,
    "service web": _service_page("namespace=default&service=web"),
    "largest service": _service_page("{largest_query}"),
    "search": (_SERVICES, _SERVICES + "&search={word}", _INSTANCES + "&search={word}"),
    "map": ("calls", f"{_OVERVIEW}services&limit=1000", "outages"),
    "projects": ("projects",),
    "hosts": ("agents", "/v1/catalog/nodes?stale", f"{_OVERVIEW}hosts&limit=200", "holds"),
    "keys": ("kv/config/?prefix=true&folders=true&limit=200&value_bytes=200",),
    "sessions": ("/v1/session/list?stale",),
    "tokens": ("tokens",),
    "audit": ("audit?limit=100",),
}


class Wait(NamedTuple):
    """One measurement, or the medians of several."""

    elapsed_s: float
    cpu_s: float

    def __str__(self) -> str:
        return f"{self.elapsed_s:.2f} s ({self.cpu_s:.2f} s)"


Waits = dict[tuple[str, str], Wait]  # by the row and the place


def isolate(folder: Path) -> None:
    """Move this process into a network with only loopback, whose resolver is the edge. ``explain`` looks names up."""
    os.unshare(os.CLONE_NEWNET | os.CLONE_NEWNS)
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")
    resolv_conf = folder / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.1\nsearch default.svc.cluster.local svc.cluster.local\n")
    run("mount", "--bind", str(resolv_conf), "/etc/resolv.conf")


class Site:
    """Three nodes and an edge from ``init`` and ``join``, with ``count`` instances. The user's node is a follower."""

    def __init__(self, folder: Path, count: int, stack: ExitStack) -> None:
        self._deployment = Deployment(folder, ROOT, stack)
        self._deployment.edge.dns_port = 53
        self._deployment.start_with_init()
        self._leader = self._deployment.cluster.leader()
        self._changes = itertools.count()
        self.places = {NODE: self._deployment.cluster.followers()[0], EDGE: self._deployment.edge}
        self._token_file = folder / "admin.token"  # the profile of an edge can only read
        self._token_file.touch(0o600)
        self._token_file.write_text(self._leader.create_token("admin", "operate"))
        subjects = untidy_registry.fill(self._leader, count)
        recently = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=15)
        self._fields = subjects._asdict() | {
            "largest_query": "namespace={}&service={}".format(*subjects.largest.split("/")),
            "recently": f"{recently:%FT%TZ}",
        }

    def measure(self, action: Callable[[], None]) -> Wait:
        """Time an action directly after a change, so that no cache of the whole registry hides its cost."""
        body = {"address": "192.0.2.2", "ttl": None, "meta": {"change": str(next(self._changes))}}
        response = self._leader.request("PUT", "namespaces/default/services/changing/instances/a", body)
        assert response.status < 300, response.body
        self.wait_until_caught_up()
        started_s, cpu_before_s = time.monotonic(), self._cpu_s()
        action()
        return Wait(time.monotonic() - started_s, self._cpu_s() - cpu_before_s)

    def _cpu_s(self) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return commands.ru_utime + commands.ru_stime + on_cpu_s([host.supervisor for host in self._deployment.hosts])

    def wait_until_caught_up(self) -> None:
        """Wait until every host has what the leader has."""

        def position(host: Host) -> tuple[str, str]:
            headers = host.request("GET", "/healthz", timeout_s=TIMEOUT_S).headers
            return headers["x-registry-history"], headers["x-registry-revision"]

        eventually(lambda: len(set(map(position, self._deployment.hosts))) == 1, TIMEOUT_S, "the hosts to catch up")

    def run_command(self, host: Host, command: str) -> None:
        """Run a command with the host's profile."""
        variables = f"DISCOVERY_PROFILE={host.profile}", f"DISCOVERY_TOKEN_FILE={self._token_file}"
        line = [*host.prefix, *variables, str(host.program), *command.format_map(self._fields).split()]
        result = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert result.returncode == (command in FAILING), f"{command}: {result.stdout[:3000]}{result.stderr}"

    def load_page(self, host: Host, paths: tuple[str, ...], word: str) -> None:
        """Send the requests of a page one after the other, on a new connection."""
        with host.connect(TIMEOUT_S) as connection:
            for path in paths:
                if path.startswith("watch"):
                    _wait_until_synced(host, path)
                    continue
                target = path.format(word=word, **self._fields)
                response = host.request("GET", target, connection=connection, headers={"Accept-Encoding": "gzip"})
                assert response.status == 200, f"{path}: {response.status} {response.body[:500]!r}"


def _wait_until_synced(host: Host, path: str) -> None:
    with host.connect(TIMEOUT_S) as connection:
        connection.request("GET", f"/api/v1/{path}", headers={"Authorization": f"Bearer {host.token}"})
        with connection.getresponse() as lines:
            assert any(b'"synced"' in line for line in lines), "the watch has ended"


def row_of(command: str) -> str:
    """Return the name of a command's row, with placeholders such as HOST."""
    return "discovery " + command.format_map({field: field.upper() for field in untidy_registry.Subjects._fields})


def actions_at(site: Site, host: Host, options: Options, number: int) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield the selected commands and pages of a round, each with its row."""
    for group in COMMANDS:
        if any(options.selects(row_of(command)) for command in group):
            yield from ((row_of(command), partial(site.run_command, host, command)) for command in group)
    for page, paths in PAGES.items():
        is_possible = page != "first load" or number == 0  # the server then has the listing in its cache
        if is_possible and options.selects(f"UI: {page}"):
            yield f"UI: {page}", partial(site.load_page, host, paths, WORDS[number])


def measure(folder: Path, count: int, options: Options) -> Waits:
    """Measure the selected rows on a new cluster with ``count`` instances."""
    samples: dict[tuple[str, str], list[Wait]] = defaultdict(list)
    with ExitStack() as stack:
        progress(f"{count:,} instances", "registering")
        site = Site(folder, count, stack)
        for number in range(ROUNDS):
            progress(f"{count:,} instances", f"round {number + 1} of {ROUNDS}")
            for place, host in site.places.items():
                for row, action in actions_at(site, host, options, number):
                    samples[row, place].append(site.measure(action))
        if options.selects(BACKUP) or options.selects(RESTORE):
            run_at_node = partial(site.run_command, site.places[NODE])
            for number in range(ROUNDS):
                save = partial(run_at_node, f"snapshot save {folder}/backup-{number}")
                samples[BACKUP, NODE].append(site.measure(save))
            restore = partial(run_at_node, f"snapshot restore --force {folder}/backup-0")
            samples[RESTORE, NODE].append(site.measure(restore))
    return {key: Wait(*map(median, zip(*waits, strict=True))) for key, waits in samples.items()}


def add_results(report: Report, results: dict[int, Waits]) -> None:
    """Add the full table, and the headlines, which give the longer of the waits at the node and at the edge."""
    rows = list(dict.fromkeys(row for row, _ in results[LARGE]))
    columns = list(itertools.product((NODE, EDGE), COUNTS))
    report.table(TABLE, "Wait", *(f"{count:,} instances, at the {place}" for place, count in columns))
    for row in rows:
        report.row(TABLE, row, *(str(results[count].get((row, place), "")) for place, count in columns))

    def longer_s(count: int, row: str) -> float:
        return max(wait.elapsed_s for (name, _), wait in results[count].items() if name == row)

    def slowest(prefix: str) -> str:
        candidates = (row for row in rows if row.startswith(prefix) and row not in (BACKUP, RESTORE))
        return max(candidates, key=partial(longer_s, LARGE), default="")

    command, page = slowest("discovery"), slowest("UI")
    headlines = {
        "`discovery status`": "discovery status",
        "`discovery instances web`": "discovery instances web",
        f"Slowest command: `{command}`": command,
        f"Slowest page of the {page}": page,
        "Backup": BACKUP,
        "Restore": RESTORE,
    }
    for name, row in headlines.items():
        if row in rows:
            cells = {f"{count:,} instances": f"{longer_s(count, row):.2f} s" for count in COUNTS}
            report.headline({"Wait": name, **cells})


def main() -> None:
    options = parse_options("The benchmark of what a user waits for.", ("discovery COMMAND", "UI"), publishes=True)
    report = Report()
    with publishing("waits", report, options.page), tempfile.TemporaryDirectory() as folder:
        isolate(Path(folder))
        add_results(report, {count: measure(Path(folder, str(count)), count, options) for count in COUNTS})


if __name__ == "__main__":
    main()
