"""``discovery run`` under a service manager: relay the command's notifications, and check how the manager stops it."""

import contextlib
import math
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from discovery.base.syntax import inputs
from discovery.base.system.sd_notify import Notifier

KILL_MODE_REMEDY: Final = "add KillMode=mixed to the [Service] section of the unit"
ENGINE_TIMEOUT_S: Final = 10.0  # the default of Docker and Podman, which a container cannot read
_ENGINE_FILES: Final = ("/.dockerenv", "/run/.containerenv")
_SYSTEMCTL_TIMEOUT_S: Final = 2.0
_MESSAGE_BYTES: Final = 4096  # systemd's limit, which also suffices for the credentials and 253 descriptors
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred


class NotifyRelay(threading.Thread):
    """A thread that passes on the command's notifications, because systemd accepts only those of the main process.

    Creating it replaces ``NOTIFY_SOCKET`` in the environment. Start it after the command, which blocks the signals.
    """

    def __init__(self, notifier: Notifier) -> None:
        super().__init__(name="notify-relay", daemon=True)
        self._notifier = notifier
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind("")  # an abstract name, which needs no writable directory
        os.environ["NOTIFY_SOCKET"] = f"@{self._socket.getsockname()[1:].decode()}"

    def run(self) -> None:
        while True:
            self.pass_on()

    def pass_on(self) -> None:
        """Wait for one notification, and send it to the manager."""
        message, ancillary, _, _ = self._socket.recvmsg(_MESSAGE_BYTES, _MESSAGE_BYTES, socket.MSG_CMSG_CLOEXEC)
        parts = {kind: data for _, kind, data in ancillary}
        fds = list(memoryview(parts.get(socket.SCM_RIGHTS, b"")).cast("i"))
        if _is_own(*_CREDENTIALS.unpack(parts[socket.SCM_CREDENTIALS])[:2]):
            lines = message.decode(errors="replace").splitlines()
            # This process must stay the main one, to receive the stop signal.
            self._notifier.send(*(line for line in lines if not line.startswith("MAINPID")), fds=fds)
        for fd in fds:
            os.close(fd)


def _is_own(pid: int, uid: int) -> bool:
    """Return whether a sender has this user or is in this unit. Anyone can send to an abstract socket."""
    return uid == os.getuid() or _cgroups(pid) == _cgroups("self") != ""


def _cgroups(pid: int | str) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cgroup").read_text()
    return ""


def stop_warnings(stop_s: float) -> Iterator[str]:
    """Yield what keeps the manager from allowing a graceful stop that takes ``stop_s``, as far as that is known."""
    if os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        yield from unit_warnings(_unit_settings(), stop_s)
    elif stop_s >= ENGINE_TIMEOUT_S and 1 in (os.getpid(), os.getppid()) and any(map(os.path.exists, _ENGINE_FILES)):
        yield (
            f"--drain and --grace take {stop_s:g} s, but Docker and Podman kill a container after 10 s by default; "
            "make sure that its --stop-timeout is longer"
        )


def unit_warnings(unit: Mapping[str, str], stop_s: float) -> Iterator[str]:
    """Yield the faults in the properties of a unit. One with ``ExecStop`` may stop the command in its own way."""
    if unit.get("KillMode") == "control-group" and not unit.get("ExecStop"):
        yield f"systemd will stop the command before the instance has drained; {KILL_MODE_REMEDY}"
    timeout_s = math.inf
    with contextlib.suppress(inputs.InvalidValue):  # such as "infinity"
        timeout_s = inputs.duration_s(unit.get("TimeoutStopUSec", "").replace("min", "m").replace(" ", ""))
    if stop_s >= timeout_s:
        yield f"--drain and --grace take {stop_s:g} s, but systemd waits only {timeout_s:g} s; raise TimeoutStopSec"


def _unit_settings() -> dict[str, str]:
    """Return the properties of this process's unit, or none if systemd does not tell them."""
    units = [name for name in _cgroups("self").replace("\n", "/").split("/") if name.endswith(".service")]
    scope = "--user" if any(name.startswith("user@") for name in units) else "--system"
    with contextlib.suppress(OSError, subprocess.SubprocessError, IndexError):
        command = ["systemctl", scope, "show", "--property=KillMode,ExecStop,TimeoutStopUSec", "--", units[-1]]
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        result = subprocess.run(command, capture_output=True, env=environment, timeout=_SYSTEMCTL_TIMEOUT_S, check=True)  # noqa: S603
        return dict(line.partition("=")[::2] for line in result.stdout.decode(errors="replace").splitlines())
    return {}
