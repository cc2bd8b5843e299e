"""The two ways to run the daemon: as a detached process, or as a systemd unit."""

import contextlib
import grp
import os
import pwd
import re
import select
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import discovery
from discovery.base.errors import NotFound
from discovery.base.system import atomic_file, syscalls
from discovery.base.text import printable
from discovery.cli.setup import programs
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import (
    PRIVATE,
    PUBLIC,
    SYSTEM_DATA_DIR,
    Layout,
    default_layout,
    delete,
    make_way,
    write,
    write_setting,
)
from discovery.client import known_cluster
from discovery.supervisor import upgrade_status

UNIT: Final = Path("/etc/systemd/system/discovery.service")
UNIT_TEMPLATE: Final = Path(__file__).with_name(UNIT.name)
PACKAGED_UNIT: Final = Path("/usr/lib/systemd/system", UNIT.name)
SLICE_DROP_IN: Final = UNIT.with_name("system.slice.d") / "10-discovery.conf"
SLICE_TEMPLATE: Final = Path(__file__).with_name("system-slice.conf")
COMMAND_DROP_IN: Final = Path(f"{UNIT}.d/command.conf")
DROP_IN: Final = Path(f"{UNIT}.d/client-files.conf")
ENGINE_DROP_IN: Final = Path(f"{UNIT}.d/containers.conf")
OVERLAY_ENGINE_DROP_IN: Final = UNIT.with_name("discovery-overlay.service.d") / ENGINE_DROP_IN.name
PODMAN_SOCKET: Final = Path("/run/podman/podman.sock")
PODMAN_DROP_IN: Final = UNIT.with_name("podman.socket.d") / "discovery.conf"
QUADLET_DROP_IN: Final = Path("/etc/containers/systemd/container.d/discovery.conf")  # for all Quadlets, from Podman 5
SYSTEMD_MARKER: Final = Path("/run/systemd/system")  # see sd_booted(3)
FIRST_PROCESS_NAME: Final = Path("/proc/1/comm")
MANAGED_DIR: Final = "managed"
USER: Final = "discovery"
PODMAN_GROUP: Final = "discovery-podman"  # it has no member, so only a unit that names it gets it
HIDDEN_FROM_UNIT: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 -- ProtectHome, PrivateTmp
STOP_TIMEOUT_S: Final = 45.0
LOG_TAIL_BYTES: Final = 4096
LOG_TAIL_LINES: Final = 5
_FOR_CONTAINERS: Final = """\
[Unit]
# Containers need their name server from their start until they have stopped.
Before=docker.service podman-restart.service

[Service]
"""
_FOR_DNS: Final = """\
# The DNS ports stay open during a restart. Each address has two sockets.
FileDescriptorStoreMax=64
"""
_FOR_TRACKER: Final = """\
# The container tracker watches processes of other users.
ProtectProc=default
"""
_FOR_QUADLETS: Final = f"""\
[Unit]
# After a reboot, a host that answers in place of the daemon may still have the addresses from before.
After={UNIT.name}
"""


def program() -> list[str]:
    """Return the command that runs this installation, whatever is in PATH."""
    script = Path(sysconfig.get_path("scripts"), "discovery")
    return [str(script)] if os.access(script, os.X_OK) else [sys.executable, "-P", "-m", "discovery"]


def command(layout: Layout, is_edge: bool) -> list[str]:
    """Return the daemon's command line."""
    arguments = ["edge", "--ca-file", str(layout.client_ca)] if is_edge else ["serve"]
    return [*program(), *arguments, "--config", str(layout.config)]


def running_pid(layout: Layout) -> int | None:
    """Return the process id of the supervisor that uses the data directory, if there is one."""
    try:
        return upgrade_status.find(layout.data_dir).supervisor
    except NotFound:
        return None


