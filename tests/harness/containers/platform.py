"""A cluster of container hosts that the manual's commands set up from the package."""

import contextlib
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from harness.cluster.build import cache
from harness.cluster.container_site import TIMEOUT_S, Site
from harness.cluster.debian_hosts import SOCKETS, WITH_PYTHON, Host, boot_all, code_blocks, copy_source, debian_hosts
from harness.cluster.hosts import run
from harness.cluster.releases import RELEASES, running_from
from harness.cluster.requirements import require
from harness.cluster.setup_hosts import join_commands
from harness.containers import workloads
from harness.dev.tree import ROOT
from harness.waiting import eventually


@contextlib.contextmanager
def packaged_hosts(
    folder: Path, layers: Mapping[str, Sequence[str]], release: str | None = None, system: Sequence[str] = WITH_PYTHON
) -> Iterator[list[Host]]:
    """Boot hosts, by name and layers, that have the package of ``make dist`` and the images of ``workloads``.

    With ``release``, they have the package of that release instead.
    """
    require(any((ROOT / "dist").glob("*.deb")), "the package: make dist")
    dist = dist_of(release) if release else ROOT / "dist"
    with debian_hosts(folder, list(layers), layers, boot=False) as hosts:
        for host in hosts:
            host.system = system
            host.mounts["/dist"] = dist
        boot_all(hosts)
        for host in hosts:
            host.output(f"cd /dist\n{code_blocks('install.md', 'Install the package')[0]}")
            workloads.import_images(host)
        yield hosts


def dist_of(release: str) -> Path:
    """Return a directory with the package and the archive of a release. Its own scripts and locks build them once."""
    target = cache() / f"dist-{RELEASES[release]}"
    if not target.exists():
        with tempfile.TemporaryDirectory(dir=cache()) as folder:
            source = Path(folder, "source")
            dist = source / "dist"
            copy_source(source, release)
            run(f"{source}/packaging/build-python", sys.executable, str(dist))
            # The script imports `discovery`, which must be that of the release.
            run(*running_from(source), sys.executable, f"{source}/packaging/bundle.py", "build", str(dist))
            dist.rename(target)
    return target


def set_up(init: str, nodes: Sequence[Host], edges: Sequence[Host] = ()) -> None:
    """Run ``init`` on the first node and its ``join`` commands on the others, and apply the printed settings."""
    printed = {nodes[0]: nodes[0].output(init)}
    join_node, join_edge = join_commands(printed[nodes[0]])
    printed |= {node: node.output(join_node) for node in nodes[1:]}
    printed |= {edge: edge.output(join_edge) for edge in edges}
    for host, text in printed.items():
        Site(host.engine, [host]).apply_engine_setting(host, text)
    eventually(lambda: nodes[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")


def set_up_container_network(first: Host, options: str = "") -> list[str]:
    """Run ``init --container-network`` and the engine's command that it prints. Return the two ``join`` commands."""
    return join_commands(run_setup(first, f"discovery init --systemd --container-network {options}"))


def run_setup(host: Host, command: str) -> str:
    """Run ``init`` or ``join``, then the command that it prints for the engine, and nothing else. Return the output."""
    printed = host.output(command)
    [engine_command] = re.findall(r"(?m)^ +(discovery setup-engine.*)$", printed)
    host.output(engine_command)
    return printed


def units_with_the_engine(host: Host) -> list[str]:
    """Return the units whose main process has a user and groups that may use the socket of the host's engine."""
    units = []
    for unit in ("discovery", "discovery-overlay"):
        status = host.output(f"cat /proc/{host.show('MainPID', unit)}/status")
        [groups] = re.findall(r"(?m)^Groups:(.*)$", status)
        as_unit = f"setpriv --reuid discovery --regid discovery --groups {','.join(groups.split())}"
        if host.output(f"{as_unit} find {SOCKETS[host.engine]} -writable || :"):
            units.append(unit)
    return units
