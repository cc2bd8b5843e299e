"""The commands that set up two sites in ``docs/guides/sites.md`` print what the page shows."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from harness.cluster.nodes import free_port
from harness.waiting import eventually

PAGE = Path(__file__).parents[2] / "docs/guides/sites.md"


def test_two_sites_of_the_guide_fail_over(tmp_path: Path, require_tool) -> None:
    require_tool("dig", "bind9-dnsutils")
    ports = {f"8{kind}0{site}": str(free_port()) for kind in "356" for site in "01"}
    text = re.sub("|".join(ports), lambda match: ports[match[0]], PAGE.read_text())
    daemons, session = re.findall(r"^```\w+\n(.*?)^```$", text, re.M | re.S)[:2]
    place = {"cwd": tmp_path, "env": {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}}

    def prints(command: str, expected: str) -> bool:
        result = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False, **place)
        return result.returncode == 0 and (not expected or result.stdout == expected)

    with contextlib.ExitStack() as stack:
        for command in daemons.splitlines():
            process = stack.enter_context(subprocess.Popen(command.split(), start_new_session=True, **place))
            stack.callback(process.send_signal, signal.SIGTERM)
        steps = [step.split("\n", 1) for step in session.split("$ ")[1:]]
        assert len(steps) >= 8
        for command, expected in steps:
            eventually(lambda c=command, e=expected: prints(c, e), 90, f"{expected!r} from {command}")