class Detached:
    """A daemon in its own session that appends to a log file."""

    def __init__(self, layout: Layout, is_edge: bool) -> None:
        self._layout = layout
        self._command = command(layout, is_edge)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the daemon unless it is running. Do not wait until it is ready."""
        layout = self._layout
        if running_pid(layout):
            return
        if layout.data_dir.stat().st_uid != os.geteuid():
            raise SetupError(f"{layout.data_dir} belongs to another user", "run this as that user, or add --systemd")
        self._process = spawn(self._command, layout.log)

    def restart(self) -> None:
        """Stop the daemon gracefully if it is running, and start it. Do not wait until it is ready."""
        if pid := running_pid(self._layout):
            terminate(pid)
        self.start()

    def check(self) -> None:
        """Raise SetupError if the daemon has exited."""
        if self._process is not None and self._process.poll() is not None:
            raise self.failure(f"the daemon exited with code {self._process.returncode}")

    def failure(self, message: str) -> SetupError:
        with contextlib.suppress(OSError), self._layout.log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
            message = "\n  ".join([f"{message}; its log ends with", *map(printable, lines)])
        return SetupError(message, "fix the cause, then run this command again")

    def undo(self) -> None:
        """Stop the daemon that :meth:`start` started."""
        if self._process is not None:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_TIMEOUT_S)
            self._process.kill()
            self._process.wait()

    def log_hint(self) -> str:
        return f"tail {shlex.quote(str(self._layout.log))}"

    def instructions(self) -> list[tuple[str, str]]:
        """Return the commands that operate the daemon, with their labels."""
        pid = self._process.pid if self._process else running_pid(self._layout)
        start = f"setsid {shlex.join(self._command)} </dev/null >>{shlex.quote(str(self._layout.log))} 2>&1 &"
        return [("log", str(self._layout.log)), ("stop", f"kill {pid}"), ("start", start)]


def spawn(arguments: Sequence[str], log_file: Path) -> subprocess.Popen[bytes]:
    """Start a process in its own session, with its output appended to a file."""
    # A variable would override the configuration file, and one of them may hold the join token.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DISCOVERY_")}
    with open(os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, PRIVATE), "ab") as log:
        return subprocess.Popen(  # noqa: S603
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            env=environment,
            start_new_session=True,
        )


def terminate(pid: int) -> None:
    """Stop a process gracefully, and wait for its exit."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    _wait_for_exit(pid)


def _wait_for_exit(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError), open(syscalls.pidfd_open(pid), "rb") as process:
        if not select.select([process], [], [], STOP_TIMEOUT_S)[0]:
            raise SetupError("the daemon did not stop", f"run `kill -KILL {pid}`, then this command again")


