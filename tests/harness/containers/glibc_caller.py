"""A caller that resolves names with glibc, which sorts the addresses by RFC 3484."""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_PROGRAM: Final = """
import socket, sys
assert "fe80" in open("/proc/net/if_inet6").read(), "without an IPv6 address, glibc does not compare prefixes"
for name in sys.argv[1:]:
    with socket.create_connection((name, 80), 10) as connection:
        print(connection.recv(100).decode())
"""


def call_by_name(namespace: str, names: Sequence[str], etc_file: Path) -> Counter[str]:
    """Call port 80 of each name from a network namespace, and count who answers.

    Args:
        etc_file: replaces the file of that name in ``/etc``, such as ``resolv.conf``.
    """
    enter = ("nsenter", f"--net=/run/netns/{namespace}", "unshare", "--mount")
    mount = ("sh", "-ec", f'mount --bind "$0" /etc/{etc_file.name}; exec "$@"', str(etc_file))
    command = [*enter, *mount, sys.executable, "-ISc", _PROGRAM, *names]
    output = subprocess.check_output(command, text=True, timeout=60, env={**os.environ, "RESOLV_MULTI": "on"})  # noqa: S603
    return Counter(output.split())
