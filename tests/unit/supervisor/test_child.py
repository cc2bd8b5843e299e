"""The status of a child that is being restarted."""

import subprocess
from types import SimpleNamespace
from typing import cast

from discovery.supervisor.child import Child


def test_status_reports_the_growing_restart_delay() -> None:
    child = Child("dns-0", lambda child: cast("subprocess.Popen[bytes]", SimpleNamespace(pid=7, returncode=None)))
    delays = []
    for number in range(4):
        child.start(float(number))
        assert child.status(float(number)) == ("dns-0", number + 1, 0.0)
        child.on_exit(1, float(number), restart=True)
        delays.append(child.status(float(number))[2])
    assert delays == [0.0, 0.1, 0.2, 0.4]