class Systemd:
    """A daemon that runs as ``discovery.service`` under its own user. It has the methods of :class:`Detached`."""

    def __init__(self, layout: Layout, is_edge: bool) -> None:
        self._layout = layout
        self._is_edge = is_edge
        self._installed = False
        self._previous_unit: Path | None = None
        for_engines = (ENGINE_DROP_IN, OVERLAY_ENGINE_DROP_IN, PODMAN_DROP_IN, QUADLET_DROP_IN)
        drop_ins = (COMMAND_DROP_IN, SLICE_DROP_IN, *for_engines)
        self._missing_drop_ins = [path for path in drop_ins if not path.exists()]

    def start(self) -> None:
        layout = self._layout
        active = _property("ActiveState") in ("active", "activating", "reloading")
        if active and str(layout.config) not in _property("ExecStart"):
            raise SetupError(f"{UNIT.name} is running with another configuration", "stop it first")
        if active and running_pid(layout):
            if not DROP_IN.exists():  # a running unit keeps the mounts of its start
                layout.restart_marker.touch()
            _share_ca_file(layout.client_ca)
            return
        if active:  # it may be failing over and over, or be the unit of another role
            _systemctl("stop")
        if pid := running_pid(layout):
            raise SetupError("the daemon is running outside systemd", f"run `kill {pid}`, then this command again")
        self._give_files_to(_service_user())
        self._write_unit()
        self._installed = True
        _share_ca_file(layout.client_ca)
        _systemctl("reenable")  # an earlier link may lead to a unit that was set aside
        with contextlib.suppress(SetupError):  # fails if the unit is not loaded
            _systemctl("reset-failed")  # resets NRestarts
        _systemctl("start", "--no-block")  # a joining node is not ready until it has been added

    def _write_unit(self) -> None:
        """Install the unit. If the package has one, set only its commands, so that upgrades can change the rest."""
        text = unit_text(UNIT_TEMPLATE.read_text("utf-8"), command(self._layout, self._is_edge), self._layout.data_dir)
        if PACKAGED_UNIT.exists():
            self._previous_unit = make_way(UNIT)
            lines = re.findall(r"(?m)^(?:ExecStart|ExecReload|ReadWritePaths)=.*\n", text)
            write_setting(COMMAND_DROP_IN, "".join(["[Service]\nExecStart=\nExecReload=\n", *lines]))
        else:
            self._previous_unit = make_way(UNIT, text)
            write(UNIT, text, PUBLIC)
            COMMAND_DROP_IN.unlink(missing_ok=True)
            install_slice_setting()

    def restart(self) -> None:
        pid = running_pid(self._layout)
        if pid and str(pid) == _property("MainPID"):
            # systemd keeps the DNS ports open through a restart, but not between a stop and a start.
            _systemctl("restart", "--no-block")
            _wait_for_exit(pid)
            return
        _systemctl("stop")
        if pid := running_pid(self._layout):  # it was started by hand
            terminate(pid)
        _systemctl("start", "--no-block")

    def _give_files_to(self, user: pwd.struct_passwd) -> None:
        layout = self._layout
        os.chown(layout.data_dir, user.pw_uid, user.pw_gid)
        for _, directories, files, descriptor in os.fwalk(layout.data_dir.resolve()):
            for name in (*directories, *files):
                os.chown(name, user.pw_uid, user.pw_gid, dir_fd=descriptor, follow_symlinks=False)
        if self._is_edge:
            os.chown(layout.edge_token, user.pw_uid, user.pw_gid)

    def check(self) -> None:
        if self._installed and _property("NRestarts") not in ("", "0"):
            raise self.failure("the daemon exited after its start")

    def failure(self, message: str) -> SetupError:
        return SetupError(message, f"`{self.log_hint()}` shows the cause; fix it, then run this command again")

    def undo(self) -> None:
        for drop_in in self._missing_drop_ins:
            drop_in.unlink(missing_ok=True)
        if self._installed:
            programs.succeeds("systemctl", "disable", "--now", UNIT.name, timeout_s=programs.SYSTEMCTL_TIMEOUT_S)
            if self._previous_unit:
                self._previous_unit.replace(UNIT)
            else:
                UNIT.unlink(missing_ok=True)
            DROP_IN.unlink(missing_ok=True)
            shutil.rmtree(self._layout.config_dir / MANAGED_DIR, ignore_errors=True)
            programs.succeeds("systemctl", "daemon-reload")

    def log_hint(self) -> str:
        return "journalctl -u discovery"

    def instructions(self) -> list[tuple[str, str]]:
        return [("log", self.log_hint()), ("stop", "systemctl stop discovery"), ("start", "systemctl start discovery")]


Runner = Detached | Systemd


def install_slice_setting() -> bool:
    """Let the units' slice protect their memory, unless the package does that. Return whether the file is new."""
    if PACKAGED_UNIT.exists() or SLICE_DROP_IN.exists():
        return False
    write_setting(SLICE_DROP_IN, SLICE_TEMPLATE.read_text("utf-8"))
    return True


def _share_ca_file(ca_file: Path) -> None:
    """Let the unit update the clients' CA file and their list of members, but nothing else in ``/etc``. Reload systemd.

    The two files move to a directory that the daemon owns, and a relative link takes the place of the CA file.
    """
    directory = ca_file.parent / MANAGED_DIR
    user = _service_user()
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    os.chown(directory, user.pw_uid, user.pw_gid)
    if not ca_file.is_symlink():
        shared = directory / ca_file.name
        record = known_cluster.record_path(ca_file)
        atomic_file.write(shared, ca_file.read_bytes(), PUBLIC)
        with contextlib.suppress(FileNotFoundError):
            record.replace(directory / record.name)
        link = ca_file.with_name(f".{ca_file.name}.link")
        link.unlink(missing_ok=True)
        link.symlink_to(shared.relative_to(ca_file.parent))
        link.replace(ca_file)
    write_setting(DROP_IN, f"[Service]\nReadWritePaths={quote(f'-{directory}')}\n")
    programs.systemctl("daemon-reload")


