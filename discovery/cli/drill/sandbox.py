"""Run a scenario on a temporary cluster in private namespaces; :mod:`.sandbox_cluster` is the process inside.

The nodes of ``discovery dev`` listen on loopback, so no second host can join them. The namespaces need no privileges,
have no link to the machine's network, and disappear with their first process.
"""

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.cli.drill.context import Scale
from discovery.cli.drill.faults import InjectionError
from discovery.cli.drill.report.evaluation import Limits
from discovery.cli.drill.report.model import Result

UNSHARE: Final = ("unshare", "--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
_TRIAL: Final = "ip link add name v0 type veth peer name v1 && nsenter --version"


class Job(msgspec.Struct):
    """A scenario to run in the sandbox."""

    scenario: str
    limits: Limits
    scale: Scale


def unavailable_reason() -> str:
    """Return why this machine cannot create a sandbox, with the remedy, or an empty string if it can."""
    try:
        command = [*UNSHARE, "sh", "-c", _TRIAL]
        trial = subprocess.run(command, env=_environment(), capture_output=True, text=True, check=False)  # noqa: S603
    except OSError as error:
        cause = f"unshare: {error.strerror}"
    else:
        if not trial.returncode:
            return ""
        cause = trial.stderr.strip()
    return (
        f"cannot create network namespaces ({cause}): install util-linux and iproute2 and allow user namespaces, "
        "or use --config with a cluster of several hosts"
    )


async def run(job: Job, progress: Callable[[str], None]) -> Result:
    """Run a job and return its result. Raises :class:`InjectionError` if the sandbox fails."""
    command = [*UNSHARE, sys.executable, "-P", "-m", "discovery.cli.drill.sandbox_cluster"]
    pipe = asyncio.subprocess.PIPE
    with tempfile.TemporaryDirectory(prefix="discovery-") as folder:
        env = _environment() | dict.fromkeys(("RUNTIME_DIRECTORY", "XDG_CONFIG_HOME"), folder)
        child = await asyncio.create_subprocess_exec(
            *command, folder, stdin=pipe, stdout=pipe, stderr=pipe, env=env, start_new_session=True
        )
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stderr is not None
        output = asyncio.create_task(child.stdout.read())
        last_line = ""
        try:
            child.stdin.write(msgspec.json.encode(job) + b"\n")
            async for line in child.stderr:
                last_line = line.decode(errors="replace").rstrip()
                progress(last_line)
        finally:
            child.stdin.close()  # this ends the sandbox, and also happens if the drill is killed
            await child.wait()
        if child.returncode:
            raise InjectionError(f"the temporary cluster failed: {last_line}")
        return msgspec.json.decode(await output, type=Result)


def _environment() -> dict[str, str]:
    """Return the environment without the settings and the token of a real cluster."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("DISCOVERY_")}
    return env | {"PATH": f"{env.get('PATH', os.defpath)}:/usr/sbin:/sbin"}
