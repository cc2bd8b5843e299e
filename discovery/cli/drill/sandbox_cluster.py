"""The first process of a :mod:`.sandbox`. It builds a small cluster, and drills it with an ordinary plan.

A node runs beside this process. A second network namespace is either the host of an edge, or a container that the OCI
hook registers. Nothing is cleaned up, because the kernel ends all processes of the sandbox with this one.
"""

import asyncio
import json
import os
import subprocess
import sys
import threading
from typing import Final

import msgspec

from discovery.api.schema.responses.agents import Agents
from discovery.cli.drill.cluster import API_ERRORS, ClusterError, discover_cluster
from discovery.cli.drill.context import NAMESPACE, RECOVERY_TIMEOUT_S
from discovery.cli.drill.plan import Container, FaultPlan, HostLossTarget
from discovery.cli.drill.report.model import Result
from discovery.cli.drill.runner import DrillOptions, run_drill
from discovery.cli.drill.sandbox import Job
from discovery.cli.drill.workload import poll, session

NODE_IP: Final = "192.0.2.1"  # RFC 5737
GUEST_IP: Final = "192.0.2.2"
URL: Final = f"http://{NODE_IP}:8500"
PORT: Final = 8099
EDGE: Final = "sandbox-edge"
_PROGRAM: Final = (sys.executable, "-P", "-m", "discovery")
_NETWORK: Final = f"""
# This user appears to be root here, so the programs would read the machine's configuration and profile.
if [ -d /etc/discovery ]; then mount -t tmpfs tmpfs /etc/discovery; fi
touch guest
unshare --net=guest ip link set lo up
nsenter --net=guest ip link add name eth0 type veth peer name eth0 netns 1
nsenter --net=guest ip address add {GUEST_IP}/24 dev eth0
nsenter --net=guest ip link set eth0 up
ip address add {NODE_IP}/24 dev eth0
ip link set eth0 up
ip link set lo up
"""
_IN_GUEST: Final = ("nsenter", "--net=guest")
# $0 is the container's OCI state, and the arguments run this program. The hook runs outside the container.
_RUNTIME: Final = f"""
echo $$ > {{id}}.pid
printf "$0" $$ | nsenter --target 1 --net "$@" oci-hook --server {URL} --dir "$PWD/records"
exec "$@" drill --provide {PORT}
"""


def _start_daemon(*command: str) -> None:
    options = ["--dns-workers", "1", "--log-level", "error"]
    subprocess.Popen([*command, *options], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)  # noqa: S603


def _host() -> HostLossTarget:
    """Return the commands for the edge's host. With the blackhole route, its kernel sends nothing, not even a reset."""
    return HostLossTarget(
        name=EDGE,
        provider=[*_IN_GUEST, *_PROGRAM, "drill", "--provide", "{port}"],
        kill=[*_IN_GUEST, "ip", "route", "add", "blackhole", NODE_IP],
        start=[*_IN_GUEST, "ip", "route", "del", "blackhole", NODE_IP],
    )


def _container() -> Container:
    """Return the commands for the container. The drill fills in ``{id}`` and ``{service}``, and printf the pid."""
    labels = {"service": "{service}", "namespace": NAMESPACE, "port.http": str(PORT), "ttl": "60"}
    annotations = json.dumps({f"discovery.{name}": value for name, value in labels.items()})
    state = '{"id": "{id}", "status": "running", "pid": %d, "annotations": ' + annotations + "}"
    return Container(
        provider=[*_IN_GUEST, "sh", "-ec", _RUNTIME, state, *_PROGRAM],
        kill=["sh", "-c", "kill -KILL $(cat {id}.pid)"],
    )


async def _is_ready(agents: int) -> bool:
    async with session() as http:
        try:
            target = await discover_cluster(http, [URL], FaultPlan())
            listed = (await target.get(URL, "/api/v1/agents", Agents)).agents
        except (ClusterError, *API_ERRORS):
            return False
        return len(listed) == agents and not await target.problems()


def _print_event(line: str) -> None:
    """Pass on a progress line without its time, which the outer drill adds."""
    text = line.partition("]")[2].strip()
    sys.stderr.write(f"  sandbox: {text}\n")


async def _drill(job: Job) -> Result:
    has_edge = job.scenario == "host-loss"
    listeners = ["--http", f"{NODE_IP}:8500", "--http-insecure", "--dns", f"{NODE_IP}:8600"]
    _start_daemon(*_PROGRAM, "serve", "--id", "sandbox", "--data-dir", "node", *listeners)
    if has_edge:
        _start_daemon(*_IN_GUEST, *_PROGRAM, "edge", "--id", EDGE, "--data-dir", "edge", "--follow", URL)
    agents = 2 if has_edge else 1
    if not await poll(lambda: _is_ready(agents), RECOVERY_TIMEOUT_S):
        raise ClusterError(f"it did not start within {RECOVERY_TIMEOUT_S:g} s")

    plan = FaultPlan(host=_host(), container=_container())
    options = DrillOptions([job.scenario], [URL], plan=plan, limits=job.limits, scale=job.scale)
    report = await run_drill(options, confirm=lambda _: None, progress=_print_event, stop=asyncio.Event())
    return report.results[0]


def _exit_with_drill() -> None:
    """End the sandbox when the outer drill closes stdin or dies."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _main() -> None:
    if os.getpid() != 1:
        sys.exit("this module changes the network, so it runs only in the namespaces that `discovery drill` creates")
    os.chdir(sys.argv[1])
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=Job)
    threading.Thread(target=_exit_with_drill, daemon=True).start()
    if subprocess.call(["/bin/sh", "-ec", _NETWORK]):  # noqa: S603
        sys.exit(1)
    try:
        result = asyncio.run(_drill(job))
    except ClusterError as error:
        sys.exit(str(error))
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    _main()