def share_with_unit(sockets: Sequence[Path], *, has_network: bool) -> bool:
    """Give these sockets and the earlier ones to one unit: the overlay's if there is one, or else the daemon's.

    Return whether the daemon's unit has changed.
    """
    before = _read_drop_in(ENGINE_DROP_IN)
    earlier = re.findall(r"(?m)^SupplementaryGroups=(.+)$", before + _read_drop_in(OVERLAY_ENGINE_DROP_IN))
    groups = {*earlier, *map(_socket_group, sockets)} - {USER}
    access = _FOR_TRACKER + "".join(f"SupplementaryGroups={name}\n" for name in sorted(groups))
    text = _FOR_CONTAINERS + _FOR_DNS
    if has_network:
        write_setting(OVERLAY_ENGINE_DROP_IN, _FOR_CONTAINERS + access)
        write_setting(ENGINE_DROP_IN, text)
    else:
        text += access
        write_setting(ENGINE_DROP_IN, text)
        delete(OVERLAY_ENGINE_DROP_IN)
    if PODMAN_SOCKET in map(Path.resolve, sockets):
        write_setting(QUADLET_DROP_IN, _FOR_QUADLETS)
    programs.systemctl("daemon-reload")
    return text != before


def _read_drop_in(path: Path) -> str:
    return path.read_text("utf-8") if path.exists() else ""


def _socket_group(path: Path) -> str:
    """Return the group with which the unit can use an engine's socket."""
    _check_visible(path, "use the socket of an engine that runs as root, or pass --no-systemd")
    if path.resolve() == PODMAN_SOCKET:
        _share_podman_socket()
    status = path.stat()
    if status.st_mode & stat.S_IWOTH:
        return USER
    if status.st_gid == 0 or not status.st_mode & stat.S_IWGRP:
        hint = "make the engine create it with mode 0660 and a group of its own, such as docker"
        raise SetupError(f"the unit cannot use {path}, because only its owner or the group root may", hint)
    with contextlib.suppress(KeyError):
        return grp.getgrgid(status.st_gid).gr_name
    return str(status.st_gid)


def _share_podman_socket() -> None:
    """Give Podman's socket and its directory to their own group, now and whenever systemd creates them again.

    Either keeps a group that an operator has given it. A failure must not keep Podman's socket from starting.
    """
    programs.run("systemd-sysusers", "--inline", f"g {PODMAN_GROUP} -")
    groups = (0, grp.getgrnam(PODMAN_GROUP).gr_gid, _service_user().pw_gid)  # until an upgrade, the last
    paths = [str(path) for path in (PODMAN_SOCKET.parent, PODMAN_SOCKET) if path.stat().st_gid in groups]
    if not paths:
        return
    commands = (("chgrp", PODMAN_GROUP, *paths), ("chmod", "g+x", str(PODMAN_SOCKET.parent)))
    write_setting(PODMAN_DROP_IN, "[Socket]\n" + "".join(f"ExecStartPost=-{' '.join(each)}\n" for each in commands))
    for each in commands:
        programs.run(*each)


def installed(layout: Layout, is_edge: bool) -> Runner:
    """Return the runner that an earlier setup of this host chose."""
    with contextlib.suppress(SetupError):
        is_set_up = UNIT.exists() or COMMAND_DROP_IN.exists()
        if PACKAGED_UNIT.exists() and not is_set_up:  # by hand, or not at all
            is_set_up = _property("UnitFileState") == "enabled"
        if is_set_up and str(layout.config) in _property("ExecStart"):
            return Systemd(layout, is_edge)
    return Detached(layout, is_edge)


def is_systemd_running() -> bool:
    """Return whether systemd manages this process's host. A container or a chroot may see only its /run or /proc."""
    with contextlib.suppress(OSError):
        return SYSTEMD_MARKER.is_dir() and FIRST_PROCESS_NAME.read_bytes() == b"systemd\n"
    return False


def prefers_systemd(layout: Layout) -> bool:
    """Return whether a setup without ``--systemd`` and ``--no-systemd`` uses the unit. A repeated one keeps its way."""
    if os.geteuid() != 0 or not is_systemd_running():
        return False
    if layout.config.exists():
        if isinstance(installed(layout, is_edge=False), Systemd):
            return True
        if layout.log.exists():  # only a detached daemon has one; otherwise the first setup was interrupted
            return False
    return layout == default_layout(is_root=True, environ={})


def check_systemd(layout: Layout) -> None:
    """Check that the unit can be installed, and that it can see the program and the directories."""
    if os.geteuid() != 0:
        raise SetupError("--systemd needs root", "run this with sudo, or omit --systemd to run as this user")
    if not programs.succeeds("systemctl", "show", "--property=Version"):
        raise SetupError("the unit needs systemd, which does not respond on this host", "pass --no-systemd")
    code = (Path(program()[0]), Path(sys.executable), Path(discovery.__file__).parent)
    for path in code:
        _check_visible(path, "install the program in /opt/discovery (docs/install.md), or pass --no-systemd")
        _check_readable(path)
    for path in (layout.config_dir, layout.data_dir):
        _check_visible(path, "omit --config-dir and --data-dir")


def _check_visible(path: Path, hint: str) -> None:
    for hidden in HIDDEN_FROM_UNIT:
        if path.is_relative_to(hidden) or path.resolve().is_relative_to(hidden):
            raise SetupError(f"the unit cannot use {path}, because systemd hides {hidden} from it", hint)


def _check_readable(path: Path) -> None:
    """Check that the unit's user can reach a part of the program, which an installation with umask 027 prevents."""
    for part in (*reversed(path.parents), path):
        status = part.stat()
        if not status.st_mode & stat.S_IXOTH and status.st_gid not in _service_groups():
            message = f"the unit's user cannot use {part}, which has the mode {stat.S_IMODE(status.st_mode):04o}"
            raise SetupError(message, f"run `chmod -R a+rX {shlex.quote(str(part))}`, then this command again")


def _service_groups() -> list[int]:
    with contextlib.suppress(KeyError):
        return os.getgrouplist(USER, pwd.getpwnam(USER).pw_gid)
    return []


def unit_text(template: str, arguments: Sequence[str], data_dir: Path) -> str:
    """Return the unit with a command line from :func:`command`, and with write access to the data directory."""
    words = [quote(argument).replace("$", "$$") for argument in arguments]
    check = [*words[: len(program())], "check-config", "--quiet", "--config", words[words.index("--config") + 1]]
    template = re.sub(r"(?m)^ExecReload=.* check-config .*$", lambda _: "ExecReload=" + " ".join(check), template)
    lines = "ExecStart=" + " ".join(words)
    if data_dir != SYSTEM_DATA_DIR:
        lines += f"\nReadWritePaths={quote(str(data_dir))}"
    return re.sub(r"(?m)^ExecStart=.*$", lambda _: lines, template)


def quote(word: str) -> str:
    """Quote a word as in systemd.syntax(7)."""
    if re.fullmatch(r"[\w/.-]+", word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _service_user() -> pwd.struct_passwd:
    """Return the unit's user, creating it if necessary."""
    with contextlib.suppress(KeyError):
        return pwd.getpwnam(USER)
    programs.run("systemd-sysusers", "--inline", f'u {USER} - "Service discovery" {SYSTEM_DATA_DIR}')
    return pwd.getpwnam(USER)


def _systemctl(*arguments: str) -> str:
    return programs.systemctl(*arguments, UNIT.name)


def _property(name: str) -> str:
    return _systemctl("show", "--value", f"--property={name}")
